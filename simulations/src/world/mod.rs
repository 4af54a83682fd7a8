//! The simulated world: hosts, links and in-flight messages, advanced one event at a time.
//!
//! [`World::step`] pops the earliest event, handles it, and returns. [`process`] executes a core's effects as the
//! daemon's loop would, and [`net`] models quinn and the network. All randomness comes from the run's streams.

mod acme;
pub mod backups;
mod commands;
pub mod cpu;
pub mod deployments;
pub mod faults;
pub mod floating;
pub mod format;
mod garbage;
pub mod history;
pub mod host;
pub mod images;
pub mod impairments;
pub mod inspect;
pub mod load;
pub mod maintenance;
pub mod net;
pub mod notifications;
pub mod observation;
mod observe;
pub mod paths;
pub mod previous;
pub mod process;
mod provisioning;
pub mod requests;
mod routing;
pub mod sharing;
pub mod slow_hosts;
mod standby_event;
mod subnets;
mod tokens;
mod traffic;
pub mod volumes;
mod watched;

pub use commands::{CommandNo, CommandReply};
pub(crate) use observe::placement_host;
pub use traffic::{Sent, Traffic};
pub use watched::WatchedFact;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use membership::fact::FactKey;
use membership::id::{Incarnation, NodeId, ServiceId};
use membership::message::Message;
use shoal_model::io::Input;

use self::slow_hosts::SlowHostEvent;
use crate::kernel::queue::Queue;
use crate::kernel::rng::{SimRng, Stream};
use crate::kernel::time::{At, Span};
use crate::kernel::trace::Trace;
use crate::models::acme_ca::SimCa;
use crate::models::engine::{
    Boot, Engine, EngineBehavior, EngineEvent, EngineOutput, EngineState, JobId, Transition,
};
use crate::models::gossip::{GossipLayer, GossipOut, GossipTiming, Modelled, Outgoing, Payload};
use crate::models::links::{HostIx, Links, Quality};
use crate::models::node_core::CoreFactory;
use crate::models::real_gossip::Chitchat;
use crate::world::host::{Host, HostSpec};
use crate::world::observation::Observation;
use format::{ShortSlot, ShortTask};
use net::{ConnId, Net, Pair};

/// A scheduled event.
#[derive(Debug)]
pub enum Event {
    /// A process that prepares its exit is polled.
    Exit {
        host: HostIx,
        boot: Boot,
        step: maintenance::ExitStep,
    },
    Wake {
        host: HostIx,
        boot: Boot,
        at: At,
    },
    /// A slow process takes its next input.
    Turn {
        host: HostIx,
        boot: Boot,
    },
    Input {
        host: HostIx,
        boot: Boot,
        input: Box<Input>,
    },
    Packet {
        from: HostIx,
        to: HostIx,
        conn: ConnId,
        message: Box<Message>,
    },
    Stream {
        from: HostIx,
        to: HostIx,
        conn: ConnId,
        message: Box<Message>,
        tries: u32,
    },
    Dial {
        from: HostIx,
        boot: Boot,
        to: HostIx,
    },
    DialUp {
        from: HostIx,
        boot: Boot,
        to: HostIx,
        to_boot: Boot,
    },
    DialFailed {
        from: HostIx,
        boot: Boot,
        to: HostIx,
    },
    Idle {
        pair: Pair,
        conn: ConnId,
    },
    /// The connection's closing frame tells `host` that `by` knows of its removal.
    Removed {
        host: HostIx,
        by: HostIx,
        conn: ConnId,
    },
    Reset {
        pair: Pair,
        conn: ConnId,
    },
    Written {
        host: HostIx,
        boot: Boot,
    },
    Incarnation {
        host: HostIx,
        boot: Boot,
        above: Incarnation,
    },
    Attach {
        host: HostIx,
        boot: Boot,
    },
    /// A node's ACME action reaches the CA.
    Acme {
        host: HostIx,
        boot: Boot,
    },
    AcmeRetry {
        host: HostIx,
        boot: Boot,
    },
    /// The provisioning hook runs on a host.
    RunProvisioner {
        host: HostIx,
        boot: Boot,
    },
    /// The backup job with this id advances.
    Backup {
        host: HostIx,
        boot: Boot,
        id: u64,
    },
    /// A provisioned machine has booted.
    HostBooted {
        host: HostIx,
    },
    /// A host's image search advances, or its transfer completes.
    Image {
        host: HostIx,
        job: JobId,
    },
    /// The volume driver runs the jobs and timers that are due.
    Volumes {
        host: HostIx,
        boot: Boot,
        at: At,
    },
    Keeper {
        host: HostIx,
    },
    Engine {
        host: HostIx,
        event: EngineEvent,
    },
    EngineUp {
        host: HostIx,
    },
    ProcessStart {
        host: HostIx,
        after: Boot,
    },
    /// Power returns to a host after a torn write or a shutdown.
    PowerBack {
        host: HostIx,
    },
    Path(paths::PathEvent),
    GossipDue,
    Gossip {
        from: HostIx,
        to: HostIx,
        payload: Payload,
    },
    /// An event scheduled by the runner, which [`World::step`] returns to it.
    Runner(u64),
}

