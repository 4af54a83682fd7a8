//! The view: what this node believes about each member, and why.
//!
//! Four sources meet here, each with its own author: admissions (records: who belongs to the cluster),
//! profiles and health (facts: what a member says about itself), verdicts (the detector: what its
//! observers say) and node settings (records: what operators want of it). The state of a member is a
//! pure function of the four, with the reason in the operator's words.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use membership::clock::Stamp;
use membership::detector::Verdict;
use membership::id::{CellId, Incarnation, NodeId, ServiceId};
use membership::member::{EngineState, Health, MemberState, Profile};
use membership::record::{Key, Kind, Record};
use membership::registers::Registers;
use membership::time::{Instant, Millis, Now, Wall};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::io::answers::Availability;
use crate::view::removals;

/// The body of a `Kind::Admission` record: who belongs to the cluster and where it was last reached.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdmissionBody {
    pub v: u16,
    pub state: Admission,
    pub name: String,
    pub addr: SocketAddr,
    pub since_ms: u64,
    /// A new member that cannot complete a majority yet, see [`Members::is_majority`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub learner: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Admission {
    Admitted,
    /// It said goodbye; it may come back.
    Left,
    /// An operator removed it; its connections are refused.
    Removed,
}

/// How long a member whose claims are unknown keeps others from taking over what looks like an orphan.
/// Longer than the grace time of a shoal process that is gone, and than settling.
pub(crate) const UNHEARD_BOUND: Millis = Millis(45_000);

/// What operators set on a node: Docker's NodeSpec.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct NodeSettings {
    pub name: Option<String>,
    pub role: String,
    pub availability: Availability,
    pub labels: BTreeMap<String, String>,
    pub stamp: Stamp,
}

impl NodeSettings {
    /// Reads the JSON of a NodeSpec.
    ///
    /// # Errors
    /// A sentence in Docker's words.
    pub(crate) fn parse(spec: &Value, stamp: Stamp) -> Result<Self, String> {
        let text = |key: &str| spec.get(key).and_then(Value::as_str).unwrap_or_default();
        let availability = match text("Availability") {
            "" | "active" => Availability::Active,
            "pause" => Availability::Pause,
            "drain" => Availability::Drain,
            other => return Err(format!("invalid Availability: \"{other}\"")),
        };
        let role = match text("Role") {
            "" | "manager" => "manager",
            "worker" => "worker",
            other => return Err(format!("invalid Role: \"{other}\"")),
        };
        let labels = spec.get("Labels").and_then(Value::as_object);
        Ok(Self {
            name: Some(text("Name").to_owned()).filter(|n| !n.is_empty()),
            role: role.to_owned(),
            availability,
            labels: labels
                .into_iter()
                .flatten()
                .filter_map(|(k, v)| Some((k.clone(), v.as_str()?.to_owned())))
                .collect(),
            stamp,
        })
    }

    fn unset() -> Self {
        Self { role: "manager".to_owned(), ..Self::default() }
    }
}

/// The record with which a node starts that joins paused or drained: it takes nothing, not even for a moment.
pub fn joining_as(me: NodeId, availability: Availability, wall: Wall) -> Option<Record> {
    (availability != Availability::Active).then(|| Record {
        cell: CellId(0),
        key: Key { kind: Kind::NodeSettings, id: me.0 },
        stamp: Stamp { ms: wall.0, counter: 0 },
        writer: me,
        ancestors: Vec::new(),
        body: Some(json!({ "Availability": availability }).to_string().into_bytes()),
    })
}

/// One member, as this node sees it.
#[derive(Clone, Debug)]
pub(crate) struct Known {
    pub admission: Option<AdmissionBody>,
    pub incarnation: Incarnation,
    /// `None` until it has been heard of in the life of this process.
    pub profile: Option<Profile>,
    pub health: Option<Health>,
    pub settings: NodeSettings,
    pub state: MemberState,
    pub reason: String,
    pub since: Instant,
    pub since_wall: Wall,
    /// Where it was reached last, by its own word in a handshake.
    pub seen_at: Option<SocketAddr>,
    /// Since when its engine has been silent, by this node's clock.
    pub engine_silent: Option<Instant>,
    /// Since when its claims have been unknown, or it has been settling.
    pub mute_since: Option<Instant>,
    /// Since when it has been known to have settled, after it was mute.
    pub settled_since: Option<Instant>,
}

