//! The loop: whatever happens becomes an input, whatever the core wants is done. Nothing in here
//! decides, and nothing in here waits for a peer, an engine or a disk.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use gossip::{FromGossip, GossipHandle, HostAnswer};
use membership::id::Incarnation;
use membership::time::Wall;
use node::Node;
use node::io::certificates::Certificates;
use node::io::command::{Command, CommandError, Refused, Reply};
use node::io::hosts::{Lists, Room};
use node::io::network::picture::Picture as NetworkPicture;
use node::io::runtime::RuntimeEvent;
use node::io::volumes::{Duties, Leases};
use node::io::{CommandId, Effect, Input, Measured, Notice, PersistId};
use tokio::runtime::Handle;
use tokio::sync::{broadcast, mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;
use tracing::{debug, error, info, warn};

use super::Ended;
use super::clock::Clocks;
use super::shown::Shown;
use super::switch::{Destination, LoopEnd};
use crate::images::Images;
use crate::metrics::{Gauges, HostLoad, Waiting};
use crate::runtime::{Report, Runtime};
use crate::store::Store;
use crate::vault::{ENTRY, Vault};

/// The pause after a new incarnation could not be stored.
const DRAW_AGAIN: Duration = Duration::from_secs(3);

/// Where the answer to a command goes.
pub(crate) type ToAsker = oneshot::Sender<Result<Reply, CommandError>>;

/// What the API asks of the loop.
pub(crate) enum Request {
    Command(Command, ToAsker),
    /// As the command, but the process goes on, as a cluster of its own.
    LeaveAndStay(ToAsker),
    Read(Box<dyn FnOnce(&Node) + Send>),
    /// Something that the runtime's own reports do not say.
    Runtime(RuntimeEvent),
    /// End here and start again in another cluster, if the node may.
    Move(Destination, oneshot::Sender<Result<(), CommandError>>),
    /// End here and start again with another address of this host.
    Address(IpAddr),
}

impl std::fmt::Debug for Request {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Command(command, _) => f.debug_tuple("Command").field(command).finish(),
            Self::LeaveAndStay(_) => f.write_str("LeaveAndStay"),
            Self::Read(_) => f.write_str("Read"),
            Self::Runtime(event) => f.debug_tuple("Runtime").field(event).finish(),
            Self::Move(there, _) => f.debug_tuple("Move").field(there).finish(),
            Self::Address(address) => f.debug_tuple("Address").field(address).finish(),
        }
    }
}

/// What comes back from the disk, and from other things that take a moment.
enum Answer {
    Persisted(PersistId, Result<(), String>),
    Incarnation(Incarnation),
    Measured(Measured),
    Room(Room),
}

pub(crate) struct CoreLoop {
    pub(crate) node: Node,
    pub(crate) clocks: Clocks,
    pub(crate) gossip: GossipHandle,
    pub(crate) runtime: Arc<dyn Runtime>,
    pub(crate) images: Option<Arc<Images>>,
    pub(crate) store: Arc<Store>,
    pub(crate) from_gossip: mpsc::Receiver<FromGossip>,
    pub(crate) runtime_reports: mpsc::Receiver<Report>,
    pub(crate) asked: mpsc::Receiver<Request>,
    pub(crate) notices: broadcast::Sender<Notice>,
    pub(crate) shown: Arc<Mutex<Shown>>,
    /// What this host's links, rules and names are made from.
    pub(crate) network: watch::Sender<Arc<NetworkPicture>>,
    /// What HTTPS is served with, and what an authority is asked for.
    pub(crate) certificates: watch::Sender<Arc<Certificates>>,
    /// Which hosts shall exist, where this node sees to that.
    pub(crate) hosts: watch::Sender<Option<Arc<Lists>>>,
    /// What is to be done about volumes whose data follows their replicas.
    pub(crate) volumes: watch::Sender<Arc<Duties>>,
    /// Until when they may be written here.
    pub(crate) leases: watch::Sender<Arc<Leases>>,
    pub(crate) gauges: Gauges,
    pub(super) reporter: super::host_report::Reporter,
    pub(crate) vault: Arc<Vault>,
    /// Where the runtime's work is done: not on this thread.
    pub(crate) work: Handle,
    pub(crate) stop: CancellationToken,
}

/// What the loop remembers besides the core.
struct Open {
    replies: BTreeMap<CommandId, oneshot::Sender<Result<Reply, CommandError>>>,
    next_command: u64,
    to_loop: mpsc::Sender<Answer>,
    exit: Option<LoopEnd>,
    /// How the loop ends when the node has left.
    when_left: LoopEnd,
}

