//! Prepares child processes that run the operator's code: hooks, tasks and health checks.
//!
//! The systemd unit lowers shoal's OOM score, and children inherit it. A task that leaks memory would then outlive the
//! host's other processes. shoal's own helpers, such as the freezer's guard, keep the protection.

use std::ffi::CStr;
use std::io;

use nix::fcntl::{OFlag, open};
use nix::sys::stat::Mode;
use nix::unistd::{Gid, Uid, setgid, setgroups, setuid, write};
use tokio::process::Command;

const OOM_SCORE_ADJ: &CStr = c"/proc/self/oom_score_adj";

/// Makes a command run without shoal's OOM protection, and as `user` (uid and gid) if there is one.
pub fn drop_privileges(command: &mut Command, user: Option<(u32, u32)>) {
    let own = std::fs::read_to_string(&*OOM_SCORE_ADJ.to_string_lossy()).unwrap_or_default();
    before_exec(command, own.starts_with('-').then_some("0"), user);
}

/// `Command::uid` cannot be used: it takes effect before the hook, and the file in `/proc` then belongs to root.
#[allow(unsafe_code, reason = "the score must be set between fork and exec")]
fn before_exec(command: &mut Command, score: Option<&'static str>, user: Option<(u32, u32)>) {
    // Without a hook, the child is spawned without copying this process's page tables.
    if score.is_none() && user.is_none() {
        return;
    }
    let hook = move || -> io::Result<()> {
        if let Some(score) = score {
            let file = open(OOM_SCORE_ADJ, OFlag::O_WRONLY | OFlag::O_CLOEXEC, Mode::empty())?;
            write(file, score.as_bytes())?;
        }
        if let Some((uid, gid)) = user {
            if Uid::current().is_root() {
                // A user namespace may forbid this call.
                setgroups(&[]).or_else(|error| {
                    if error == nix::Error::EPERM { Ok(()) } else { Err(error) }
                })?;
            }
            setgid(Gid::from_raw(gid))?;
            setuid(Uid::from_raw(uid))?;
        }
        Ok(())
    };
    // SAFETY: the hook only makes system calls. It neither allocates nor takes a lock.
    unsafe { command.pre_exec(hook) };
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Lowering a score needs a capability, so the test raises it.
    #[tokio::test]
    async fn child_gets_the_score_and_then_the_user() {
        let own = (Uid::current().as_raw(), Gid::current().as_raw());
        let (uid, gid) = if Uid::current().is_root() { (65_534, 65_533) } else { own };
        let mut command = Command::new("sh");
        command.args(["-c", "cat /proc/self/oom_score_adj; id -u; id -g"]);
        before_exec(&mut command, Some("1000"), Some((uid, gid)));
        let output = command.output().await.unwrap();
        assert_eq!(String::from_utf8_lossy(&output.stdout), format!("1000\n{uid}\n{gid}\n"));
    }
}
