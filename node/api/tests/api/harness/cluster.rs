//! Real cores in virtual time, with a network and disks that have no delay.
//!
//! Time advances only during a command, and when a test asks for it. A slow machine therefore causes no timeout in a core,
//! and the state does not change between two reads.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;

use membership::clock::Stamp;
use membership::detector::PortStatus;
use membership::fact::{FactKey, SignedFact};
use membership::id::{CellId, ClusterId, Incarnation, NodeId};
use membership::member::{MemberState, Profile, Resources};
use membership::record::{Key, Kind, Record};
use membership::time::{Instant, Millis, Now, Wall};
use serde_json::json;
use shoal_api::event_history::EventHistory;
use shoal_core::query::Revision;
use shoal_core::{Effect, Input, Node, NodeInit, Notice, Settings};
use shoal_model::access::Access;
use shoal_model::io::CommandId;
use shoal_model::io::command::{Command, CommandError, Reply};
use tokio::sync::{broadcast, watch};

use super::runtime::InstantRuntime;

/// 2026-01-31T12:00:00Z
pub(crate) const START: Wall = Wall(1_769_860_800_000);
/// The member whose API is served.
pub(crate) const ALPHA: NodeId = NodeId(1 << 64);
pub(crate) const BETA: NodeId = NodeId(2 << 64);
pub(crate) const GAMMA: NodeId = NodeId(3 << 64);
/// The virtual time within which an awaited condition must hold.
const TIMEOUT: Millis = Millis(600_000);
/// The default time for which a rollout watches a new task.
const MONITOR: Millis = Millis(5_000);

#[derive(Debug)]
struct Unsigned;

impl shoal_core::Sign for Unsigned {
    fn sign(&self, _: &mut SignedFact) {}
}

pub(crate) fn profile(member: NodeId) -> Profile {
    let number = u8::try_from(member.0 >> 64).unwrap();
    Profile {
        name: ["alpha", "beta", "gamma"][usize::from(number) - 1].to_owned(),
        addr: SocketAddr::from(([10, 0, 0, number], 7946)),
        zone: String::new(),
        labels: BTreeMap::from([("disk".to_owned(), "ssd".to_owned())]),
        capacity: Resources { cpu_milli: 4000, memory_bytes: 8 << 30 },
        os: "linux".to_owned(),
        arch: "x86_64".to_owned(),
        runtime: "docker".to_owned(),
        engine_version: "20.10.24".to_owned(),
        shoal_version: "0.1.0".to_owned(),
        protocol_version: membership::wire::PROTOCOL_VERSION,
        placement_version: placement::PLACEMENT_VERSION,
        started: START,
    }
}

fn admission(member: NodeId) -> Record {
    let Profile { name, addr, .. } = profile(member);
    let body = json!({"v": 1, "state": "admitted", "name": name, "addr": addr, "since_ms": START.0, "needs_confirmed_ports": true});
    Record {
        cell: CellId(0),
        key: Key { kind: Kind::Admission, id: member.0 },
        stamp: Stamp { ms: START.0, counter: 0 },
        writer: member,
        ancestors: Vec::new(),
        body: Some(body.to_string().into_bytes()),
    }
}

pub(crate) struct Cluster {
    pub(crate) now: Now,
    pub(crate) runtime: InstantRuntime,
    /// The cluster has settled when it has not changed for this long.
    pub(crate) quiet_period: Millis,
    /// The commands that the API has sent.
    pub(crate) commands: Vec<Command>,
    pub(super) access: watch::Sender<Arc<Access>>,
    pub(super) revision: watch::Sender<Revision>,
    pub(super) notices: broadcast::Sender<Notice>,
    pub(super) history: Option<EventHistory>,
    /// The user whose command is being executed.
    pub(super) author: Option<String>,
    /// The member that announces the protocol of the previous release.
    older: Option<NodeId>,
    /// The member that announces the architecture arm64.
    arm64: Option<NodeId>,
    cores: BTreeMap<NodeId, Node>,
    /// The members that receive no input, as if their hosts were off.
    stopped: Vec<NodeId>,
    inputs: VecDeque<(NodeId, Input)>,
    replies: BTreeMap<CommandId, Result<Reply, CommandError>>,
    last_command: CommandId,
    last_change: Instant,
}

impl Cluster {
    pub(crate) fn of_three() -> Self {
        Self::new(&[ALPHA, BETA, GAMMA], START)
    }

    pub(crate) fn with_older(member: NodeId) -> Self {
        let mut cluster = Self { older: Some(member), ..Self::of_one() };
        cluster.boot(&[ALPHA, BETA, GAMMA]);
        cluster
    }

