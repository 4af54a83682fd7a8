//! The host's programs and its mount table, as far as images need them.

use std::io;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use shoal_files::Mount;
use tokio::process::Command;
use tokio::time::{Instant, timeout};
use tracing::warn;

/// A program that runs for this long is logged, and again after each such interval. It is not killed: a mount may have to replay a
/// log, an allocation or a sync takes as long as the disk needs, and another attempt would only start from the beginning.
const WARNING_INTERVAL: Duration = Duration::from_secs(120);

/// Runs a program with `options` and then `paths`. A failure has the program's own message.
/// Dropping the future kills the program.
pub(super) async fn run(program: &str, options: &[&str], paths: &[&Path]) -> io::Result<()> {
    let output = Command::new(program)
        .args(options)
        .args(paths)
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .output();
    let reason = match wait_and_warn(program, paths, Box::pin(output)).await {
        Ok(output) if output.status.success() => return Ok(()),
        Ok(output) => {
            let text = String::from_utf8_lossy(&output.stderr);
            format!(
                "{program} failed ({}): {:.300}",
                output.status,
                text.lines().next().unwrap_or_default()
            )
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound && program.contains("btrfs") => {
            format!("{program} was not found: install the package btrfs-progs")
        }
        Err(error) => format!("cannot run {program}: {error}"),
    };
    Err(io::Error::other(reason))
}

async fn wait_and_warn<T>(
    program: &str,
    paths: &[&Path],
    mut running: impl Future<Output = T> + Unpin,
) -> T {
    let started = Instant::now();
    loop {
        match timeout(WARNING_INTERVAL, &mut running).await {
            Ok(output) => return output,
            Err(_) => warn!(
                ?paths,
                "{program} is still running after {} s: the disk is slow or hangs",
                started.elapsed().as_secs()
            ),
        }
    }
}

/// Returns the mount that has the file at `path`.
pub(super) fn mount_of(path: &Path) -> Option<Mount> {
    find_mount(Mount::list().ok()?, &path.canonicalize().ok()?)
}

fn find_mount(mounts: Vec<Mount>, path: &Path) -> Option<Mount> {
    let above = mounts.into_iter().filter(|mount| path.starts_with(&mount.point));
    above.max_by_key(|mount| mount.point.as_os_str().len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_innermost_and_latest_mount_has_the_file() {
        let table = "21 1 8:1 / / rw shared:9 master:1 - ext4 /dev/sda1 rw\n\
            30 21 0:40 / /my\\040disk/db rw - tmpfs none rw\n\
            31 30 0:41 / /my\\040disk/db rw shared:5 - btrfs /dev/loop3 rw";
        let find = |path| {
            find_mount(Mount::parse_table(table.as_bytes()), Path::new(path))
                .map(|mount| (mount.source, mount.is_slave))
        };
        assert_eq!(find("/my disk/db/_data"), Some(("/dev/loop3".into(), false)));
        assert_eq!(find("/my disk/db2"), Some(("/dev/sda1".into(), true)));
    }

    #[tokio::test]
    async fn a_missing_btrfs_tool_names_its_package() {
        let error = run("/nonexistent/mkfs.btrfs", &[], &[]).await.unwrap_err();
        assert!(error.to_string().ends_with("install the package btrfs-progs"), "{error}");
    }

    /// The paused clock advances by itself while the program runs.
    #[tokio::test(start_paused = true)]
    async fn a_slow_program_is_waited_for() {
        run("sleep", &["0.05"], &[]).await.unwrap();
    }
}