/// Answers from the disk that wait for the loop; there are never more writes under way than this.
const ANSWERS: usize = 64;

impl CoreLoop {
    pub(crate) async fn run(mut self, first: Vec<Effect>) -> LoopEnd {
        let (to_loop, mut answers) = mpsc::channel(ANSWERS);
        let mut open = Open {
            replies: BTreeMap::new(),
            next_command: 0,
            to_loop,
            exit: None,
            when_left: LoopEnd::Ended(Ended::Left),
        };
        let mut store_failed = self.store.failed();
        self.carry_out(first, &mut open);
        loop {
            if let Some(end) = open.exit.take() {
                return end;
            }
            let due = self.node.next_wake();
            let wake = self.clocks.when(due);
            self.gauges.pace.waits(Waiting {
                peers: self.from_gossip.len(),
                engine: self.runtime_reports.len(),
                disk: answers.len(),
                api: self.asked.len(),
            });
            tokio::select! {
                () = self.stop.cancelled() => return LoopEnd::Ended(Ended::Stopped),
                () = tokio::time::sleep_until(wake) => {
                    let late = self.clocks.now().at.since(due);
                    self.gauges.pace.woke(Duration::from_millis(late.0));
                    self.put(Input::Tick, &mut open);
                }
                Some(report) = self.from_gossip.recv() => {
                    let mut burst: Vec<Input> = self.on_gossip(report, &open).into_iter().collect();
                    for _ in 1..Node::BURST {
                        let Ok(report) = self.from_gossip.try_recv() else { break };
                        burst.extend(self.on_gossip(report, &open));
                    }
                    let effects = self.node.handle_all(self.clocks.now(), burst);
                    self.carry_out(effects, &mut open);
                }
                Some(report) = self.runtime_reports.recv() => self.on_runtime(report, &mut open),
                Some(answer) = answers.recv() => self.on_store(answer, &mut open),
                Ok(()) = store_failed.changed() => self.look_at_store(&mut open),
                Some(request) = self.asked.recv() => self.on_request(request, &mut open),
            }
        }
    }

    fn put(&mut self, input: Input, open: &mut Open) {
        let effects = self.node.handle(self.clocks.now(), input);
        self.carry_out(effects, open);
    }

    /// What the core is to hear of it.
    fn on_gossip(&mut self, report: FromGossip, open: &Open) -> Option<Input> {
        let input = match report {
            FromGossip::Message { from, message } => Input::Message { from, message },
            FromGossip::Fact(fact) => Input::Fact(fact),
            FromGossip::Connected { peer, addr, observed, .. } => {
                debug!(%peer, %addr, %observed, "connected");
                Input::Connected { peer, addr }
            }
            FromGossip::Disconnected { peer, reason: gossip::DisconnectReason::Removed } => {
                Input::Removed { by: peer }
            }
            FromGossip::Disconnected { peer, reason } => {
                debug!(%peer, ?reason, "disconnected");
                Input::Disconnected { peer }
            }
            FromGossip::HostAnswer { target, answer } => {
                Input::HostAnswer { target, refused: answer == HostAnswer::Refused }
            }
            FromGossip::Call { from, request, answer } => {
                let _elsewhere = self.work.enter();
                let images = self.images.as_ref();
                let load = |hour| {
                    let (me, now) = (self.node.me(), self.clocks.now().wall);
                    let mut tasks = self.node.tasks();
                    tasks.retain(|task| task.node == Some(me));
                    HostLoad::read(self.gauges.clone(), tasks, now, hour)
                };
                let report = || {
                    self.reporter
                        .clone()
                        .report(self.node.tasks_without_lease(self.clocks.now().at))
                };
                let hour = &self.gauges.hour;
                super::remote_logs::answer(
                    &self.runtime,
                    images,
                    load,
                    report,
                    hour,
                    &self.gauges.volumes,
                    from,
                    &request,
                    answer,
                );
                return None;
            }
            FromGossip::SeedFailed { seed, error } => {
                let text = format!("cannot join at {seed}: {error}; it is tried on for ever");
                self.notice(Notice::Trouble {
                    about: format!("joining at {seed}"),
                    texts: vec![text],
                });
                return None;
            }
            FromGossip::SeedJoined { seed, peer } => {
                info!(%seed, %peer, "joined");
                let about = format!("joining at {seed}");
                self.notice(Notice::Trouble { about, texts: Vec::new() });
                return None;
            }
            FromGossip::IncarnationNeeded { reason, above } => {
                warn!(%reason, above = above.0, "gossip needs a new incarnation");
                self.draw_incarnation(above, open);
                return None;
            }
            FromGossip::Restarted { .. } => Input::Republish,
            FromGossip::GroupFull { members, refused } => {
                let who = refused.map_or_else(|| "a node".to_owned(), |id| format!("node {id}"));
                let text = format!("the cluster is full ({members} members): {who} was refused");
                self.notice(Notice::Warning { text });
                return None;
            }
        };
        Some(input)
    }

