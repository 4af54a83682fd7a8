//! One login through the user's `ssh`, so that its configuration, keys, agent and known hosts apply.
//!
//! Further sessions share the connection, because each login may need a touch of a hardware key, and firewalls limit their rate.
//! If the user has a `ControlMaster` running, that is the connection. Otherwise it has a control socket in a private directory, so
//! that its end cuts off no session of the user.

use std::collections::VecDeque;
use std::fs::Permissions;
use std::io::{self, BufRead, BufReader, ErrorKind, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use tempfile::TempDir;

use crate::terminal::TerminalMode;
use crate::{children, interrupt};

/// Precedes a state that the remote command reports, because a login script may print other lines.
pub(crate) const MARKER: &str = "shoal-socket:";
/// Ctrl-C and `timeout` signal ssh too, but an interrupted command still needs the host to clean up. ssh keeps an ignored signal ignored.
/// It cannot have its own process group, because it may ask for a passphrase.
const IGNORE_SIGNALS: &str = r#"trap '' INT TERM HUP; exec "$@""#;
/// macOS allows 103 bytes for the path of a socket, and its default temporary directory already takes half of them. ssh needs 21
/// while it creates the control socket.
const MAX_DIRECTORY_BYTES: usize = 103 - 21;
/// This includes the time in which the user answers prompts.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(900);
/// A host or a node that has said nothing for this long counts as silent, if another can take its place.
pub(crate) const SILENCE: Duration = Duration::from_secs(4);
/// How long the last messages of an ssh that has failed may take to be shown.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(1);
/// How much of the server's output an error quotes.
const MAX_QUOTED_LINES: usize = 10;
const SESSION_OPTIONS: [&str; 4] =
    ["-T", "-oRemoteCommand=none", "-oConnectTimeout=30", "-oServerAliveInterval=15"];

/// How a login treats prompts and silence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Attempt {
    /// It prompts, and shows the messages of ssh.
    Patient,
    /// The same, but the server must greet the client within [`SILENCE`], which precedes any prompt. That does not apply behind a
    /// proxy, which may prompt before the greeting.
    Quick,
    /// It neither prompts nor shows messages.
    Unattended,
}

/// Why a remote command has not started.
#[derive(Debug, thiserror::Error)]
pub enum LoginError {
    #[error("cannot run ssh: {0}")]
    Io(#[from] io::Error),
    #[error("ssh has failed; its message is above")]
    Failed,
    /// The server has refused the user's key or password.
    #[error("ssh has failed; its message is above")]
    Denied,
    /// The standard output of the server, such as that of a forced command.
    #[error("the server has ended the session, and said: {0}")]
    Refused(String),
    #[error("the host did not respond within {} s", .0.as_secs())]
    Timeout(Duration),
}

/// A running ssh with a remote command. Dropping it ends ssh.
#[derive(Debug)]
pub struct Login {
    /// The program and its options.
    ssh: Vec<String>,
    destination: String,
    /// The value of `-S`.
    control_path: String,
    /// The value of `-L`, if it was added to the user's master, which would keep it.
    borrowed_forward: Option<String>,
    pub(crate) process: Child,
    /// The remote command's standard input and output.
    pub(crate) stream: UnixStream,
    /// When all messages of ssh have been shown, this says whether the server has refused the user.
    messages: mpsc::Receiver<bool>,
    _parent: mpsc::Sender<()>,
    _directory: TempDir,
}

impl Login {
    /// Logs in only for the sake of further [sessions](Self::session). `ssh` is the program and its options.
    pub fn hold(ssh: &[String], destination: &str) -> Result<Self, LoginError> {
        let command = format!("echo {MARKER}ready; exec cat");
        let (login, _) = Self::open(ssh, destination, None, &command, Attempt::Patient)?;
        children::spare(&login.process);
        Ok(login)
    }

