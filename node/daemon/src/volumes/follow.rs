//! Keeping a copy of what another host writes.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use copies::{Copy, Mark, Position};
use files::since_boot;
use gossip::{CallReader, CallWriter};
use membership::id::NodeId;
use membership::wire;
use node::io::volumes::Part;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};
use tracing::{debug, info};

use super::engine::Folders;
use super::room::{self, WhileRoom};
use super::words::{Ask, Said};
use super::{AGAIN, Freshness, State, Volume, blocking, pipe, say};

/// The label of a volume that is here because it is a copy.
const LABEL: &str = "shoal.copy";
/// Who took over so lately, and is lost, had little time to write.
const JUST_NOW: Duration = Duration::from_secs(60);
/// A disk that was full is looked at again after this.
const FULL: Duration = Duration::from_secs(30);
/// A copy that had no room is tried again after this, also where no more is free: it may have become smaller.
const FULL_AT_MOST: Duration = Duration::from_secs(3_600);
/// A writer says something at least this often.
const SILENCE: Duration = Duration::from_secs(20);

impl Volume {
    /// Follows a writer until the task is ended.
    pub(super) async fn follow(self: Arc<Self>, writer: NodeId) {
        let mut told = String::new();
        self.host.shown.forget(&self.name);
        // What was heard of an earlier time may have gone on since.
        self.heard.send_modify(|heard| heard.last = false);
        loop {
            let ended = self.follow_once(writer).await;
            let Err(why) = ended else { continue };
            self.host.shown.change(&self.name, |state| {
                (state.why, state.behind_ms) = (why.clone(), None);
            });
            if why != told {
                info!(volume = self.name, %writer, %why, "its copy here does not follow; it is tried again");
                told = why;
            }
            self.heard.send_modify(|heard| heard.last = false);
            if self.full.swap(false, Ordering::Relaxed) {
                // Another host may have room. Who writes may be lost, or of a version that does not know the word.
                let _ = self.ask(writer, &Ask::Lacks { volume: self.name.clone() }).await;
                if let Err(why) = self.wait_for_room().await {
                    debug!(volume = self.name, %why, "what came of a copy stays on a full disk");
                }
                sleep(FULL).await;
            }
            sleep(AGAIN).await;
        }
    }

    /// What came of a copy that has no room is of no use here, and the room is: it goes, until there is more.
    async fn wait_for_room(&self) -> Result<(), String> {
        let Some(folders) = self.host.engine.find(&self.name).await? else { return Ok(()) };
        let Some(disk) = folders.data.ancestors().nth(2) else { return Ok(()) };
        let beside = folders.beside.clone();
        let mark = blocking(move || Copy::mark_of(&beside).map_err(|error| error.to_string()));
        match mark.await? {
            // Little more is needed to bring it up to date.
            Some(Mark::Copy(_) | Mark::Written { .. }) => return Ok(()),
            Some(Mark::Filling) => {
                let closing = self.on_disk(|disk| {
                    disk.0 = None;
                    Ok(())
                });
                closing.await?;
                self.host.engine.remove(&self.name).await?;
            }
            None => {}
        }
        let (free, since) = (room::free(disk), Instant::now());
        self.host.shown.change(&self.name, |state| state.why = room::too_little(free));
        while room::free(disk) < free + free / 10 && since.elapsed() < FULL_AT_MOST {
            sleep(FULL).await;
        }
        Ok(())
    }

    /// Until the connection breaks, or what was asked for is here where the other side only has a copy.
    pub(super) async fn follow_once(&self, from: NodeId) -> Result<(), String> {
        let folders = match self.host.engine.find(&self.name).await? {
            Some(folders) => folders,
            None => self.host.engine.make(&self.name, LABEL).await?,
        };
        let folders = folders.seen()?;
        self.set_aside(&folders).await?;
        let opened = folders.clone();
        let looked_at = self.on_disk(move |disk| {
            disk.0 = None;
            Ok(disk.open(&opened)?.position().is_some())
        });
        let whole = looked_at.await?;
        let ask = Ask::Follow { volume: self.name.clone(), whole };
        let mut reader = self.ask(from, &ask).await?;
        loop {
            let said = timeout(SILENCE, read_next(&mut reader)).await;
            match said.map_err(|_| "the host that writes it has not been heard for a while")?? {
                Said::Fills => {
                    self.heard.send_modify(|heard| heard.equal_at = None);
                    self.apply(&mut reader, &folders, None).await?;
                }
                Said::Round { position, last } => {
                    let begun = since_boot();
                    self.apply(&mut reader, &folders, Some(position)).await?;
                    self.note(from, begun, last);
                    self.confirm(from, position, last).await?;
                    debug!(volume = self.name, ?position, last, "the copy is of a new moment");
                }
                Said::Same { position, last, compared_ms } => {
                    let compared = since_boot().saturating_sub(Duration::from_millis(compared_ms));
                    self.note(from, compared, last);
                    self.confirm(from, position, last).await?;
                }
                Said::Refuses(why) => return Err(why),
                Said::Copy { .. } => return Err("it said something else than was asked".to_owned()),
            }
        }
    }

    fn note(&self, writer: NodeId, equal_at: Duration, last: bool) {
        let (writer, at) = (Some(writer), Some(since_boot()));
        let heard = Freshness { writer, at, equal_at: Some(equal_at), last, left: false };
        self.heard.send_replace(heard);
        let behind =
            u64::try_from(since_boot().saturating_sub(equal_at).as_millis()).unwrap_or(u64::MAX);
        let state = State { behind_ms: Some(behind), ..State::default() };
        self.host.shown.change(&self.name, |shown| *shown = state);
    }