    fn on_runtime(&mut self, report: Report, open: &mut Open) {
        match report {
            Report::Done { id, result } => self.put(Input::Done { id, result }, open),
            Report::Event(event) => self.put(Input::Runtime(event), open),
        }
    }

    fn on_store(&mut self, answer: Answer, open: &mut Open) {
        match answer {
            Answer::Persisted(id, result) => {
                if let Err(reason) = &result {
                    error!(%reason, "the disk did not take a change");
                }
                self.put(Input::Persisted { id, result }, open);
                // It may have failed again since that was written.
                self.look_at_store(open);
            }
            Answer::Incarnation(incarnation) => {
                self.gossip.set_incarnation(incarnation);
                self.put(Input::Incarnation(incarnation), open);
            }
            Answer::Measured(measured) => self.put(Input::Measured(measured), open),
            Answer::Room(room) => self.put(Input::Room(room), open),
        }
    }

    /// Whoever asked it for something that it failed at: the core has to hear of it.
    fn look_at_store(&mut self, open: &mut Open) {
        if *self.store.failed().borrow() {
            self.put(Input::StoreFailed, open);
        }
    }

    fn on_request(&mut self, request: Request, open: &mut Open) {
        match request {
            Request::Read(read) => read(&self.node),
            Request::Runtime(event) => self.put(Input::Runtime(event), open),
            Request::Address(address) => open.exit = Some(LoopEnd::Address(address)),
            Request::Move(there, reply) => {
                let may = self.node.may_move();
                if may.is_ok() {
                    open.exit = Some(LoopEnd::Moves(there));
                }
                // Whoever asked may have gone away: it is done all the same.
                let _ = reply.send(may);
            }
            Request::Command(command, reply) => {
                if command == Command::Leave {
                    open.when_left = LoopEnd::Ended(Ended::Left);
                }
                self.command(command, reply, open);
            }
            Request::LeaveAndStay(reply) => {
                open.when_left = LoopEnd::Alone;
                self.command(Command::Leave, reply, open);
            }
        }
    }

    fn command(&mut self, command: Command, reply: ToAsker, open: &mut Open) {
        open.next_command += 1;
        let id = CommandId(open.next_command);
        open.replies.retain(|_, reply| !reply.is_closed());
        open.replies.insert(id, reply);
        self.put(Input::Command { id, command }, open);
    }

    fn draw_incarnation(&self, above: Incarnation, open: &Open) {
        let (store, answer) = (Arc::clone(&self.store), open.to_loop.clone());
        // The store draws above the time it is given.
        let wall = self.clocks.now().wall.max(Wall(above.0));
        tokio::spawn(async move {
            // The core waits for it; a disk that is full now may not be in a moment.
            let drawn = loop {
                match store.draw_incarnation(wall).await {
                    Ok(drawn) => break drawn,
                    Err(error) => {
                        error!(%error, "cannot save to disk, so other nodes may go on showing this node in its old state. Trying again every 3 s");
                        tokio::time::sleep(DRAW_AGAIN).await;
                    }
                }
            };
            let _ = answer.send(Answer::Incarnation(drawn)).await;
        });
    }

