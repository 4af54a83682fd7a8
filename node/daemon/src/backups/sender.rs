//! Lets the backups of one series to several targets read their source in turn, unless a target stalls.
//!
//! Two snapshots of a volume need twice the space, and a dump command may not expect to run twice at once.

use std::path::Path;
use std::pin::pin;
use std::time::Duration;

use shoal_backups::{Error, StreamKind, Upload};
use tokio::sync::{Mutex, MutexGuard};
use tokio::time::timeout;

/// A target that takes this long to accept one part no longer makes the others wait.
const STALL_TIMEOUT: Duration = Duration::from_secs(15);

/// An upload that holds the lock of its source until it is dropped or stalls.
pub(super) struct Sender<'a> {
    upload: &'a mut Upload,
    guard: Option<MutexGuard<'a, ()>>,
}

impl<'a> Sender<'a> {
    pub(super) async fn acquire(upload: &'a mut Upload, source_lock: &'a Mutex<()>) -> Self {
        Self { upload, guard: Some(source_lock.lock().await) }
    }

    pub(super) async fn start_stream(&mut self, kind: StreamKind, name: &str) -> Result<(), Error> {
        release_on_stall(&mut self.guard, self.upload.start_stream(kind, name)).await
    }

    pub(super) async fn write(&mut self, data: &[u8]) -> Result<(), Error> {
        release_on_stall(&mut self.guard, self.upload.write(data)).await
    }

    /// restic's progress is not followed, so a volume that takes long counts as stalled.
    pub(super) async fn write_directory(
        &mut self,
        name: &str,
        data: &Path,
        is_live: bool,
    ) -> Result<(), Error> {
        release_on_stall(&mut self.guard, self.upload.write_directory(name, data, is_live)).await
    }

    pub(super) fn mark_empty(&mut self) {
        self.upload.mark_empty();
    }
}

async fn release_on_stall<T>(
    guard: &mut Option<MutexGuard<'_, ()>>,
    sending: impl Future<Output = T>,
) -> T {
    let mut sending = pin!(sending);
    if let Ok(result) = timeout(STALL_TIMEOUT, &mut sending).await {
        return result;
    }
    *guard = None;
    sending.await
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_stalled_upload_releases_its_source() {
        let lock = Mutex::new(());
        let mut guard = Some(lock.lock().await);
        release_on_stall(&mut guard, sleep(STALL_TIMEOUT / 2)).await;
        assert!(lock.try_lock().is_err());
        tokio::select! {
            () = release_on_stall(&mut guard, sleep(STALL_TIMEOUT * 9)) => panic!("it kept the lock"),
            _ = lock.lock() => {}
        }
    }
}