impl Known {
    fn new(now: Now) -> Self {
        Self {
            admission: None,
            incarnation: Incarnation(0),
            profile: None,
            health: None,
            settings: NodeSettings::unset(),
            state: MemberState::Unstable,
            reason: "not heard of yet".to_owned(),
            since: now.at,
            since_wall: now.wall,
            seen_at: None,
            engine_silent: None,
            mute_since: Some(now.at),
            settled_since: None,
        }
    }

    pub(crate) fn name(&self) -> String {
        let own = self.profile.as_ref().map(|p| p.name.clone());
        own.or_else(|| self.admission.as_ref().map(|a| a.name.clone())).unwrap_or_default()
    }

    pub(crate) fn addr(&self) -> Option<SocketAddr> {
        let admitted = self.admission.as_ref().map(|a| a.addr);
        self.profile.as_ref().map(|p| p.addr).or(self.seen_at).or(admitted)
    }

    /// It belongs to the cluster: neither left nor removed.
    pub(crate) fn belongs(&self) -> bool {
        self.admission.as_ref().is_none_or(|a| a.state == Admission::Admitted)
    }

    pub(crate) fn is_voter(&self) -> bool {
        self.admission.as_ref().is_some_and(|a| a.state == Admission::Admitted && !a.learner)
    }

    pub(crate) fn is_learner(&self) -> bool {
        self.admission.as_ref().is_some_and(|a| a.learner)
    }

    pub(crate) fn is_removed(&self) -> bool {
        self.admission.as_ref().is_some_and(|a| a.state == Admission::Removed)
    }

    /// It says that it has not asked its peers yet.
    pub(crate) fn is_settling(&self) -> bool {
        self.health.as_ref().is_some_and(|h| h.settling)
    }
}

/// A state that changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StateChange {
    pub id: NodeId,
    pub name: String,
    pub from: MemberState,
    pub to: MemberState,
    pub reason: String,
}

/// All members that this node knows of.
#[derive(Clone, Debug)]
pub(crate) struct Members {
    /// Whose view this is part of: a node never holds itself for down.
    whose: Option<NodeId>,
    all: BTreeMap<NodeId, Known>,
    engine_grace: Millis,
    /// How long the claims of a member may take longer than the news that it has settled.
    claims_delay: Millis,
    /// Counted when the states were computed last.
    sums: Sums,
}

/// What is asked of all members together, so often that it is kept.
#[derive(Clone, Debug, Default)]
struct Sums {
    alive: usize,
    total: usize,
    alive_voters: usize,
    voters: usize,
    /// Members that belong, are not down, and whose claims were not known for certain.
    mute: BTreeSet<NodeId>,
    engine_grace_runs: bool,
}

impl Members {
    pub(crate) fn new(whose: Option<NodeId>, engine_grace: Millis, claims_delay: Millis) -> Self {
        Self { whose, all: BTreeMap::new(), engine_grace, claims_delay, sums: Sums::default() }
    }

    pub(crate) fn get(&self, id: NodeId) -> Option<&Known> {
        self.all.get(&id)
    }

    pub(crate) fn entry(&mut self, id: NodeId, now: Now) -> &mut Known {
        let sums = &mut self.sums;
        self.all.entry(id).or_insert_with(|| {
            sums.total += 1;
            sums.mute.insert(id);
            Known::new(now)
        })
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (NodeId, &Known)> {
        self.all.iter().map(|(id, known)| (*id, known))
    }

    pub(crate) fn state(&self, id: NodeId) -> Option<MemberState> {
        self.all.get(&id).map(|k| k.state)
    }

    /// Its claims count.
    pub(crate) fn holds_claims(&self, id: NodeId) -> bool {
        self.state(id).is_some_and(MemberState::holds_claims)
    }

    /// Members other than `me` that could confirm a write now.
    pub(crate) fn other_live(&self, me: NodeId) -> impl Iterator<Item = NodeId> + '_ {
        self.iter()
            .filter(move |(id, k)| *id != me && k.belongs() && k.profile.is_some())
            .filter(|(_, k)| k.state.holds_claims())
            .map(|(id, _)| id)
    }

    /// Who is responsible for a service: of those that can be, and understand this version of what nodes say.
    pub(crate) fn steward(&self, service: ServiceId, protocol: u16) -> Option<NodeId> {
        let able = self.iter().filter(|(_, k)| {
            let understands = |p: &Profile| p.protocol_version >= protocol;
            k.belongs()
                && k.profile.as_ref().is_some_and(understands)
                && !k.is_settling()
                && matches!(k.state, MemberState::Alive | MemberState::Draining)
        });
        placement::steward(service, able.map(|(id, _)| id))
    }