/// The world's own random streams.
#[derive(Debug)]
pub struct RngStreams {
    pub links: SimRng,
    pub disks: SimRng,
    pub engines: SimRng,
    pub gossip: SimRng,
    pub cores: SimRng,
    pub garbage: SimRng,
    pub hosts: SimRng,
    pub images: SimRng,
    pub volumes: SimRng,
}

/// The gossip implementation of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fidelity {
    Modelled(GossipTiming),
    /// The real chitchat. Replayable only with seeded OS randomness; see [`crate::models::real_gossip`].
    Real,
}

/// How a world is set up.
#[derive(Clone, Debug)]
pub struct WorldSpec {
    pub seed: u64,
    pub hosts: Vec<HostSpec>,
    /// The number of spare hosts, at the end of `hosts`, that have yet to join.
    pub spare: usize,
    pub quality: Quality,
    pub engine: EngineBehavior,
    pub gossip: Fidelity,
    pub verbose: bool,
}

pub struct World {
    pub now: At,
    pub queue: Queue<Event>,
    pub hosts: Vec<Host>,
    pub links: Links,
    pub paths: paths::Paths,
    pub trace: Trace,
    pub traffic: Traffic,
    pub rngs: RngStreams,
    /// Observations that the runner has not consumed yet.
    pub observations: Vec<Observation>,
    /// Command replies that the runner has not consumed yet.
    pub replies: Vec<CommandReply>,
    /// Nodes that operators removed from the cluster.
    pub removed_nodes: BTreeSet<NodeId>,
    /// See [`World::publish_watched`].
    pub watched: Option<WatchedFact>,
    pub ca: SimCa,
    pub backups: backups::Backups,
    pub floating: floating::Floating,
    pub receiver: notifications::Receiver,
    /// Hosts that corrupt messages, with their rates per thousand.
    pub garbling: BTreeMap<HostIx, u32>,
    /// The number of corrupted messages that were dropped; `readable` counts those that were delivered.
    pub unreadable: u64,
    pub readable: u64,
    /// A deliberate bug to test the check: handshakes admit every host.
    pub admit_all: bool,
    pub images: images::Images,
    /// Whether a former writer's volumes are large enough to be reused for its standby copy.
    pub reuses_data: bool,
    pub writes: volumes::Writes,
    /// A deliberate bug in the volume driver, if any.
    pub volume_bug: Option<volumes::VolumeBug>,
    /// Whether every volume has a few kilobytes of data, instead of several gigabytes.
    pub has_small_volumes: bool,
    /// Whether plain volumes have a hash cache, unless they are small.
    pub uses_hash_caches: bool,
    pub requests: requests::Requests,
    cloud: provisioning::Cloud,
    pub(crate) loads: load::Loads,
    net: Net,
    by_id: BTreeMap<NodeId, HostIx>,
    /// Hosts that share another host's ID because they have a copy of its disk.
    clones: BTreeMap<NodeId, HostIx>,
    /// The behaviour of a healthy engine.
    pub engine: EngineBehavior,
    by_addr: BTreeMap<SocketAddr, HostIx>,
    gossip_layer: Box<dyn GossipLayer>,
    gossip_wake: Option<At>,
    /// The seed hosts that every node joins.
    seeds: Vec<HostIx>,
    /// The node that creates the cluster. All others are told to join it.
    founder: Option<NodeId>,
    factory: CoreFactory,
    /// The last published claims, so that the trace prints only changes.
    claims: BTreeMap<
        (HostIx, shoal_model::slot::SlotId),
        (shoal_model::slot::Epoch, shoal_model::slot::Phase),
    >,
    /// The slots that each host holds according to each of its published facts.
    held_slots: BTreeMap<(HostIx, FactKey), BTreeSet<shoal_model::slot::Slot>>,
    /// The services that have had a task, by name, and whether they are jobs.
    started_services: BTreeMap<String, (ServiceId, bool)>,
    commands: BTreeMap<CommandNo, commands::PendingCommand>,
}

