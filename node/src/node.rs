//! The core of one node: its state, and the one way in.
//!
//! [`Node::handle`] takes one input, changes the state, and then, if anything is dirty, makes one
//! pass: plan each dirty service from scratch, start what is queued, publish what changed. Each room keeps
//! its state in a type whose fields are private to it. What concerns several rooms is told to each of them from here.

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
use crate::certificates::Issuing;
use crate::commands::Commands;
use crate::desired::services::Service;
use crate::hosts::Keeping;
use crate::io::network::picture::Wireguard;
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
use crate::tasks::start::Starter;
use crate::view::View;
use crate::view::facts::Sign;
use crate::volumes::Volumes;

/// What a node is made from. Everything that another process of the same node would find again is on
/// disk: the key behind `me`, the records, and an incarnation that was never used before.
#[derive(Debug)]
pub struct Start {
    pub me: NodeId,
    pub cluster: ClusterId,
    pub cell: CellId,
    pub incarnation: Incarnation,
    pub profile: Profile,
    /// How this host's kernel is reached by WireGuard; none: it has none, or may not be used.
    pub wireguard: Option<Wireguard>,
    pub settings: Settings,
    pub records: Vec<Record>,
    /// Seeds the node's own randomness (ids of tasks and services, choice of peers).
    pub seed: u64,
    pub now: Now,
}

/// One node.
#[derive(Debug)]
pub struct Node {
    pub(crate) me: NodeId,
    pub(crate) cluster_id: ClusterId,
    pub(crate) cell: CellId,
    pub(crate) settings: Settings,
    pub(crate) started: Now,
    /// When the latest input came.
    pub(crate) handled: Instant,
    /// Another number in every process: a cloned host has this one's key as well.
    pub(crate) life: u64,
    pub(crate) rng: ChaCha8Rng,
    /// What it believes.
    pub(crate) view: Box<View>,
    pub(crate) tasks: Tasks,
    pub(crate) peers: Peers,
    pub(crate) records: Records,
    pub(crate) agenda: Agenda,
    pub(crate) slots: Slots,
    pub(crate) commands: Commands,
    pub(crate) networking: Networking,
    pub(crate) issuing: Issuing,
    pub(crate) scaling: Scaling,
    pub(crate) keeping: Keeping,
    pub(crate) volumes: Volumes,
    pub(crate) out: Vec<Effect>,
    timers: Timers,
}

/// When the regular things are due.
#[derive(Debug)]
struct Timers {
    /// When a tick was last asked for.
    tick_wanted: Instant,
    last_pass: Instant,
    sync: Instant,
    resync: Instant,
    rebalance: Instant,
    housekeeping: Instant,
}

/// How often facts, clocks and memories are tidied.
const HOUSEKEEPING: Millis = Millis(10_000);

impl Node {
    /// So many reports of peers are handled together at most, before timers and other sources get their turn again. A node that
    /// falls behind has larger bursts, and less to do for each report.
    pub const BURST: usize = 64;

    /// A node and what it does first. The runtime is asked at once what it runs; until the answer has
    /// come and the peers have been asked, nothing is started or taken over.
    pub fn new(mut start: Start, signer: Box<dyn Sign>) -> (Self, Vec<Effect>) {
        let (whose, records) = (Some(start.me), std::mem::take(&mut start.records));
        let view = View::new(whose, start.cell, records, &start.settings, start.now);
        let mut node = Self::with(start, signer, Box::new(view));
        let effects = node.begin();
        (node, effects)
    }

    pub(crate) fn with(start: Start, signer: Box<dyn Sign>, view: Box<View>) -> Self {
        let now = start.now;
        let starter = Starter {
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
            life: start.seed,
            rng: ChaCha8Rng::seed_from_u64(start.seed),
            handled: now.at,
            peers: Peers::new(&start, signer),
            records: Records::new(view.registers(), now.at),
            view,
            agenda: Agenda::default(),
            slots: Slots::default(),
            commands: Commands::default(),
            tasks: Tasks::new(start.settings.clone(), starter),
            timers: Timers {
                tick_wanted: now.at,
                last_pass: now.at,
                sync: now.at,
                resync: now.at + start.settings.resync,
                rebalance: now.at + start.settings.rebalance_after,
                housekeeping: now.at + HOUSEKEEPING,
            },
            networking: Networking::default(),
            issuing: Issuing::default(),
            scaling: Scaling::at_start(),
            keeping: Keeping::default(),
            volumes: Volumes::at_start(),
            settings: start.settings,
            out: Vec::new(),
        }
    }

