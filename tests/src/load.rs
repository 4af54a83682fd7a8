//! A load generator that sends HTTP requests from inside a host or container and records every result.
//!
//! Each request uses a new connection, because load is balanced per connection. Anything but a complete 200 response
//! within the timeout is recorded as an error, with its time.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use nix::sched::{CloneFlags, setns};

/// How long a request may take before it counts as failed.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// Pause between a thread's requests, so that the load does not saturate the machine.
const PAUSE: Duration = Duration::from_millis(5);

/// Requests that each thread makes before it stops. A thread that waits for a timeout makes no others meanwhile, so a
/// short run would otherwise consist mostly of that failure.
const MIN_REQUESTS: usize = 25;

/// A running load generator.
#[derive(Debug)]
pub struct Load {
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<LoadReport>>,
}

/// The results of a load run.
#[derive(Clone, Debug, Default)]
pub struct LoadReport {
    /// Number of responses per body. The body identifies the replica that served it.
    pub responses: BTreeMap<String, usize>,
    /// Failed requests, with the time since the start and the error.
    pub errors: Vec<(Duration, String)>,
    pub slowest: Duration,
    /// Latency of each successful request.
    pub times: Vec<Duration>,
}

impl LoadReport {
    pub fn requests(&self) -> usize {
        self.responses.values().sum::<usize>() + self.errors.len()
    }

    fn add(&mut self, other: LoadReport) {
        for (body, times) in other.responses {
            *self.responses.entry(body).or_default() += times;
        }
        self.errors.extend(other.errors);
        self.errors.sort();
        self.slowest = self.slowest.max(other.slowest);
        self.times.extend(other.times);
    }
}

impl Load {
    /// Starts `threads` threads in the network namespace of process `pid`. Each cycles through `targets`.
    pub fn start(pid: i32, targets: &[SocketAddr], threads: usize) -> Result<Load> {
        Self::with_timeout(pid, targets, threads, REQUEST_TIMEOUT)
    }

    /// Like [`Self::start`], with a custom connect and read timeout. Under packet loss, TCP retransmits after 1, 3, 7
    /// and 15 s.
    pub fn with_timeout(
        pid: i32,
        targets: &[SocketAddr],
        threads: usize,
        timeout: Duration,
    ) -> Result<Load> {
        Self::with_pause(pid, targets, threads, timeout, PAUSE)
    }

    /// Like [`Self::with_timeout`], with a custom pause between a thread's requests.
    pub fn with_pause(
        pid: i32,
        targets: &[SocketAddr],
        threads: usize,
        timeout: Duration,
        pause: Duration,
    ) -> Result<Load> {
        let stop = Arc::new(AtomicBool::new(false));
        let started_at = Instant::now();
        let threads = (0..threads)
            .map(|first| {
                let (stop, targets) = (Arc::clone(&stop), targets.to_vec());
                in_netns(pid, move || {
                    let mut report = LoadReport::default();
                    for target in targets.iter().cycle().skip(first) {
                        if stop.load(Ordering::Relaxed) && report.requests() >= MIN_REQUESTS {
                            break;
                        }
                        let sent_at = Instant::now();
                        match get_root(*target, timeout) {
                            Ok(body) => {
                                *report.responses.entry(body).or_default() += 1;
                                report.times.push(sent_at.elapsed());
                            }
                            Err(error) => {
                                let description = format!("{target}: {error:#}");
                                report.errors.push((started_at.elapsed(), description));
                            }
                        }
                        report.slowest = report.slowest.max(sent_at.elapsed());
                        std::thread::sleep(pause);
                    }
                    report
                })
            })
            .collect::<Result<_>>()?;
        Ok(Load { stop, threads })
    }

    /// Stops the generator and returns its results.
    pub fn stop(self) -> Result<LoadReport> {
        self.stop.store(true, Ordering::Relaxed);
        let mut all = LoadReport::default();
        for thread in self.threads {
            all.add(thread.join().map_err(|_| anyhow!("a thread of the load generator failed"))?);
        }
        Ok(all)
    }
}

/// Sends `count` sequential requests from the network namespace of process `pid`.
pub fn requests(pid: i32, target: SocketAddr, count: usize) -> Result<LoadReport> {
    let thread = in_netns(pid, move || {
        let mut report = LoadReport::default();
        for _ in 0..count {
            match get_root(target, REQUEST_TIMEOUT) {
                Ok(body) => *report.responses.entry(body).or_default() += 1,
                Err(error) => report.errors.push((Duration::ZERO, format!("{target}: {error:#}"))),
            }
        }
        report
    })?;
    thread.join().map_err(|_| anyhow!("a thread of the load generator failed"))
}