    pub(crate) fn with_arm64(member: NodeId) -> Self {
        let mut cluster = Self { arm64: Some(member), ..Self::of_one() };
        cluster.boot(&[ALPHA, BETA, GAMMA]);
        cluster
    }

    pub(crate) fn of_one() -> Self {
        Self::new(&[ALPHA], START)
    }

    pub(crate) fn new(members: &[NodeId], wall: Wall) -> Self {
        let mut cluster = Self {
            now: Now { at: Instant(0), wall },
            runtime: InstantRuntime::new(),
            quiet_period: Settings::lan().drain_period() + Millis(500),
            commands: Vec::new(),
            access: watch::Sender::default(),
            revision: watch::Sender::default(),
            notices: broadcast::Sender::new(1024),
            history: None,
            author: None,
            older: None,
            arm64: None,
            cores: BTreeMap::new(),
            stopped: Vec::new(),
            inputs: VecDeque::new(),
            replies: BTreeMap::new(),
            last_command: CommandId(0),
            last_change: Instant(0),
        };
        cluster.boot(members);
        cluster
    }

    /// Replaces the cores with those of a new cluster, and waits until they are in sync.
    pub(super) fn boot(&mut self, members: &[NodeId]) {
        self.cores.clear();
        self.stopped = members.to_vec();
        for &me in members {
            self.start(me, members);
        }
        self.run_until("the initial sync", |cluster| !cluster.cores.values().any(Node::is_syncing));
        self.settle();
    }

    /// The core whose API is served.
    /// Starts a further member, and waits until the others list it as alive.
    pub(crate) fn join(&mut self, member: NodeId) {
        self.start(member, &Vec::from_iter(self.cores.keys().copied().chain([member])));
        self.run_until("the new member", |cluster| {
            let members = cluster.core().members();
            members.iter().any(|one| one.id == member && one.state == MemberState::Alive)
        });
    }

    fn start(&mut self, me: NodeId, members: &[NodeId]) {
        let mut init = NodeInit {
            me,
            cluster: ClusterId(99),
            cell: CellId(0),
            incarnation: Incarnation(1),
            profile: profile(me),
            wireguard: None,
            settings: Settings::lan(),
            records: members.iter().copied().map(admission).collect(),
            seed: u64::try_from(me.0 >> 64).unwrap(),
            now: self.now,
        };
        if self.older == Some(me) {
            init.profile.protocol_version = membership::wire::MIN_PROTOCOL_VERSION;
        }
        if self.arm64 == Some(me) {
            init.profile.arch = "aarch64".to_owned();
        }
        let (core, effects) = Node::new(init, Box::new(Unsigned));
        self.cores.insert(me, core);
        self.run_effects(me, effects);
        self.connect(me);
    }

    pub(crate) fn core(&self) -> &Node {
        &self.cores[&ALPHA]
    }

    /// Executes a command on a member, and lets the cluster settle.
    pub(crate) fn execute(
        &mut self,
        member: NodeId,
        command: Command,
    ) -> Result<Reply, CommandError> {
        let id = self.submit(member, command);
        self.run_until("the reply", |cluster| cluster.replies.contains_key(&id));
        self.settle();
        self.replies.remove(&id).unwrap()
    }

    pub(crate) fn submit(&mut self, member: NodeId, command: Command) -> CommandId {
        self.last_command.0 += 1;
        self.send(member, Input::Command { id: self.last_command, command });
        self.last_command
    }

    pub(super) fn send(&mut self, member: NodeId, input: Input) {
        self.inputs.push_back((member, input));
    }

    /// Stops the members' hosts, and waits until they are declared down.
    pub(crate) fn fail(&mut self, members: &[NodeId]) {
        self.stopped.extend(members);
        members.iter().for_each(|member| self.wait_for_state(*member, MemberState::Down));
    }

    /// Resumes a failed host, and waits until it is in service.
    pub(crate) fn recover(&mut self, member: NodeId) {
        self.connect(member);
        self.wait_for_state(member, MemberState::Alive);
    }

    pub(super) fn is_up(&self, member: NodeId) -> bool {
        !self.stopped.contains(&member)
    }

    fn peers_of(&self, member: NodeId) -> Vec<NodeId> {
        self.cores.keys().copied().filter(|peer| *peer != member && self.is_up(*peer)).collect()
    }

