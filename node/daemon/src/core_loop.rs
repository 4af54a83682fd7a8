//! The core loop: turns events into inputs for the core and executes its effects. It makes no decisions and never waits
//! for a peer, an engine or a disk.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use gossip::{DialError, GossipEvent, GossipHandle};
use membership::id::Incarnation;
use membership::time::Wall;
use shoal_api::audit::AuditLog;
use shoal_api::event_history::EventHistory;
use shoal_core::Node;
use shoal_core::query::Revision;
use shoal_handle::{ReplySender, Request};
use shoal_images::Images;
use shoal_metrics::{Gauges, QueueLengths};
use shoal_model::access::Access;
use shoal_model::io::backups::BackupJob;
use shoal_model::io::certificates::Certificates;
use shoal_model::io::command::{Command, CommandError, CommandErrorKind, Reply};
use shoal_model::io::hosts::{CapacityReport, HostLists};
use shoal_model::io::network::config::DesiredNetworkConfig;
use shoal_model::io::problem::Problem;
use shoal_model::io::volumes::{Leases, VolumeAssignments};
use shoal_model::io::{BusyReplicas, CommandId, Effect, Input, Measured, Notice, PersistId};
use shoal_network::floating::AddressDriver;
use shoal_runtime::{Report, Runtime};
use shoal_store::Store;
use shoal_system::clock::Clocks;
use shoal_system::task::{spawn_blocking, spawn_task};
use shoal_volumes::SharedStatus;
use tokio::runtime::Handle;
use tokio::sync::{broadcast, mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;
use tracing::{debug, error, info, warn};

use super::departure::Departure;
use super::join_secrets::JoinSecrets;
use super::local_status::LocalStatus;
use super::peer_paths::PathWatcher;
use super::saved_logs::SavedLogs;
use super::switch::{Destination, LoopExit};
use super::{ExitReason, clock_state, notice_log};

/// Retry interval after a new incarnation could not be stored.
const INCARNATION_RETRY_INTERVAL: Duration = Duration::from_secs(3);

/// A request that restarts the node in this process.
#[derive(Debug)]
pub(super) enum Restart {
    /// Like `Command::Leave`, but the process continues as a new single-node cluster.
    LeaveAndStay(ReplySender),
    /// Restarts in another cluster, if the node is allowed to.
    Move(Destination, oneshot::Sender<Result<(), CommandError>>),
    /// Restarts with a new host address.
    Address(IpAddr),
}

/// The result of a disk write or another background operation.
enum Completion {
    Persisted(PersistId, Result<(), String>),
    Incarnation(Incarnation),
    Measured(Measured),
    CountRequests,
    ListBusyReplicas,
    Capacity(CapacityReport),
}

/// The core's latest instructions for the drivers, each of which subscribes to its own part.
#[derive(Default)]
pub(crate) struct DesiredState {
    /// The desired network config, from which this host's links, rules and DNS names are derived.
    pub(crate) network: watch::Sender<Arc<DesiredNetworkConfig>>,
    /// The certificates for serving HTTPS, and the pending ACME action.
    pub(crate) certificates: watch::Sender<Arc<Certificates>>,
    /// The backups that this host should take.
    pub(crate) backup: watch::Sender<Vec<Arc<BackupJob>>>,
    /// The desired hosts, if this node is the provisioner.
    pub(crate) hosts: watch::Sender<Option<Arc<HostLists>>>,
    /// This node's assignments for replicated volumes.
    pub(crate) volumes: watch::Sender<Arc<VolumeAssignments>>,
    /// This node's write leases for those volumes.
    pub(crate) leases: watch::Sender<Arc<Leases>>,
    /// The users and namespaces.
    pub(crate) access: watch::Sender<Arc<Access>>,
    /// The revision of the core's state, for workers that read what they need.
    pub(crate) revision: watch::Sender<Revision>,
}

pub(crate) struct CoreLoop {
    pub(crate) node: Node,
    pub(crate) clocks: Clocks,
    pub(crate) gossip: GossipHandle,
    /// The addresses to join through, without those that have turned out to be this node's own.
    pub(super) seeds: Vec<String>,
    /// Those of the setting `join`. The others were stored when the node joined, and the operator cannot change them.
    pub(super) configured_seeds: Vec<String>,
    pub(crate) runtime: Arc<dyn Runtime>,
    pub(crate) images: Option<Arc<Images>>,
    pub(crate) store: Arc<Store>,
    pub(crate) from_gossip: mpsc::Receiver<GossipEvent>,
    /// Probes and their responses, which are read before any other event from peers and before timers.
    pub(crate) probes: mpsc::Receiver<GossipEvent>,
    pub(super) paths: PathWatcher,
    pub(crate) runtime_reports: mpsc::Receiver<Report>,
    pub(crate) requests: mpsc::Receiver<Request>,
    pub(super) restarts: mpsc::Receiver<Restart>,
    pub(crate) notices: broadcast::Sender<Notice>,
    pub(crate) local_status: Arc<Mutex<LocalStatus>>,
    pub(crate) desired: DesiredState,
    pub(crate) addresses: AddressDriver,
    pub(crate) volume_status: SharedStatus,
    pub(crate) gauges: Gauges,
    pub(super) reporter: super::host_report::Reporter,
    pub(super) audit: AuditLog,
    pub(super) history: EventHistory,
    pub(super) saved_logs: SavedLogs,
    pub(super) join_secrets: JoinSecrets,
    pub(super) departure: Departure,
    /// The tokio runtime for container work, which must not run on this thread.
    pub(crate) work: Handle,
    pub(crate) stop: CancellationToken,
}

/// The loop's state outside the core.
struct LoopState {
    replies: BTreeMap<CommandId, oneshot::Sender<Result<Reply, CommandError>>>,
    next_command: u64,
    /// The users who sent the commands that have no reply yet.
    authors: BTreeMap<CommandId, String>,
    to_loop: mpsc::Sender<Completion>,
    exit: Option<LoopExit>,
    /// The loop's result once the node has left the cluster.
    when_left: LoopExit,
}

/// Capacity of the completion queue. There are never more writes in flight than this.
const COMPLETION_QUEUE: usize = 64;

impl CoreLoop {
    pub(crate) async fn run(mut self, first: Vec<Effect>) -> LoopExit {
        let (to_loop, mut completions) = mpsc::channel(COMPLETION_QUEUE);
        let mut state = LoopState {
            replies: BTreeMap::new(),
            next_command: 0,
            authors: BTreeMap::new(),
            to_loop,
            exit: None,
            when_left: LoopExit::Exit(ExitReason::Left),
        };
        let mut store_failed = self.store.failed();
        let routes = Arc::clone(&self.gauges.requests.routes);
        self.run_effects(first, &mut state);
        let paths = self.paths.read();
        self.feed(paths, &mut state);
        // The initial sync must not end before the core knows whether to trust the clock.
        self.feed(Input::Clock(clock_state::read()), &mut state);
        let mut clock_checks = tokio::time::interval(clock_state::POLL_INTERVAL);
        loop {
            if let Some(end) = state.exit.take() {
                return end;
            }
            let revision = self.node.revision();
            self.desired
                .revision
                .send_if_modified(|last| std::mem::replace(last, revision) != revision);
            let due = self.node.next_wake();
            let wake = self.clocks.deadline(due);
            self.gauges.timings.set_queue_lengths(QueueLengths {
                peers: self.from_gossip.len() + self.probes.len(),
                engine: self.runtime_reports.len(),
                disk: completions.len(),
                api: self.requests.len(),
            });
            tokio::select! {
                () = self.stop.cancelled() => return LoopExit::Exit(ExitReason::Stopped),
                () = tokio::time::sleep_until(wake) => {
                    let late = self.clocks.now().at.since(due);
                    self.gauges.timings.record_lateness(Duration::from_millis(late.0));
                    self.read_probes(None, &mut state);
                    self.feed(Input::Tick, &mut state);
                }
                Some(probe) = self.probes.recv() => self.read_probes(Some(probe), &mut state),
                Some(report) = self.from_gossip.recv() => {
                    self.read_probes(None, &mut state);
                    let mut burst = Vec::from_iter(self.paths.read_if_changed());
                    burst.extend(self.on_gossip(report, &state));
                    for _ in 1..Node::BURST {
                        let Ok(report) = self.from_gossip.try_recv() else { break };
                        burst.extend(self.on_gossip(report, &state));
                    }
                    let effects = self.node.handle_all(self.clocks.now(), burst);
                    self.run_effects(effects, &mut state);
                }
                paths = self.paths.next() => self.feed(paths, &mut state),
                Some(report) = self.runtime_reports.recv() => self.on_runtime(report, &mut state),
                Some(completion) = completions.recv() => self.on_completion(completion, &mut state),
                Some(input) = self.addresses.next_event() => self.feed(input, &mut state),
                _ = clock_checks.tick() => self.feed(Input::Clock(clock_state::read()), &mut state),
                Ok(()) = store_failed.changed() => self.check_store(&mut state),
                () = routes.wait_for_held() => self.feed(self.request_counters(), &mut state),
                Some(request) = self.requests.recv() => self.on_request(request, &mut state),
                Some(restart) = self.restarts.recv() => self.on_restart(restart, &mut state),
            }
        }
    }

    fn request_counters(&self) -> Input {
        Input::RequestCounters(self.gauges.requests.routes.read(&self.desired.network.borrow()))
    }

    fn feed(&mut self, input: Input, state: &mut LoopState) {
        let effects = self.node.handle(self.clocks.now(), input);
        self.run_effects(effects, state);
    }

    /// Handles `first` and all waiting probes. Their responses are queued before any slower work starts.
    fn read_probes(&mut self, first: Option<GossipEvent>, state: &mut LoopState) {
        let mut probes = Vec::from_iter(first);
        probes.extend((0..self.probes.len()).map_while(|_| self.probes.try_recv().ok()));
        let inputs: Vec<Input> =
            probes.into_iter().filter_map(|probe| self.on_gossip(probe, state)).collect();
        if !inputs.is_empty() {
            let effects = self.node.handle_all(self.clocks.now(), inputs);
            self.run_effects(effects, state);
        }
    }

    /// Converts a gossip event to an input for the core, or handles it here.
    fn on_gossip(&mut self, report: GossipEvent, state: &LoopState) -> Option<Input> {
        let input = match report {
            GossipEvent::Message { from, message } => Input::Message { from, message },
            GossipEvent::Fact(fact) => Input::Fact(fact),
            GossipEvent::Connected { peer, addr, observed, .. } => {
                debug!(%peer, %addr, %observed, "connected");
                Input::Connected { peer, addr }
            }
            GossipEvent::Disconnected { peer, reason: gossip::DisconnectReason::Removed } => {
                Input::Removed { by: peer }
            }
            GossipEvent::Disconnected { peer, reason } => {
                debug!(%peer, ?reason, "disconnected");
                Input::Disconnected { peer }
            }
            GossipEvent::PortChecked { target, status } => Input::HostProbed { target, status },
            GossipEvent::Call { from, request, response: status } => {
                let _runtime_guard = self.work.enter();
                let images = self.images.as_ref();
                let load = |hour| {
                    let (me, now) = (self.node.me(), self.clocks.now().wall);
                    let tasks = self.node.tasks_on(me);
                    shoal_metrics::read_host_load(self.gauges.clone(), tasks, now, hour)
                };
                let report = || self.reporter.clone().report(self.node.frozen_tasks());
                let hour = &self.gauges.hour;
                super::peer_rpc::serve(
                    &self.runtime,
                    images,
                    load,
                    report,
                    hour,
                    &self.gauges.requests.log,
                    &self.volume_status,
                    self.reporter.volume_admin.as_ref().map(|admin| &admin.anchor),
                    &self.audit,
                    &self.history,
                    &self.saved_logs,
                    from,
                    &request,
                    status,
                );
                return None;
            }
            GossipEvent::SeedFailed { seed, error: DialError::SelfDial { .. } } => {
                self.seeds.retain(|other| *other != seed);
                self.node.set_has_seeds(!self.seeds.is_empty());
                return None;
            }
            GossipEvent::SeedFailed { seed, error } => {
                self.report_seed_failure(&seed, &error);
                return None;
            }
            GossipEvent::SeedJoined { seed, peer } => {
                info!(%seed, %peer, "joined");
                let about = format!("joining at {seed}");
                self.notice(Notice::Problems { about, texts: Vec::new() });
                return None;
            }
            GossipEvent::IncarnationNeeded { reason, above } => {
                warn!(%reason, above = above.0, "gossip needs a new incarnation");
                self.raise_incarnation(above, state);
                return None;
            }
            GossipEvent::Restarted { .. } => Input::Republish,
            GossipEvent::GroupFull { members, refused } => {
                let joiner = refused.map_or_else(|| "a node".to_owned(), |id| format!("node {id}"));
                let text = format!("the cluster is full ({members} members): {joiner} was refused");
                self.notice(Notice::Warning(Problem::local_warning("joining", text)));
                return None;
            }
        };
        Some(input)
    }

    fn report_seed_failure(&self, seed: &str, error: &DialError) {
        let about = format!("joining at {seed}");
        // A seed that is down is reported as a member, and one that was removed no longer matters. Neither does a stored one that
        // has moved to another address, once the node knows other members. The host's report lists one that is too old.
        let is_configured = self.configured_seeds.iter().any(|other| other == seed);
        let is_irrelevant = matches!(error, DialError::Unreachable { addr }
            if self.node.is_known_address(*addr) || !is_configured && self.node.members().len() > 1);
        if is_irrelevant || matches!(error, DialError::Outdated { .. }) {
            let cleared = Notice::Problems { about, texts: Vec::new() };
            let mut status = self.local_status.lock().unwrap_or_else(PoisonError::into_inner);
            status.record(&cleared, self.clocks.now().wall);
            return;
        }
        let text = format!(
            "cannot join at {seed}: {error}; retrying indefinitely. If that host has been replaced, update this node's setting `join` and restart shoal"
        );
        self.notice(Notice::Problems { about, texts: vec![text] });
    }

    /// Handles waiting reports together, so that a node that is behind does not announce a task that has already exited.
    fn on_runtime(&mut self, first: Report, state: &mut LoopState) {
        let waiting = std::iter::from_fn(|| self.runtime_reports.try_recv().ok());
        let reports = std::iter::once(first).chain(waiting).take(Node::BURST);
        let burst: Vec<Input> = reports
            .map(|report| match report {
                Report::Done { id, result } => Input::Done { id, result },
                Report::Event(event) => Input::Runtime(event),
            })
            .collect();
        let effects = self.node.handle_all(self.clocks.now(), burst);
        self.run_effects(effects, state);
    }

    fn on_completion(&mut self, completion: Completion, state: &mut LoopState) {
        match completion {
            Completion::Persisted(id, result) => {
                if let Err(reason) = &result {
                    error!(%reason, "cannot write a change to disk");
                }
                self.feed(Input::Persisted { id, result }, state);
                // The store may have failed again since that write.
                self.check_store(state);
            }
            Completion::Incarnation(incarnation) => {
                self.gossip.set_incarnation(incarnation);
                self.feed(Input::Incarnation(incarnation), state);
            }
            Completion::Measured(measured) => self.feed(Input::Measured(measured), state),
            Completion::CountRequests => self.feed(self.request_counters(), state),
            Completion::ListBusyReplicas => {
                let busy = BusyReplicas {
                    with_requests: self.gauges.requests.replicas.busy(),
                    in_rules: Arc::clone(&self.reporter.networks.borrow().targets),
                };
                self.feed(Input::BusyReplicas(busy), state);
            }
            Completion::Capacity(capacity) => self.feed(Input::Capacity(capacity), state),
        }
    }

    /// Informs the core if the store has failed, regardless of which caller hit the failure.
    fn check_store(&mut self, state: &mut LoopState) {
        if *self.store.failed().borrow() {
            self.feed(Input::StoreFailed, state);
        }
    }

    fn on_request(&mut self, request: Request, state: &mut LoopState) {
        match request {
            Request::Read(read) => read(&self.node),
            Request::Runtime(event) => self.feed(Input::Runtime(event), state),
            Request::Command(command, author, reply) => {
                if matches!(command, Command::Leave { .. }) {
                    state.when_left = LoopExit::Exit(ExitReason::Left);
                }
                self.command(command, author, reply, state);
            }
        }
    }

    fn on_restart(&mut self, restart: Restart, state: &mut LoopState) {
        match restart {
            Restart::Address(address) => state.exit = Some(LoopExit::Address(address)),
            Restart::Move(destination, reply) => {
                let allowed = self.node.check_can_switch_cluster();
                if allowed.is_ok() {
                    state.exit = Some(LoopExit::Switch(destination));
                }
                // The switch proceeds even if the caller is gone.
                let _ = reply.send(allowed);
            }
            Restart::LeaveAndStay(reply) => {
                state.when_left = LoopExit::Alone;
                self.command(Command::Leave { force: true }, None, reply, state);
            }
        }
    }

    fn command(
        &mut self,
        command: Command,
        author: Option<String>,
        reply: ReplySender,
        state: &mut LoopState,
    ) {
        state.next_command += 1;
        let id = CommandId(state.next_command);
        state.replies.retain(|_, reply| !reply.is_closed());
        state.replies.insert(id, reply);
        state.authors.extend(author.map(|author| (id, author)));
        self.feed(Input::Command { id, command }, state);
    }

    fn raise_incarnation(&self, above: Incarnation, state: &LoopState) {
        let (store, to_loop) = (Arc::clone(&self.store), state.to_loop.clone());
        // The store returns an incarnation above the time that it is given.
        let wall = self.clocks.now().wall.max(Wall(above.0));
        spawn_task(async move {
            // The core is waiting for this, and a full disk may recover, so keep retrying.
            let drawn = loop {
                match store.next_incarnation(wall).await {
                    Ok(drawn) => break drawn,
                    Err(error) => {
                        error!(%error, "cannot save to disk, so other nodes may keep showing this node in its old state. Retrying every 3 s");
                        tokio::time::sleep(INCARNATION_RETRY_INTERVAL).await;
                    }
                }
            };
            let _ = to_loop.send(Completion::Incarnation(drawn)).await;
        });
    }

    fn run_effects(&mut self, effects: Vec<Effect>, state: &mut LoopState) {
        // Before any reply, so that a client's next request sees its change.
        if !Arc::ptr_eq(&self.desired.access.borrow(), self.node.access()) {
            self.desired.access.send_replace(Arc::clone(self.node.access()));
        }
        // Also before the reply, because the operator may switch the host off after it.
        if effects.iter().any(|effect| matches!(effect, Effect::Exit)) {
            self.record_departure(state);
        }
        for effect in effects {
            match effect {
                Effect::Send { to, message } => {
                    if let Err(error) = self.gossip.send(to, message) {
                        debug!(%to, %error, "cannot send message");
                    }
                }
                Effect::Publish(fact) => {
                    if let Err(error) = self.gossip.publish(fact) {
                        warn!(%error, "cannot publish a fact");
                    }
                }
                Effect::Persist { id, records } => {
                    let (store, to_loop) = (Arc::clone(&self.store), state.to_loop.clone());
                    let (timings, began) = (Arc::clone(&self.gauges.timings), Instant::now());
                    spawn_task(async move {
                        let result = store.put(records).await.map_err(|e| e.to_string());
                        timings.record_write(began.elapsed());
                        let _ = to_loop.send(Completion::Persisted(id, result)).await;
                    });
                }
                Effect::Rewrite { id, records } => {
                    let (store, to_loop) = (Arc::clone(&self.store), state.to_loop.clone());
                    spawn_task(async move {
                        let result = store.rewrite(records).await.map_err(|e| e.to_string());
                        let _ = to_loop.send(Completion::Persisted(id, result)).await;
                    });
                }
                Effect::Forget(records) => {
                    let store = Arc::clone(&self.store);
                    spawn_task(async move {
                        // Tombstones left on disk are purged again after the next start.
                        if let Err(error) = store.purge(records).await {
                            warn!(%error, "tombstones could not be deleted from the disk");
                        }
                    });
                }
                Effect::Peers(peers) => self.gossip.set_peers(peers),
                Effect::Refuse(nodes) => self.gossip.set_refused(nodes.into_iter().collect()),
                Effect::JoinPolicy(policy) => {
                    self.gossip.set_rotation(self.join_secrets.rotation(policy));
                }
                Effect::Pools(policy) => self.gossip.set_pools(policy.restricted, policy.members),
                Effect::Runtime { id, action } => {
                    let _runtime_guard = self.work.enter();
                    self.runtime.act(id, action);
                }
                Effect::Reply { id, result } => {
                    state.authors.remove(&id);
                    if let Some(reply) = state.replies.remove(&id) {
                        let _ = reply.send(result);
                    }
                }
                Effect::ProbeHost { target } => self.gossip.check_port(target),
                Effect::RaiseIncarnation { above } => self.raise_incarnation(above, state),
                // The network driver and the DNS server need only the latest config.
                Effect::Network(config) => drop(self.desired.network.send_replace(config)),
                Effect::Certificates(latest) => {
                    drop(self.desired.certificates.send_replace(latest))
                }
                Effect::Measure(query) => {
                    let (gauges, to_loop) = (self.gauges.clone(), state.to_loop.clone());
                    let admin = self.reporter.volume_admin.clone();
                    let lists_volumes = query.lists_volumes;
                    self.work.spawn(async move {
                        let Some(mut measured) = gauges.read(query).await else { return };
                        measured.volumes = match admin {
                            _ if !lists_volumes => None,
                            Some(admin) => admin.volumes_with_files().await,
                            // The process runtime has no volumes.
                            None => Some(Vec::new()),
                        };
                        let _ = to_loop.send(Completion::Measured(measured)).await;
                    });
                }
                // If the queue is full, the next reading has the same information.
                Effect::CountRequests => drop(state.to_loop.try_send(Completion::CountRequests)),
                Effect::ListBusyReplicas => {
                    drop(state.to_loop.try_send(Completion::ListBusyReplicas))
                }
                Effect::Address { address, action } => self.addresses.act(&address, action),
                Effect::Backup(jobs) => drop(self.desired.backup.send_replace(jobs)),
                Effect::Hosts(lists) => drop(self.desired.hosts.send_replace(lists)),
                Effect::Volumes(assignments) => {
                    drop(self.desired.volumes.send_replace(assignments))
                }
                Effect::Leases(leases) => drop(self.desired.leases.send_replace(leases)),
                Effect::AssessCapacity(question) => {
                    let (snapshot, to_loop) = (self.node.snapshot(), state.to_loop.clone());
                    self.work.spawn(async move {
                        let found = spawn_blocking(move || snapshot.assess_capacity(&question));
                        if let Ok(capacity) = found.await {
                            let _ = to_loop.send(Completion::Capacity(capacity)).await;
                        }
                    });
                }
                Effect::Notice(notice) => self.notice(notice),
                Effect::Event { mut event, command } => {
                    event.author = command.and_then(|id| state.authors.get(&id).cloned());
                    self.saved_logs.note(&event);
                    self.history.record(*event);
                }
                Effect::Exit => {
                    let left = LoopExit::Exit(ExitReason::Left);
                    state.exit = Some(std::mem::replace(&mut state.when_left, left));
                }
            }
        }
    }

    fn record_departure(&self, state: &mut LoopState) {
        // A node that continues alone drops its records when it switches to the new cluster.
        let erases = matches!(state.when_left, LoopExit::Exit(_)) && self.node.has_successor();
        let Err(error) = self.departure.record(erases) else { return };
        let text = format!(
            "this node has left, but could not erase the cluster's token and records: {error}. Delete {}, and remove the node with `shoal node rm`",
            self.store.dir().display()
        );
        error!("{text}");
        for reply in std::mem::take(&mut state.replies).into_values() {
            let _ = reply.send(Err(CommandError::new(CommandErrorKind::NotStored, &text)));
        }
    }

    fn notice(&self, notice: Notice) {
        notice_log::log(&notice);
        self.local_status
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .record(&notice, self.clocks.now().wall);
        // Having no subscribers is not an error.
        let _ = self.notices.send(notice);
    }
}