    /// The names of members that do not understand this version of what nodes say.
    pub(crate) fn older_than(&self, protocol: u16) -> Vec<String> {
        let old = self.all.values().filter(|known| {
            let profile = known.profile.as_ref();
            known.belongs() && profile.is_some_and(|p| p.protocol_version < protocol)
        });
        old.map(Known::name).collect()
    }

    /// The number of members that have neither left nor been removed.
    pub(crate) fn count(&self) -> usize {
        self.sums.total
    }

    /// (alive, all). Counts only the voters if the learners alone would make it look like a majority.
    pub(crate) fn quorum(&self) -> (usize, usize) {
        let Sums { alive, total, alive_voters, voters, .. } = self.sums;
        if alive * 2 > total && voters > 0 && alive_voters * 2 <= voters {
            (alive_voters, voters)
        } else {
            (alive, total)
        }
    }

    /// Whether these distinct nodes are more than half of the members, and more than half of the voters.
    ///
    /// Hosts that join during a network partition are unknown to the other side. If they could complete a majority,
    /// both sides would have one. So they are learners until a majority of the voters knows them.
    pub(crate) fn is_majority(&self, nodes: impl Iterator<Item = NodeId>) -> bool {
        let (mut members, mut voters) = (0, 0);
        for id in nodes {
            let known = self.get(id);
            members += usize::from(Some(id) == self.whose || known.is_some_and(Known::belongs));
            voters += usize::from(known.is_some_and(Known::is_voter));
        }
        members * 2 > self.sums.total && (self.sums.voters == 0 || voters * 2 > self.sums.voters)
    }

    /// Whether the learner `me` has completed a handshake with a majority, and may therefore become a voter.
    pub(crate) fn may_become_voter(&self, me: NodeId) -> bool {
        let others = || self.iter().filter(|(id, known)| *id != me && known.belongs());
        // A new cluster has no voters. Neither has a cluster whose records have not arrived here yet.
        let is_founding = || self.count() > 1 && others().all(|(_, it)| it.admission.is_some());
        let met = others().filter(|(_, known)| known.seen_at.is_some()).map(|(id, _)| id);
        (self.sums.voters > 0 || is_founding()) && self.is_majority(met.chain([me]))
    }

    pub(crate) fn has_majority(&self) -> bool {
        let (alive, total) = self.quorum();
        alive * 2 > total
    }

    /// Members that belong, are not down, and of whose claims nothing is known yet: what looks like an
    /// orphan may be theirs. Bounded: one that says nothing for [`UNHEARD_BOUND`] is not waited for.
    ///
    /// That a member has settled is short and soon told, and what it runs may have been told before there was a
    /// connection: its claims get a moment more.
    pub(crate) fn unheard(&self, me: NodeId, at: Instant) -> impl Iterator<Item = NodeId> + '_ {
        let within = move |since: Option<Instant>, bound: Millis| {
            since.is_some_and(|since| at.since(since) < bound)
        };
        let waits = move |id: &NodeId| {
            *id != me
                && self.all.get(id).is_some_and(|known| {
                    within(known.mute_since, UNHEARD_BOUND)
                        || within(known.settled_since, self.claims_delay)
                })
        };
        self.sums.mute.iter().copied().filter(waits)
    }

    /// Some member's engine is silent and its grace time runs: states may change by time alone.
    pub(crate) fn engine_grace_running(&self) -> bool {
        self.sums.engine_grace_runs
    }

    fn sum_up(&mut self) {
        let mut sums = Sums::default();
        for (id, known) in &self.all {
            sums.engine_grace_runs |=
                known.engine_silent.is_some() && known.state != MemberState::Draining;
            if !known.belongs() {
                continue;
            }
            sums.total += 1;
            let counted = Some(*id) == self.whose || known.profile.is_some();
            let is_alive = counted && known.state.holds_claims();
            sums.alive += usize::from(is_alive);
            sums.voters += usize::from(known.is_voter());
            sums.alive_voters += usize::from(is_alive && known.is_voter());
            let uncertain = known.mute_since.is_some() || known.settled_since.is_some();
            if uncertain && known.state != MemberState::Down {
                sums.mute.insert(*id);
            }
        }
        self.sums = sums;
    }

    /// Reads admissions and settings again. Cheap enough to do for every change: one entry a member.
    /// Answers whose settings changed.
    pub(crate) fn read_records(&mut self, registers: &Registers, now: Now) -> Vec<NodeId> {
        let mut changed = Vec::new();
        for (id, record) in registers.live(Kind::Admission) {
            let body = record.body.as_deref().and_then(|b| serde_json::from_slice(b).ok());
            if let Some(body) = body {
                self.entry(NodeId(id), now).admission = Some(body);
            }
        }
        for (id, removal) in removals::overwritten(registers) {
            self.entry(id, now).admission = Some(removal);
        }
        for (id, known) in &mut self.all {
            let key = Key { kind: Kind::NodeSettings, id: id.0 };
            let record = registers.get(&key);
            let settings = record
                .and_then(|r| Some((r.stamp, r.body.as_deref()?)))
                .and_then(|(stamp, body)| {
                    Some((stamp, serde_json::from_slice::<Value>(body).ok()?))
                })
                .and_then(|(stamp, spec)| NodeSettings::parse(&spec, stamp).ok())
                .unwrap_or_else(NodeSettings::unset);
            if known.settings != settings {
                known.settings = settings;
                changed.push(*id);
            }
        }
        changed
    }

    /// Computes every state anew. Answers what changed.
    pub(crate) fn judge(
        &mut self,
        verdicts: &BTreeMap<NodeId, Verdict>,
        now: Now,
    ) -> Vec<StateChange> {
        let mut turns = Vec::new();
        let (whose, grace) = (self.whose, self.engine_grace);
        for (id, known) in &mut self.all {
            let silent = matches!(
                known.health.as_ref().map(|h| &h.engine),
                Some(EngineState::Unavailable { .. })
            );
            let mute = known.profile.is_none() || known.health.as_ref().is_none_or(|h| h.settling);
            known.settled_since = match known.settled_since {
                _ if mute => None,
                None if known.mute_since.is_some() => Some(now.at),
                since => since.filter(|since| now.at.since(*since) < self.claims_delay),
            };
            known.mute_since = mute.then(|| known.mute_since.unwrap_or(now.at));
            known.engine_silent = silent.then(|| known.engine_silent.unwrap_or(now.at));
            let is_me = Some(*id) == whose;
            let verdict = if is_me { Some(&Verdict::Up) } else { verdicts.get(id) };
            let (state, reason) = judge_one(known, is_me, verdict, grace, now);
            if state != known.state {
                turns.push(StateChange {
                    id: *id,
                    name: known.name(),
                    from: known.state,
                    to: state,
                    reason: reason.clone(),
                });
                known.state = state;
                known.since = now.at;
                known.since_wall = now.wall;
            }
            known.reason = reason;
        }
        self.sum_up();
        turns
    }
}

