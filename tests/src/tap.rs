//! Packet capture for checking whether a text is visible on a network device.
//!
//! A small script in the namespaces of a host or the switch inspects every packet. On exit it reports the bytes
//! captured, the number of packets that contained each text, and the number of packets that the kernel dropped. A
//! capture with drops proves nothing.

use std::io::{BufRead, BufReader, Read, Write};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};

use crate::host::Host;
use crate::testbed::Testbed;

/// A running packet capture.
#[derive(Debug)]
pub struct Tap {
    process: Child,
}

/// The result of a capture.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Capture {
    pub bytes: u64,
    /// Number of packets that contained each text, in the order the texts were given.
    pub matches: Vec<u64>,
}

/// The capture script. It exits one second after input arrives on stdin, so that packets in flight are captured too.
const CAPTURE_SCRIPT: &str = "
import select, socket, struct, sys, time
tap = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.ntohs(3))
SO_RCVBUFFORCE, SOL_PACKET, PACKET_STATISTICS = 33, 263, 6
tap.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, 1 << 27)
if sys.argv[1]:
    tap.bind((sys.argv[1], 0))
print('ready', flush=True)
texts = [text.encode() for text in sys.argv[2:]]
count, marked = 0, [0] * len(texts)
end = None
while end is None or time.monotonic() < end:
    ready, _, _ = select.select([tap] if end else [tap, sys.stdin], [], [], 0.2)
    if tap in ready:
        packet = tap.recv(65535)
        count += len(packet)
        for at, text in enumerate(texts):
            marked[at] += text in packet
    if sys.stdin in ready:
        end = time.monotonic() + 1
_, dropped = struct.unpack('II', tap.getsockopt(SOL_PACKET, PACKET_STATISTICS, 8))
print(dropped, count, *marked, flush=True)
";

impl Tap {
    /// Starts searching for `texts` on a host's device.
    pub fn on_host(host: &Host, device: &str, texts: &[&str]) -> Result<Tap> {
        Tap::open(&host.enter()?, device, texts)
    }

    /// Starts searching for `texts` on all switch ports. This captures every packet between hosts twice, and is
    /// unaffected by host crashes.
    pub fn between_hosts(bed: &Testbed, texts: &[&str]) -> Result<Tap> {
        Tap::open(&bed.state.switch()?.namespaces.enter(), "", texts)
    }

    fn open(enter: &[String], device: &str, texts: &[&str]) -> Result<Tap> {
        let (first, rest) = enter.split_first().context("empty nsenter command")?;
        let mut process = Command::new(first)
            .args(rest)
            .args(["python3", "-c", CAPTURE_SCRIPT, device])
            .args(texts)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let mut ready = [0; 6];
        let output = process.stdout.as_mut().context("no output")?;
        output.read_exact(&mut ready).context("the capture did not start")?;
        Ok(Tap { process })
    }

    /// Stops the capture and returns its result.
    ///
    /// # Errors
    /// Fails if the script's output is invalid or the kernel dropped any packets.
    pub fn close(mut self) -> Result<Capture> {
        let mut input = self.process.stdin.take().context("closed already")?;
        input.write_all(b"end\n")?;
        drop(input);
        let output = self.process.stdout.take().context("no output")?;
        let mut line = String::new();
        BufReader::new(output).read_line(&mut line)?;
        self.process.wait()?;
        let numbers: Vec<u64> = line
            .split_whitespace()
            .map(|word| word.parse().with_context(|| format!("unexpected output '{line}'")))
            .collect::<Result<_>>()?;
        let [dropped, bytes, matches @ ..] = numbers.as_slice() else {
            anyhow::bail!("unexpected output '{line}'");
        };
        ensure!(*dropped == 0, "the capture dropped {dropped} packets");
        Ok(Capture { bytes: *bytes, matches: matches.to_vec() })
    }
}

impl Drop for Tap {
    fn drop(&mut self) {
        // The process has already exited unless the test failed before closing the tap.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
