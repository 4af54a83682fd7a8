//! Carries the data of volumes that follow their replicas, as the core says (`node::io::volumes`).
//!
//! One [`Volume`] for each that this host has to do with. The host that writes one serves those that keep copies ([`serve`]): it
//! sends what has changed since the last time, taken while the containers stand still for a moment. The hosts that keep copies
//! [`follow`]. Before a task starts on another host, that one has the last difference, or the newest copy there is ([`begin`]).
//! What a host wrote and nobody else has is set [`aside`].
//!
//! How a directory is compared and changed stands in the crate `copies`.

mod aside;
mod begin;
pub(crate) mod engine;
mod follow;
mod leases;
pub(crate) mod pipe;
pub(crate) mod room;
mod serve;
mod shown;
mod words;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::process::Command as Program;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use copies::{Copy, Freezer, Mark};
use gossip::{BlobCall, CallWriter, GossipHandle};
use membership::id::NodeId;
use membership::wire;
use node::io::command::Command;
use node::io::volumes::{Begins, Duties, Duty, News, Part};
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::{AbortHandle, JoinError};
use tokio::time::{Instant, sleep, timeout};
use tracing::debug;

use self::engine::{Engine, Folders};
use self::words::{Ask, Said};
use crate::api::backend::Backend;
use crate::rate::Rate;

pub(crate) use self::leases::keep_leases;
pub(crate) use self::shown::Shown;
pub use self::shown::{HostVolumes, State};
pub(crate) use self::words::TAG;

/// The hidden command of the program that thaws what was frozen when whoever froze it is gone.
pub const GUARD: &str = "thaw-guard";
/// The hidden command of the program that has containers stand still when nobody lends their volume any more.
pub const KEEPER: &str = "lease-keeper";
/// Where it is written down what is frozen.
const FROZEN: &str = "frozen";
/// After something went wrong it is tried again after this.
const AGAIN: Duration = Duration::from_secs(3);
/// A member that has confirmed nothing for so long is behind.
const BEHIND: Duration = Duration::from_secs(30);
/// How often the core is told who has copies, if that has changed.
const TELL_EVERY: Duration = Duration::from_secs(2);
/// How long a copy that nobody needs is kept.
const UNNEEDED: Duration = Duration::from_secs(60);

/// What all volumes of this host share.
pub(crate) struct Host {
    pub(crate) me: NodeId,
    pub(crate) gossip: GossipHandle,
    pub(crate) core: Arc<dyn Backend>,
    engine: Engine,
    data_dir: PathBuf,
    freezer: Arc<Mutex<Option<Freezer>>>,
    shown: Shown,
    rate: Rate,
    started: Instant,
    /// Something was set aside.
    kept: Notify,
}

impl std::fmt::Debug for Host {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Host").field("me", &self.me).finish_non_exhaustive()
    }
}

impl Host {
    pub(crate) fn new(
        gossip: GossipHandle,
        core: Arc<dyn Backend>,
        engine: PathBuf,
        data_dir: PathBuf,
        shown: Shown,
        bytes_per_second: Option<u64>,
    ) -> Self {
        Self {
            me: gossip.node(),
            gossip,
            core,
            engine: Engine::new(engine),
            data_dir,
            freezer: Arc::default(),
            shown,
            rate: Rate::new(bytes_per_second),
            started: Instant::now(),
            kept: Notify::new(),
        }
    }

    /// The process that freezes for this node; started when it is first needed.
    fn start_freezer(&self) -> Result<Freezer, String> {
        // This very program, also where its file has been replaced by a newer one meanwhile.
        let mut guard = Program::new("/proc/self/exe");
        guard.arg(GUARD);
        let list = self.data_dir.join(FROZEN);
        Freezer::start(guard, &list).map_err(|error| error.to_string())
    }
}

/// What of one volume is on this host.
struct Volume {
    name: String,
    host: Arc<Host>,
    duty: watch::Receiver<Duty>,
    /// One at a time changes the directory.
    disk: Arc<tokio::sync::Mutex<Disk>>,
    heard: watch::Sender<Freshness>,
    /// Members that follow what is written here, and when each confirmed last that it has everything.
    followers: Mutex<BTreeMap<NodeId, Instant>>,
    /// Another member has everything.
    followed: Notify,
    /// The latest round of this writer.
    round: Mutex<u64>,
    /// The latest round when a task began to write here: those up to it say nothing of what it wrote.
    writes_since: AtomicU64,
    /// What came last for the copy here had no room.
    full: AtomicBool,
}

