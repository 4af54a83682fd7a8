//! Giving a copy to a member: first what it lacks, then every few seconds what has changed.
//!
//! What has changed is compared while the containers that write stand still, so each round is the state of one moment. They stand
//! still for half a second at most, and only if something was written. Once nobody writes any more, the last round says so.

use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use copies::{Copy, Error, FreezeError, Freezer, Mark, Original, Position, group_of};
use files::since_boot;
use gossip::CallWriter;
use membership::id::NodeId;
use node::io::volumes::Part;
use tokio::time::{Instant, sleep};
use tracing::debug;

use super::engine::Folders;
use super::words::{Ask, Said};
use super::{BEHIND, Freshness, Volume, blocking, is_written, locked, pipe, say};

/// How often a round begins, at most.
const EVERY: Duration = Duration::from_secs(5);
/// How long containers stand still, at most.
const STILL: Duration = Duration::from_millis(450);
/// A round is so seldom that they stand still for less than this part of the time.
const SELDOM: u32 = 20;
/// How often a member hears that there is nothing new.
pub(super) const SAYS_EVERY: Duration = Duration::from_secs(2);
/// After a round that came to nothing.
const SOON: Duration = Duration::from_millis(100);
/// So often in a row no control group of a container may be found.
const HIDDEN: u32 = 20;
/// What is written while a copy is filled is sent again until it is less than this, or so many times.
const LITTLE: u64 = 32 * 1024 * 1024;
const PASSES: usize = 6;
const NO_COPY: &str = "what is on that host is no whole copy";

/// What came of comparing while nobody wrote.
enum Compared {
    Moment(Moment),
    /// Somebody wrote all the same: once more in a moment.
    Disturbed,
    /// It would have taken too long.
    TooMuch,
    /// A container writes, and its control group is not to be seen.
    Hidden,
}

/// What leads to the state of one moment.
#[derive(Default)]
struct Moment {
    stream: Vec<u8>,
    last: bool,
    stood: Duration,
    /// Bytes that were read for it.
    read: u64,
}

impl Volume {
    /// Serves one member, until one side ends it.
    pub(super) async fn serve(
        &self,
        member: NodeId,
        whole: bool,
        answer: &mut CallWriter,
    ) -> Result<(), String> {
        let folders = self.host.engine.find(&self.name).await?;
        let folders = folders.ok_or("there is no such volume on that host")?.seen()?;
        self.may_serve(member, whole).await?;
        let mut original = self.compare(member, &folders).await?;
        if !whole {
            original = self.fill(original, answer).await?;
        }
        let (mut pause, mut hidden) = (Duration::ZERO, 0);
        let mut told: Option<(Position, bool)> = None;
        let mut compared_at = Instant::now();
        let mut writes_since = self.writes_since.load(Ordering::Relaxed);
        loop {
            self.wait(pause, told, (writes_since, compared_at), answer).await?;
            let now = self.writes_since.load(Ordering::Relaxed);
            if writes_since != now {
                // It may have ended again by now, and what it wrote is to be sent.
                (writes_since, told) = (now, None);
            }
            let begun = Instant::now();
            let compared;
            (original, compared) = self.moment(original, told.is_none()).await?;
            let moment = match compared {
                Compared::Moment(moment) => moment,
                Compared::Disturbed => {
                    pause = SOON;
                    continue;
                }
                // Of one that has just ended nothing is to be seen either.
                Compared::Hidden if hidden < HIDDEN => {
                    (pause, hidden) = (SOON, hidden + 1);
                    continue;
                }
                Compared::Hidden => {
                    return Err("the containers that write it cannot stand still: their control groups are not to be seen there. If shoal runs in a container, start that with -v /sys/fs/cgroup:/sys/fs/cgroup".to_owned());
                }
                Compared::TooMuch => {
                    original = self.fill(original, answer).await?;
                    pause = SOON;
                    continue;
                }
            };
            (pause, hidden) = (EVERY.max(moment.stood * SELDOM), 0);
            compared_at = begun;
            if let Some((position, last)) = told.filter(|_| moment.stream.is_empty()) {
                if last != moment.last {
                    let same = Said::Same { position, last: moment.last, compared_ms: 0 };
                    say(answer, &same).await?;
                    told = Some((position, moment.last));
                }
                continue;
            }
            let position = self.next_position(&folders).await?;
            say(answer, &Said::Round { position, last: moment.last }).await?;
            pipe::send(answer, &moment.stream, &self.host.rate).await?;
            answer.send(&[]).await.map_err(|error| error.to_string())?;
            debug!(volume = self.name, %member, bytes = moment.stream.len(), stood = ?moment.stood, read = moment.read, last = moment.last, "sent what has changed");
            told = Some((position, moment.last));
        }
    }