impl std::fmt::Debug for World {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("World").field("now", &self.now).field("hosts", &self.hosts.len()).finish()
    }
}

impl World {
    pub fn new(spec: &WorldSpec, factory: CoreFactory) -> Self {
        let stream = |stream| SimRng::new(spec.seed, stream);
        let gossip_layer: Box<dyn GossipLayer> = match spec.gossip {
            Fidelity::Modelled(timing) => Box::new(Modelled::new(timing)),
            // Creating a runtime fails only on a machine that cannot run anything else either.
            Fidelity::Real => {
                Box::new(Chitchat::new().unwrap_or_else(|error| panic!("no runtime: {error}")))
            }
        };
        let mut hosts_rng = stream(Stream::Hosts);
        let mut hosts = Vec::new();
        for (n, host_spec) in spec.hosts.iter().enumerate() {
            let ix = HostIx(u32::try_from(n).unwrap_or(u32::MAX));
            let id = NodeId(hosts_rng.id());
            let mut host = Host::new(ix, id, host_spec.clone(), Engine::new(spec.engine));
            host.uptime_ms = hosts_rng.below(100_000_000);
            host.spare = n >= spec.hosts.len() - spec.spare.min(spec.hosts.len() - 1);
            host.powered = !host.spare;
            hosts.push(host);
        }
        let mut world = Self {
            now: At::ZERO,
            queue: Queue::default(),
            by_id: hosts.iter().map(|host| (host.id, host.ix)).collect(),
            clones: BTreeMap::new(),
            engine: spec.engine,
            by_addr: hosts.iter().map(|host| (host.addr, host.ix)).collect(),
            seeds: hosts.iter().map(|host| host.ix).take(3).collect(),
            founder: hosts.first().map(|host| host.id),
            links: Links::new(spec.quality),
            paths: paths::Paths::default(),
            trace: Trace::new(spec.verbose),
            traffic: Traffic::default(),
            rngs: RngStreams {
                links: stream(Stream::Links),
                disks: stream(Stream::Disks),
                engines: stream(Stream::Engines),
                gossip: stream(Stream::Gossip),
                cores: stream(Stream::Cores),
                garbage: stream(Stream::Garbage),
                hosts: hosts_rng,
                images: stream(Stream::Images),
                volumes: stream(Stream::Volumes),
            },
            observations: Vec::new(),
            replies: Vec::new(),
            removed_nodes: BTreeSet::new(),
            watched: None,
            ca: SimCa::new(stream(Stream::Authority)),
            backups: backups::Backups::new(stream(Stream::Backups)),
            floating: floating::Floating::new(stream(Stream::Addresses)),
            receiver: notifications::Receiver::default(),
            garbling: BTreeMap::new(),
            unreadable: 0,
            readable: 0,
            admit_all: false,
            images: images::Images::default(),
            reuses_data: false,
            writes: volumes::Writes::default(),
            volume_bug: None,
            has_small_volumes: false,
            uses_hash_caches: false,
            requests: requests::Requests::default(),
            cloud: provisioning::Cloud::default(),
            loads: load::Loads::default(),
            net: Net::default(),
            gossip_layer,
            gossip_wake: None,
            factory,
            claims: BTreeMap::new(),
            held_slots: BTreeMap::new(),
            started_services: BTreeMap::new(),
            commands: BTreeMap::new(),
            hosts,
        };
        for host in world.hosts.iter().filter(|host| !host.spare) {
            world
                .observations
                .push(Observation::Host { host: host.ix, capacity: host.spec.capacity });
        }
        world
    }

