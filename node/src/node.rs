//! The core of one node: its state, and the one way in.
//!
//! [`Node::handle`] takes one input, changes the state, and then, if anything is dirty, makes one
//! pass: plan each dirty service from scratch, start what is queued, publish what changed. The parts
//! are in files of their own; each is an `impl Node` over the state that is declared here.

pub mod cohort;

use std::collections::{BTreeMap, BTreeSet};

use membership::clock::{Clock, Stamp};
use membership::detector::Detector;
use membership::id::{CellId, ClusterId, Incarnation, NodeId, ServiceId};
use membership::member::{EngineState, Health, Profile};
use membership::record::Record;
use membership::time::{Instant, Millis, Now, Wall};
use placement::host::PLUGINS;
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;

use crate::agenda::Agenda;
use crate::certificates::Issuing;
use crate::desired::services::Service;
use crate::hosts::Keeping;
use crate::io::network::picture::Wireguard;
use crate::io::runtime::{ActionResult, RuntimeEvent};
use crate::io::{Effect, Entry, Input, Notice};
use crate::network::networking::Networking;
use crate::peers::clocks::Clocks;
use crate::peers::impostor::Impostor;
use crate::peers::settling::Settling;
use crate::records::queue::Writes;
use crate::scale::Scaling;
use crate::settings::Settings;
use crate::slots::jobs::Doubt;
use crate::slots::misplaced::is_forbidden;
use crate::slots::once::Unread;
use crate::slots::rollout;
use crate::slots::setbacks::Takeovers;
use crate::tasks::Tasks;
use crate::tasks::start::Starter;
use crate::view::View;
use crate::view::facts::{Published, Sign};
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
    /// Another number in every process: a cloned host has this one's key as well.
    pub(crate) life: u64,
    pub(crate) rng: ChaCha8Rng,
    pub(crate) clock: Clock,
    /// What the members' wall clocks show.
    pub(crate) clocks: Clocks,
    /// What it believes.
    pub(crate) view: Box<View>,
    pub(crate) detector: Detector,
    /// What it says about itself.
    pub(crate) facts: Published,
    pub(crate) tasks: Tasks,
    pub(crate) writes: Writes,
    pub(crate) settling: Settling,
    pub(crate) takeovers: Takeovers,
    pub(crate) stewarding: BTreeMap<ServiceId, rollout::Memory>,
    /// Services that run on here although an update keeps them from this node, and since when its labels are as they are.
    pub(crate) excused: BTreeMap<ServiceId, Stamp>,
    /// Members that came back from down, and until when what they said before that is only old news.
    pub(crate) returned: BTreeMap<NodeId, Instant>,
    /// When each other member was alive last, as far as this process has seen.
    pub(crate) reached: BTreeMap<NodeId, Wall>,
    /// Since when others may have recorded what has not come here.
    pub(crate) doubt: Doubt,
    pub(crate) unread: Unread,
    /// A new incarnation was asked for and has not come yet.
    pub(crate) raising: bool,
    pub(crate) impostor: Impostor,
    /// Why takeovers are held back, as operators were told.
    pub(crate) held_back: Option<String>,
    pub(crate) connected: BTreeSet<NodeId>,
    pub(crate) profile: Profile,
    pub(crate) wireguard: Option<Wireguard>,
    pub(crate) engine: EngineState,
    pub(crate) leaving: Option<crate::commands::leave::Leave>,
    pub(crate) dirty: BTreeSet<ServiceId>,
    /// The view in which this node last found nothing to even out.
    pub(crate) even_at: Option<u64>,
    pub(crate) timers: Timers,
    pub(crate) parts: BTreeMap<(ServiceId, u16), Vec<u8>>,
    /// As `parts`, of what it says of its tasks' addresses.
    pub(crate) endpoint_parts: BTreeMap<(ServiceId, u16), Vec<u8>>,
    pub(crate) networking: Networking,
    pub(crate) issuing: Issuing,
    pub(crate) scaling: Scaling,
    pub(crate) keeping: Keeping,
    pub(crate) volumes: Volumes,
    /// Whom the driver was told to let in.
    pub(crate) entry: Option<Entry>,
    pub(crate) out: Vec<Effect>,
}

/// When the regular things are due.
#[derive(Debug)]
pub(crate) struct Timers {
    pub(crate) last_handled: Instant,
    /// When a tick was last asked for.
    pub(crate) tick_wanted: Instant,
    pub(crate) last_pass: Instant,
    pub(crate) sync: Instant,
    pub(crate) resync: Instant,
    pub(crate) rebalance: Instant,
    pub(crate) housekeeping: Instant,
    /// What the reconciler wants to look at again, and when.
    pub(crate) look_again: Agenda,
}