    fn carry_out(&mut self, effects: Vec<Effect>, open: &mut Open) {
        for effect in effects {
            match effect {
                Effect::Send { to, message } => {
                    if let Err(error) = self.gossip.send(to, message) {
                        debug!(%to, %error, "not sent");
                    }
                }
                Effect::Publish(fact) => {
                    if let Err(error) = self.gossip.publish(fact) {
                        warn!(%error, "a fact was not published");
                    }
                }
                Effect::Persist { id, records } => {
                    let (store, answer) = (Arc::clone(&self.store), open.to_loop.clone());
                    let (pace, began) = (Arc::clone(&self.gauges.pace), Instant::now());
                    tokio::spawn(async move {
                        let result = store.put(records).await.map_err(|e| e.to_string());
                        pace.wrote(began.elapsed());
                        let _ = answer.send(Answer::Persisted(id, result)).await;
                    });
                }
                Effect::Rewrite { id, records } => {
                    let (store, answer) = (Arc::clone(&self.store), open.to_loop.clone());
                    tokio::spawn(async move {
                        let result = store.renew(records).await.map_err(|e| e.to_string());
                        let _ = answer.send(Answer::Persisted(id, result)).await;
                    });
                }
                Effect::Forget(records) => {
                    let store = Arc::clone(&self.store);
                    tokio::spawn(async move {
                        // What stays on the disk is forgotten again after the next start.
                        if let Err(error) = store.forget(records).await {
                            warn!(%error, "tombstones could not be deleted from the disk");
                        }
                    });
                }
                Effect::Peers(peers) => self.gossip.set_peers(peers),
                Effect::Refuse(nodes) => self.gossip.set_refused(nodes.into_iter().collect()),
                Effect::Entry(entry) => {
                    let entry = entry.and_then(|entry| opened(&self.vault, entry));
                    self.gossip.set_entry(entry);
                }
                Effect::Runtime { id, action } => {
                    let _elsewhere = self.work.enter();
                    self.runtime.act(id, action);
                }
                Effect::Reply { id, result } => {
                    if let Some(reply) = open.replies.remove(&id) {
                        let _ = reply.send(result);
                    }
                }
                Effect::AskHost { target } => self.gossip.ask_host(target),
                Effect::RaiseIncarnation { above } => self.draw_incarnation(above, open),
                // Whoever makes links and names of it looks at the latest.
                Effect::Network(picture) => drop(self.network.send_replace(picture)),
                Effect::Certificates(latest) => drop(self.certificates.send_replace(latest)),
                Effect::Measure(asked) => {
                    let (gauges, answer) = (self.gauges.clone(), open.to_loop.clone());
                    self.work.spawn(async move {
                        let measured = gauges.read(asked).await;
                        let _ = answer.send(Answer::Measured(measured)).await;
                    });
                }
                Effect::Hosts(lists) => drop(self.hosts.send_replace(lists)),
                Effect::Volumes(duties) => drop(self.volumes.send_replace(duties)),
                Effect::Leases(leases) => drop(self.leases.send_replace(leases)),
                Effect::LookForRoom(question) => {
                    let (snapshot, answer) = (self.node.snapshot(), open.to_loop.clone());
                    self.work.spawn(async move {
                        let found = tokio::task::spawn_blocking(move || snapshot.room(&question));
                        if let Ok(room) = found.await {
                            let _ = answer.send(Answer::Room(room)).await;
                        }
                    });
                }
                Effect::Notice(notice) => self.notice(notice),
                Effect::Exit => {
                    let left = LoopEnd::Ended(Ended::Left);
                    open.exit = Some(std::mem::replace(&mut open.when_left, left));
                }
            }
        }
    }

    fn notice(&self, notice: Notice) {
        log(&notice);
        self.shown
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .take(&notice, self.clocks.now().wall);
        // Nobody listening is no error.
        let _ = self.notices.send(notice);
    }
}

/// Whom the connections are to let in, as the records say it.
pub(super) fn opened(vault: &Vault, entry: node::io::Entry) -> Option<gossip::Entry> {
    match vault.open(ENTRY, &entry.secret) {
        Ok(secret) => {
            let secret = gossip::EntrySecret::read(&secret)?;
            Some(gossip::Entry { secret, members: entry.members })
        }
        Err(error) => {
            error!(%error, "the changed token cannot be read: new hosts cannot join here");
            None
        }
    }
}

/// One line for each change of state.
fn log(notice: &Notice) {
    match notice {
        Notice::Member { id, name, from, to, reason } => {
            info!(node = %id, %name, ?from, ?to, %reason, "member");
        }
        Notice::Node { id, name, what } => info!(node = %id, %name, ?what, "node"),
        Notice::Service { id, name, what } => info!(service = %id, %name, ?what, "service"),
        Notice::Asset { kind, id, name, what } => info!(%id, %name, ?what, "{}", kind.name()),
        Notice::Network { id, name, what } => info!(network = %id, %name, ?what, "network"),
        Notice::Task { service_name, slot, task, state, text, .. } => {
            info!(service = %service_name, %slot, %task, state = state.name(), %text, "task");
        }
        Notice::Host { name, what, why } => info!(%name, ?what, %why, "host"),
        Notice::Conflict { text } | Notice::Warning { text } => warn!("{text}"),
        Notice::Trouble { about, texts } if texts.is_empty() => info!("{about}: all is well again"),
        Notice::Trouble { texts, .. } => texts.iter().for_each(|text| warn!("{text}")),
        Notice::HoldingBack { on, reason, at_most } => info!(on, %reason, %at_most, "holding back"),
    }
}

/// What a command that cannot reach the loop is answered.
pub(crate) fn loop_is_gone() -> CommandError {
    CommandError::new(
        Refused::NotStored,
        "this node is stopping: nothing was changed; ask another node",
    )
}