    pub fn host_of(&self, id: NodeId) -> Option<HostIx> {
        self.by_id.get(&id).copied()
    }

    pub fn schedule(&mut self, at: At, agenda: u64) {
        self.queue.push(at, Event::Runner(agenda));
    }

    fn later(&mut self, after: Span, event: Event) {
        self.queue.push(self.now + after, event);
    }

    /// Handles the earliest event. Returns its number if the runner scheduled it, and otherwise `None`. Does nothing if
    /// the queue is empty.
    pub fn step(&mut self) -> Option<u64> {
        let (at, event) = self.queue.pop()?;
        self.now = at;
        match event {
            Event::Runner(number) => return Some(number),
            Event::Wake { host, boot, at } => self.wake(host, boot, at),
            Event::Turn { host, boot } => self.turn(host, boot),
            Event::Input { host, boot, input } => self.feed_boot(host, boot, *input),
            Event::Packet { from, to, conn, message } => self.packet(from, to, conn, *message),
            Event::Stream { from, to, conn, message, tries } => {
                self.stream(from, to, conn, message, tries);
            }
            Event::Dial { from, boot, to } => self.dial(from, boot, to),
            Event::DialUp { from, boot, to, to_boot } => self.dial_up(from, boot, to, to_boot),
            Event::DialFailed { from, boot, to } => self.dial_failed(from, boot, to),
            Event::Idle { pair, conn } => self.idle(pair, conn),
            Event::Removed { host, by, conn } => self.closed_as_removed(host, by, conn),
            Event::Reset { pair, conn } => self.disconnect(pair, conn),
            Event::Written { host, boot } => self.written(host, boot),
            Event::Incarnation { host, boot, above } => self.incarnation_drawn(host, boot, above),
            Event::Attach { host, boot } => self.attach(host, boot),
            Event::Acme { host, boot } => self.run_acme_action(host, boot),
            Event::AcmeRetry { host, boot } => self.retry_acme_action(host, boot),
            Event::RunProvisioner { host, boot } => self.run_provisioner(host, boot),
            Event::Backup { host, boot, id } => self.advance_backup(host, boot, id),
            Event::HostBooted { host } => self.host_booted(host),
            Event::Image { host, job } => self.image_step(host, job),
            Event::Volumes { host, boot, at } => self.poll_volumes(host, boot, at),
            Event::Keeper { host } => self.on_keeper_timer(host),
            Event::Engine { host, event } => {
                self.with_engine(host, |engine, rng, out| engine.on(event, rng, out));
            }
            Event::EngineUp { host } => {
                if self.hosts[host.i()].powered {
                    self.with_engine(host, |engine, rng, out| engine.recover(rng, out));
                }
            }
            Event::ProcessStart { host, after } => {
                let machine = &self.hosts[host.i()];
                let may = machine.powered && !machine.left && !machine.disk.damaged;
                if may && machine.process.is_none() && machine.boots == after {
                    self.start_process(host);
                }
            }
            Event::Exit { host, boot, step } => self.advance_exit(host, boot, step),
            Event::PowerBack { host } => self.power_back(host),
            Event::Path(event) => self.on_path_event(event),
            Event::GossipDue => self.gossip_due(),
            Event::Gossip { from, to, payload } => self.gossip_packet(from, to, payload),
        }
        None
    }