    /// What it does first.
    pub(crate) fn begin(&mut self) -> Vec<Effect> {
        let now = self.started;
        self.look_for_missed_executions(now);
        self.tasks.list(now.at);
        self.tasks.declare(declared(&self.peers.profile().labels));
        self.retention_changed();
        self.members_changed(now);
        self.view.refresh(now.at);
        self.mark_news();
        self.pass(now);
        if !self.view.is_shared() {
            self.timers.tick_wanted = self.work_out_wake();
        }
        std::mem::take(&mut self.out)
    }

    /// The one way in.
    pub fn handle(&mut self, now: Now, input: Input) -> Vec<Effect> {
        self.handle_all(now, [input])
    }

    /// As [`Node::handle`], for a burst: all is taken in before anything is done about it.
    pub fn handle_all(&mut self, now: Now, inputs: impl IntoIterator<Item = Input>) -> Vec<Effect> {
        self.notice_lateness(now);
        self.notice_clock(now);
        // Who shares a view does not hear by an input what is new in it.
        let mut stirred = now.at >= self.timers.tick_wanted || self.view.is_shared();
        let was_probing = self.peers.is_probing();
        for input in inputs {
            stirred |= self.take_in(input, now);
        }
        if stirred {
            self.work(now);
            // Readers between two inputs find everything in step.
            self.view.refresh(now.at);
            self.mark_news();
            self.tasks.note_due();
        }
        if stirred || was_probing && !self.peers.is_probing() {
            self.timers.tick_wanted = self.work_out_wake();
        }
        std::mem::take(&mut self.out)
    }

    /// False when nothing can follow from it but what was answered already. So it is with nearly all that members say
    /// to each other while nothing happens: looking at everything for each of those would be most of an idle node's work.
    fn take_in(&mut self, input: Input, now: Now) -> bool {
        match input {
            Input::Message { from, message } => return self.on_message(from, message, now),
            Input::Fact(fact) => return self.on_fact(fact, None, now),
            Input::Tick => {}
            Input::Connected { peer, addr } => self.on_connected(peer, addr, now),
            Input::Disconnected { peer } => self.peers.set_connected(peer, false),
            Input::Removed { by } => self.on_removed(by, now),
            Input::HostAnswer { target, refused } => self.on_host_answer(target, refused, now),
            Input::Runtime(event) => self.on_runtime(event, now),
            Input::Done { id, result } => {
                let listed = matches!(result, ActionResult::Listed(_));
                match &result {
                    ActionResult::Networks { found, failed } => {
                        self.networks_found(Ok((found.clone(), failed.clone())), now);
                    }
                    ActionResult::NetworksFailed { message } => {
                        self.networks_found(Err(message.clone()), now);
                    }
                    _ => {}
                }
                self.tasks.done(id, result, self.view.services(), now);
                if listed {
                    self.peers.engine_listed();
                }
            }
            Input::Persisted { id, result } => self.on_persisted(id, result, now),
            Input::StoreFailed => self.records.distrust(now.at),
            Input::Command { id, command } => self.on_command(id, command),
            Input::Incarnation(incarnation) => {
                self.on_incarnation(incarnation, now);
                self.members_changed(now);
            }
            Input::Measured(measured) if measured.host => self.host_measured(&measured, now),
            Input::Measured(measured) => self.measured(&measured, now),
            Input::Room(room) => self.room_found(room),
            Input::Republish => self.republish(),
        }
        true
    }

    /// When [`Node::handle`] wants an [`Input::Tick`] at the latest.
    pub fn next_wake(&self) -> Instant {
        self.timers.tick_wanted
    }

