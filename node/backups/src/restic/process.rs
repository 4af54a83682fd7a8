//! Runs restic, and interprets its exit codes and messages.
//!
//! The key and the credentials are passed in the environment, which only the same user can read.

use std::collections::VecDeque;
use std::ffi::OsStr;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use shoal_secrets::secret_key::SecretKey;
use shoal_system::task::spawn_task;
use tempfile::NamedTempFile;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, ChildStderr, ChildStdin, ChildStdout, Command};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::location::ResticBackend;
use crate::Error;

const PROGRAM: &str = "restic";
/// That of Debian 12. It is the first with compression.
const MIN_VERSION: (u32, u32) = (0, 14);
const VERSION_TIMEOUT: Duration = Duration::from_secs(30);
/// How long an interrupted restic has to remove its lock.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);
/// Other variables could redirect restic to another repository, key or proxy.
const INHERITED: [&str; 6] =
    ["PATH", "HOME", "TMPDIR", "SSH_AUTH_SOCK", "SSL_CERT_FILE", "SSL_CERT_DIR"];
const MAX_MESSAGES: usize = 5;
const EXIT_INCOMPLETE: i32 = 3;
/// Before version 0.15, restic continues after this, although another host may prune what it has uploaded.
const LOST_LOCK: &str = "unable to refresh lock";
/// restic logs this for each failed request that it repeats.
const RETRY: &str = "retrying after";
/// A probe gives up after this many of them, which take a few seconds.
const MAX_PROBE_RETRIES: u32 = 3;

/// Returns the version of this machine's restic.
///
/// # Errors
/// [`Error::NoRestic`].
pub async fn restic_version() -> Result<String, Error> {
    let mut command = Command::new(PROGRAM);
    let running = command.arg("version").stdin(Stdio::null()).kill_on_drop(true).output();
    let output = timeout(VERSION_TIMEOUT, running).await.unwrap_or_else(|late| Err(late.into()));
    parse_version(&String::from_utf8_lossy(&output.map_err(not_started)?.stdout))
}

fn parse_version(output: &str) -> Result<String, Error> {
    let version = output.split_whitespace().nth(1).unwrap_or("an unknown version");
    let mut numbers = version.split('.').map(|number| number.parse::<u32>().ok());
    match numbers.next().flatten().zip(numbers.next().flatten()) {
        Some(found) if found >= MIN_VERSION => Ok(version.to_owned()),
        _ => Err(Error::NoRestic(format!("restic is too old ({version})"))),
    }
}

fn not_started(error: io::Error) -> Error {
    Error::NoRestic(match error.kind() {
        io::ErrorKind::NotFound => "restic is not installed".to_owned(),
        _ => format!("restic does not run ({error})"),
    })
}

/// Starts restic for one repository.
#[derive(Clone, Debug)]
pub(crate) struct Launcher {
    pub(crate) program: PathBuf,
    pub(super) backend: ResticBackend,
    key: SecretKey,
    pub(super) cache: Option<PathBuf>,
    /// The host name that restic sees, if shoal may create a UTS namespace.
    pub(super) host_name: Option<String>,
}

