//! The sans-IO state machine of a node and its single entry point.
//!
//! [`Node::handle`] applies one input and then, if any service is dirty, runs one pass: it plans each dirty service
//! from scratch, starts queued tasks and publishes the changes. Each component keeps its state in a type with
//! private fields, and receives the lower components that it needs as arguments. This module owns the components,
//! connects them and dispatches the events that affect several of them.

mod changes;
pub mod cohort;
mod drain_turns;
mod engine;
mod events;
mod members;
mod messages;

use std::collections::BTreeSet;

use membership::id::{CellId, ClusterId, Incarnation, NodeId, ServiceId};
use membership::member::Profile;
use membership::record::Record;
use membership::time::{Instant, Millis, Now};
use placement::generic::declared;
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use shoal_model::io::command::Command;
use shoal_model::io::network::config::Wireguard;
use shoal_model::io::{Effect, Input};
use shoal_model::settings::Settings;

use crate::agenda::Agenda;
use crate::backups::BackupScheduler;
use crate::certificates::CertificateState;
use crate::commands::drafter::Drafter;
use crate::commands::{CommandState, Executor};
use crate::desired::services::Service;
use crate::env::Env;
use crate::floating::FloatingAddresses;
use crate::hosts::ProvisionerState;
use crate::images::preload::Preloads;
use crate::network::networking::Networking;
use crate::network::primaries::MissingPrimaries;
use crate::peers::state::Peers;
use crate::records::Records;
use crate::records::pools::{PoolCipher, PoolRecords};
use crate::scale::Scaling;
use crate::slots::jobs::{
    drop_old_completions, has_restricted_completions, jobs_with_pending_completions,
};
use crate::slots::misplaced::is_forbidden;
use crate::slots::{Reconciler, Slots};
use crate::tasks::Tasks;
use crate::tasks::engine_errors::engine_retry_delay;
use crate::tasks::start::NodeContext;
use crate::traffic::Traffic;
use crate::traffic::draining::DrainReporter;
use crate::view::View;
use crate::view::facts::Sign;
use crate::volumes::{VolumeReconciler, Volumes};

/// The parameters for creating a node. State that survives a restart comes from disk: the key behind `me`, the records,
/// and an incarnation that was never used before.
#[derive(Debug)]
pub struct NodeInit {
    pub me: NodeId,
    pub cluster: ClusterId,
    pub cell: CellId,
    pub incarnation: Incarnation,
    pub profile: Profile,
    /// This host's WireGuard key and port, or `None` if kernel WireGuard is unavailable or disabled.
    pub wireguard: Option<Wireguard>,
    pub settings: Settings,
    pub records: Vec<Record>,
    /// Seeds the node's own randomness (ids of tasks and services, choice of peers).
    pub seed: u64,
    pub now: Now,
}

/// The state machine of one node.
///
/// It owns the components, and decides the order in which they advance. Between two inputs, no effect is left in `env`, and
/// [`Node::next_wake`] is no later than any component's next deadline, unless the interval between passes delays it.
#[derive(Debug)]
pub struct Node {
    pub(crate) env: Env,
    pub(crate) tasks: Tasks,
    pub(crate) peers: Peers,
    pub(crate) store: Records,
    pool_records: PoolRecords,
    pub(crate) slots: Slots,
    pub(crate) commands: CommandState,
    pub(crate) networking: Networking,
    pub(crate) missing_primaries: MissingPrimaries,
    pub(crate) issuing: CertificateState,
    pub(crate) scaling: Scaling,
    pub(crate) traffic: Traffic,
    drain_reporter: DrainReporter,
    pub(crate) provisioning: ProvisionerState,
    pub(crate) volumes: Volumes,
    backups: BackupScheduler,
    preloads: Preloads,
    pub(crate) floating: FloatingAddresses,
    /// The members that have refused this node as removed since they were last connected.
    refused_by: BTreeSet<NodeId>,
    timers: Timers,
}