/// What this host's copy is worth.
#[derive(Clone, Copy, Debug, Default)]
struct Freshness {
    /// Of whom.
    writer: Option<NodeId>,
    /// When the writer was heard last, by [`files::since_boot`]: it may have gone on while this machine was suspended.
    at: Option<Duration>,
    /// When the copy was as the original.
    equal_at: Option<Duration>,
    /// Nobody writes the original any more, and all of it is here.
    last: bool,
    /// This host ceased to follow, and the writer went on.
    left: bool,
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // Nothing panics while one is held.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Work on the disk, away from what waits.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, String> + Send + 'static,
) -> Result<T, String> {
    let joined: Result<_, JoinError> = tokio::task::spawn_blocking(work).await;
    joined.map_err(|error| error.to_string())?
}

/// Does what the core says, for ever.
pub(crate) async fn run(
    host: Host,
    mut duties: watch::Receiver<Arc<Duties>>,
    mut calls: mpsc::Receiver<BlobCall>,
) {
    let host = Arc::new(host);
    let mut volumes: BTreeMap<String, Running> = BTreeMap::new();
    let mut listing = std::pin::pin!(host.list_kept());
    loop {
        tokio::select! {
            () = &mut listing => {}
            changed = duties.changed() => {
                if changed.is_err() {
                    return;
                }
                let latest = Arc::clone(&duties.borrow_and_update());
                volumes.retain(|name, _| {
                    let stays = latest.contains_key(name);
                    if !stays {
                        host.shown.forget(name);
                    }
                    stays
                });
                for (name, duty) in latest.iter() {
                    match volumes.get(name) {
                        Some(running) => _ = running.duty.send_if_modified(|present| {
                            if is_written(duty) && !is_written(present) {
                                let round = *locked(&running.volume.round);
                                running.volume.writes_since.store(round, Ordering::Relaxed);
                            }
                            let other = !is_same_work(present, duty);
                            present.clone_from(duty);
                            other
                        }),
                        None => _ = volumes.insert(name.clone(), Running::new(&host, name, duty)),
                    }
                }
            }
            call = calls.recv() => {
                let Some(BlobCall { from, request, answer }) = call else { return };
                match wire::decode::<Ask>(&request) {
                    Ok(ask) => {
                        let volume = volumes.get(ask.volume()).map(|it| Arc::clone(&it.volume));
                        tokio::spawn(answer_to(volume, from, ask, answer));
                    }
                    Err(error) => debug!(%from, %error, "a question about a volume that cannot be read"),
                }
            }
        }
    }
}

/// Who has a copy, or may have one, changes whenever a member comes or goes. What is under way does not begin anew for that.
fn is_same_work(one: &Duty, other: &Duty) -> bool {
    let (Part::Begins(begins), Part::Begins(others)) = (&one.part, &other.part) else {
        return Duty { copied: other.copied, ..one.clone() } == *other;
    };
    let alike = Begins { ask: others.ask.clone(), ..begins.clone() };
    one.epoch == other.epoch && alike == *others
}

/// A volume with what is done about it; that ends with this.
struct Running {
    volume: Arc<Volume>,
    duty: watch::Sender<Duty>,
    work: AbortHandle,
}

impl Running {
    fn new(host: &Arc<Host>, name: &str, duty: &Duty) -> Self {
        let (sender, duty) = watch::channel(duty.clone());
        let volume = Arc::new(Volume {
            name: name.to_owned(),
            host: Arc::clone(host),
            duty,
            disk: Arc::default(),
            heard: watch::Sender::default(),
            followers: Mutex::default(),
            followed: Notify::default(),
            round: Mutex::default(),
            writes_since: AtomicU64::default(),
            full: AtomicBool::default(),
        });
        let work = tokio::spawn(Arc::clone(&volume).work()).abort_handle();
        Self { volume, duty: sender, work }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.work.abort();
    }
}