#[derive(Clone, Copy)]
pub(super) enum Input<'a> {
    None,
    /// restic runs in this directory.
    Directory(&'a Path),
    /// The start of the standard input, which stays open until [`Process::finish`].
    Bytes(&'a [u8]),
}

impl Launcher {
    pub(super) fn new(
        backend: &ResticBackend,
        key: &SecretKey,
        cache: Option<&Path>,
    ) -> Result<Self, Error> {
        backend.variables().map_err(Error::InvalidTarget)?;
        let (backend, cache) = (backend.clone(), cache.map(Path::to_owned));
        Ok(Self { program: PROGRAM.into(), backend, key: key.clone(), cache, host_name: None })
    }

    pub(super) fn location(&self) -> String {
        format!("restic:{}", self.backend)
    }

    pub(super) fn error(&self, action: &'static str, reason: impl ToString) -> Error {
        Error::Storage { action, path: self.location(), reason: reason.to_string() }
    }

    /// `action` completes "cannot ... LOCATION" in errors.
    pub(super) async fn start(
        &self,
        action: &'static str,
        arguments: &[impl AsRef<OsStr>],
        input: Input<'_>,
    ) -> Result<Process, Error> {
        let mut command = self.command()?;
        let ca = self.backend.ca().map(write_temporary).transpose().map_err(Error::internal)?;
        if let Some(file) = &ca {
            command.arg("--cacert").arg(file.path());
        }
        match input {
            Input::None => command.stdin(Stdio::null()),
            Input::Directory(path) => command.stdin(Stdio::null()).current_dir(path),
            Input::Bytes(_) => command.stdin(Stdio::piped()),
        };
        // When shoal dies, the input ends, and restic must not store what it has got.
        let is_piped = matches!(input, Input::Bytes(_));
        signal_on_parent_exit(
            &mut command,
            if is_piped { Signal::SIGKILL } else { Signal::SIGINT },
        );
        let mut child = command.args(arguments).spawn().map_err(not_started)?;
        let (stdin, stdout, stderr) =
            (child.stdin.take(), child.stdout.take(), child.stderr.take());
        let (log, retries) = watch::channel(Retries::default());
        let messages = spawn_task(read_messages(stderr, log));
        let launcher = self.clone();
        let mut process = Process {
            child: Some(child),
            stdin,
            stdout,
            messages,
            retries,
            launcher,
            action,
            _ca: ca,
        };
        if let Input::Bytes(bytes) = input {
            process.write(bytes).await?;
        }
        Ok(process)
    }

    fn command(&self) -> Result<Command, Error> {
        let mut command = Command::new(&self.program);
        command.env_clear().stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
        command.envs(INHERITED.iter().filter_map(|name| Some((name, std::env::var_os(name)?))));
        command.envs(self.backend.variables().map_err(Error::InvalidTarget)?);
        command.env("RESTIC_PASSWORD", self.key.reveal());
        // restic shares its host with services. Its buffers grow with the number of threads.
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        command.env("GOGC", "50").env("GOMAXPROCS", (cores / 2).clamp(2, 8).to_string());
        #[cfg(target_os = "linux")]
        shoal_system::child::drop_privileges(&mut command, None);
        if let Some(name) = &self.host_name {
            set_host_name(&mut command, name.clone());
        }
        match &self.cache {
            Some(directory) => command.arg("--cache-dir").arg(directory),
            None => command.arg("--no-cache"),
        };
        if matches!(self.backend, ResticBackend::S3(_)) {
            command.arg("--option=s3.bucket-lookup=path");
        }
        Ok(command)
    }

    fn redact(&self, text: String) -> String {
        let secrets = self.backend.secrets().into_iter().chain([self.key.reveal().to_owned()]);
        let secrets = secrets.filter(|secret| !secret.is_empty());
        secrets.fold(text, |text, secret| text.replace(&secret, "***"))
    }

    /// Before version 0.17, all fatal errors have the exit code 1, so the messages decide.
    fn classify(&self, action: &'static str, code: Option<i32>, messages: &Messages) -> Error {
        let text = Vec::from_iter(messages.last.iter().map(String::as_str)).join("; ");
        let says = |phrases: &[&str]| phrases.iter().any(|phrase| text.contains(phrase));
        let is_absent = says(&["unable to open config file"])
            && says(&["does not exist", "no such file or directory"]);
        let is_locked = says(&["repository is already locked"]);
        let is_wrong_key = says(&["wrong password or no key found"]);
        let text = self.redact(text);
        match code {
            Some(EXIT_INCOMPLETE) => {
                self.error(action, format!("restic left something out: {text}"))
            }
            Some(0) => self.error(action, "restic could not refresh its lock"),
            Some(1 | 10) if is_absent => Error::NoRepository(self.location()),
            Some(1 | 11) if is_locked => {
                let holder = text.split_once(" by ").map_or("", |(_, rest)| rest);
                let holder = holder.split(" (").next().unwrap_or_default().to_owned();
                Error::Locked { location: self.location(), holder }
            }
            Some(1 | 12) if is_wrong_key => Error::WrongKey(self.location()),
            Some(code) => self.error(action, format!("restic exited with code {code}: {text}")),
            None => self
                .error(action, format!("restic was killed, possibly for lack of memory. {text}")),
        }
    }
}

fn write_temporary(text: &str) -> io::Result<NamedTempFile> {
    let mut file = NamedTempFile::new()?;
    file.write_all(text.as_bytes())?;
    Ok(file)
}

/// The systemd unit stops only shoal's own process.
#[cfg(target_os = "linux")]
#[allow(unsafe_code, reason = "the signal must be set between fork and exec")]
fn signal_on_parent_exit(command: &mut Command, signal: Signal) {
    // SAFETY: the hook only makes a system call. It neither allocates nor takes a lock.
    unsafe { command.pre_exec(move || Ok(nix::sys::prctl::set_pdeathsig(signal)?)) };
}

/// Other systems have no such signal. They run only the client, whose restic reads, and ends when its output is closed.
#[cfg(not(target_os = "linux"))]
fn signal_on_parent_exit(_: &mut Command, _: Signal) {}

/// Other systems have no UTS namespaces.
#[cfg(not(target_os = "linux"))]
fn set_host_name(_: &mut Command, _: String) {}

/// Without the privilege, the process keeps the machine's name.
#[cfg(target_os = "linux")]
#[allow(unsafe_code, reason = "the namespace must be created between fork and exec")]
fn set_host_name(command: &mut Command, name: String) {
    use nix::sched::{CloneFlags, unshare};
    use nix::unistd::sethostname;

    let hook = move || {
        let _ = unshare(CloneFlags::CLONE_NEWUTS).and_then(|()| sethostname(&name));
        Ok(())
    };
    // SAFETY: the hook only makes system calls. It neither allocates nor takes a lock.
    unsafe { command.pre_exec(hook) };
}

#[derive(Default)]
struct Messages {
    last: VecDeque<String>,
    has_lost_lock: bool,
}

impl Messages {
    /// Accepts text and JSON, and skips the stack traces of older versions.
    fn push(&mut self, line: &str) {
        let is_trace = ["\t", "github.com/", "golang.org/", "main.", "runtime."];
        if line.trim().is_empty() || is_trace.iter().any(|start| line.starts_with(start)) {
            return;
        }
        self.has_lost_lock |= line.contains(LOST_LOCK);
        let json: Value = serde_json::from_str(line).unwrap_or_default();
        let fields = [&json["message"], &json["error"]["message"], &json["item"]];
        let text = fields.into_iter().find_map(Value::as_str).unwrap_or(line);
        self.last.push_back(text.trim().replace(char::is_control, " "));
        if self.last.len() > MAX_MESSAGES {
            self.last.pop_front();
        }
    }
}

/// The failed requests that restic has repeated so far.
#[derive(Default)]
struct Retries {
    count: u32,
    last_message: String,
}

async fn read_messages(stderr: Option<ChildStderr>, retries: watch::Sender<Retries>) -> Messages {
    let mut messages = Messages::default();
    let Some(stderr) = stderr else { return messages };
    let mut lines = BufReader::new(stderr).split(b'\n');
    while let Ok(Some(line)) = lines.next_segment().await {
        let line = String::from_utf8_lossy(&line);
        messages.push(&line);
        if let Some(message) = messages.last.back()
            && line.contains(RETRY)
        {
            retries.send_modify(|retries| {
                retries.count += 1;
                retries.last_message.clone_from(message);
            });
        }
    }
    messages
}

/// A running restic. Dropping it interrupts restic, which then stores no snapshot.
pub(crate) struct Process {
    child: Option<Child>,
    stdin: Option<ChildStdin>,
    pub(super) stdout: Option<ChildStdout>,
    messages: JoinHandle<Messages>,
    retries: watch::Receiver<Retries>,
    launcher: Launcher,
    action: &'static str,
    _ca: Option<NamedTempFile>,
}

impl Process {
    /// After an error, the process must be dropped.
    pub(crate) async fn write(&mut self, bytes: &[u8]) -> Result<(), Error> {
        let stdin = self.stdin.as_mut().ok_or_else(|| Error::internal("restic has no input"))?;
        let Err(error) = stdin.write_all(bytes).await else { return Ok(()) };
        Err(self.wait().await.err().unwrap_or_else(|| self.launcher.error(self.action, error)))
    }

    /// Ends the input, and returns the output if restic succeeds.
    pub(super) async fn finish(mut self) -> Result<Vec<u8>, Error> {
        self.stdin = None;
        let mut output = Vec::new();
        if let Some(stdout) = &mut self.stdout {
            stdout.read_to_end(&mut output).await.map_err(Error::internal)?;
        }
        self.wait().await.map(|()| output)
    }

    /// Fails only if restic keeps repeating a request. Any other result is left for the next command to report.
    pub(super) async fn check_reachable(mut self) -> Result<(), Error> {
        // The sender is dropped when restic exits.
        match self.retries.wait_for(|retries| retries.count >= MAX_PROBE_RETRIES).await {
            Ok(retries) => Err(self
                .launcher
                .error(self.action, self.launcher.redact(retries.last_message.clone()))),
            Err(_) => Ok(()),
        }
    }

    async fn wait(&mut self) -> Result<(), Error> {
        let child = self.child.as_mut().ok_or_else(|| Error::internal("restic has exited"))?;
        let status = child.wait().await.map_err(Error::internal)?;
        self.child = None;
        // A process that ssh has left behind may keep the pipe open.
        let messages = timeout(EXIT_TIMEOUT, &mut self.messages).await;
        let messages = messages.ok().and_then(Result::ok).unwrap_or_default();
        if status.success() && !messages.has_lost_lock {
            return Ok(());
        }
        Err(self.launcher.classify(self.action, status.code(), &messages))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let Some(child) = self.child.take() else { return };
        let pid = child.id().map(|pid| Pid::from_raw(pid.cast_signed()));
        // Fields are dropped in order, so restic is killed before its input ends. A closed output would keep it from
        // removing its lock.
        let mut parts = (child, self.stdin.take(), self.stdout.take());
        if let (Some(pid), Ok(runtime)) = (pid, tokio::runtime::Handle::try_current())
            && kill(pid, Signal::SIGINT).is_ok()
        {
            runtime.spawn(async move {
                let _ = timeout(EXIT_TIMEOUT, parts.0.wait()).await;
                drop(parts);
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::RestLocation;

    #[test]
    fn versions_before_that_of_debian_12_are_refused() {
        assert_eq!(parse_version("restic 0.14.0 compiled with go1.19.8").unwrap(), "0.14.0");
        assert!(parse_version("restic 1.0.0-dev").is_ok());
        assert!(parse_version("restic 0.9.6 compiled").is_err() && parse_version("").is_err());
    }

    #[test]
    fn an_error_quotes_neither_credentials_nor_a_stack_trace() {
        let login = Some(("ann".to_owned(), "p@ss".to_owned()));
        let backend =
            ResticBackend::Rest(RestLocation { url: "http://nas".into(), login, ca: None });
        let key = SecretKey::parse(&"k".repeat(32)).unwrap();
        let mut messages = Messages::default();
        for line in [
            "Get http://ann:p%40ss@nas: refused",
            "main.run",
            "\tmain.go:1",
            r#"{"message":"p@ss"}"#,
        ] {
            messages.push(line);
        }
        let error =
            Launcher::new(&backend, &key, None).unwrap().classify("read", Some(1), &messages);
        assert_eq!(
            error.to_string(),
            "cannot read restic:rest:http://nas: restic exited with code 1: Get http://ann:***@nas: refused; ***"
        );
    }

    #[tokio::test]
    async fn a_probe_reports_the_error_that_restic_keeps_retrying() {
        let backend = ResticBackend::Directory("/nonexistent".into());
        let mut launcher =
            Launcher::new(&backend, &SecretKey::parse(&"k".repeat(32)).unwrap(), None).unwrap();
        let directory = tempfile::tempdir().unwrap();
        launcher.program = directory.path().join("restic");
        // A file that this process has written could still be open in the child of another test.
        let write = r#"printf '#!/bin/sh\neval "$2"\n' >"$0"; chmod +x "$0""#;
        let written = Command::new("sh").args(["-c", write]).arg(&launcher.program).status();
        assert!(written.await.unwrap().success());
        let retry = "echo Stat returned error, retrying after 1s: connection refused >&2";
        for (script, is_reachable) in [
            (format!("{retry}; {retry}; {retry}; exec sleep 600"), false),
            (format!("{retry}; exit 1"), true),
        ] {
            let process = launcher.start("reach", &[script], Input::None).await.unwrap();
            match process.check_reachable().await {
                Ok(()) => assert!(is_reachable),
                Err(error) => assert!(
                    !is_reachable && error.to_string().ends_with("connection refused"),
                    "{error}"
                ),
            }
        }
    }
}
