//! Stands between a command and its node, records their exchanges, and injects one fault.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock};
use std::thread;

use nix::sys::signal::Signal;
use nix::unistd::Pid;

use super::{conversion, signals, stand_ins, takeovers};

/// The client opens a connection for each request.
#[derive(Clone, Debug)]
pub(super) struct Exchange {
    /// Such as `GET /services`.
    pub(super) request: String,
    pub(super) response: Vec<u8>,
}

#[derive(Clone)]
pub(super) enum Upstream {
    Node(PathBuf),
    /// A node whose hosts seem to convert the volume `pg`.
    Database(PathBuf),
    /// The responses of an earlier run, for a node that takes too long to set up for each run.
    Recording(Vec<Exchange>),
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Fault {
    /// The command gets it before the response.
    Signal(Signal),
    /// The connection ends after this many bytes of the response.
    Cut(usize),
    /// The command is stopped and continued before the response. From then on, its lease is refused with this status.
    Suspension(u16),
}

#[derive(Default)]
pub(super) struct Proxy {
    pub(super) exchanges: Mutex<Vec<Exchange>>,
    pub(super) command: OnceLock<Pid>,
}

impl Proxy {
    /// `fault` comes with the index of its request.
    pub(super) fn start(
        socket: &Path,
        upstream: Upstream,
        fault: Option<(usize, Fault)>,
    ) -> Arc<Self> {
        let (listener, proxy) = (UnixListener::bind(socket).unwrap(), Arc::new(Self::default()));
        let shared = Arc::clone(&proxy);
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let mut client = BufReader::new(client);
                let head = read_head(&mut client);
                match head.split(" HTTP/").next().unwrap_or_default() {
                    "STOP" => return,
                    // It is concurrent with the other requests, so it would give them varying indexes.
                    request if request.is_empty() || request.ends_with("/hold") => {}
                    request => shared.serve(client, &head, request, &upstream, fault),
                }
            }
        });
        proxy
    }

    pub(super) fn stop(socket: &Path) {
        UnixStream::connect(socket).unwrap().write_all(b"STOP").unwrap();
        std::fs::remove_file(socket).unwrap();
    }

    fn serve(
        self: &Arc<Self>,
        mut client: BufReader<UnixStream>,
        head: &str,
        request: &str,
        upstream: &Upstream,
        fault: Option<(usize, Fault)>,
    ) {
        let mut exchanges = self.exchanges.lock().unwrap();
        let index = exchanges.len();
        let (mut limit, mut refusal) = (u64::MAX, None);
        match fault {
            Some((at, Fault::Signal(signal))) if at == index => {
                signals::deliver(*self.command.wait(), signal);
            }
            Some((at, Fault::Cut(bytes))) if at == index => limit = bytes as u64,
            Some((at, Fault::Suspension(_))) if at == index => {
                signals::deliver(*self.command.wait(), Signal::SIGSTOP);
                signals::deliver(*self.command.wait(), Signal::SIGCONT);
            }
            Some((at, Fault::Suspension(status))) if at < index => {
                refusal = takeovers::refuse(request, status);
            }
            _ => {}
        }
        let canned = match upstream {
            _ if refusal.is_some() => refusal,
            Upstream::Node(_) => stand_ins::respond(request, &exchanges),
            Upstream::Database(_) => conversion::respond(request, &exchanges),
            Upstream::Recording(recording) => Some(replay(recording, request, &exchanges)),
        };
        exchanges.push(Exchange { request: request.to_owned(), response: Vec::new() });
        let (proxy, head, upstream) = (Arc::clone(self), head.to_owned(), upstream.clone());
        thread::spawn(move || {
            let mut to_client = client.get_ref().try_clone().unwrap();
            let response: Box<dyn Read> = match (canned, upstream) {
                (None, Upstream::Node(socket) | Upstream::Database(socket)) => {
                    let Ok(mut node) = UnixStream::connect(socket) else { return };
                    let response = node.try_clone().unwrap();
                    thread::spawn(move || {
                        let _ = io::copy(&mut head.as_bytes().chain(client), &mut node);
                        let _ = node.shutdown(Shutdown::Write);
                    });
                    Box::new(response)
                }
                (canned, _) if skip_body(&head, &mut client) => {
                    Box::new(io::Cursor::new(canned.unwrap_or_default()))
                }
                _ => return,
            };
            let (mut response, mut buffer) = (response.take(limit), [0; 8192]);
            while let Ok(length @ 1..) = response.read(&mut buffer) {
                proxy.exchanges.lock().unwrap()[index].response.extend(&buffer[..length]);
                let _ = to_client.write_all(&buffer[..length]);
            }
            let _ = to_client.shutdown(Shutdown::Both);
        });
    }
}

pub(super) fn read_head(stream: &mut impl BufRead) -> String {
    let mut head = String::new();
    while stream.read_line(&mut head).unwrap_or(0) > 2 {}
    head
}

/// Returns whether the request was complete.
pub(super) fn skip_body(head: &str, stream: &mut impl BufRead) -> bool {
    if head.contains("transfer-encoding: chunked") {
        let mut body = Vec::new();
        while stream.read_until(b'\n', &mut body).unwrap_or(0) > 0 {
            if body.ends_with(b"\r\n0\r\n\r\n") {
                return true;
            }
        }
        return false;
    }
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    stream.read_exact(&mut vec![0; length.unwrap_or(0)]).is_ok()
}

/// The recorded response to the same occurrence of a request, or else to its last one.
fn replay(recording: &[Exchange], request: &str, earlier: &[Exchange]) -> Vec<u8> {
    let is_same = |exchange: &&Exchange| exchange.request == request;
    let occurrences =
        recording.iter().filter(is_same).take(earlier.iter().filter(is_same).count() + 1);
    occurrences.last().map(|exchange| exchange.response.clone()).unwrap_or_default()
}
