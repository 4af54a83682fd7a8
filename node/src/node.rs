//! The sans-IO state machine of a node and its single entry point.
//!
//! [`Node::handle`] applies one input and then, if any service is dirty, runs one pass: it plans each dirty service
//! from scratch, starts queued tasks and publishes the changes. Each module keeps its state in a type with private
//! fields. Events that affect several modules are dispatched from here.

mod changes;
pub mod cohort;
mod engine;
mod members;
mod messages;

use membership::id::{CellId, ClusterId, Incarnation, NodeId, ServiceId};
use membership::member::Profile;
use membership::record::Record;
use membership::time::{Instant, Millis, Now};
use placement::generic::declared;
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;

use crate::agenda::Agenda;
use crate::certificates::CertificateState;
use crate::commands::CommandState;
use crate::desired::services::Service;
use crate::hosts::ProvisionerState;
use crate::io::network::config::Wireguard;
use crate::io::runtime::ActionResult;
use crate::io::{Effect, Input};
use crate::network::networking::Networking;
use crate::peers::state::Peers;
use crate::records::Records;
use crate::scale::Scaling;
use crate::settings::Settings;
use crate::slots::Slots;
use crate::slots::misplaced::is_forbidden;
use crate::tasks::Tasks;
use crate::tasks::start::NodeContext;
use crate::view::View;
use crate::view::facts::Sign;
use crate::volumes::Volumes;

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
#[derive(Debug)]
pub struct Node {
    pub(crate) me: NodeId,
    pub(crate) cluster_id: ClusterId,
    pub(crate) cell: CellId,
    pub(crate) settings: Settings,
    pub(crate) started: Now,
    /// When the latest input was handled.
    pub(crate) handled: Instant,
    /// Unique to each process, unlike the node id, which a cloned host shares.
    pub(crate) run_id: u64,
    pub(crate) rng: ChaCha8Rng,
    /// This node's view of the cluster.
    pub(crate) view: Box<View>,
    pub(crate) tasks: Tasks,
    pub(crate) peers: Peers,
    pub(crate) records: Records,
    pub(crate) agenda: Agenda,
    pub(crate) slots: Slots,
    pub(crate) commands: CommandState,
    pub(crate) networking: Networking,
    pub(crate) issuing: CertificateState,
    pub(crate) scaling: Scaling,
    pub(crate) provisioning: ProvisionerState,
    pub(crate) volumes: Volumes,
    pub(crate) out: Vec<Effect>,
    timers: Timers,
}

/// Deadlines of periodic work.
#[derive(Debug)]
struct Timers {
    /// The most recently requested tick time.
    next_tick: Instant,
    last_pass: Instant,
    sync: Instant,
    resync: Instant,
    rebalance: Instant,
    housekeeping: Instant,
}