/// Requests `path` of virtual host `host` from the network namespace of process `pid`. Returns the status and body.
/// Waits long enough for a sleeping service to start on a busy machine.
pub fn get(pid: i32, target: SocketAddr, host: &str, path: &str) -> Result<(String, String)> {
    let request = format!("GET {path} HTTP/1.0\r\nHost: {host}\r\n\r\n");
    let thread = in_netns(pid, move || exchange(target, &request, Duration::from_secs(30)))?;
    thread.join().map_err(|_| anyhow!("a request failed"))?
}

/// Like [`get`], from the calling thread's network namespace and with a short timeout.
pub fn get_from_here(target: SocketAddr, host: &str, path: &str) -> Result<(String, String)> {
    exchange(target, &format!("GET {path} HTTP/1.0\r\nHost: {host}\r\n\r\n"), REQUEST_TIMEOUT)
}

/// A UDP server in a process's network namespace that replies with a fixed text until it is dropped.
#[derive(Debug)]
pub struct UdpResponder {
    stop: Arc<AtomicBool>,
}

impl UdpResponder {
    pub fn start(pid: i32, port: u16, text: String) -> Result<UdpResponder> {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let (bound_tx, bind_result) = std::sync::mpsc::channel();
        in_netns(pid, move || {
            let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port)).and_then(|socket| {
                socket.set_read_timeout(Some(Duration::from_millis(200))).map(|()| socket)
            });
            let socket = match socket {
                Ok(socket) => {
                    let _ = bound_tx.send(Ok(()));
                    socket
                }
                Err(error) => return drop(bound_tx.send(Err(error))),
            };
            let mut buffer = [0; 64];
            while !stopped.load(Ordering::Relaxed) {
                if let Ok((_, from)) = socket.recv_from(&mut buffer) {
                    // The sender may be gone.
                    let _ = socket.send_to(text.as_bytes(), from);
                }
            }
        })?;
        bind_result.recv()?.with_context(|| format!("listening for datagrams at port {port}"))?;
        Ok(UdpResponder { stop })
    }
}

impl Drop for UdpResponder {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

/// Sends a datagram from a new port in the network namespace of process `pid` and returns the reply.
pub fn datagram(pid: i32, target: SocketAddr) -> Result<String> {
    let thread = in_netns(pid, move || {
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
        socket.set_read_timeout(Some(Duration::from_secs(1)))?;
        socket.connect(target)?;
        socket.send(b"who")?;
        let mut reply = [0; 64];
        let length = socket
            .recv(&mut reply)
            .with_context(|| format!("waiting for a reply from {target}"))?;
        Ok(String::from_utf8_lossy(&reply[..length]).into_owned())
    })?;
    thread.join().map_err(|_| anyhow!("a datagram failed"))?
}

/// The time that `percent` percent of the samples do not exceed, or zero if there are none.
pub fn percentile(times: &[Duration], percent: usize) -> Duration {
    let mut times = times.to_vec();
    times.sort_unstable();
    let index = (times.len() * percent / 100).min(times.len().saturating_sub(1));
    times.get(index).copied().unwrap_or_default()
}

/// Runs `work` on a thread in the network namespace of process `pid`.
pub fn in_netns<T: Send + 'static>(
    pid: i32,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<JoinHandle<T>> {
    let path = format!("/proc/{pid}/ns/net");
    let space = File::open(&path).with_context(|| path)?;
    let (entered, entered_rx) = std::sync::mpsc::channel();
    let thread = std::thread::spawn(move || {
        // Report the result to the caller. The work must never run in the wrong namespace.
        let result = setns(space, CloneFlags::CLONE_NEWNET);
        let inside = result.is_ok();
        let _ = entered.send(result);
        inside.then(work)
    });
    entered_rx.recv()?.context("entering a network namespace")?;
    Ok(std::thread::spawn(move || match thread.join() {
        Ok(Some(done)) => done,
        _ => panic!("the load generator failed"),
    }))
}

/// Returns the response body of `GET /`.
fn get_root(target: SocketAddr, timeout: Duration) -> Result<String> {
    let (status, body) = exchange(target, "GET / HTTP/1.0\r\n\r\n", timeout)?;
    anyhow::ensure!(status == "200", "status '{status}'");
    Ok(body)
}

fn exchange(target: SocketAddr, request: &str, timeout: Duration) -> Result<(String, String)> {
    let mut stream = TcpStream::connect_timeout(&target, timeout).context("connecting")?;
    stream.set_read_timeout(Some(timeout))?;
    stream.write_all(request.as_bytes()).context("sending the request")?;
    let mut text = String::new();
    stream.read_to_string(&mut text).context("reading the response")?;
    let (head, body) = text.split_once("\r\n\r\n").context("incomplete response")?;
    let status = head.split(' ').nth(1).unwrap_or_default();
    Ok((status.to_owned(), body.trim().to_owned()))
}