    fn connect(&mut self, member: NodeId) {
        self.stopped.retain(|stopped| *stopped != member);
        for other in self.peers_of(member) {
            for (to, peer) in [(member, other), (other, member)] {
                self.send(to, Input::Connected { peer, addr: profile(peer).addr });
                self.send(to, Input::Republish);
            }
        }
    }

    fn wait_for_state(&mut self, id: NodeId, state: MemberState) {
        self.run_until("a member's new state", |cluster| {
            cluster.core().members().iter().any(|member| member.id == id && member.state == state)
        });
        self.settle();
    }

    /// Runs until nothing changes any more. A rollout completes, unless it waits for a gate, a task or a long delay.
    pub(crate) fn settle(&mut self) {
        self.last_change = self.now.at;
        self.run_until("a quiet period", |cluster| {
            let quiet = cluster.now.at.since(cluster.last_change);
            quiet >= cluster.quiet_period
                && (quiet >= cluster.quiet_period + MONITOR || !cluster.has_rollout())
        });
    }

    fn has_rollout(&self) -> bool {
        let mut updates =
            self.core().services().into_iter().filter_map(|service| service.update_status);
        updates.any(|update| update.completed.is_none())
    }

    pub(crate) fn advance(&mut self, span: Millis) {
        let end = self.now.at + span;
        self.run_until("the end of the span", |cluster| cluster.now.at >= end);
    }

    pub(crate) fn run_until(&mut self, description: &str, holds: impl Fn(&Self) -> bool) {
        let deadline = self.now.at + TIMEOUT;
        self.deliver_inputs();
        while !holds(self) {
            assert!(self.now.at < deadline, "timed out waiting for {description}");
            self.tick();
            self.deliver_inputs();
        }
        self.access.send_replace(Arc::clone(self.core().access()));
        self.revision.send_replace(self.core().revision());
    }

    /// Advances the clock to the next timer of any core.
    fn tick(&mut self) {
        let running = self.cores.values().filter(|core| self.is_up(core.me()));
        let next = running.map(|core| (core.next_wake(), core.me())).min();
        let (wake, member) = next.expect("a member is running");
        let step = wake.since(self.now.at).max(Millis(1));
        self.now = Now { at: self.now.at + step, wall: Wall(self.now.wall.0 + step.0) };
        self.send(member, Input::Tick);
    }

    fn deliver_inputs(&mut self) {
        while let Some((member, input)) = self.inputs.pop_front() {
            if !self.is_up(member) {
                continue;
            }
            let core = self.cores.get_mut(&member).unwrap();
            let before = core.revision();
            let effects = core.handle(self.now, input);
            if core.revision() != before {
                self.last_change = self.now.at;
            }
            self.run_effects(member, effects);
        }
    }

    fn run_effects(&mut self, member: NodeId, effects: Vec<Effect>) {
        for effect in effects {
            match effect {
                Effect::Send { to, message } if self.is_up(member) => {
                    self.send(to, Input::Message { from: member, message });
                }
                Effect::Publish(fact) => {
                    // After a membership change, jobs wait until all members have published the same root.
                    if fact.key == FactKey::Health {
                        self.last_change = self.now.at;
                    }
                    for peer in self.peers_of(member) {
                        self.send(peer, Input::Fact(fact.clone()));
                    }
                }
                Effect::ProbeHost { target } => {
                    let status =
                        if self.is_up(target) { PortStatus::Open } else { PortStatus::Silent };
                    self.send(member, Input::HostProbed { target, status });
                }
                Effect::Persist { id, .. } => {
                    self.send(member, Input::Persisted { id, result: Ok(()) })
                }
                Effect::RaiseIncarnation { above } => {
                    self.send(member, Input::Incarnation(Incarnation(above.0 + 1)))
                }
                Effect::Runtime { id, action } => {
                    for input in self.runtime.act(&self.cores[&member], id, action) {
                        self.send(member, input);
                    }
                }
                Effect::Volumes(assignments) => {
                    for report in self.runtime.replicate(&assignments, self.now.at) {
                        self.submit(member, Command::Volume(report));
                    }
                }
                Effect::Reply { id, result } => drop(self.replies.insert(id, result)),
                Effect::Notice(notice) if member == ALPHA => drop(self.notices.send(notice)),
                // The events of all members go to one history, as if the served member held their copies.
                Effect::Event { mut event, command } => {
                    event.author = command.and(self.author.clone());
                    if let Some(history) = &self.history {
                        history.record(*event);
                    }
                }
                Effect::Refuse(removed) => self.stopped.extend(removed),
                Effect::Exit => self.stopped.push(member),
                _ => {}
            }
        }
    }
}