/// Interval for cleaning up facts, clocks and other expired state.
const HOUSEKEEPING: Millis = Millis(10_000);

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

    pub(crate) fn with(start: NodeInit, signer: Box<dyn Sign>, view: Box<View>) -> Self {
        let now = start.now;
        let starter = NodeContext {
            cluster: start.cluster,
            node: start.me,
            hostname: start.profile.name.clone(),
            os: start.profile.os.clone(),
            arch: start.profile.arch.clone(),
        };
        Self {
            me: start.me,
            cluster_id: start.cluster,
            cell: start.cell,
            started: now,
            run_id: start.seed,
            rng: ChaCha8Rng::seed_from_u64(start.seed),
            handled: now.at,
            peers: Peers::new(&start, signer),
            records: Records::new(view.registers(), now.at),
            view,
            agenda: Agenda::default(),
            slots: Slots::default(),
            commands: CommandState::default(),
            tasks: Tasks::new(start.settings.clone(), starter),
            timers: Timers {
                next_tick: now.at,
                last_pass: now.at,
                sync: now.at,
                resync: now.at + start.settings.resync,
                rebalance: now.at + start.settings.rebalance_after,
                housekeeping: now.at + HOUSEKEEPING,
            },
            networking: Networking::default(),
            issuing: CertificateState::default(),
            scaling: Scaling::at_start(),
            provisioning: ProvisionerState::default(),
            volumes: Volumes::at_start(),
            settings: start.settings,
            out: Vec::new(),
        }
    }

    /// Runs the startup work and returns the initial effects.
    pub(crate) fn begin(&mut self) -> Vec<Effect> {
        let now = self.started;
        self.check_for_missed_executions(now);
        self.tasks.list(now.at);
        self.tasks.declare(declared(&self.peers.profile().labels));
        self.retention_changed();
        self.members_changed(now);
        self.view.refresh(now.at);
        self.mark_changed_services();
        self.pass(now);
        if !self.view.is_shared() {
            self.timers.next_tick = self.compute_next_wake();
        }
        std::mem::take(&mut self.out)
    }

    /// Handles one input and returns the resulting effects.
    pub fn handle(&mut self, now: Now, input: Input) -> Vec<Effect> {
        self.handle_all(now, [input])
    }

    /// Like [`Node::handle`], but applies a batch of inputs before acting on any of them.
    pub fn handle_all(&mut self, now: Now, inputs: impl IntoIterator<Item = Input>) -> Vec<Effect> {
        self.detect_stall(now);
        self.check_clock_jump(now);
        // A shared view changes without an input to this node.
        let mut needs_work = now.at >= self.timers.next_tick || self.view.is_shared();
        let was_probing = self.peers.is_probing();
        for input in inputs {
            needs_work |= self.apply_input(input, now);
        }
        if needs_work {
            self.work(now);
            // Keep the view consistent for readers between two inputs.
            self.view.refresh(now.at);
            self.mark_changed_services();
            self.tasks.update_deadline_cache();
        }
        if needs_work || was_probing && !self.peers.is_probing() {
            self.timers.next_tick = self.compute_next_wake();
        }
        std::mem::take(&mut self.out)
    }

    /// Applies an input. Returns `false` if it needs no work beyond the reply already sent. That holds for nearly all
    /// peer messages in a quiet cluster, where a full check for each would dominate the cost of an idle node.
    fn apply_input(&mut self, input: Input, now: Now) -> bool {
        match input {
            Input::Message { from, message } => return self.on_message(from, message, now),
            Input::Fact(fact) => return self.on_fact(fact, None, now),
            Input::Tick => {}
            Input::Connected { peer, addr } => self.on_connected(peer, addr, now),
            Input::Disconnected { peer } => self.peers.set_connected(peer, false),
            Input::Removed { by } => self.on_removed(by, now),
            Input::HostProbed { target, refused } => self.on_host_answer(target, refused, now),
            Input::Runtime(event) => self.on_runtime(event, now),
            Input::Done { id, result } => {
                let listed = matches!(result, ActionResult::Listed(_));
                match &result {
                    ActionResult::Networks { found, failed } => {
                        self.on_networks_result(Ok((found.clone(), failed.clone())), now);
                    }
                    ActionResult::NetworksFailed { message } => {
                        self.on_networks_result(Err(message.clone()), now);
                    }
                    _ => {}
                }
                self.tasks.on_action_result(id, result, self.view.services(), now);
                if listed {
                    self.peers.engine_listed();
                }
            }
            Input::Persisted { id, result } => self.on_persisted(id, result, now),
            Input::StoreFailed => self.records.mark_store_failed(now.at),
            Input::Command { id, command } => self.on_command(id, command),
            Input::Incarnation(incarnation) => {
                self.on_incarnation(incarnation, now);
                self.members_changed(now);
            }
            Input::Measured(measured) if measured.host => self.host_measured(&measured, now),
            Input::Measured(measured) => self.measured(&measured, now),
            Input::Capacity(room) => self.on_capacity_report(room),
            Input::Republish => self.republish(),
        }
        true
    }

    /// The latest time at which [`Node::handle`] must receive an [`Input::Tick`].
    pub fn next_wake(&self) -> Instant {
        self.timers.next_tick
    }

    fn compute_next_wake(&self) -> Instant {
        let pass_due = self.timers.last_pass + self.settings.pass_interval;
        let dirty =
            (self.agenda.needs_pass() || !self.tasks.changed().is_empty()).then_some(pass_due);
        let periodic = [
            self.peers.next_wake(),
            self.timers.sync,
            self.timers.resync,
            self.timers.housekeeping,
        ];
        periodic
            .into_iter()
            .chain(dirty)
            .chain(self.view.aggregator().next_evaluation())
            .chain(self.tasks.next_wake())
            .chain(self.records.next_wake())
            .chain(self.agenda.next_wake())
            .chain(self.view.next_fact_expiry())
            .chain(self.commands.next_wake())
            .chain(self.networking.next_wake())
            .chain(self.issuing.next_wake())
            .chain(self.scaling.next_wake())
            .chain(self.provisioning.next_wake())
            .chain(self.volumes.next_wake())
            .min()
            .unwrap_or(pass_due)
            .max(pass_due)
    }

    /// Runs all work that is due or was triggered by the inputs.
    fn work(&mut self, now: Now) {
        if self.view.has_member_list_changed() {
            self.members_changed(now);
        }
        if self.view.take_all_dirty() {
            self.mark_all_dirty();
        }
        self.probe(now);
        self.apply_member_verdicts(now);
        self.supersede_impostor(now);
        self.advance_writes(now);
        self.run_periodic(now);
        if self.peers.advance_initial_sync(self.me, self.view.members(), now.at) {
            self.on_initial_sync_done(now);
        }
        self.agenda.advance(now.at);
        self.report_failover_suspension(now);
        self.tasks.expire_starts(self.view.services(), now);
        self.tasks.issue_stops(now.at);
        let delays: Vec<ServiceId> = self.tasks.due_services(now.at);
        self.agenda.mark_dirty(delays);
        self.refund_attempts(now.at);
        self.advance_leave(now);
        self.advance_shutdown(now);
        self.advance_scaling(now);
        self.advance_hosts(now);
        self.view.refresh(now.at);
        self.mark_changed_services();
        self.advance_networks(now);
        let pass_due = self.timers.last_pass + self.settings.pass_interval;
        let has_dirty = self.agenda.needs_pass() || !self.tasks.changed().is_empty();
        if has_dirty && now.at >= pass_due {
            self.pass(now);
            // A newly claimed slot may need a network.
            self.advance_networks(now);
        }
        self.emit_network_config(now);
        self.advance_certificates(now);
        self.advance_leases(now);
        self.advance_volumes();
        self.flush_tasks();
    }

    /// Marks the services affected by changes in the view as dirty.
    fn mark_changed_services(&mut self) {
        if self.view.is_shared() {
            // The owner of a shared view notifies each node of the changes that affect it.
            return;
        }
        for id in self.view.take_updated_services() {
            self.view.review_plan(id);
            if self.is_relevant(id) {
                self.agenda.mark_dirty([id]);
            }
        }
    }

    /// Whether this node must reconcile a service: it owns some of its slots, other slots need a node, or the service
    /// is gone and its state must be dropped.
    fn is_relevant(&self, id: ServiceId) -> bool {
        self.view.is_unconverged(id)
            || self.tasks.owns_any(id)
            || self.view.services().get(id).is_none()
    }

    /// Runs one reconciliation pass.
    fn pass(&mut self, now: Now) {
        self.timers.last_pass = now.at;
        self.agenda.mark_dirty(self.tasks.changed().iter().copied());
        for id in self.agenda.take_dirty() {
            if let Some(reason) = self.reconcile(id, now) {
                self.roll_back(id, &reason, now);
            }
        }
        let mut waiting = self.jobs_with_pending_completions(now);
        waiting.extend(self.services_awaiting_second_disk());
        let mut allocator = self.address_allocator();
        let (view, me) = (&self.view, self.me);
        // A node label may have been removed since the task was queued.
        let may_start =
            |service: &&Service| !waiting.contains(&service.id) && !is_forbidden(view, service, me);
        let service = |id| view.services().get(id).filter(may_start).cloned();
        self.tasks.start_queued(now, self.view.assets(), &mut allocator, service);
        self.publish_changes();
        self.flush_tasks();
    }

    fn run_periodic(&mut self, now: Now) {
        self.view.expire_earlier_facts(now.at);
        if now.at >= self.timers.sync {
            self.timers.sync = now.at + self.settings.sync_interval;
            self.start_sync(now);
            self.publish_health(now);
        }
        if now.at >= self.timers.resync {
            self.timers.resync = now.at + self.settings.resync;
            self.tasks.list(now.at);
            self.schedule_networks_request(now.at);
            self.mark_all_dirty();
        }
        if now.at >= self.timers.housekeeping {
            self.timers.housekeeping = now.at + HOUSEKEEPING;
            self.drop_old_completions(now);
            self.forget_removed();
            self.forget_tombstones(now);
            self.peers.forget_returns(now.at);
            self.tasks.forget_gone(now.at);
            self.ensure_admitted(now);
            self.restore_removals(now);
            self.retire_predecessors(now);
        }
        let every = self.settings.rebalance_every;
        if every > Millis::ZERO && now.at >= self.timers.rebalance {
            self.timers.rebalance = now.at + every;
            self.rebalance(now);
        }
    }
}