/// Deadlines of periodic work.
#[derive(Debug)]
struct Timers {
    /// The most recently requested tick time.
    next_tick: Instant,
    last_pass: Instant,
    /// The next comparison of records with a peer.
    sync: Instant,
    /// The next full listing of the engine's containers and networks.
    resync: Instant,
    /// Consecutive listings that have failed.
    failed_listings: u32,
    rebalance: Instant,
    housekeeping: Instant,
}

impl Timers {
    /// Brings the next listing forward after one has failed.
    fn retry_listing(&mut self, at: Instant) {
        self.failed_listings = self.failed_listings.saturating_add(1);
        self.resync = self.resync.min(at + engine_retry_delay(LIST_RETRY, self.failed_listings));
    }
}

/// Interval for cleaning up facts, clocks and other expired state.
const HOUSEKEEPING: Millis = Millis(10_000);
/// Delay before a failed listing is first repeated. A restarted node renews no lease until it has one.
const LIST_RETRY: Millis = Millis(3_000);

impl Node {
    /// Maximum number of peer messages handled in one batch before timers and other sources get a turn. A node that
    /// falls behind has larger batches and thus less work per message.
    pub const BURST: usize = 64;

    /// Creates a node and returns its initial effects. The node immediately lists the runtime's containers. It starts
    /// nothing and takes nothing over until that listing and the initial sync with its peers are complete.
    pub fn new(mut start: NodeInit, signer: Box<dyn Sign>) -> (Self, Vec<Effect>) {
        let (owner, records) = (Some(start.me), std::mem::take(&mut start.records));
        let view = View::new(owner, start.cell, records, &start.settings, start.now);
        let mut node = Self::with(start, signer, Box::new(view));
        let effects = node.begin();
        (node, effects)
    }

    /// Creates a node around an existing view. The caller must then run `begin`.
    pub(crate) fn with(start: NodeInit, signer: Box<dyn Sign>, view: Box<View>) -> Self {
        let now = start.now;
        let starter = NodeContext {
            cluster: start.cluster,
            node: start.me,
            hostname: start.profile.name.clone(),
            address: start.profile.addr.ip(),
            os: start.profile.os.clone(),
            arch: start.profile.arch.clone(),
        };
        let env = Env {
            me: start.me,
            cluster_id: start.cluster,
            cell: start.cell,
            settings: start.settings,
            started: now,
            handled: now.at,
            handled_wall: now.wall,
            run_id: start.seed,
            rng: ChaCha8Rng::seed_from_u64(start.seed),
            view,
            agenda: Agenda::default(),
            out: Vec::new(),
        };
        Self {
            peers: Peers::new(&env, start.incarnation, start.profile, start.wireguard, signer),
            store: Records::new(env.view.registers(), now.at),
            pool_records: PoolRecords::default(),
            slots: Slots::default(),
            commands: CommandState::default(),
            tasks: Tasks::new(env.settings.clone(), starter),
            timers: Timers {
                next_tick: now.at,
                last_pass: now.at,
                sync: now.at,
                resync: now.at + env.settings.resync,
                failed_listings: 0,
                rebalance: now.at + env.settings.rebalance_after,
                housekeeping: now.at + HOUSEKEEPING,
            },
            networking: Networking::default(),
            missing_primaries: MissingPrimaries::default(),
            issuing: CertificateState::default(),
            scaling: Scaling::at_start(),
            traffic: Traffic::default(),
            drain_reporter: DrainReporter::default(),
            provisioning: ProvisionerState::default(),
            volumes: Volumes::at_start(),
            backups: BackupScheduler::default(),
            preloads: Preloads::default(),
            floating: FloatingAddresses::default(),
            refused_by: BTreeSet::new(),
            env,
        }
    }