/// What trouble with it is told about.
const ENGINE: &str = "the container engine";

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
            clock: Clock::starting_after(view.registers.last_stamp()),
            clocks: Clocks::new(now),
            view,
            detector: Detector::new(start.me, start.settings.timing),
            facts: Published::new(start.me, start.cell, start.incarnation, signer),
            tasks: Tasks::new(start.settings.clone(), starter),
            writes: Writes::default(),
            settling: Settling::at_start(now.at, start.settings.settle),
            takeovers: Takeovers::default(),
            stewarding: BTreeMap::new(),
            excused: BTreeMap::new(),
            returned: BTreeMap::new(),
            reached: BTreeMap::new(),
            doubt: Doubt::at(now.at),
            unread: Unread::default(),
            raising: false,
            impostor: Impostor::default(),
            held_back: None,
            connected: BTreeSet::new(),
            profile: start.profile,
            wireguard: start.wireguard,
            engine: EngineState::Ok,
            leaving: None,
            dirty: BTreeSet::new(),
            even_at: None,
            timers: Timers {
                last_handled: now.at,
                tick_wanted: now.at,
                last_pass: now.at,
                sync: now.at,
                resync: now.at + start.settings.resync,
                rebalance: now.at + start.settings.rebalance_after,
                housekeeping: now.at + HOUSEKEEPING,
                look_again: Agenda::default(),
            },
            parts: BTreeMap::new(),
            endpoint_parts: BTreeMap::new(),
            networking: Networking::default(),
            issuing: Issuing::default(),
            scaling: Scaling::at_start(),
            keeping: Keeping::default(),
            volumes: Volumes::at_start(),
            entry: None,
            settings: start.settings,
            out: Vec::new(),
        }
    }

    /// What it does first.
    pub(crate) fn begin(&mut self) -> Vec<Effect> {
        let now = self.started;
        if self.view.misses_an_execution() {
            self.doubt.behind = Some(now.at);
        }
        self.tasks.list(now.at);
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
        let was_probing = self.detector.is_probing();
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
        if stirred || was_probing && !self.detector.is_probing() {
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
            Input::Disconnected { peer } => {
                self.connected.remove(&peer);
            }
            Input::HostAnswer { target, refused } => {
                let jury = &mut self.view.jury;
                self.detector.on_host_answer(jury, target, refused, now.at);
            }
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
                self.tasks.done(id, result, &self.view.services, now);
                if listed {
                    self.settling.listed = true;
                }
            }
            Input::Persisted { id, result } => self.on_persisted(id, result, now),
            Input::StoreFailed => self.writes.distrust(now.at),
            Input::Command { id, command } => self.on_command(id, command),
            Input::Incarnation(incarnation) => self.on_incarnation(incarnation, now),
            Input::Measured(measured) if measured.host => self.host_measured(&measured, now),
            Input::Measured(measured) => self.measured(&measured, now),
            Input::Room(room) => self.room_found(room),
            Input::Republish => {
                let facts = self.facts.republish();
                self.spread_facts(facts);
            }
        }
        true
    }

    /// When [`Node::handle`] wants an [`Input::Tick`] at the latest.
    pub fn next_wake(&self) -> Instant {
        self.timers.tick_wanted
    }

    fn work_out_wake(&self) -> Instant {
        let pass_due = self.timers.last_pass + self.settings.pass_interval;
        let dirty = (!self.dirty.is_empty() || !self.tasks.changed.is_empty()).then_some(pass_due);
        let regular = [
            self.detector.next_wake(),
            self.timers.sync,
            self.timers.resync,
            self.timers.housekeeping,
        ];
        regular
            .into_iter()
            .chain(dirty)
            .chain(self.view.jury.next_look())
            .chain(self.tasks.next_wake())
            .chain(self.writes.next_wake())
            .chain(self.settling.next_wake())
            .chain(self.timers.look_again.next())
            .chain(self.view.forgetting.values().map(|(_, at)| *at))
            .chain(self.leaving.as_ref().map(|l| l.look_at))
            .chain(self.networking.wake)
            .chain(self.issuing.wake)
            .chain(self.scaling.wake)
            .chain(self.keeping.wake)
            .chain(self.volumes.lending.wake)
            .chain(self.impostor.next_wake().filter(|_| !self.raising))
            .min()
            .unwrap_or(pass_due)
            .max(pass_due)
    }

    /// Everything that follows from time and from what the input changed.
    fn work(&mut self, now: Now) {
        if self.view.members_moved {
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
        if self.settling.advance(self.me, &self.view.members, now.at) {
            self.on_settled(now);
        }
        self.dirty.extend(self.timers.look_again.take_due(now.at));
        self.notice_holding_back(now);
        self.tasks.expire_starts(&self.view.services, now);
        self.tasks.push_stops(now.at);
        let delays: Vec<ServiceId> = self.tasks.due_services(now.at);
        self.dirty.extend(delays);
        self.advance_leave(now);
        self.advance_scaling(now);
        self.advance_hosts(now);
        self.view.refresh(now.at);
        self.mark_news();
        self.advance_networks(now);
        let pass_due = self.timers.last_pass + self.settings.pass_interval;
        let something = !self.dirty.is_empty() || !self.tasks.changed.is_empty();
        if something && now.at >= pass_due {
            self.pass(now);
            // What was just claimed may need a network.
            self.advance_networks(now);
        }
        self.draw_network(now);
        self.advance_certificates(now);
        self.advance_leases(now);
        self.advance_volumes();
        self.flush_local();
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
                self.dirty.insert(id);
            }
        }
    }

    /// Whether this node has anything to do with a service: it holds some of it, others need somebody, or
    /// what is remembered of it must go.
    fn concerns(&self, id: ServiceId) -> bool {
        self.view.is_restless(id) || self.tasks.holds(id) || self.view.services.get(id).is_none()
    }

    /// Something that any service may depend on changed: all that concern this node are looked at.
    pub(crate) fn look_at_all(&mut self) {
        if !self.view.is_shared() {
            self.dirty.extend(self.view.restless());
        }
        self.dirty.extend(self.tasks.slots.keys().map(|place| place.service));
    }

    /// One planning pass.
    fn pass(&mut self, now: Now) {
        self.timers.last_pass = now.at;
        self.dirty.extend(self.tasks.changed.iter().copied());
        for id in std::mem::take(&mut self.dirty) {
            self.reconcile(id, now);
        }
        let waiting = self.jobs_with_news(now);
        let mut handout = self.handout();
        let (view, me) = (&self.view, self.me);
        // A label may have gone since it was queued.
        let may =
            |service: &&Service| !waiting.contains(&service.id) && !is_forbidden(view, service, me);
        let service = |id| view.services.get(id).filter(may).cloned();
        self.tasks.start_queued(now, &self.view.assets, &mut handout, service);
        self.publish_changes();
        self.flush_local();
    }

    fn flush_local(&mut self) {
        for (id, action) in std::mem::take(&mut self.tasks.out) {
            self.out.push(Effect::Runtime { id, action });
        }
        for change in std::mem::take(&mut self.tasks.changes) {
            let id = change.place.service;
            let named = self.view.services.get(id).map(|s| s.name().to_owned());
            let service_name =
                named.or_else(|| self.tasks.names.get(&id).cloned()).unwrap_or_default();
            self.out.push(Effect::Notice(Notice::Task {
                service: change.place.service,
                service_name,
                slot: change.place.slot,
                task: change.task,
                state: change.state,
                text: change.text,
            }));
        }
    }

    fn on_runtime(&mut self, event: RuntimeEvent, now: Now) {
        match event {
            RuntimeEvent::Container(found) => {
                self.tasks.container(&found, &self.view.services, now)
            }
            RuntimeEvent::Removed { task, .. } => {
                self.tasks.removed(task, &self.view.services, now)
            }
            RuntimeEvent::Plain(containers) => self.plain_found(containers, now),
            RuntimeEvent::EngineLost { reason } => {
                self.tasks.engine_ok = false;
                if self.engine == EngineState::Ok {
                    self.engine =
                        EngineState::Unavailable { since: now.wall, reason: reason.clone() };
                    let text = format!(
                        "the container engine does not answer: {reason}; nothing new is started here, and after {} its replicas are started elsewhere",
                        self.settings.engine_grace
                    );
                    let about = ENGINE.to_owned();
                    self.out.push(Effect::Notice(Notice::Trouble { about, texts: vec![text] }));
                }
                self.publish_health(now);
            }
            RuntimeEvent::EngineBack { version } => {
                let about = ENGINE.to_owned();
                self.out.push(Effect::Notice(Notice::Trouble { about, texts: Vec::new() }));
                self.ask_networks_again(now.at);
                self.tasks.engine_back(now.at);
                self.engine = EngineState::Ok;
                self.profile.engine_version = version;
                self.publish_profile(now);
                self.publish_health(now);
                self.look_at_all();
            }
            RuntimeEvent::Plugins(told) => {
                let before = self.profile.labels.insert(PLUGINS.to_owned(), told.clone());
                if before != Some(told) {
                    self.publish_profile(now);
                    self.look_at_all();
                }
            }
            RuntimeEvent::Fetching { task, text } => self.tasks.fetching(task, &text, now),
        }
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
            self.returned.retain(|_, until| now.at < *until);
            self.tasks.forget_gone(now.at);
            self.ensure_admitted(now);
        }
        let every = self.settings.rebalance_every;
        if every > Millis::ZERO && now.at >= self.timers.rebalance {
            self.timers.rebalance = now.at + every;
            self.rebalance(now);
        }
    }

    fn forget_removed(&mut self) {
        // Whoever keeps a view for several has them all forget at one time.
        if !self.view.is_shared() {
            for removed in self.view.forget_removed() {
                self.facts.forget(removed);
            }
        }
    }

    pub(crate) fn health(&self) -> Health {
        Health {
            engine: self.engine.clone(),
            leaving: self.leaving.is_some(),
            settling: self.settling.on(),
            reserved: self.reserved(),
            root: self.view.registers.root(),
        }
    }
}