    /// Starts `command`, and returns the first state that it reports. It must exit at the end of its input, so that ssh also exits
    /// if this process is killed. `forward` is a value for `-L`.
    pub(crate) fn open(
        ssh: &[String],
        destination: &str,
        forward: Option<String>,
        command: &str,
        attempt: Attempt,
    ) -> Result<(Self, String), LoginError> {
        let (is_quick, is_interactive) =
            (attempt == Attempt::Quick, attempt != Attempt::Unattended);
        let directory = create_socket_directory(&std::env::temp_dir())?;
        let configuration = read_configuration(ssh, destination);
        let users_master = find_running_master(&configuration);
        let is_borrowed = users_master.is_some();
        let own_master = || directory.path().join("ssh").display().to_string();
        // ssh expands tokens such as %h in this path.
        let control_path = users_master.unwrap_or_else(own_master).replace('%', "%%");

        let mut launch = Command::new("sh");
        launch.args(["-c", IGNORE_SIGNALS, "shoal"]).args(ssh);
        // ssh uses the first value of an option.
        if is_quick && !has_proxy(&configuration) {
            launch.arg(format!("-oConnectTimeout={}", SILENCE.as_secs()));
        }
        launch.args(SESSION_OPTIONS).args(["-S", &control_path]);
        if is_borrowed {
            // The client of a master does not keep signals ignored, but it needs no terminal either.
            launch.arg("-oControlMaster=no").process_group(0);
        } else {
            launch.args(["-oControlMaster=yes", "-oControlPersist=no"]);
        }
        if is_borrowed || !is_interactive {
            launch.arg("-oBatchMode=yes");
        }
        if let Some(forward) = &forward {
            launch.arg("-L").arg(forward);
        }
        launch.args(destination_arguments(destination)).arg(command);
        launch.stderr(if is_interactive { Stdio::piped() } else { Stdio::null() });
        let stream = connect_standard_streams(&mut launch)?;
        // A running master needs no prompt, and waits for a dead host without a timeout.
        stream.set_read_timeout(Some(if is_quick && is_borrowed {
            SILENCE
        } else {
            LOGIN_TIMEOUT
        }))?;

        let terminal = TerminalMode::read();
        let (mut process, _parent) = spawn_dependent(launch)?;
        let (showing, messages) = mpsc::channel();
        if let Some(errors) = process.stderr.take() {
            thread::spawn(move || {
                let _ = showing.send(copy_messages(errors, io::stderr()));
            });
        }
        let login = Self {
            ssh: ssh.to_vec(),
            destination: destination.to_owned(),
            control_path,
            borrowed_forward: if is_borrowed { forward } else { None },
            process,
            stream,
            messages,
            _parent,
            _directory: directory,
        };
        let state = login.read_state();
        // This can fail only if ssh has exited, and then no read waits.
        let _ = login.stream.set_read_timeout(Some(LOGIN_TIMEOUT));
        // ssh may have been killed while it was asking for a passphrase.
        if is_interactive && state.is_err() && interrupt::signal().is_some() {
            terminal.restore();
        }
        Ok((login, state?))
    }

    pub fn destination(&self) -> &str {
        &self.destination
    }

    pub fn is_open(&mut self) -> bool {
        matches!(self.process.try_wait(), Ok(None))
    }

    /// Returns the program and the arguments that run a command in this connection. The command follows them.
    /// If the connection has ended, or the server allows no more sessions in it, that ssh logs in by itself.
    pub fn session(&self) -> Vec<String> {
        let shared = ["-S", &self.control_path, "-oControlMaster=no", "-oClearAllForwardings=yes"];
        let options = SESSION_OPTIONS.iter().chain(&shared);
        let mut words = self.ssh.clone();
        words.extend(options.map(|option| (*option).to_owned()));
        words.extend(destination_arguments(&self.destination));
        words
    }

    /// Returns the next state that the remote command reports. The bytes after its line stay in the stream.
    pub(crate) fn read_state(&self) -> Result<String, LoginError> {
        let mut output = VecDeque::new();
        for line in BufReader::with_capacity(1, &self.stream).split(b'\n') {
            let line = match line {
                Ok(bytes) => String::from_utf8_lossy(&bytes).trim().to_owned(),
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    return Err(LoginError::Timeout(
                        self.stream.read_timeout()?.unwrap_or_default(),
                    ));
                }
                Err(_) => break,
            };
            if let Some((_, state)) = line.split_once(MARKER) {
                return Ok(state.to_owned());
            }
            if output.len() == MAX_QUOTED_LINES {
                output.pop_front();
            }
            output.push_back(line);
        }
        if self.messages.recv_timeout(MESSAGE_TIMEOUT) == Ok(true) {
            return Err(LoginError::Denied);
        }
        let output = Vec::from(output).join("\n").trim().to_owned();
        Err(if output.is_empty() { LoginError::Failed } else { LoginError::Refused(output) })
    }
}

impl Drop for Login {
    fn drop(&mut self) {
        // This fails only if ssh has already exited.
        let _ = self.process.kill().and_then(|()| self.process.wait());
        if let Some(forward) = &self.borrowed_forward {
            // With the user's configuration, ssh would also cancel the forwards in it. A failure leaves an unused socket.
            let cancel =
                ["-F", "/dev/null", "-S", &self.control_path, "-O", "cancel", "-L", forward];
            let _ = run_locally(&self.ssh, &cancel, &destination_arguments(&self.destination));
        }
    }
}

