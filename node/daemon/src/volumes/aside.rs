//! What a host wrote and nobody else has is never merged and never dropped: it becomes a volume of its own.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use copies::{Copy, Kept, Mark};
use membership::time::Wall;
use node::io::command::Command;
use node::io::volumes::News;
use tokio::time::sleep;
use tracing::{debug, warn};

use super::engine::Folders;
use super::{AGAIN, Host, Volume, blocking, own_tenure};
use crate::api::show::rfc3339;

/// Stands between the name of a volume and the time at which it was set aside.
const KEPT: &str = ".kept-";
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
                Some(Mark::Copy(position)) => {
                    let own =
                        Copy::was_marked_here(&looked_at.beside).map_err(|e| e.to_string())?;
                    duty.is_only_here(position.epoch, position.round, own)
                }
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
        let kept = format!("{}{KEPT}{digits}", self.name);
        let there = self.host.engine.make(&kept, LABEL).await?;
        let here = folders.clone();
        let (duty, host) = (self.duty.clone(), Arc::clone(&self.host));
        self.on_disk(move |disk| {
            disk.0 = None;
            // It may have been marked since, for a task that is about to start.
            let mark = Copy::mark_of(&here.beside).map_err(|error| error.to_string())?;
            may_go(mark, own_tenure(&duty.borrow()))?;
            let moved = Kept::at(&there.data, &there.beside).take(&here.data, &here.beside);
            // Also after an error, which may have come when it was moved. What comes here next need not wait until it is listed.
            host.kept.notify_one();
            moved.map_err(|error| format!("what was written here cannot be set aside: {error}"))
        })
        .await?;
        warn!(volume = self.name, %kept, "another host goes on with the volume: what was written here alone is kept as a volume of its own");
        Ok(())
    }
}

impl Host {
    /// Has it written down what is set aside on this host, for ever. A process before this one may not have come to that.
    pub(super) async fn list_kept(&self) {
        loop {
            while let Err(why) = self.list_unlisted().await {
                debug!(%why, "what was set aside is not listed yet");
                sleep(AGAIN).await;
            }
            self.kept.notified().await;
        }
    }

    async fn list_unlisted(&self) -> Result<(), String> {
        for (name, folders) in self.engine.labelled(LABEL).await? {
            let Some((volume, _)) = name.rsplit_once(KEPT) else { continue };
            let kept = Kept::at(&folders.data, &folders.beside);
            let looked_at = kept.clone();
            if blocking(move || Ok(looked_at.is_unlisted())).await? {
                let news = News::Aside { volume: volume.to_owned(), kept: name };
                self.core.command(Command::Volume(news)).await.map_err(|e| e.to_string())?;
                // Not again now: it would be listed anew each time that somebody has dismissed it.
                if let Err(why) = blocking(move || kept.listed().map_err(|e| e.to_string())).await {
                    warn!(%why, "a volume that was set aside will be listed once more");
                }
            }
        }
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
