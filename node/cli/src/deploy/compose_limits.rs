//! Limits the memory and CPU time with which Compose reads a project.
//!
//! Compose expands anchors without a bound, so a few hundred bytes can take all of a machine's memory. The largest project that
//! can be deployed needs a fraction of these limits. Neither counts the time on a busy machine, or for a remote file.

use std::io;
use std::os::unix::process::CommandExt;
use std::process::{Command, Output};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::output::note;

/// macOS does not enforce this one.
const MAX_MEMORY_MIB: u64 = 512;
const MAX_CPU_SECONDS: u64 = 30;
/// Each thread's stack counts as memory, and Go would start one for each core.
const MAX_THREADS: u64 = 2;
const NOTE_AFTER: Duration = Duration::from_secs(5);

/// Runs Compose within the limits, and says so if it takes long.
#[expect(unsafe_code, reason = "limits must be set between fork and exec")]
pub(super) fn run_limited(command: &mut Command) -> io::Result<Output> {
    let limits = [
        (Resource::Data, MAX_MEMORY_MIB << 20),
        (Resource::Cpu, MAX_CPU_SECONDS),
        (Resource::Core, 0),
    ];
    let lower_limits = move || {
        for (resource, limit) in limits {
            let limit = Some(getrlimit(resource).current.map_or(limit, |given| given.min(limit)));
            // A system that refuses a limit can still read projects.
            let _ = setrlimit(resource, Rlimit { current: limit, maximum: limit });
        }
        Ok(())
    };
    // SAFETY: between fork and exec, the closure only makes system calls. It neither allocates nor takes a lock.
    unsafe { command.pre_exec(lower_limits) };
    command.env("GOMAXPROCS", MAX_THREADS.to_string());
    let (running, ended) = mpsc::channel::<()>();
    std::thread::scope(|scope| {
        scope.spawn(move || {
            if ended.recv_timeout(NOTE_AFTER) == Err(RecvTimeoutError::Timeout) {
                note("waiting for Compose to read the project");
            }
        });
        let output = command.output();
        drop(running);
        output
    })
}

/// Explains a failure of Compose that one of the limits has caused. `took` is the duration of the run.
pub(super) fn describe_exceeded(output: &Output, took: Duration) -> Option<String> {
    let errors = String::from_utf8_lossy(&output.stderr);
    let is_out_of_memory = errors.lines().any(|line| {
        (line.starts_with("fatal error: ") || line.starts_with("runtime"))
            && ["out of memory", "cannot allocate memory", "pthread_create failed"]
                .iter()
                .any(|text| line.contains(text))
    });
    // The docker CLI exits with 255 if a signal has ended its plugin.
    let is_killed = matches!(output.status.code(), None | Some(137 | 255))
        && took.as_secs() >= MAX_CPU_SECONDS / (MAX_THREADS + 1);
    let problem = if is_out_of_memory {
        format!("it needs more than {MAX_MEMORY_MIB} MiB of memory")
    } else if is_killed {
        format!("it was killed, as it is after {MAX_CPU_SECONDS} s of CPU time")
    } else {
        return None;
    };
    Some(format!(
        "{problem}. Look for YAML anchors that repeat each other, and for very large env files"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run_script(script: &str) -> Output {
        run_limited(Command::new("/bin/sh").args(["-c", script])).unwrap()
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn compose_runs_within_the_limits_and_only_they_are_blamed() {
        assert_eq!(run_script("ulimit -d; ulimit -t").stdout, b"524288\n30\n");
        for (script, cause) in [
            ("echo 'fatal error: runtime: out of memory' >&2; exit 2", "512 MiB"),
            ("kill -KILL $$", "30 s"),
        ] {
            let reason = describe_exceeded(&run_script(script), Duration::from_secs(30));
            assert!(reason.unwrap().contains(cause), "{script}");
        }
        for script in ["echo 'yaml: line 2' >&2; exit 1", "exit 255"] {
            assert_eq!(describe_exceeded(&run_script(script), Duration::from_secs(1)), None);
        }
    }
}
