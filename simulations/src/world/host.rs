//! One simulated host: its power, disk, engine and clock, and the shoal process that may run on it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;

use gossip::PoolGate;
use membership::id::{Incarnation, NodeId};
use membership::member::Resources;
use membership::message::Message;
use membership::record::Record;
use membership::time::{ClockState, Instant, Now, Wall};
use shoal_model::io::certificates::{AcmeAction, Certificates};
use shoal_model::io::hosts::HostLists;
use shoal_model::io::network::subnets::HostSubnets;
use shoal_model::io::{Effect, Input, JoinPolicy, PersistId};
use shoal_model::spec::files::RedactedBytes;
use shoal_model::spec::pool::POOL_LABEL;

use super::slow_hosts::IdleTicks;
use crate::kernel::time::{At, Span};
use crate::models::disk::Disk;
use crate::models::engine::{Boot, Container, Engine};
use crate::models::links::{HostIx, addr_of};
use crate::models::node_core::Core;
use crate::models::volumes::Volumes;
use crate::world::World;
use crate::world::cpu::CpuLimit;
use crate::world::maintenance::Exit;
use crate::world::notifications::NotifierDriver;
use crate::world::paths::Transport;
use crate::world::volumes::Driver;

/// The wall clock of the run starts here: 2026-01-01T00:00:00Z.
pub const WALL_ORIGIN_MS: u64 = 1_767_225_600_000;

/// A host's initial configuration.
#[derive(Clone, Debug)]
pub struct HostSpec {
    pub name: String,
    pub zone: String,
    pub labels: BTreeMap<String, String>,
    pub capacity: Resources,
}

#[derive(Debug)]
pub struct Host {
    pub ix: HostIx,
    /// The ID of the node whose key is on this host's disk. It changes when the disk is replaced.
    pub id: NodeId,
    pub spec: HostSpec,
    pub addr: SocketAddr,
    pub subnets: Option<HostSubnets>,
    pub powered: bool,
    pub disk: Disk,
    /// Stored on the same disk.
    pub volumes: Volumes,
    /// Until when containers may write each volume. The lease keeper that enforces this outlives the process.
    pub leases: BTreeMap<String, At>,
    pub engine: Engine,
    /// The host's monotonic clock at the start of the run. It differs between hosts.
    pub uptime_ms: u64,
    /// Milliseconds by which its wall clock is off.
    pub clock_off_ms: i64,
    /// The kernel's report on that clock. Without one, the core gets no such input.
    pub clock_state: Option<ClockState>,
    /// The time its loop takes per input; zero when healthy.
    pub slow: Span,
    pub cpu: Option<CpuLimit>,
    pub boots: Boot,
    pub process: Option<Process>,
    /// The process reported that it has left the cluster permanently.
    pub left: bool,
    /// The host has never been started and may join later.
    pub spare: bool,
    /// The host runs shoal and knows its peers' addresses, but has no token and was never admitted.
    pub outsider: bool,
    /// The rotated token with which it joined. Empty for the cluster's first token.
    pub joined_with: Vec<RedactedBytes>,
    /// The host runs the previous release. It has today's code, but announces that release's protocol.
    pub older: bool,
    /// The disk is a copy of this other host's.
    pub clone_of: Option<HostIx>,
    /// Power fails during the next write: the outage's duration, and whether the file is corrupted.
    pub torn: Option<(Span, bool)>,
}

impl World {
    pub fn active_hosts(&self) -> impl DoubleEndedIterator<Item = &Host> + Clone {
        self.hosts.iter().filter(|host| host.is_active())
    }

    pub fn processes(&self) -> impl Iterator<Item = &Process> {
        self.hosts.iter().filter_map(|host| host.process.as_ref())
    }

    /// The containers on all hosts, in any state.
    pub fn containers(&self) -> impl Iterator<Item = &Container> {
        self.hosts.iter().flat_map(|host| host.engine.containers())
    }
}

impl Host {
    pub fn new(ix: HostIx, id: NodeId, spec: HostSpec, engine: Engine) -> Self {
        Self {
            ix,
            id,
            spec,
            addr: addr_of(ix),
            subnets: None,
            powered: true,
            disk: Disk::default(),
            volumes: Volumes::default(),
            leases: BTreeMap::new(),
            engine,
            uptime_ms: 0,
            clock_off_ms: 0,
            clock_state: None,
            slow: Span::ZERO,
            cpu: None,
            boots: Boot(0),
            process: None,
            left: false,
            spare: false,
            outsider: false,
            joined_with: Vec::new(),
            older: false,
            clone_of: None,
            torn: None,
        }
    }

    /// Both clocks of the host at this moment.
    pub fn now(&self, at: At) -> Now {
        let wall = (WALL_ORIGIN_MS + at.0 / 1_000).saturating_add_signed(self.clock_off_ms);
        Now { at: Instant(at.0 / 1_000 + self.uptime_ms), wall: Wall(wall) }
    }

    /// Returns the simulation time at which the host's monotonic clock shows `instant`.
    pub fn time_of(&self, instant: Instant) -> At {
        At(instant.0.saturating_sub(self.uptime_ms).saturating_mul(1_000))
    }

    /// The core of its process, if one runs.
    pub fn core(&self) -> Option<&dyn Core> {
        self.process.as_ref().map(|process| &*process.core)
    }

    /// Its process, unless that was started at another boot.
    pub fn process_of(&mut self, boot: Boot) -> Option<&mut Process> {
        self.process.as_mut().filter(|process| process.boot == boot)
    }

