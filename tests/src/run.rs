//! Runs commands with a timeout, and starts detached processes.
//!
//! Every tool invocation (`ip`, `nft`, `docker`, `shoal`) goes through this module, so that none can hang a test and
//! every failure shows the command line and its output.

use std::fs::{self, File, OpenOptions};
use std::io::{Read, Write};
use std::path::Path;
use std::process::{Command, ExitStatus, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail};

use crate::cgroup::Cgroup;
use crate::process::Process;
use crate::wait::wait_for;

/// Timeout for ordinary tools, which finish within milliseconds on an idle machine.
pub const TOOL_TIMEOUT: Duration = Duration::from_secs(30);

/// The garbage collection target of Go programs. Collection otherwise takes nearly a third of the startup time of the docker CLI,
/// and of the engine, which re-executes itself several times per container.
pub(crate) const GOGC: &str = "400";

/// Splits a command line at whitespace, and replaces each word `{}` with the next of `values`, which is not split.
///
/// # Panics
/// If the numbers of placeholders and values differ.
pub fn words<'a>(line: &'a str, values: &[&'a str]) -> Vec<&'a str> {
    let mut values = values.iter().copied();
    let fill =
        |word: &'a str| if word == "{}" { values.next().expect("too few values") } else { word };
    let words = line.split_whitespace().map(fill).collect();
    assert!(values.next().is_none(), "too many values for `{line}`");
    words
}

/// The result of a finished command.
#[derive(Clone, Debug)]
pub struct Output {
    pub status: ExitStatus,
    pub stdout: String,
    pub stderr: String,
    /// Wall-clock time from start to end.
    pub took: Duration,
}

/// Runs a command to completion. A non-zero exit status is not an error. Fails if the command cannot be started or
/// times out, in which case it is killed.
pub fn run(command: &mut Command, input: &[u8], timeout: Duration) -> Result<Output> {
    let shown = show(command);
    let start = Instant::now();
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .with_context(|| format!("cannot start `{shown}`"))?;
    if let Some(mut stdin) = child.stdin.take() {
        // A command may exit without reading its input; its exit status shows whether that is a problem.
        let _ = stdin.write_all(input);
    }
    let stdout = drain(child.stdout.take());
    let stderr = drain(child.stderr.take());
    let status = loop {
        if let Some(status) = child.try_wait()? {
            break status;
        }
        if start.elapsed() > timeout {
            child.kill()?;
            child.wait()?;
            let printed = stderr.recv_timeout(Duration::from_secs(1)).unwrap_or_default();
            bail!("`{shown}` timed out after {:.1} s: {}", timeout.as_secs_f64(), printed.trim());
        }
        std::thread::sleep(Duration::from_millis(5));
    };
    // A child of the command may keep the pipes open, so wait only briefly for the output.
    let drain_timeout = Duration::from_secs(5);
    Ok(Output {
        status,
        stdout: stdout.recv_timeout(drain_timeout).unwrap_or_default(),
        stderr: stderr.recv_timeout(drain_timeout).unwrap_or_default(),
        took: start.elapsed(),
    })
}

/// Runs a tool that must succeed, and returns its standard output.
pub fn tool<const N: usize>(argv: [&str; N]) -> Result<String> {
    tool_with_input(&argv, b"")
}

/// Like [`tool`], for work that takes many seconds of CPU time, which parallel tests compete for.
pub fn slow_tool<const N: usize>(argv: [&str; N]) -> Result<String> {
    let (program, arguments) = argv.split_first().context("an empty command line")?;
    succeed(Command::new(program).args(arguments), b"", TOOL_TIMEOUT * 10)
}

/// Like [`tool`], with `input` on stdin.
pub fn tool_with_input(argv: &[&str], input: &[u8]) -> Result<String> {
    let (program, arguments) = argv.split_first().context("an empty command line")?;
    let mut command = Command::new(program);
    command.args(arguments);
    succeed(&mut command, input, TOOL_TIMEOUT)
}

/// Runs a command that must succeed, and returns its standard output.
pub fn succeed(command: &mut Command, input: &[u8], timeout: Duration) -> Result<String> {
    let output = run(command, input, timeout)?;
    if !output.status.success() {
        bail!("`{}` failed ({}): {}", show(command), output.status, output.error_text());
    }
    Ok(output.stdout)
}

impl Output {
    /// Returns standard error, or standard output if that is empty.
    pub fn error_text(&self) -> &str {
        match self.stderr.trim() {
            "" => self.stdout.trim(),
            printed => printed,
        }
    }
}

/// Starts a process that outlives this one. It runs in its own session, out of reach of Ctrl-C, and in `group`, so that
/// it and its descendants can be found again. Output is appended to `log`.
pub fn detach(
    group: &Cgroup,
    name: &str,
    argv: &[String],
    env: &[(String, String)],
    log: &Path,
) -> Result<Process> {
    let pid_file = log.with_file_name(format!(".{name}.pid"));
    let _ = fs::remove_file(&pid_file);
    let out = OpenOptions::new()
        .create(true)
        .append(true)
        .open(log)
        .with_context(|| format!("cannot write {}", log.display()))?;
    // Join the cgroup before the exec, so that no child can escape it.
    const ENTER: &str = "echo $$ > \"$1\" && echo $$ > \"$2.new\" && mv \"$2.new\" \"$2\" && shift 2 && exec \"$@\"";
    let mut command = Command::new("setsid");
    command
        .args(["--fork", "sh", "-c", ENTER, "sh"])
        .arg(group.procs_file())
        .arg(&pid_file)
        .args(argv);
    command.current_dir("/").env_clear().envs(inherited_environment()).envs(env.iter().cloned());
    command.stdin(Stdio::null()).stdout(out.try_clone()?).stderr(out);
    let status = command.status().context("cannot start `setsid` (Debian package util-linux)")?;
    if !status.success() {
        bail!("`setsid` could not start {name} ({status}); its log: {}", log.display());
    }
    let start = Instant::now();
    loop {
        let pid =
            fs::read_to_string(&pid_file).ok().and_then(|text| text.trim().parse::<i32>().ok());
        if let Some(pid) = pid {
            // If the process has already exited, return an identity that is never alive.
            return Ok(Process::with_pid(pid).unwrap_or(Process { pid, started: 0 }));
        }
        if start.elapsed() > TOOL_TIMEOUT {
            bail!("{name} did not start; its log {} ends with:\n{}", log.display(), tail(log, 10));
        }
        std::thread::sleep(Duration::from_millis(2));
    }
}

/// Waits until a newly started process responds. If it exits instead, fails immediately with the end of its log.
pub fn wait_until_ready(
    description: &str,
    timeout: Duration,
    process: Process,
    log: &Path,
    mut probe: impl FnMut() -> Result<()>,
) -> Result<()> {
    wait_for(description, timeout, || {
        if !process.is_alive() {
            return Ok(Err(anyhow!(
                "{description} exited during startup; its log ends with:\n{}",
                tail(log, 10)
            )));
        }
        probe().map(Ok)
    })?
}

/// Returns the environment for processes on a host. It omits anything that could point docker or shoal elsewhere.
pub fn inherited_environment() -> Vec<(String, String)> {
    const KEPT: [&str; 5] = ["PATH", "HOME", "LANG", "RUST_LOG", "RUST_BACKTRACE"];
    let kept = KEPT.iter().filter_map(|key| Some((key.to_string(), std::env::var(key).ok()?)));
    kept.chain([("GOGC".to_owned(), GOGC.to_owned())]).collect()
}

/// The last lines of a file; empty when it cannot be read.
pub fn tail(path: &Path, lines: usize) -> String {
    let Ok(mut file) = File::open(path) else { return String::new() };
    let mut bytes = Vec::new();
    if file.read_to_end(&mut bytes).is_err() {
        return String::new();
    }
    let text = String::from_utf8_lossy(&bytes);
    let all: Vec<&str> = text.lines().collect();
    all[all.len().saturating_sub(lines)..].join("\n")
}

fn drain(pipe: Option<impl Read + Send + 'static>) -> mpsc::Receiver<String> {
    let (sender, receiver) = mpsc::channel();
    std::thread::spawn(move || {
        let mut bytes = Vec::new();
        if let Some(mut pipe) = pipe {
            let _ = pipe.read_to_end(&mut bytes);
        }
        let _ = sender.send(String::from_utf8_lossy(&bytes).into_owned());
    });
    receiver
}

fn show(command: &Command) -> String {
    let mut args = vec![command.get_program().to_string_lossy().into_owned()];
    args.extend(command.get_args().map(|argument| argument.to_string_lossy().into_owned()));
    args.join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_includes_command_and_stderr() {
        let failed = tool(["sh", "-c", "echo the reason >&2; exit 3"]).expect_err("exit 3");
        let message = failed.to_string();
        assert!(message.contains("exit 3") && message.contains("the reason"), "{message}");
    }

    #[test]
    fn hanging_command_is_killed_on_timeout() {
        let failed = run(Command::new("sleep").arg("60"), b"", Duration::from_millis(100));
        let message = failed.expect_err("too slow").to_string();
        assert!(message.contains("`sleep 60` timed out after 0.1 s"), "{message}");
    }

    #[test]
    fn input_is_passed_on_stdin() -> Result<()> {
        assert_eq!(tool_with_input(&["cat"], b"words")?, "words");
        Ok(())
    }
}
