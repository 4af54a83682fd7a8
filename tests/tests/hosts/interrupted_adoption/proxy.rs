//! A proxy between one run of a command and its node, which records the command's steps and injects a fault at one of them.
//!
//! The client opens a connection for each request. The node has carried out the request by the time of the fault, and the command has
//! not seen the complete response.

use std::fmt;
use std::fs;
use std::io::{self, BufRead, BufReader, Read};
use std::net::Shutdown;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;

use anyhow::{Context, Result};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// An export gets its fault after this part of the archive.
pub(super) const EXPORTED_BYTES: u64 = 64 * 1024;
/// These are posted, but change nothing.
const QUERIES: [&str; 2] = ["/plan", "/image-volumes"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    Signal,
    /// All connections are closed, and later ones fail.
    BrokenConnection,
    /// The proxy kills the command, and the test then cuts the power.
    PowerCut,
    /// The proxy suspends the command. It is resumed after a second one has done all the work.
    Takeover,
}

/// A request that can be recognised in another run. Its repetitions between two changes are the same step.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Step {
    pub(super) earlier_changes: usize,
    /// The method and the path without ids, such as `POST /containers/ID/stop`.
    request: String,
}

impl Step {
    fn new(earlier_changes: usize, head: &str) -> Self {
        let line = head.split(" HTTP/").next().unwrap_or_default();
        let is_id = |part: &str| {
            part.parse::<u64>().is_ok()
                || part.len() >= 25 && part.chars().all(char::is_alphanumeric)
        };
        let parts = line.split('?').next().unwrap_or_default().split('/');
        let parts: Vec<&str> = parts.map(|part| if is_id(part) { "ID" } else { part }).collect();
        Self { earlier_changes, request: parts.join("/") }
    }

    pub(super) fn is_change(&self) -> bool {
        !["GET ", "HEAD "].iter().any(|method| self.request.starts_with(method))
            && !QUERIES.iter().any(|path| self.request.ends_with(path))
    }

    pub(super) fn is_export(&self) -> bool {
        self.request.ends_with("/export")
    }

    pub(super) fn deletes_data_volume(&self) -> bool {
        self.request == "DELETE /volumes/shop_dir-data"
    }
}

impl fmt::Display for Step {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} after {} changes", self.request, self.earlier_changes)
    }
}

#[derive(Default)]
pub(super) struct Trace {
    pub(super) steps: Vec<Step>,
    /// The step that got the fault.
    pub(super) interrupted: Option<Step>,
}

#[derive(Default)]
struct State {
    trace: Trace,
    connections: Vec<UnixStream>,
    is_closed: bool,
}

pub(super) struct Proxy {
    pub(super) socket: PathBuf,
    /// The command must write its pid here before its first request.
    pub(super) pid_file: PathBuf,
    node: PathBuf,
    target: Option<(Fault, Step)>,
    state: Mutex<State>,
}

impl Proxy {
    pub(super) fn start(
        directory: &Path,
        node: &Path,
        target: Option<(Fault, Step)>,
    ) -> Result<Arc<Self>> {
        let (socket, pid_file) = (directory.join("proxy.sock"), directory.join("command.pid"));
        let listener = UnixListener::bind(&socket)?;
        let (node, state) = (node.to_owned(), Mutex::default());
        let proxy = Arc::new(Self { socket, pid_file, node, target, state });
        let shared = Arc::clone(&proxy);
        thread::spawn(move || {
            for client in listener.incoming().flatten().take_while(|_| !shared.lock().is_closed) {
                let proxy = Arc::clone(&shared);
                thread::spawn(move || {
                    // Faults close connections at both ends, so an error is only passed on to the command.
                    let _ = proxy.forward(&client);
                    client.shutdown(Shutdown::Both)
                });
            }
        });
        Ok(proxy)
    }

    pub(super) fn stop(&self) -> Result<Trace> {
        self.close();
        fs::remove_file(&self.socket)?;
        Ok(std::mem::take(&mut self.lock().trace))
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn close(&self) {
        let mut state = self.lock();
        state.is_closed = true;
        for connection in state.connections.drain(..) {
            let _ = connection.shutdown(Shutdown::Both);
        }
        // This wakes the listener's thread, which then ends.
        let _ = UnixStream::connect(&self.socket);
    }

    fn forward(&self, mut client: &UnixStream) -> Result<()> {
        self.lock().connections.push(client.try_clone()?);
        let mut request = BufReader::new(client.try_clone()?);
        let head = read_head(&mut request)?;
        // Leases are renewed by a timer, so renewals have no fixed place among the steps.
        let is_renewal = head.contains("/renew ")
            || head.contains("/releases/") && request.fill_buf()?.ends_with(b"\"renew\"}");
        let faulty_step = if is_renewal { None } else { self.record(&head) };

        let mut node = UnixStream::connect(&self.node)?;
        let mut response = BufReader::new(node.try_clone()?);
        thread::spawn(move || {
            let _ = io::copy(&mut head.as_bytes().chain(request), &mut node);
            node.shutdown(Shutdown::Both)
        });
        if let Some(step) = faulty_step {
            response.fill_buf()?;
            if step.is_export() {
                // The command may read only the head, to find out whether the volume can be exported.
                let _ = io::copy(&mut response.by_ref().take(EXPORTED_BYTES), &mut client);
            }
            self.lock().trace.interrupted = Some(step);
            self.inject()?;
        }
        io::copy(&mut response, &mut client)?;
        Ok(())
    }

    /// Returns the step if it gets the fault. If this run has skipped the target, the first step after the next change gets it.
    fn record(&self, head: &str) -> Option<Step> {
        let steps = &mut self.lock().trace.steps;
        let step = Step::new(steps.iter().filter(|step| step.is_change()).count(), head);
        let is_due = |step: &Step| {
            self.target.as_ref().is_some_and(|(_, target)| {
                step == target || step.earlier_changes > target.earlier_changes
            })
        };
        let gets_fault = is_due(&step) && !steps.iter().any(is_due);
        if !steps.contains(&step) {
            steps.push(step.clone());
        }
        gets_fault.then_some(step)
    }

    fn inject(&self) -> Result<()> {
        let command = Pid::from_raw(fs::read_to_string(&self.pid_file)?.trim().parse()?);
        match self.target.as_ref().context("there is no fault to inject")?.0 {
            Fault::Signal => kill(command, Signal::SIGINT)?,
            Fault::BrokenConnection => self.close(),
            Fault::PowerCut => kill(command, Signal::SIGKILL)?,
            Fault::Takeover => kill(command, Signal::SIGSTOP)?,
        }
        Ok(())
    }
}

fn read_head(stream: &mut impl BufRead) -> io::Result<String> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if stream.read_line(&mut head)? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(head)
}