async fn answer_to(volume: Option<Arc<Volume>>, from: NodeId, ask: Ask, mut answer: CallWriter) {
    let Some(volume) = volume else {
        let why = "that host knows nothing of the volume yet".to_owned();
        return say(&mut answer, &Said::Refuses(why)).await.unwrap_or_default();
    };
    let ended = match ask {
        Ask::Follow { whole, .. } => volume.serve(from, whole, &mut answer).await,
        Ask::Inventory { .. } => volume.tell_inventory(&mut answer).await,
        Ask::Have { position, last, .. } => {
            volume.confirmed(from, position, last);
            Ok(())
        }
        Ask::Moment { .. } => volume.tell_moment(from, &mut answer).await,
        Ask::Lacks { .. } => {
            volume.tell(News::Full { volume: volume.name.clone(), member: from }).await
        }
    };
    if let Err(why) = ended {
        debug!(volume = volume.name, %from, %why, "a copy is not served any more");
        // Who asked may have gone.
        let _ = say(&mut answer, &Said::Refuses(why.chars().take(300).collect())).await;
    }
}

async fn say(answer: &mut CallWriter, said: &Said) -> Result<(), String> {
    let bytes = wire::encode(said).map_err(|error| error.to_string())?;
    answer.send(&bytes).await.map_err(|error| error.to_string())
}

impl Ask {
    fn volume(&self) -> &str {
        match self {
            Self::Follow { volume, .. }
            | Self::Inventory { volume }
            | Self::Have { volume, .. }
            | Self::Moment { volume }
            | Self::Lacks { volume } => volume,
        }
    }
}

impl Volume {
    /// Follows the duty as it changes.
    async fn work(self: Arc<Self>) {
        let mut duty = self.duty.clone();
        let mut following: Option<(NodeId, AbortHandle)> = None;
        loop {
            let present = duty.borrow_and_update().clone();
            // Whoever takes the volume over goes on following the writer up to the last difference.
            let writer = match &present.part {
                Part::Keeps { writer } => Some(*writer),
                Part::Begins(begins) if begins.reached => begins.last,
                _ => None,
            };
            if following.as_ref().map(|(of, _)| *of) != writer {
                if let Some((_, task)) = following.take() {
                    task.abort();
                    let rests = matches!(present.part, Part::Rests { .. });
                    self.heard.send_modify(|heard| heard.left |= rests);
                }
                following = writer.map(|writer| {
                    (writer, tokio::spawn(Arc::clone(&self).follow(writer)).abort_handle())
                });
            }
            let _stop = Stop(following.as_ref().map(|(_, task)| task.clone()));
            tokio::select! {
                changed = duty.changed() => if changed.is_err() { return },
                () = self.act(&present) => if duty.changed().await.is_err() { return },
            }
            _stop.keep();
        }
    }

    async fn act(&self, duty: &Duty) {
        match &duty.part {
            Part::Writes { running, .. } => self.writes(duty.epoch, *running).await,
            Part::Keeps { .. } => std::future::pending().await,
            Part::Begins(begins) => self.begins(begins).await,
            Part::Rests { .. } => self.rests().await,
            Part::Removed => self.go().await,
        }
    }

    /// Notes that the directory is written, and tells the core which members have copies.
    async fn writes(&self, epoch: u64, running: bool) {
        if running {
            while let Err(why) = self.begin_writing(epoch).await {
                debug!(volume = self.name, %why, "it cannot be noted that it is written");
                sleep(AGAIN).await;
            }
        }
        let began = Instant::now();
        let mut told: Option<BTreeSet<NodeId>> = None;
        loop {
            // Until it is written down nobody may go on from a copy.
            let _ = timeout(TELL_EVERY, self.followed.notified()).await;
            let followers = locked(&self.followers).clone();
            let fresh = followers.into_iter().filter(|(_, at)| at.elapsed() < BEHIND);
            let to: BTreeSet<NodeId> = fresh.map(|(member, _)| member).collect();
            // Who had it before this process may confirm it in a moment.
            if told.as_ref() == Some(&to)
                || told.is_none() && began.elapsed() < BEHIND && to.is_empty()
            {
                continue;
            }
            // Those that are refused a folder which is in doubt have the data still.
            if !running && self.is_in_doubt().await {
                continue;
            }
            let news = News::Copied { volume: self.name.clone(), epoch, to: to.clone() };
            if self.tell(news).await.is_ok() {
                told = Some(to);
            }
        }
    }

    async fn begin_writing(&self, epoch: u64) -> Result<(), String> {
        let Some(folders) = self.host.engine.find(&self.name).await? else {
            return Err("its task has not made it yet".to_owned());
        };
        self.on_disk(move |disk| {
            if Copy::mark_of(&folders.beside).ok().flatten() == Some(Mark::Written { epoch }) {
                return Ok(());
            }
            disk.open(&folders)?.begin_writing(epoch).map_err(|error| error.to_string())
        })
        .await
    }