/// Whether this program and its options are OpenSSH, or a wrapper of it, and can therefore share a connection. Its port to Windows,
/// `OpenSSH_for_Windows`, cannot.
pub fn is_openssh(ssh: &[String]) -> bool {
    let Some(output) = run_locally(ssh, &["-V"], &[]) else { return false };
    let text = String::from_utf8_lossy(&output.stderr);
    let version = text.split_once("OpenSSH_").map_or("", |(_, version)| version);
    version.starts_with(|first: char| first.is_ascii_digit())
}

/// Returns the arguments of ssh for `[USER@]HOST` or `ssh://[USER@]HOST[:PORT]`.
///
/// OpenSSH accepts an IPv6 address only outside a URI, and without brackets.
pub fn destination_arguments(destination: &str) -> Vec<String> {
    let plain = destination.strip_prefix("ssh://").unwrap_or(destination);
    let (user, host) = plain.split_at(plain.rfind('@').map_or(0, |at| at + 1));
    let bracketed = host.strip_prefix('[').and_then(|rest| rest.split_once(']'));
    let (address, suffix) = bracketed.unwrap_or((host, ""));
    let is_ipv6 = address.matches(':').count() > 1;
    // `--` keeps the destination from being parsed as an option.
    match suffix.strip_prefix(':') {
        Some(port) if is_ipv6 => {
            vec!["-p".to_owned(), port.to_owned(), "--".to_owned(), format!("{user}{address}")]
        }
        None if is_ipv6 && suffix.is_empty() => vec!["--".to_owned(), format!("{user}{address}")],
        _ => vec!["--".to_owned(), destination.to_owned()],
    }
}

/// Runs ssh with options for which it does not connect.
fn run_locally(ssh: &[String], options: &[&str], destination: &[String]) -> Option<Output> {
    let (program, own_options) = ssh.split_first()?;
    Command::new(program).args(own_options).args(options).args(destination).output().ok()
}

/// Returns the user's options for a destination, each on a line of its own.
fn read_configuration(ssh: &[String], destination: &str) -> String {
    let output = run_locally(ssh, &["-G"], &destination_arguments(destination));
    output.map(|output| String::from_utf8_lossy(&output.stdout).into_owned()).unwrap_or_default()
}

fn has_proxy(configuration: &str) -> bool {
    let mut lines = configuration.lines();
    lines.any(|line| line.starts_with("proxyjump ") || line.starts_with("proxycommand "))
}

/// Returns the control socket in the user's configuration, if a master listens on it.
fn find_running_master(configuration: &str) -> Option<String> {
    let path = configuration.lines().find_map(|line| line.strip_prefix("controlpath "))?;
    UnixStream::connect(path).is_ok().then(|| path.to_owned())
}

/// Copies the messages of ssh, except those about a refused forward, which the caller replaces with a relay or reports itself.
/// Returns whether the server has refused the user.
fn copy_messages(mut errors: impl Read, mut output: impl Write) -> bool {
    // ssh writes each message at once. A proxy's prompt has no line end to wait for.
    let (mut buffer, mut is_denied) = ([0; 4096], false);
    while let Ok(length @ 1..) = errors.read(&mut buffer) {
        for line in buffer[..length].split_inclusive(|byte| *byte == b'\n') {
            let text = String::from_utf8_lossy(line);
            is_denied |=
                text.contains("Permission denied (") || text.contains("authentication failures");
            if !(text.starts_with("channel ") && text.contains(": open failed")) {
                let _ = output.write_all(line);
            }
        }
    }
    is_denied
}

/// Returns the other end of the command's standard input and output. It sees their end only after `command` has been dropped.
fn connect_standard_streams(command: &mut Command) -> io::Result<UnixStream> {
    let (ours, theirs) = UnixStream::pair()?;
    command.stdin(OwnedFd::from(theirs.try_clone()?)).stdout(OwnedFd::from(theirs));
    Ok(ours)
}

/// Starts a process that the kernel kills when this process ends, or when the returned sender is dropped.
///
/// The kernel watches the thread that has started the process, so that thread has to stay. Only Linux can do this.
/// Elsewhere, ssh exits at the end of its input.
fn spawn_dependent(mut command: Command) -> io::Result<(Child, mpsc::Sender<()>)> {
    #[cfg(target_os = "linux")]
    #[allow(unsafe_code, reason = "the signal must be set between fork and exec")]
    {
        use nix::sys::prctl::set_pdeathsig;
        use nix::sys::signal::Signal;
        // SAFETY: the hook only makes a system call. It neither allocates nor takes a lock.
        unsafe { command.pre_exec(|| Ok(set_pdeathsig(Signal::SIGKILL)?)) };
    }
    let ((spawned, child), (owner, dropped)) = (mpsc::channel(), mpsc::channel());
    thread::Builder::new().spawn(move || {
        let _ = spawned.send(command.spawn());
        drop(command);
        let _ = dropped.recv();
    })?;
    Ok((child.recv().map_err(io::Error::other)??, owner))
}