    /// Runs the startup work and returns the initial effects.
    pub(crate) fn begin(&mut self) -> Vec<Effect> {
        let now = self.env.started;
        self.store.check_for_missed_executions(&self.env.view, now);
        self.tasks.list(now.at);
        self.tasks.declare(declared(&self.peers.profile().labels));
        self.tasks.retention_changed(&self.env);
        self.members_changed(now);
        self.env.view.refresh(now.at);
        self.mark_changed_services();
        self.pass(now);
        if !self.env.view.is_shared_in_simulation() {
            self.timers.next_tick = self.compute_next_wake();
        }
        std::mem::take(&mut self.env.out)
    }

    /// Sets the cipher for the secrets that restricted hosts receive. Call it before the first input.
    pub fn set_pool_cipher(&mut self, cipher: Box<dyn PoolCipher>) {
        self.pool_records.set_cipher(cipher);
    }

    /// Sets whether this node was told to join through another host, and must therefore not take itself for a new cluster.
    pub fn set_has_seeds(&mut self, has_seeds: bool) {
        self.env.view.set_has_seeds(has_seeds);
    }

    /// Handles one input and returns the resulting effects.
    pub fn handle(&mut self, now: Now, input: Input) -> Vec<Effect> {
        self.handle_all(now, [input])
    }

    /// Like [`Node::handle`], but applies a batch of inputs before acting on any of them.
    pub fn handle_all(&mut self, now: Now, inputs: impl IntoIterator<Item = Input>) -> Vec<Effect> {
        debug_assert!(self.env.out.is_empty(), "an effect was emitted between two inputs");
        self.detect_stall(now);
        self.peers.check_clock_jump(&mut self.env, now);
        // In the simulator, several nodes may share a view, which then changes without an input to this node.
        let mut needs_work =
            now.at >= self.timers.next_tick || self.env.view.is_shared_in_simulation();
        let was_probing = self.peers.is_probing();
        for input in inputs {
            needs_work |= self.apply_input(input, now);
        }
        self.peers.forward_facts(&mut self.env);
        if needs_work {
            self.work(now);
            // Keep the view consistent for readers between two inputs.
            self.env.view.refresh(now.at);
            self.mark_changed_services();
            self.tasks.update_deadline_cache();
        }
        if needs_work || was_probing && !self.peers.is_probing() {
            self.timers.next_tick = self.compute_next_wake();
        }
        std::mem::take(&mut self.env.out)
    }

    /// Applies an input. Returns `false` if it needs no work beyond the reply already sent. That holds for nearly all
    /// peer messages in a quiet cluster, where a full check for each would dominate the cost of an idle node.
    fn apply_input(&mut self, input: Input, now: Now) -> bool {
        match input {
            Input::Message { from, message } => {
                // The operator does not short-circuit, because both calls must run.
                return self.peers.note_response(from, now) | self.on_message(from, message, now);
            }
            Input::Fact(fact) => return self.peers.on_fact(&mut self.env, fact, None, now),
            Input::Tick => {}
            Input::Connected { peer, addr } => self.on_connected(peer, addr, now),
            Input::Disconnected { peer } => self.peers.set_connected(peer, false),
            Input::Paths(paths) => self.peers.on_paths(&mut self.env, paths, now.at),
            Input::Removed { by } => self.on_removed(by, now),
            Input::HostProbed { target, status } => {
                self.peers.on_port_checked(&mut self.env, target, status, now)
            }
            Input::Runtime(event) => self.on_runtime(event, now),
            Input::Done { id, result } => self.on_action_result(id, result, now),
            Input::Persisted { id, result } => self.on_persisted(id, result, now),
            Input::StoreFailed => self.store.mark_store_failed(now.at),
            Input::Command { id, command } => {
                if let Command::Volume(report) = &command {
                    self.volumes.on_report_received(report);
                }
                if matches!(command, Command::PrepareRestart | Command::PrepareShutdown) {
                    self.floating.prepare_stop(now.at);
                }
                self.commands.on_command(&mut self.env, id, command);
            }
            Input::Incarnation(incarnation) => {
                self.peers.on_incarnation(&mut self.env, incarnation, now);
                self.members_changed(now);
            }
            Input::Measured(measured) if measured.host => {
                let (env, store) = (&mut self.env, &mut self.store);
                self.provisioning.host_measured(env, &self.peers, store, &measured, now)
            }
            Input::Measured(measured) => {
                self.scaling.measured(&mut self.env, &self.tasks, &measured, now)
            }
            Input::RequestCounters(counters) => {
                self.traffic.on_counters(&mut self.env, &counters, now.at)
            }
            Input::BusyReplicas(busy) => {
                self.drain_reporter.report(&mut self.env, &mut self.tasks, &busy, now.at)
            }
            Input::Address { address, event } => self.floating.on_event(address, event),
            Input::Capacity(report) => self.provisioning.on_capacity_report(report),
            Input::Clock(state) => return self.peers.set_clock_state(&mut self.env, state, now),
            Input::Republish => self.peers.republish(&mut self.env),
        }
        true
    }