    async fn mark(&self) -> Result<Option<Mark>, String> {
        let Some(folders) = self.host.engine.find(&self.name).await? else { return Ok(None) };
        blocking(move || Copy::mark_of(&folders.beside).map_err(|error| error.to_string())).await
    }

    /// See [`Duty::doubts`].
    fn doubts(&self, mark: Option<Mark>) -> bool {
        self.duty.borrow().doubts(self.host.me, mark.and_then(Mark::epoch))
    }

    async fn is_in_doubt(&self) -> bool {
        self.mark().await.map_or(true, |mark| self.doubts(mark))
    }

    /// Changes the directory, one at a time.
    async fn on_disk<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Disk) -> Result<T, String> + Send + 'static,
    ) -> Result<T, String> {
        let mut disk = Arc::clone(&self.disk).lock_owned().await;
        blocking(move || {
            let done = work(&mut disk);
            if done.is_err() {
                // It is looked at anew.
                disk.0 = None;
            }
            done
        })
        .await
    }

    fn own_tenure(&self) -> Option<u64> {
        own_tenure(&self.duty.borrow())
    }

    async fn tell(&self, news: News) -> Result<(), String> {
        let told = self.host.core.command(Command::Volume(news)).await;
        told.map(|_| ()).map_err(|error| error.to_string())
    }

    /// Others write it and keep copies: what is here is set aside if it is all there is of something, and goes if it is a copy.
    async fn rests(&self) {
        loop {
            match self.leave_to_others().await {
                Ok(()) => return,
                Err(why) => debug!(volume = self.name, %why, "what is here stays as it is"),
            }
            sleep(AGAIN).await;
        }
    }

    /// The volume was removed. Another one of the same name, which was never part of it, stays.
    async fn go(&self) {
        let removed = async || -> Result<(), String> {
            let Some(folders) = self.host.engine.find(&self.name).await? else { return Ok(()) };
            let mark = blocking(move || Copy::mark_of(&folders.beside).map_err(|e| e.to_string()));
            if mark.await?.is_none() {
                return Ok(());
            }
            self.host.engine.remove(&self.name).await
        };
        while let Err(why) = removed().await {
            debug!(volume = self.name, %why, "it was removed, and stays on this host for now");
            sleep(AGAIN).await;
        }
        self.host.shown.forget(&self.name);
    }

    async fn leave_to_others(&self) -> Result<(), String> {
        let Some(folders) = self.host.engine.find(&self.name).await? else { return Ok(()) };
        self.set_aside(&folders).await?;
        sleep(UNNEEDED).await;
        let beside = folders.beside.clone();
        let mark =
            blocking(move || Copy::mark_of(&beside).map_err(|error| error.to_string())).await?;
        if matches!(mark, Some(Mark::Copy(_) | Mark::Filling)) {
            self.host.engine.remove(&self.name).await?;
            debug!(volume = self.name, "a copy that is not needed here any more was removed");
        }
        Ok(())
    }
}

/// Ends what follows a writer with the work on the volume.
struct Stop(Option<AbortHandle>);

impl Stop {
    fn keep(mut self) {
        self.0 = None;
    }
}

impl Drop for Stop {
    fn drop(&mut self) {
        if let Some(task) = self.0.take() {
            task.abort();
        }
    }
}

/// A task of this host may write.
fn is_written(duty: &Duty) -> bool {
    matches!(duty.part, Part::Writes { running: true, .. })
}

/// Under which tenure a task of this host writes the volume, or is about to.
fn own_tenure(duty: &Duty) -> Option<u64> {
    match &duty.part {
        Part::Begins(begins) => Some(begins.epoch),
        Part::Writes { running: true, .. } => Some(duty.epoch),
        _ => None,
    }
}

/// The directory of a volume. It stays open from one difference to the next, for each follows the one before.
#[derive(Default)]
struct Disk(Option<Copy>);

impl Disk {
    fn open(&mut self, folders: &Folders) -> Result<&mut Copy, String> {
        let copy = match self.0.take() {
            Some(copy) => copy,
            None => {
                let opened = Copy::open(&folders.data, &folders.beside);
                opened.map_err(|error| error.to_string())?
            }
        };
        Ok(self.0.insert(copy))
    }
}