fn judge_one(
    known: &Known,
    is_me: bool,
    verdict: Option<&Verdict>,
    engine_grace: Millis,
    now: Now,
) -> (MemberState, String) {
    use MemberState::{Alive, Down, Draining, Left, Unstable};
    match known.admission.as_ref().map(|a| a.state) {
        Some(Admission::Left) if !is_me => return (Left, "it left the cluster".to_owned()),
        Some(Admission::Removed) => return (Left, "an operator removed it".to_owned()),
        _ => {}
    }
    match verdict {
        Some(Verdict::Down) => {
            return (Down, "the members that watch it agree that it does not answer".to_owned());
        }
        Some(Verdict::ProcessGone { .. }) => {
            let text = "its host answers but its shoal process is gone; its containers are left alone until the grace time is over";
            return (Unstable, text.to_owned());
        }
        Some(Verdict::Unstable { down_edges, of }) => {
            let text = format!("{down_edges} of the {of} members that watch it cannot reach it");
            return (Unstable, text);
        }
        Some(Verdict::Up) | None => {}
    }
    let Some(health) = known.health.as_ref().filter(|_| known.profile.is_some()) else {
        return (Unstable, "not heard of yet".to_owned());
    };
    if health.leaving {
        return (
            Draining,
            "it is leaving or shutting down, and hands its replicas over".to_owned(),
        );
    }
    if let EngineState::Unavailable { reason, .. } = &health.engine {
        let silent = known.engine_silent.map_or(Millis::ZERO, |since| now.at.since(since));
        if silent >= engine_grace {
            let text = format!("its container engine has not answered for {silent}: {reason}");
            return (Draining, text);
        }
        return (Unstable, format!("its container engine does not answer: {reason}"));
    }
    match known.settings.availability {
        Availability::Drain => (Draining, "an operator drained it".to_owned()),
        Availability::Pause => (Alive, "paused by an operator: it takes nothing new".to_owned()),
        Availability::Active if health.settling => (
            Alive,
            "it has just started and asks its peers before it takes anything over".to_owned(),
        ),
        Availability::Active => (Alive, String::new()),
    }
}

/// Docker's `Version.Index` of a node: 1 until an operator sets something.
pub(crate) fn node_version(known: &Known) -> u64 {
    known.settings.stamp.index().max(1)
}