    /// The latest time at which [`Node::handle`] must receive an [`Input::Tick`].
    pub fn next_wake(&self) -> Instant {
        self.timers.next_tick
    }

    fn compute_next_wake(&self) -> Instant {
        let pass_due = self.earliest_pass();
        let dirty = self.needs_pass().then_some(pass_due);
        let periodic = [
            self.peers.next_wake(),
            self.timers.sync,
            self.timers.resync,
            self.timers.housekeeping,
        ];
        periodic
            .into_iter()
            .chain(dirty)
            .chain(self.env.view.aggregator().next_evaluation())
            .chain(self.tasks.next_wake())
            .chain(self.store.next_wake())
            .chain(self.env.agenda.next_wake())
            .chain(self.env.view.next_fact_expiry())
            .chain(self.slots.next_wake())
            .chain(self.commands.next_wake())
            .chain(self.networking.next_wake())
            .chain(self.issuing.next_wake())
            .chain(self.scaling.next_wake())
            .chain(self.traffic.next_wake())
            .chain(self.drain_reporter.next_wake())
            .chain(self.provisioning.next_wake())
            .chain(self.volumes.next_wake())
            .chain(self.backups.next_wake())
            .chain(self.floating.next_wake())
            .min()
            .unwrap_or(pass_due)
            .max(pass_due)
    }

    fn needs_pass(&self) -> bool {
        self.env.agenda.needs_pass() || !self.tasks.changed().is_empty()
    }

    /// Passes keep a minimum interval, so that a burst of inputs is handled in one.
    fn earliest_pass(&self) -> Instant {
        self.timers.last_pass + self.env.settings.pass_interval
    }

    /// Runs all work that is due or was triggered by the inputs.
    fn work(&mut self, now: Now) {
        self.advance_membership_and_records(now);
        self.advance_waits(now);
        self.advance_controllers(now);
        self.reconcile(now);
        self.advance_dependents(now);
    }

    /// Brings the member states and the records up to date, because the later steps decide by them.
    fn advance_membership_and_records(&mut self, now: Now) {
        if self.env.view.has_member_list_changed() {
            self.members_changed(now);
        }
        if self.env.view.take_all_dirty() {
            self.tasks.mark_all_dirty(&mut self.env);
        }
        self.peers.probe(&mut self.env, now);
        self.apply_member_verdicts(now);
        self.peers.supersede_impostor(&mut self.env, now);
        self.advance_writes(now);
        self.run_periodic(now);
        self.pool_records.refresh(&mut self.env, now.wall);
        if self.peers.advance_initial_sync(self.env.me, self.env.view.members(), now.at) {
            self.on_initial_sync_done(now);
        }
    }

    /// Ends the waits whose time has come, and marks their services as dirty.
    fn advance_waits(&mut self, now: Now) {
        self.env.agenda.advance(now.at);
        self.peers.report_failover_suspension(&mut self.env, &self.tasks, now);
        self.tasks.expire_health_waits(self.env.view.services(), now);
        self.tasks.issue_stops(now.at);
        let delays: Vec<ServiceId> = self.tasks.due_services(now.at);
        self.env.agenda.mark_dirty(delays);
        self.tasks.refund_attempts(&self.env.view, now.at);
    }