    pub fn runs(&self, boot: Boot) -> bool {
        self.process.as_ref().is_some_and(|process| process.boot == boot)
    }

    /// Whether its process knows that the node was removed.
    pub fn refuses(&self, node: NodeId) -> bool {
        self.process.as_ref().is_some_and(|process| process.refused.contains(&node))
    }

    /// Returns the number of ready replicas.
    pub fn ready(&self) -> usize {
        self.engine.containers().filter(|container| container.is_ready()).count()
    }

    /// Its process runs and is not frozen.
    pub fn is_awake(&self) -> bool {
        self.process.as_ref().is_some_and(|process| !process.frozen)
    }

    /// Whether its process is running, not frozen, and a member of the cluster.
    pub fn is_active(&self) -> bool {
        self.is_awake() && self.is_member()
    }

    /// Whether it has the token. The general checks cover only such hosts.
    pub fn is_member(&self) -> bool {
        !self.outsider && self.pool().is_none()
    }

    /// The pool of a restricted host. A label stands in for its certificate.
    pub fn pool(&self) -> Option<&str> {
        self.spec.labels.get(POOL_LABEL).map(String::as_str)
    }
}

/// Maximum number of inputs queued for a frozen or slow process. Further datagrams are dropped, as with a full socket
/// buffer.
pub const BACKLOG: usize = 4096;

/// A write in progress.
#[derive(Debug)]
pub struct PendingWrite {
    pub id: PersistId,
    pub records: Vec<Record>,
    /// The write goes to a new file that replaces the old one.
    pub rewrite: bool,
}

#[derive(Debug)]
pub struct Process {
    pub boot: Boot,
    /// The incarnation sent to peers in handshakes.
    pub incarnation: Incarnation,
    pub core: Box<dyn Core>,
    pub frozen: bool,
    /// Only the process is frozen, not its host, so the kernel still responds.
    pub stalled: bool,
    pub backlog: VecDeque<Input>,
    /// A turn of the loop is scheduled (slow hosts take one input at a time).
    pub turn_due: bool,
    pub outbox: VecDeque<Effect>,
    /// Pending writes. The first is in progress.
    pub writing: VecDeque<PendingWrite>,
    pub desired_peers: BTreeMap<NodeId, SocketAddr>,
    pub refused: BTreeSet<NodeId>,
    pub join_policy: Option<JoinPolicy>,
    pub pools: PoolGate,
    /// Messages for peers that are being dialled.
    pub unsent: BTreeMap<NodeId, Vec<Message>>,
    /// Only in a run with NAT.
    pub transport: Option<Transport>,
    pub wake_at: Option<At>,
    pub idle_ticks: IdleTicks,
    /// Its HTTPS certificates and the ACME action to perform.
    pub certificates: Arc<Certificates>,
    /// The ACME action in progress. The next field is the last action whose outcome the core has received.
    pub acme_action: Option<AcmeAction>,
    pub last_acme_action: Option<AcmeAction>,
    /// The desired hosts, if this node is the provisioner.
    pub hosts: Option<Arc<HostLists>>,
    pub volumes: Driver,
    pub notifier: NotifierDriver,
    pub exit: Option<Exit>,
}

impl Process {
    pub fn new(boot: Boot, incarnation: Incarnation, core: Box<dyn Core>) -> Self {
        Self {
            boot,
            incarnation,
            core,
            frozen: false,
            stalled: false,
            backlog: VecDeque::new(),
            turn_due: false,
            outbox: VecDeque::new(),
            writing: VecDeque::new(),
            desired_peers: BTreeMap::new(),
            refused: BTreeSet::new(),
            join_policy: None,
            pools: PoolGate::default(),
            unsent: BTreeMap::new(),
            transport: None,
            wake_at: None,
            idle_ticks: IdleTicks::default(),
            certificates: Arc::default(),
            acme_action: None,
            last_acme_action: None,
            hosts: None,
            volumes: Driver::default(),
            notifier: NotifierDriver::default(),
            exit: None,
        }
    }

    /// Takes the waiting probes and port check results, which the daemon's loop reads first.
    pub(super) fn take_probes(&mut self) -> Vec<Input> {
        let (probes, rest): (Vec<Input>, Vec<Input>) =
            self.backlog.drain(..).partition(|input| match input {
                Input::Message { message, .. } => message.is_probe(),
                other => matches!(other, Input::HostProbed { .. }),
            });
        self.backlog = rest.into();
        probes
    }

    /// Takes the next batch of inputs, as the daemon's loop does: consecutive peer inputs together, the runtime's
    /// reports together from a queue of their own, and any other input alone.
    pub(super) fn next_burst(&mut self, max: usize) -> Vec<Input> {
        let is_report = |input: &Input| matches!(input, Input::Runtime(_) | Input::Done { .. });
        if self.backlog.front().is_some_and(is_report) {
            let mut taken = 0;
            let (reports, rest): (Vec<Input>, Vec<Input>) =
                self.backlog.drain(..).partition(|input| {
                    taken += usize::from(is_report(input));
                    is_report(input) && taken <= max
                });
            self.backlog = rest.into();
            return reports;
        }
        let from_peers = |input: &&Input| {
            matches!(
                input,
                Input::Message { .. }
                    | Input::Fact(_)
                    | Input::Connected { .. }
                    | Input::Disconnected { .. }
                    | Input::HostProbed { .. }
            )
        };
        let together = self.backlog.iter().take(max).take_while(from_peers).count();
        self.backlog.drain(..together.max(1).min(self.backlog.len())).collect()
    }
}