    /// Whether the member's copy may be made like the folder here. It may be all that is left.
    async fn may_serve(&self, member: NodeId, whole: bool) -> Result<(), String> {
        if self.is_written() {
            return Ok(());
        }
        let mark = self.mark().await?;
        let is_behind = self.doubts(mark)
            && match mark.and_then(Mark::epoch) {
                Some(epoch) => whole && self.moment_of(member).await?.0.epoch > epoch,
                None => true,
            };
        if is_behind {
            return Err(format!(
                "the volume is missing or old on the host that wrote it, which takes a copy back when its task starts. To go on here instead: shoal volume take {}",
                self.name
            ));
        }
        let writes = matches!(self.duty.borrow().part, Part::Writes { .. });
        if writes || matches!(mark, Some(Mark::Copy(_))) { Ok(()) } else { Err(NO_COPY.to_owned()) }
    }

    /// Waits for the next round, and says now and then that there is nothing new. That nobody writes any more ends the wait, and that
    /// somebody has begun to.
    async fn wait(
        &self,
        pause: Duration,
        told: Option<(Position, bool)>,
        (writes_since, compared_at): (u64, Instant),
        answer: &mut CallWriter,
    ) -> Result<(), String> {
        let until = Instant::now() + pause;
        let mut duty = self.duty.clone();
        loop {
            if writes_since != self.writes_since.load(Ordering::Relaxed) {
                return Ok(());
            }
            let written = self.is_written();
            let left = until.saturating_duration_since(Instant::now());
            // Where nothing can change any more, there is nothing to look for.
            let over = !written && told.is_some_and(|(_, last)| last);
            if !over && (left.is_zero() || !written) {
                // Not at once again, where a container is still being stopped.
                sleep(left.min(SOON)).await;
                return Ok(());
            }
            if let Some((position, last)) = told {
                // What cannot change any more is as it was.
                let since = if over { Duration::ZERO } else { compared_at.elapsed() };
                let compared_ms = u64::try_from(since.as_millis()).unwrap_or(u64::MAX);
                say(answer, &Said::Same { position, last, compared_ms }).await?;
            }
            let next = if over { SAYS_EVERY } else { left.min(SAYS_EVERY) };
            tokio::select! {
                () = sleep(next) => {}
                changed = duty.changed() => {
                    changed.map_err(|_| "the volume is not served any more")?;
                }
            }
        }
    }

    /// A task of this host may write. A copy is served as well, to who takes over.
    fn is_written(&self) -> bool {
        is_written(&self.duty.borrow())
    }

    /// The next position of what is written here, or that of the copy that is here.
    async fn next_position(&self, folders: &Folders) -> Result<Position, String> {
        let duty = self.duty.borrow().clone();
        if matches!(duty.part, Part::Writes { .. }) {
            // It goes on rising after a restart of this process.
            let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
            let now = u64::try_from(since.as_millis()).unwrap_or(u64::MAX);
            let mut round = locked(&self.round);
            *round = now.max(*round + 1);
            return Ok(Position { epoch: duty.epoch, round: *round });
        }
        let beside = folders.beside.clone();
        let mark = blocking(move || Copy::mark_of(&beside).map_err(|error| error.to_string()));
        match mark.await? {
            Some(Mark::Copy(position)) => Ok(position),
            _ => Err(NO_COPY.to_owned()),
        }
    }

    /// What the member has, compared with what is here.
    async fn compare(&self, member: NodeId, folders: &Folders) -> Result<Original, String> {
        let mut reader = self.ask(member, &Ask::Inventory { volume: self.name.clone() }).await?;
        let (frames, mut inventory) = pipe::into();
        let data = folders.data.clone();
        let duty = self.duty.clone();
        let comparing = blocking(move || {
            let original = Original::against(&data, &mut inventory);
            // Once the task has ended somebody may wait for what it wrote last.
            let original = original.map_err(|error| error.to_string())?;
            Ok(original.calm_while(move || is_written(&duty.borrow())))
        });
        let (whole, original) = tokio::join!(pipe::receive(&mut reader, frames), comparing);
        if whole { original } else { Err("the connection broke".to_owned()) }
    }

    /// Sends what differs until little does. The copy is of no one moment meanwhile.
    async fn fill(
        &self,
        mut original: Original,
        answer: &mut CallWriter,
    ) -> Result<Original, String> {
        for _ in 0..PASSES {
            let (mut out, mut frames) = pipe::out();
            let comparing = blocking(move || {
                original.stir().map_err(|error| error.to_string())?;
                let differs = original.difference(&mut out, None).map_err(|e| e.to_string())?;
                std::io::Write::flush(&mut out).map_err(|error| error.to_string())?;
                let bytes = differs.differ;
                original.accept(differs);
                Ok((original, bytes))
            });
            let sending = async {
                say(answer, &Said::Fills).await?;
                while let Some(frame) = frames.recv().await {
                    self.host.rate.pass(frame.len()).await;
                    answer.send(&frame).await.map_err(|error| error.to_string())?;
                }
                answer.send(&[]).await.map_err(|error| error.to_string())
            };
            let (compared, sent) = tokio::join!(comparing, sending);
            sent?;
            let bytes;
            (original, bytes) = compared?;
            if bytes < LITTLE {
                break;
            }
        }
        Ok(original)
    }

