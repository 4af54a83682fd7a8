//! Log rotation for long-running processes.
//!
//! A process writes directly to its log file, so that logging continues after shoal exits. The file therefore cannot be
//! swapped. A large file is copied and then truncated, and output written in between is lost (like logrotate's
//! copytruncate).

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use shoal_system::task::spawn_blocking;

use super::{RuntimeState, output};

/// A log file is rotated above this size. Each stream keeps about twice this much: one rotated file and the current
/// file.
const MAX_BYTES: u64 = 8 * 1024 * 1024;
/// Interval between size checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

pub(super) async fn run(shared: Arc<RuntimeState>) {
    let mut ticker = tokio::time::interval(CHECK_INTERVAL);
    loop {
        tokio::select! {
            _ = ticker.tick() => {}
            () = shared.shutdown.cancelled() => return,
        }
        let running =
            shared.tasks().values().filter(|t| t.process().is_some()).cloned().collect::<Vec<_>>();
        if running.is_empty() {
            continue;
        }
        let rotation = spawn_blocking(move || {
            for task in running {
                for name in [output::STDOUT, output::STDERR] {
                    let path = task.dir.join(name);
                    if let Err(error) = rotate(&path, MAX_BYTES) {
                        tracing::warn!(path = %path.display(), %error, "cannot rotate a log");
                    }
                }
            }
        });
        let _ = rotation.await;
    }
}

/// Returns the path of the rotated file.
pub(super) fn rotated_path(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".1");
    PathBuf::from(name)
}

fn rotate(path: &Path, max_bytes: u64) -> io::Result<()> {
    match fs::metadata(path) {
        Ok(found) if found.len() > max_bytes => {}
        Ok(_) => return Ok(()),
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(e) => return Err(e),
    }
    let copied = fs::copy(path, rotated_path(path));
    // Truncate even if the copy failed for lack of space: a full disk is worse than a lost log.
    File::options().write(true).open(path)?.set_len(0)?;
    copied.map(drop)
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn large_file_is_rotated_and_its_writer_continues_at_the_start() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("stdout.log");
        let mut writer = File::options().append(true).create(true).open(&path).unwrap();
        writer.write_all(b"0123456789").unwrap();
        rotate(&path, 10).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"0123456789");
        rotate(&path, 9).unwrap();
        writer.write_all(b"new").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"new");
        assert_eq!(fs::read(rotated_path(&path)).unwrap(), b"0123456789");
        rotate(&dir.path().join("absent"), 1).unwrap();
    }
}