    /// Advances the work that changes the number of replicas or of hosts.
    fn advance_controllers(&mut self, now: Now) {
        self.executor().advance_leave(now);
        self.executor().advance_shutdown(now);
        self.scaling.advance(&mut self.env, &self.tasks, &self.peers, &mut self.store, now);
        self.traffic.advance(&mut self.env, &self.peers, &mut self.store, now);
        self.provisioning.advance(&mut self.env, &self.tasks, &self.peers, &mut self.store, now);
    }

    /// Decides which tasks and networks this host should have.
    fn reconcile(&mut self, now: Now) {
        self.env.view.refresh(now.at);
        self.mark_changed_services();
        self.reconciler().track_minority(now.at);
        self.reconciler().advance_early_failover(now);
        self.reconciler().advance_schedules(now);
        self.networking.advance(&mut self.env, &mut self.tasks, &mut self.peers, now);
        if self.needs_pass() && now.at >= self.earliest_pass() {
            self.pass(now);
            // A newly claimed slot may need a network.
            self.networking.advance(&mut self.env, &mut self.tasks, &mut self.peers, now);
        }
    }

    /// Updates what follows from the tasks and the records: the network config, certificates, backups, floating addresses and
    /// volumes.
    fn advance_dependents(&mut self, now: Now) {
        self.networking.emit_config(&mut self.env, &self.tasks, now);
        self.drain_reporter.advance(&mut self.env, self.networking.config(), now.at);
        self.issuing.advance(&mut self.env, &self.peers, &mut self.store, now);
        self.backups.advance(&mut self.env, &self.peers, &mut self.store, now);
        self.floating.advance(&mut self.env, &mut self.peers, &mut self.store, now);
        self.volume_reconciler().advance_leases(now);
        self.volumes.set_clone(self.peers.is_clone(&self.env, now.at));
        self.volumes.advance(&mut self.env, &self.tasks, &self.store);
        self.tasks.flush(&mut self.env);
    }

    /// Marks the services affected by changes in the view as dirty.
    fn mark_changed_services(&mut self) {
        if self.env.view.is_shared_in_simulation() {
            // The owner of a shared view notifies each node of the changes that affect it.
            return;
        }
        for id in self.env.view.take_updated_services() {
            // A host that only keeps a standby copy does not reconcile the service, but still needs its volumes'
            // settings.
            self.volumes.note_change();
            self.env.view.review_plan(id);
            if self.is_relevant(id) {
                self.env.agenda.mark_dirty([id]);
            }
        }
    }

    /// Whether this node must reconcile a service: it owns some of its slots, other slots need a node, or the service
    /// is gone and its state must be dropped.
    fn is_relevant(&self, id: ServiceId) -> bool {
        self.env.view.is_unconverged(id)
            || self.tasks.owns_any(id)
            || self.env.view.services().get(id).is_none_or(has_restricted_completions)
    }

    /// Runs one reconciliation pass.
    fn pass(&mut self, now: Now) {
        self.timers.last_pass = now.at;
        self.env.agenda.mark_dirty(self.tasks.changed().iter().copied());
        for id in self.env.agenda.take_dirty() {
            // A result means that the service's update has failed and must be rolled back.
            if let Some(reason) = self.reconciler().reconcile(id, now) {
                self.drafter().roll_back(id, &reason, now);
            }
        }
        if std::mem::take(&mut self.slots.awaits_majority) {
            self.peers.request_confirmation();
        }
        // These services start no task yet, because a record that they depend on is not safely stored.
        let mut waiting =
            jobs_with_pending_completions(&mut self.env, &self.tasks, &self.store, now);
        waiting.extend(self.store.services_awaiting_second_disk(&self.env));
        let allocator = || self.networking.address_allocator(&self.env, &self.peers);
        let (view, me) = (&self.env.view, self.env.me);
        // A node label may have been removed since the task was queued.
        let may_start =
            |service: &&Service| !waiting.contains(&service.id) && !is_forbidden(view, service, me);
        let service = |id| view.services().get(id).filter(may_start);
        let is_closed = |service: &Service, port: &_| view.is_port_closed(service, port, me);
        self.tasks.start_queued(now, view.assets(), allocator, service, is_closed);
        self.peers.publish_changes(&mut self.env, &mut self.tasks);
        self.tasks.flush(&mut self.env);
    }