/// Returns a temporary directory that only this user can enter, and whose path is short enough for a socket in it.
pub(crate) fn create_socket_directory(parent: &Path) -> io::Result<TempDir> {
    let create = |parent: &Path| {
        tempfile::Builder::new().permissions(Permissions::from_mode(0o700)).tempdir_in(parent)
    };
    match create(parent) {
        Ok(directory) if directory.path().as_os_str().len() > MAX_DIRECTORY_BYTES => {
            create(Path::new("/tmp"))
        }
        created => created,
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

    use super::*;

    fn fake_ssh(script: &str) -> Vec<String> {
        ["sh", "-c", script, "ssh"].map(String::from).to_vec()
    }

    #[test]
    fn an_ipv6_address_is_passed_without_uri_and_brackets() {
        for (destination, arguments) in [
            ("root@h0", "-- root@h0"),
            ("ssh://root@h0:2222", "-- ssh://root@h0:2222"),
            ("root@2001:db8::1", "-- root@2001:db8::1"),
            ("ssh://2001:db8::1", "-- 2001:db8::1"),
            ("ssh://a@b@[fe80::1%eth0]", "-- a@b@fe80::1%eth0"),
            ("ssh://root@[2001:db8::1]:2222", "-p 2222 -- root@2001:db8::1"),
            ("[2001:db8::1]2222", "-- [2001:db8::1]2222"),
        ] {
            assert_eq!(destination_arguments(destination).join(" "), arguments);
        }
    }

    #[test]
    fn only_openssh_shares_connections() {
        let versions = ["OpenSSH_9.2p1", "OpenSSH_for_Windows_9.5p1", "Dropbear v2022.83"];
        let shares = versions.map(|version| is_openssh(&fake_ssh(&format!("echo {version} >&2"))));
        assert_eq!(shares, [true, false, false]);
    }

    #[test]
    fn the_users_master_is_used_only_while_it_runs_and_keeps_no_forward() {
        let directory = tempfile::tempdir().unwrap();
        let (master, log) = (directory.path().join("master"), directory.path().join("log"));
        let ssh = fake_ssh(&format!(
            r#"if [ "$1" = -G ]; then echo controlpath {}; exit; fi
            echo "$*" >>{}; echo {MARKER}ready"#,
            master.display(),
            log.display()
        ));
        let calls = || {
            std::fs::write(&log, "").unwrap();
            Login::open(&ssh, "host", Some("a:b".to_owned()), "true", Attempt::Patient).unwrap();
            std::fs::read_to_string(&log).unwrap()
        };
        let borrowed = format!("-S {} ", master.display());

        let own = calls();
        assert!(own.contains("-oControlMaster=yes") && !own.contains(&borrowed), "{own}");
        assert_eq!(own.lines().count(), 1, "{own}");

        let _listener = UnixListener::bind(&master).unwrap();
        let shared = calls();
        assert!(shared.contains(&format!("{borrowed}-oControlMaster=no")), "{shared}");
        assert!(shared.ends_with(&format!("{borrowed}-O cancel -L a:b -- host\n")), "{shared}");
    }

    #[test]
    fn only_the_greeting_has_a_short_timeout_and_only_without_a_proxy() {
        for (attempt, option, expected) in [
            (Attempt::Quick, "proxyusefdpass no", "-oConnectTimeout=4"),
            (Attempt::Quick, "proxyjump bastion", "-T"),
            (Attempt::Patient, "proxyusefdpass no", "-T"),
        ] {
            let ssh = fake_ssh(&format!(
                r#"if [ "$1" = -G ]; then echo {option}; else echo "{MARKER}$1"; fi"#
            ));
            let (_, first_option) = Login::open(&ssh, "host", None, "true", attempt).unwrap();
            assert_eq!(first_option, expected);
        }
    }

    #[test]
    fn only_messages_about_refused_forwards_are_hidden() {
        let messages =
            "To authenticate, visit this page\nchannel 3: open failed: connect failed\r\nCode: ";
        let mut shown = Vec::new();
        copy_messages(messages.as_bytes(), &mut shown);
        assert_eq!(String::from_utf8(shown).unwrap(), "To authenticate, visit this page\nCode: ");
    }

    #[test]
    fn the_directory_for_sockets_is_short_and_private() {
        let parent = tempfile::Builder::new().prefix(&"a".repeat(100)).tempdir().unwrap();
        let directory = create_socket_directory(parent.path()).unwrap();
        UnixListener::bind(directory.path().join("a".repeat(20))).unwrap();
        assert_eq!(directory.path().metadata().unwrap().permissions().mode() & 0o777, 0o700);
    }
}