    fn work_out_wake(&self) -> Instant {
        let pass_due = self.timers.last_pass + self.settings.pass_interval;
        let dirty =
            (self.agenda.wants_pass() || !self.tasks.changed().is_empty()).then_some(pass_due);
        let regular = [
            self.peers.next_wake(),
            self.timers.sync,
            self.timers.resync,
            self.timers.housekeeping,
        ];
        regular
            .into_iter()
            .chain(dirty)
            .chain(self.view.jury().next_look())
            .chain(self.tasks.next_wake())
            .chain(self.records.next_wake())
            .chain(self.agenda.next_wake())
            .chain(self.view.next_forgetting())
            .chain(self.commands.next_wake())
            .chain(self.networking.next_wake())
            .chain(self.issuing.next_wake())
            .chain(self.scaling.next_wake())
            .chain(self.keeping.next_wake())
            .chain(self.volumes.next_wake())
            .min()
            .unwrap_or(pass_due)
            .max(pass_due)
    }

    /// Everything that follows from time and from what the input changed.
    fn work(&mut self, now: Now) {
        if self.view.members_moved() {
            self.members_changed(now);
        }
        if self.view.take_look_everywhere() {
            self.look_at_all();
        }
        self.probe(now);
        self.judge(now);
        self.outdo_impostor(now);
        self.advance_writes(now);
        self.regular(now);
        if self.peers.settle(self.me, self.view.members(), now.at) {
            self.on_settled(now);
        }
        self.agenda.advance(now.at);
        self.notice_holding_back(now);
        self.tasks.expire_starts(self.view.services(), now);
        self.tasks.push_stops(now.at);
        let delays: Vec<ServiceId> = self.tasks.due_services(now.at);
        self.agenda.now(delays);
        self.refund_attempts(now.at);
        self.advance_leave(now);
        self.advance_shutdown(now);
        self.advance_scaling(now);
        self.advance_hosts(now);
        self.view.refresh(now.at);
        self.mark_news();
        self.advance_networks(now);
        let pass_due = self.timers.last_pass + self.settings.pass_interval;
        let something = self.agenda.wants_pass() || !self.tasks.changed().is_empty();
        if something && now.at >= pass_due {
            self.pass(now);
            // What was just claimed may need a network.
            self.advance_networks(now);
        }
        self.draw_network(now);
        self.advance_certificates(now);
        self.advance_leases(now);
        self.advance_volumes();
        self.flush_tasks();
    }

    /// Marks what the news concerns.
    fn mark_news(&mut self) {
        if self.view.is_shared() {
            // Whoever keeps it tells each node what concerns it.
            return;
        }
        for id in self.view.take_news() {
            self.view.review_plan(id);
            if self.concerns(id) {
                self.agenda.now([id]);
            }
        }
    }

    /// Whether this node has anything to do with a service: it holds some of it, others need somebody, or
    /// what is remembered of it must go.
    fn concerns(&self, id: ServiceId) -> bool {
        self.view.is_restless(id) || self.tasks.holds(id) || self.view.services().get(id).is_none()
    }

    /// One planning pass.
    fn pass(&mut self, now: Now) {
        self.timers.last_pass = now.at;
        self.agenda.now(self.tasks.changed().iter().copied());
        for id in self.agenda.take_pass() {
            if let Some(reason) = self.reconcile(id, now) {
                self.roll_back(id, &reason, now);
            }
        }
        let mut waiting = self.jobs_with_news(now);
        waiting.extend(self.services_awaiting_second_disk());
        let mut handout = self.handout();
        let (view, me) = (&self.view, self.me);
        // A label may have gone since it was queued.
        let may =
            |service: &&Service| !waiting.contains(&service.id) && !is_forbidden(view, service, me);
        let service = |id| view.services().get(id).filter(may).cloned();
        self.tasks.start_queued(now, self.view.assets(), &mut handout, service);
        self.publish_changes();
        self.flush_tasks();
    }

    fn regular(&mut self, now: Now) {
        self.view.forget_earlier(now.at);
        if now.at >= self.timers.sync {
            self.timers.sync = now.at + self.settings.sync_interval;
            self.start_sync(now);
            self.publish_health(now);
        }
        if now.at >= self.timers.resync {
            self.timers.resync = now.at + self.settings.resync;
            self.tasks.list(now.at);
            self.ask_networks_again(now.at);
            self.look_at_all();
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