    async fn confirm(&self, writer: NodeId, position: Position, last: bool) -> Result<(), String> {
        let have = Ask::Have { volume: self.name.clone(), position, last };
        self.ask(writer, &have).await.map(drop)
    }

    pub(super) async fn ask(&self, member: NodeId, ask: &Ask) -> Result<CallReader, String> {
        let request = wire::encode(ask).map_err(|error| error.to_string())?;
        let asked = self.host.gossip.call_for_blob(member, &request).await;
        asked.map_err(|error| error.to_string())
    }

    /// Brings what comes to the disk.
    async fn apply(
        &self,
        reader: &mut CallReader,
        folders: &Folders,
        position: Option<Position>,
    ) -> Result<(), String> {
        let (frames, mut from) = pipe::into();
        let (place, folders) = (folders.data.clone(), folders.clone());
        let (shown, name) = (self.host.shown.clone(), self.name.clone());
        let full = Arc::new(AtomicBool::default());
        let is_full = Arc::clone(&full);
        // What is to be written here may use all that there is.
        let begins = matches!(self.duty.borrow().part, Part::Begins(_));
        let applying = self.on_disk(move |disk| {
            // A task may have been given it since.
            if let Ok(Some(Mark::Written { .. })) = Copy::mark_of(&folders.beside) {
                return Err("it is written on this host now".to_owned());
            }
            let copy = disk.open(&folders)?;
            let done = match position {
                Some(position) if begins => copy.round(&mut from, position),
                Some(position) => {
                    copy.round_within(room::to_grow(&folders.data), &mut from, position)
                }
                None => copy.fill(&mut WhileRoom::new(from, &folders.data), &mut |arrived| {
                    shown.change(&name, |state| {
                        *state = State { arrived, ..State::default() };
                    });
                }),
            };
            done.map_err(|error| {
                is_full.store(error.is_full(), Ordering::Relaxed);
                error.to_string()
            })
        });
        let (whole, applied) = tokio::join!(hand_over(reader, frames), applying);
        if full.load(Ordering::Relaxed) {
            self.full.store(true, Ordering::Relaxed);
            return Err(room::too_little(room::free(&place)));
        }
        applied?;
        if whole { Ok(()) } else { Err("the connection broke".to_owned()) }
    }

    /// What is here, as hashes.
    pub(super) async fn tell_inventory(&self, answer: &mut CallWriter) -> Result<(), String> {
        let folders = self.host.engine.find(&self.name).await?;
        let folders = folders.ok_or("there is no such volume here")?;
        let (mut out, mut frames) = pipe::out();
        let listing = self.on_disk(move |disk| {
            let copy = disk.open(&folders)?;
            copy.inventory(&mut out).map_err(|error| error.to_string())?;
            io::Write::flush(&mut out).map_err(|error| error.to_string())
        });
        let sending = async {
            while let Some(frame) = frames.recv().await {
                answer.send(&frame).await.map_err(|error| error.to_string())?;
            }
            answer.send(&[]).await.map_err(|error| error.to_string())
        };
        let (listed, sent) = tokio::join!(listing, sending);
        listed.and(sent)
    }

    /// Of which moment the copy here is.
    pub(super) async fn tell_moment(
        &self,
        to: NodeId,
        answer: &mut CallWriter,
    ) -> Result<(), String> {
        let Some(Mark::Copy(position)) = self.mark().await? else {
            return Err("what is here is no whole copy".to_owned());
        };
        // The host whose copy this is, or that wrote it itself.
        let writer = self.heard.borrow().writer.unwrap_or(self.host.me);
        // Others wait for the writer rather than go on from a copy of any age. The writer itself has nobody to wait for.
        let is_writer = self.duty.borrow().part == Part::Keeps { writer: to };
        let lost = self.lost(writer).or(is_writer.then(|| self.host.started.elapsed()));
        let lost = lost.ok_or("it is not known here how old the copy is")?;
        let lost_ms = u64::try_from(lost.as_millis()).unwrap_or(u64::MAX);
        say(answer, &Said::Copy { position, lost_ms }).await
    }

    /// For how long a writer that is lost may have gone on after what is here; `None`: that is not known, or long.
    pub(super) fn lost(&self, writer: NodeId) -> Option<Duration> {
        let heard = *self.heard.borrow();
        let (at, equal_at) = (heard.at?, heard.equal_at?);
        let at = if heard.left { since_boot() } else { at };
        if heard.writer == Some(writer) {
            // It was lost some time before it would have said something again.
            return Some(at.saturating_sub(equal_at) + super::serve::SAYS_EVERY);
        }
        // It began with what is here, and was lost before it was followed.
        Some(since_boot().saturating_sub(equal_at)).filter(|since| *since < JUST_NOW)
    }
}

async fn hand_over(reader: &mut CallReader, frames: mpsc::Sender<io::Result<Bytes>>) -> bool {
    pipe::receive(reader, frames).await
}

/// The next thing that the other side says.
pub(super) async fn read_next(reader: &mut CallReader) -> Result<Said, String> {
    let frame = reader.next().await.ok_or("the connection ended")?;
    let frame = frame.map_err(|error| error.to_string())?;
    wire::decode(&frame).map_err(|error| error.to_string())
}
