//! What a host wrote and nobody else has is never merged and never dropped: it becomes a volume of its own.

use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use copies::{Copy, Mark};
use membership::time::Wall;
use node::io::command::Command;
use node::io::volumes::News;
use tokio::time::sleep;
use tracing::{debug, warn};

use super::engine::Folders;
use super::{AGAIN, Volume, blocking, own_tenure};
use crate::api::show::rfc3339;

/// How often it is tried to write down that something was set aside. It stands in the log.
const TRIES: usize = 1_000;
/// The label of a volume that was set aside.
const LABEL: &str = "shoal.kept";

impl Volume {
    /// Makes room for a copy where something else is.
    ///
    /// # Errors
    /// Nothing was changed: a container still has the volume, or the disk or the engine refuses.
    pub(super) async fn set_aside(&self, folders: &Folders) -> Result<(), String> {
        let (looked_at, own) = (folders.clone(), self.own_tenure());
        let duty = self.duty.borrow().clone();
        let alone = blocking(move || {
            let mark = Copy::mark_of(&looked_at.beside).map_err(|error| error.to_string())?;
            may_go(mark, own)?;
            Ok(match mark {
                Some(Mark::Copy(position)) => duty.is_only_here(position.epoch, position.round),
                Some(Mark::Filling) => false,
                Some(Mark::Written { .. }) => true,
                // Somebody's own, of the same name.
                None => std::fs::read_dir(&looked_at.data)
                    .map_err(|error| error.to_string())?
                    .next()
                    .is_some(),
            })
        });
        if !alone.await? {
            return Ok(());
        }
        if !self.host.engine.users(&self.name).await?.is_empty() {
            return Err("a container on this host still has the volume".to_owned());
        }
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or(Duration::ZERO);
        let day = rfc3339::from_wall(Wall(since.as_millis() as u64));
        let digits: String = day.chars().filter(char::is_ascii_digit).take(14).collect();
        let kept = format!("{}.kept-{digits}", self.name);
        let there = self.host.engine.make(&kept, LABEL).await?;
        let here = folders.clone();
        let duty = self.duty.clone();
        self.on_disk(move |disk| {
            disk.0 = None;
            // It may have been marked since, for a task that is about to start.
            let mark = Copy::mark_of(&here.beside).map_err(|error| error.to_string())?;
            may_go(mark, own_tenure(&duty.borrow()))?;
            let moved = || -> std::io::Result<()> {
                let was = std::fs::metadata(&here.data)?;
                // Over the empty directory that the engine has just made.
                std::fs::rename(&here.data, &there.data)?;
                std::fs::create_dir(&here.data)?;
                std::fs::set_permissions(
                    &here.data,
                    PermissionsExt::from_mode(was.mode() & 0o7777),
                )?;
                chown(&here.data, Some(was.uid()), Some(was.gid()))?;
                match std::fs::remove_dir_all(&here.beside) {
                    Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error),
                    _ => Ok(()),
                }
            };
            moved().map_err(|error| format!("what was written here cannot be set aside: {error}"))
        })
        .await?;
        warn!(volume = self.name, %kept, "another host goes on with the volume: what was written here alone is kept as a volume of its own");
        let news = News::Aside { volume: self.name.clone(), kept };
        let core = Arc::clone(&self.host.core);
        // What comes here next need not wait until that is written down.
        tokio::spawn(async move {
            for _ in 0..TRIES {
                match core.command(Command::Volume(news.clone())).await {
                    Ok(_) => return,
                    Err(error) => {
                        debug!(%error, "that a volume was set aside is not on two disks yet")
                    }
                }
                sleep(AGAIN).await;
            }
        });
        Ok(())
    }
}

/// What is here may go to another place, unless it is for a task of this host.
fn may_go(mark: Option<Mark>, own: Option<u64>) -> Result<(), String> {
    match mark {
        Some(Mark::Written { epoch }) if own == Some(epoch) => {
            Err("a task of this host writes it, or is about to".to_owned())
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_there_for_a_task_stays() {
        let written = Some(Mark::Written { epoch: 7 });
        assert!(may_go(written, Some(7)).is_err());
        assert_eq!(may_go(written, Some(8)), Ok(()), "it is of an earlier time");
        assert_eq!(may_go(written, None), Ok(()));
        assert_eq!(may_go(None, Some(7)), Ok(()));
    }
}