    /// Compares while nobody writes. The first stream is made also where nothing differs: with it the member knows the moment.
    async fn moment(
        &self,
        original: Original,
        first: bool,
    ) -> Result<(Original, Compared), String> {
        let written = self.is_written();
        let users = self.host.engine.users(&self.name).await?;
        let groups: Vec<_> = users.iter().filter_map(|pid| group_of(*pid)).collect();
        // It is being stopped, or has just ended.
        if !written && !users.is_empty() {
            return Ok((original, Compared::Disturbed));
        }
        if groups.len() < users.len() {
            return Ok((original, Compared::Hidden));
        }
        let freezer = self.freezer(!groups.is_empty())?;
        let (original, mut compared) =
            blocking(move || compare_still(original, &freezer, &groups, first)).await?;
        if let Compared::Moment(moment) = &mut compared {
            moment.last = !written;
        }
        Ok((original, compared))
    }

    fn freezer(&self, needed: bool) -> Result<Arc<Mutex<Option<Freezer>>>, String> {
        let freezer = Arc::clone(&self.host.freezer);
        if needed && locked(&freezer).is_none() {
            let started = self.host.start_freezer()?;
            *locked(&freezer) = Some(started);
        }
        Ok(freezer)
    }

    /// A member has everything up to this moment. Where that was the last one, what is here is a copy like its own.
    pub(super) fn confirmed(self: &Arc<Self>, member: NodeId, position: Position, last: bool) {
        let before = locked(&self.followers).insert(member, Instant::now());
        if before.is_none_or(|before| before.elapsed() >= BEHIND) {
            self.followed.notify_one();
        }
        let late = position.round <= self.writes_since.load(Ordering::Relaxed);
        if !last || late || !self.duty.borrow().part.closes_for(member) {
            return;
        }
        let now = Some(since_boot());
        let heard = Freshness { writer: None, at: now, equal_at: now, last: false, left: false };
        self.heard.send_replace(heard);
        let volume = Arc::clone(self);
        tokio::spawn(async move {
            if let Err(why) = volume.close(position).await {
                debug!(volume = volume.name, %why, "it is not noted that others have everything");
            }
        });
    }

    async fn close(&self, position: Position) -> Result<(), String> {
        let folders = self.host.engine.find(&self.name).await?;
        let folders = folders.ok_or("there is no such volume")?;
        self.on_disk(move |disk| {
            match Copy::mark_of(&folders.beside).map_err(|e| e.to_string())? {
                Some(Mark::Written { epoch }) if epoch == position.epoch => {}
                // Each member has had rounds of its own. It is the same, and any of them may go on from it.
                Some(Mark::Copy(other)) if other.epoch == position.epoch && other > position => {}
                _ => return Ok(()),
            }
            disk.open(&folders)?.mark(position).map_err(|error| error.to_string())
        })
        .await
    }
}

/// Has these control groups stand still while it compares; none of them where nobody writes.
fn compare_still(
    mut original: Original,
    freezer: &Mutex<Option<Freezer>>,
    groups: &[PathBuf],
    first: bool,
) -> Result<(Original, Compared), String> {
    if !original.stir().map_err(|error| error.to_string())? && !first {
        return Ok((original, Compared::Moment(Moment::default())));
    }
    let mut stream = Vec::new();
    let compared = match locked(freezer).as_mut().filter(|_| !groups.is_empty()) {
        Some(freezer) => {
            let until = std::time::Instant::now() + STILL;
            match freezer.freeze(groups, STILL) {
                Ok(frozen) => original.moment(frozen, &mut stream, Some(until)),
                Err(FreezeError::Gone(_) | FreezeError::TooSlow(_)) => Err(Error::Thawed),
                Err(error) => return Err(error.to_string()),
            }
        }
        None => original.difference(&mut stream, None),
    };
    match compared {
        Ok(differs) => {
            if differs.is_empty() && !first {
                stream.clear();
            }
            let (stood, read) = (differs.stood, differs.read);
            original.accept(differs);
            Ok((original, Compared::Moment(Moment { stream, last: false, stood, read })))
        }
        Err(Error::TooSlow) => Ok((original, Compared::TooMuch)),
        Err(Error::Thawed) => Ok((original, Compared::Disturbed)),
        Err(error) => Err(error.to_string()),
    }
}