    fn run_periodic(&mut self, now: Now) {
        self.env.view.expire_earlier_facts(now.at);
        self.peers.follow_up(&mut self.env, now.at);
        self.peers.publish_subnets(&mut self.env);
        if now.at >= self.timers.sync {
            self.timers.sync =
                now.at + self.env.settings.sync_interval * self.peers.slowdown(now.at);
            self.peers.start_sync(&mut self.env, now);
            self.peers.refresh_health(&mut self.env, &self.tasks, now);
        }
        if now.at >= self.timers.resync {
            self.timers.resync = now.at + self.env.settings.resync;
            self.tasks.list(now.at);
            self.networking.schedule_networks_request(now.at);
            self.tasks.mark_all_dirty(&mut self.env);
        }
        if now.at >= self.timers.housekeeping {
            self.timers.housekeeping = now.at + HOUSEKEEPING;
            self.run_housekeeping(now);
        }
        let every = self.env.settings.rebalance_every;
        if every > Millis::ZERO && now.at >= self.timers.rebalance {
            self.timers.rebalance = now.at + every;
            self.reconciler().rebalance(now);
        }
    }

    /// Drops expired state, and does the work that is not urgent enough for a timer of its own.
    fn run_housekeeping(&mut self, now: Now) {
        drop_old_completions(&self.env, &self.peers, &mut self.store, now);
        self.peers.forget_removed(&mut self.env);
        self.store.forget_tombstones(&mut self.env, &self.peers, now);
        self.peers.forget_returns(now.at);
        self.peers.publish_paths(&mut self.env, now.at);
        self.env.view.forget_strangers(self.peers.connected(), now.at);
        self.tasks.forget_gone(now.at);
        self.missing_primaries.update(&self.env.view, now.at);
        self.store.ensure_admitted(&mut self.env, &self.peers, now);
        self.store.restore_removals(&mut self.env, &self.peers, now);
        self.store.store_unstored_settings(&self.env);
        self.drafter().retire_predecessors(now);
        self.drafter().approve_self();
        self.drafter().remove_expired_jobs(now);
        self.maintain_pools(now);
        self.advance_drain_turn(now);
        self.volume_reconciler().maintain_idle_volumes(now);
        self.preloads.load_for_standbys(&self.env, &mut self.tasks, now.at);
    }

    fn drafter(&mut self) -> Drafter<'_> {
        Drafter { env: &mut self.env, peers: &self.peers, store: &mut self.store }
    }

    fn volume_reconciler(&mut self) -> VolumeReconciler<'_> {
        VolumeReconciler {
            env: &mut self.env,
            tasks: &mut self.tasks,
            peers: &self.peers,
            store: &mut self.store,
            volumes: &mut self.volumes,
        }
    }

    fn reconciler(&mut self) -> Reconciler<'_> {
        Reconciler {
            env: &mut self.env,
            tasks: &mut self.tasks,
            peers: &self.peers,
            store: &mut self.store,
            networking: &self.networking,
            scaling: &self.scaling,
            traffic: &mut self.traffic,
            volumes: &mut self.volumes,
            slots: &mut self.slots,
        }
    }

    fn executor(&mut self) -> Executor<'_> {
        Executor {
            env: &mut self.env,
            tasks: &mut self.tasks,
            peers: &mut self.peers,
            store: &mut self.store,
            issuing: &mut self.issuing,
            networking: &mut self.networking,
            volumes: &mut self.volumes,
            provisioning: &mut self.provisioning,
            backups: &mut self.backups,
            commands: &mut self.commands,
        }
    }
}