    /// Calls a host's engine and dispatches its output to the driver and the checks.
    pub fn with_engine(
        &mut self,
        host: HostIx,
        f: impl FnOnce(&mut Engine, &mut SimRng, &mut EngineOutput),
    ) {
        let mut out = EngineOutput::default();
        let before = self.hosts[host.i()].engine.state() == EngineState::Responsive;
        let writers = self.writers(host);
        f(&mut self.hosts[host.i()].engine, &mut self.rngs.engines, &mut out);
        let healthy = self.hosts[host.i()].engine.state() == EngineState::Responsive;
        if healthy != before {
            self.observations.push(Observation::Engine { host, healthy });
        }
        self.writers_changed(host, &writers);
        for (after, event) in out.later {
            self.later(after, Event::Engine { host, event });
        }
        for change in out.changes {
            self.log(format_args!(
                "{host} container {}/{} {:?}",
                ShortSlot(change.slot_id),
                ShortTask(change.task),
                change.transition
            ));
            self.observations.push(Observation::Container {
                host,
                slot_id: change.slot_id,
                task: change.task,
                transition: change.transition,
            });
            self.observe_readiness(host, &change);
            if change.transition == Transition::Ended {
                self.observe_exit(host, change.slot_id, change.task);
            }
        }
        for task in out.abandoned_starts {
            self.observe_slow_host(host, SlowHostEvent::StartAbandoned(task));
        }
        for (job, image) in out.missing_images {
            self.search_image(host, job, image);
        }
        for (boot, input) in out.inputs {
            // Always deferred: an engine called from an effect would otherwise re-enter its core.
            self.later(Span::us(50), Event::Input { host, boot, input: Box::new(input) });
        }
    }

    fn gossip_due(&mut self) {
        self.gossip_wake = None;
        let mut out = GossipOut::default();
        self.gossip_layer.due(self.now, &mut self.rngs.gossip, &mut out);
        self.dispatch_gossip(out);
    }

    fn gossip_connected(&mut self, host: HostIx, peer: HostIx) {
        if !self.gossips(host, peer) {
            return;
        }
        let mut out = GossipOut::default();
        self.gossip_layer.connected(self.now, host, peer, &mut out);
        self.dispatch_gossip(out);
    }

    fn gossip_packet(&mut self, from: HostIx, to: HostIx, payload: Payload) {
        if !self.hosts[to.i()].is_awake()
            || !self.can_handshake(from, to)
            || !self.gossips(to, from)
        {
            return;
        }
        self.observe_delivery(from, to);
        let mut out = GossipOut::default();
        self.gossip_layer.deliver(self.now, to, from, payload, &mut out);
        self.dispatch_gossip(out);
    }

    fn dispatch_gossip(&mut self, out: GossipOut) {
        for Outgoing { from, to, bytes, payload } in out.sends {
            if !self.charge_gossip(from, to, bytes) {
                continue;
            }
            self.traffic.gossiped(bytes as u64 + net::PACKET_BYTES);
            self.trace.hash(self.now, ("gossip", from, to, bytes));
            if let Some(after) = self.send_stream(from, to) {
                self.later(after, Event::Gossip { from, to, payload });
            }
        }
        for (host, fact) in out.facts {
            if let Some(watched) = self.watched.as_mut().filter(|watched| watched.matches(&fact)) {
                watched.gossip.entry(host).or_insert(self.now);
            }
            self.feed(host, Input::Fact(fact));
        }
        self.plan_gossip();
    }

    /// Keeps an [`Event::GossipDue`] queued for the gossip layer's next deadline.
    fn plan_gossip(&mut self) {
        let Some(due) = self.gossip_layer.next_due() else { return };
        if self.gossip_wake.is_none_or(|wake| due < wake) {
            self.gossip_wake = Some(due);
            self.queue.push(due.max(self.now), Event::GossipDue);
        }
    }
}
