//! The state of each member as this node sees it, with the reason.
//!
//! The state is a pure function of four sources: admissions (records of cluster membership), profiles and health (facts
//! that a member publishes about itself), verdicts (the failure detector's result from its observers' reports), and
//! node settings (records written by operators). The reason is worded for operators.

mod records;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use membership::clock::Stamp;
use membership::detector::Verdict;
use membership::feature::Feature;
use membership::id::{CellId, Incarnation, NodeId, ServiceId};
use membership::member::{EngineState, Fingerprint, Health, MemberState, Profile};
use membership::record::{Key, Kind, Record};
use membership::time::{Instant, Millis, Now, Wall};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use shoal_model::io::answers::Availability;
use shoal_model::reason::MemberReason;
use shoal_model::spec::controller::KEEPS_DAEMON_SETS;
use shoal_model::spec::objects::NodeSpec;
use shoal_model::timing::TimingProfile;

use crate::view::member_state::member_state;
use crate::view::quorum::{Quorum, Suffrage};

/// The body of a `Kind::Admission` record: a node's membership state and last known address.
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
    /// A new address that may be dialled, but not be recorded as `addr` yet; see [`Members::can_witness_move`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moved_to: Option<SocketAddr>,
    /// Set for a restricted host, which runs only the services of this pool. A member writes its admission.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<String>,
    /// It changes under the same conditions as `addr`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fingerprint: Option<Fingerprint>,
    /// Set for good by the first member that finds itself behind NAT.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub behind_nat: bool,
    /// Missing for restricted hosts, and in the records of early releases.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timing_profile: Option<TimingProfile>,
    /// It opens only the ports of Compose projects that were confirmed for it. Unset if it joined before protocol 23.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub needs_confirmed_ports: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Admission {
    Admitted,
    /// The node left voluntarily, or its host was reinstalled. Its key is not refused.
    Left,
    /// An operator removed it; its connections are refused.
    Removed,
}

/// How long a member that has not said which slots it runs blocks the takeover of slots that seem to run nowhere.
/// Longer than both the grace period for a missing shoal process and the initial sync.
pub(crate) const UNHEARD_TIMEOUT: Millis = Millis(45_000);

/// The settings that operators apply to a node: Docker's NodeSpec.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct NodeSettings {
    pub name: Option<String>,
    pub role: String,
    pub availability: Availability,
    /// It was drained by an eviction, which leaves the pods of DaemonSets running.
    pub keeps_daemon_sets: bool,
    pub labels: BTreeMap<String, String>,
    pub stamp: Stamp,
}

impl NodeSettings {
    /// Parses the JSON of a NodeSpec.
    ///
    /// # Errors
    /// Returns Docker's error message for an invalid field.
    pub(crate) fn parse(spec: &Value, stamp: Stamp) -> Result<Self, String> {
        let keeps_daemon_sets = spec.get(KEEPS_DAEMON_SETS) == Some(&Value::Bool(true));
        let spec = NodeSpec::from(spec);
        let availability = match spec.availability.as_str() {
            "" | "active" => Availability::Active,
            "pause" => Availability::Pause,
            "drain" => Availability::Drain,
            other => return Err(format!("invalid Availability: \"{other}\"")),
        };
        let role = match spec.role.as_str() {
            "" | "manager" => "manager",
            "worker" => "worker",
            other => return Err(format!("invalid Role: \"{other}\"")),
        };
        Ok(Self {
            name: Some(spec.name).filter(|name| !name.is_empty()),
            role: role.to_owned(),
            availability,
            keeps_daemon_sets: keeps_daemon_sets && availability == Availability::Drain,
            labels: spec.labels,
            stamp,
        })
    }

    fn unset() -> Self {
        Self { role: "manager".to_owned(), ..Self::default() }
    }
}

/// The initial record of a node that joins paused or drained, so that it never takes a slot, even briefly.
pub fn initial_availability_record(
    me: NodeId,
    availability: Availability,
    wall: Wall,
) -> Option<Record> {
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
pub(crate) struct MemberEntry {
    /// The record that it belongs to the cluster, has left or was removed; `None` until that has arrived.
    pub admission: Option<AdmissionBody>,
    /// It has joined with a token that had already been replaced, and awaits an operator's approval.
    pub is_pending: bool,
    /// The pool of a restricted host. No later record clears it.
    pub pool: Option<String>,
    /// Since when this process has known it as a voter.
    pub voter_since: Option<Instant>,
    pub incarnation: Incarnation,
    /// `None` until this process has received it.
    pub profile: Option<Profile>,
    pub health: Option<Health>,
    pub settings: NodeSettings,
    /// Newer settings that this node could not write to its disk. They apply anyway: a drain is the remedy for a full disk.
    pub unstored_settings: Option<Box<Record>>,
    pub state: MemberState,
    pub reason: MemberReason,
    pub since: Instant,
    pub since_wall: Wall,
    /// The address that the member announced in its latest handshake.
    pub seen_at: Option<SocketAddr>,
    /// Since when its engine has been unavailable, by this node's clock.
    pub engine_down_since: Option<Instant>,
    /// Since when it has lacked a profile or health, or has been in its initial sync, so that its slots are unknown.
    pub unsynced_since: Option<Instant>,
    /// When this node learned that its initial sync had completed. Cleared once its claims have had time to arrive.
    pub synced_since: Option<Instant>,
}

impl MemberEntry {
    fn new(now: Now) -> Self {
        Self {
            admission: None,
            is_pending: false,
            pool: None,
            voter_since: None,
            incarnation: Incarnation(0),
            profile: None,
            health: None,
            settings: NodeSettings::unset(),
            unstored_settings: None,
            state: MemberState::Unstable,
            reason: MemberReason::NoReport,
            since: now.at,
            since_wall: now.wall,
            seen_at: None,
            engine_down_since: None,
            unsynced_since: Some(now.at),
            synced_since: None,
        }
    }

    pub(crate) fn name(&self) -> String {
        let profile_name = self.profile.as_ref().map(|profile| profile.name.clone());
        profile_name
            .or_else(|| self.admission.as_ref().map(|admission| admission.name.clone()))
            .unwrap_or_default()
    }

    /// Docker's role. A restricted host is always a worker.
    pub(crate) fn role(&self) -> &str {
        if self.pool.is_some() { "worker" } else { &self.settings.role }
    }

    pub(crate) fn addr(&self) -> Option<SocketAddr> {
        let admitted_addr =
            self.admission.as_ref().map(|admission| admission.moved_to.unwrap_or(admission.addr));
        self.profile.as_ref().map(|profile| profile.addr).or(self.seen_at).or(admitted_addr)
    }

    /// Whether it belongs to the cluster, that is, is not pending and has neither left nor been removed.
    pub(crate) fn belongs(&self) -> bool {
        !self.is_pending
            && self
                .admission
                .as_ref()
                .is_none_or(|admission| admission.state == Admission::Admitted)
    }

    /// Whether it belongs to the cluster and is not a restricted host. Only such a member stores all records.
    pub(crate) fn is_member(&self) -> bool {
        self.belongs() && self.pool.is_none()
    }

    pub(crate) fn is_voter(&self) -> bool {
        let votes = |admission: &AdmissionBody| {
            admission.state == Admission::Admitted && !admission.learner
        };
        self.pool.is_none() && self.admission.as_ref().is_some_and(votes)
    }

    /// How it counts towards a majority. Voters that await approval can form one among themselves, so they count like
    /// members that are down.
    pub(crate) fn suffrage(&self) -> Suffrage {
        if self.is_voter() {
            Suffrage::Voter
        } else if self.is_member() {
            Suffrage::Learner
        } else {
            Suffrage::None
        }
    }

    pub(crate) fn counts_as_alive(&self, is_me: bool) -> bool {
        (is_me || self.profile.is_some()) && self.state.holds_claims()
    }

    pub(crate) fn is_learner(&self) -> bool {
        self.admission.as_ref().is_some_and(|admission| admission.learner)
    }

    /// Whether `addr` is the address in its admission record.
    pub(crate) fn is_admitted_at(&self, addr: SocketAddr) -> bool {
        self.admission
            .as_ref()
            .is_none_or(|admission| admission.addr == addr || admission.addr.ip().is_unspecified())
    }

    /// Whether it last connected from the address in its admission record.
    pub(crate) fn is_at_admitted_addr(&self) -> bool {
        self.seen_at.is_none_or(|addr| self.is_admitted_at(addr))
    }

    pub(crate) fn is_removed(&self) -> bool {
        self.admission.as_ref().is_some_and(|admission| admission.state == Admission::Removed)
    }

    pub(crate) fn has_full_disk(&self) -> bool {
        self.profile
            .as_ref()
            .is_some_and(|profile| profile.labels.contains_key(placement::host::DISK_FULL))
    }

    pub(crate) fn has_slow_engine(&self) -> bool {
        let labels = self.profile.as_ref().map(|profile| &profile.labels);
        labels.is_some_and(|labels| labels.contains_key(placement::host::ENGINE_SLOW))
    }

    /// Whether it reports being in its initial sync.
    pub(crate) fn in_initial_sync(&self) -> bool {
        self.health.as_ref().is_some_and(|health| health.settling)
    }
}

/// A change of a member's state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StateChange {
    pub id: NodeId,
    pub name: String,
    pub from: MemberState,
    pub to: MemberState,
    pub reason: MemberReason,
}

/// All members known to this node.
#[derive(Clone, Debug)]
pub(crate) struct Members {
    /// The node that owns this view. A node never considers itself down.
    owner: Option<NodeId>,
    entries: BTreeMap<NodeId, MemberEntry>,
    /// The entries that are new since [`Self::read_records`]. Their settings may have arrived before them.
    unread: BTreeSet<NodeId>,
    engine_grace: Millis,
    /// How long a member's claims may lag behind the report that its initial sync has completed.
    claims_delay: Millis,
    /// Computed together with the member states.
    totals: MemberTotals,
}

/// Cached aggregates over all members.
#[derive(Clone, Debug, Default)]
struct MemberTotals {
    quorum: Quorum,
    /// Members that are not down and whose claims are not reliably known.
    unsynced: BTreeSet<NodeId>,
    engine_grace_runs: bool,
    timing_profiles: BTreeSet<TimingProfile>,
}

impl Members {
    pub(crate) fn new(owner: Option<NodeId>, engine_grace: Millis, claims_delay: Millis) -> Self {
        Self {
            owner,
            entries: BTreeMap::new(),
            unread: BTreeSet::new(),
            engine_grace,
            claims_delay,
            totals: MemberTotals::default(),
        }
    }

    pub(super) fn owner(&self) -> Option<NodeId> {
        self.owner
    }

    pub(crate) fn get(&self, id: NodeId) -> Option<&MemberEntry> {
        self.entries.get(&id)
    }

    pub(crate) fn profile(&self, id: NodeId) -> Option<&Profile> {
        self.get(id)?.profile.as_ref()
    }

    pub(crate) fn entry(&mut self, id: NodeId, now: Now) -> &mut MemberEntry {
        let totals = &mut self.totals;
        self.entries.entry(id).or_insert_with(|| {
            self.unread.insert(id);
            // A new entry counts as a member with unknown claims until the totals are next computed.
            totals.quorum.total += 1;
            totals.unsynced.insert(id);
            MemberEntry::new(now)
        })
    }

    pub(super) fn remove(&mut self, id: NodeId) {
        self.entries.remove(&id);
        self.update_totals();
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (NodeId, &MemberEntry)> {
        self.entries.iter().map(|(id, member)| (*id, member))
    }

    pub(crate) fn state(&self, id: NodeId) -> Option<MemberState> {
        self.entries.get(&id).map(|member| member.state)
    }

    pub(super) fn incarnation_of(&self, id: NodeId) -> Incarnation {
        self.get(id).map(|member| member.incarnation).unwrap_or_default()
    }

    /// Whether the member is taken to run the slots that it claims: it is known, is not down and has not left.
    pub(crate) fn holds_claims(&self, id: NodeId) -> bool {
        self.state(id).is_some_and(MemberState::holds_claims)
    }

    /// Members other than `me` that could confirm a write now.
    pub(crate) fn other_live(&self, me: NodeId) -> impl Iterator<Item = NodeId> + '_ {
        self.iter()
            .filter(move |(id, member)| *id != me && member.is_member() && member.profile.is_some())
            .filter(|(_, member)| member.state.holds_claims())
            .map(|(id, _)| id)
    }

    /// The node that makes a service's rollout and scaling decisions, chosen by hash from the available members.
    pub(crate) fn coordinator(&self, service: ServiceId) -> Option<NodeId> {
        let eligible_members = self.iter().filter(|(_, member)| {
            member.is_member()
                && member.profile.is_some()
                && !member.in_initial_sync()
                && matches!(member.state, MemberState::Alive | MemberState::Draining)
        });
        placement::coordinator_for(service, eligible_members.map(|(id, _)| id))
    }

    /// The names of the members whose protocol version lacks a feature.
    pub(crate) fn lacking(&self, feature: Feature) -> Vec<String> {
        let older_members = self.entries.values().filter(|member| {
            let profile = member.profile.as_ref();
            member.is_member() && profile.is_some_and(|profile| !profile.supports(feature))
        });
        older_members.map(MemberEntry::name).collect()
    }

    /// The number of members that have neither left nor been removed.
    pub(crate) fn count(&self) -> usize {
        self.totals.quorum.total
    }

    /// The numbers of live members and of all members. Counts only voters if a majority would depend on learners.
    pub(crate) fn quorum(&self) -> (usize, usize) {
        self.totals.quorum.counts()
    }

    pub(crate) fn tally(&self) -> Quorum {
        self.totals.quorum
    }

    /// Whether these distinct nodes are a [majority](crate::view::quorum).
    pub(crate) fn is_majority(&self, nodes: impl Iterator<Item = NodeId>) -> bool {
        let mut members = 0;
        let mut voters = 0;
        for id in nodes {
            let member = self.get(id);
            members +=
                usize::from(Some(id) == self.owner || member.is_some_and(MemberEntry::is_member));
            voters += usize::from(member.is_some_and(MemberEntry::is_voter));
        }
        Quorum { alive: members, alive_voters: voters, ..self.totals.quorum }.has_majority()
    }

    /// Whether the new member `me` has completed a handshake with a majority, and may therefore become a voter.
    pub(crate) fn may_become_voter(&self, me: NodeId) -> bool {
        let other_members = || self.iter().filter(|(id, member)| *id != me && member.is_member());
        // A new cluster has no voters. Neither has a cluster whose records have not arrived here yet.
        let is_founding =
            || self.count() > 1 && other_members().all(|(_, member)| member.admission.is_some());
        let met_members =
            other_members().filter(|(_, member)| member.seen_at.is_some()).map(|(id, _)| id);
        (self.totals.quorum.voters > 0 || is_founding())
            && self.is_majority(met_members.chain([me]))
    }

    /// Whether these connected peers are enough for `me` to record a new address.
    ///
    /// A process at a new address may be a clone, and its original may be granting leases on the other side of a
    /// partition. Only the recorded address grants leases, and a majority that has not moved must witness the change. If
    /// every member is connected, there is no other side.
    pub(crate) fn can_witness_move(
        &self,
        me: NodeId,
        connected: &BTreeSet<NodeId>,
        is_other_host: impl Fn(NodeId) -> bool,
    ) -> bool {
        let other_members = || self.iter().filter(|(id, member)| *id != me && member.is_member());
        // A connection outlives the start of a partition.
        let is_reached = |(id, member): &(NodeId, &MemberEntry)| {
            connected.contains(id)
                && matches!(member.state, MemberState::Alive | MemberState::Draining)
        };
        let witnesses = other_members()
            .filter(is_reached)
            .filter(|(id, member)| member.is_at_admitted_addr() && !is_other_host(*id));
        other_members().all(|other| is_reached(&other))
            || self.is_majority(witnesses.map(|(id, _)| id))
    }

    pub(crate) fn is_owner_removed(&self) -> bool {
        self.owner.and_then(|me| self.get(me)).is_some_and(MemberEntry::is_removed)
    }

    pub(crate) fn has_majority(&self) -> bool {
        self.totals.quorum.has_majority()
    }

    /// The members that are not down and whose claims are not known yet, so an apparent orphan may be theirs. A member
    /// that stays silent for [`UNHEARD_TIMEOUT`] is no longer waited for.
    ///
    /// The end of a member's initial sync is reported quickly, while its claims may have been pushed before there was a
    /// connection. The claims therefore get some extra time.
    pub(crate) fn unheard(&self, me: NodeId, at: Instant) -> impl Iterator<Item = NodeId> + '_ {
        let is_within = move |since: Option<Instant>, timeout: Millis| {
            since.is_some_and(|since| at.since(since) < timeout)
        };
        let is_awaited = move |id: &NodeId| {
            *id != me
                && self.entries.get(id).is_some_and(|member| {
                    is_within(member.unsynced_since, UNHEARD_TIMEOUT)
                        || is_within(member.synced_since, self.claims_delay)
                })
        };
        self.totals.unsynced.iter().copied().filter(is_awaited)
    }

    /// Whether a member's engine is unavailable and within its grace period, so that states may change by time alone.
    pub(crate) fn engine_grace_running(&self) -> bool {
        self.totals.engine_grace_runs
    }

    /// The distinct timing profiles that members have recorded, including the members that are down.
    pub(super) fn timing_profiles(&self) -> impl Iterator<Item = TimingProfile> + '_ {
        self.totals.timing_profiles.iter().copied()
    }

    fn update_totals(&mut self) {
        let mut totals = MemberTotals::default();
        let own_pool = self.owner.and_then(|me| self.entries.get(&me)?.pool.as_ref());
        for (id, member) in &self.entries {
            totals.engine_grace_runs |=
                member.engine_down_since.is_some() && member.state != MemberState::Draining;
            let has_uncertain_claims =
                member.unsynced_since.is_some() || member.synced_since.is_some();
            // Only a node in the same pool as this one, or like it in none, can run a slot that this node might take.
            let shares_slots = member.belongs() && member.pool.as_ref() == own_pool;
            if has_uncertain_claims && member.state != MemberState::Down && shares_slots {
                totals.unsynced.insert(*id);
            }
            totals.quorum.add(member.suffrage(), member.counts_as_alive(Some(*id) == self.owner));
            if member.suffrage() != Suffrage::None
                && let Some(admission) = &member.admission
            {
                totals.timing_profiles.extend(admission.timing_profile);
            }
        }
        self.totals = totals;
    }

    /// Whether the member has been down for longer than a reboot takes. Until then, no message suggests removing it.
    pub(crate) fn is_long_down(&self, id: NodeId, at: Instant) -> bool {
        const LONGEST_REBOOT: Millis = Millis::from_secs(600);
        self.get(id).is_some_and(|member| {
            member.state == MemberState::Down && at.since(member.since) >= LONGEST_REBOOT
        })
    }

    /// Recomputes all member states and returns the changes.
    pub(crate) fn update_states(
        &mut self,
        verdicts: &BTreeMap<NodeId, Verdict>,
        now: Now,
    ) -> Vec<StateChange> {
        let mut changes = Vec::new();
        let owner = self.owner;
        let grace = self.engine_grace;
        for (id, member) in &mut self.entries {
            let is_engine_down = matches!(
                member.health.as_ref().map(|health| &health.engine),
                Some(EngineState::Unavailable { .. })
            );
            let is_unsynced = member.profile.is_none()
                || member.health.as_ref().is_none_or(|health| health.settling);
            // The claims may arrive after the end of the initial sync, so that time is kept for `claims_delay`.
            member.synced_since = match member.synced_since {
                _ if is_unsynced => None,
                None if member.unsynced_since.is_some() => Some(now.at),
                since => since.filter(|since| now.at.since(*since) < self.claims_delay),
            };
            member.unsynced_since = is_unsynced.then(|| member.unsynced_since.unwrap_or(now.at));
            member.engine_down_since =
                is_engine_down.then(|| member.engine_down_since.unwrap_or(now.at));
            let is_me = Some(*id) == owner;
            let verdict = if is_me { Some(&Verdict::Up) } else { verdicts.get(id) };
            let (state, reason) = member_state(member, is_me, verdict, grace, now);
            if state != member.state {
                changes.push(StateChange {
                    id: *id,
                    name: member.name(),
                    from: member.state,
                    to: state,
                    reason: reason.clone(),
                });
                member.state = state;
                member.since = now.at;
                member.since_wall = now.wall;
            }
            member.reason = reason;
        }
        self.update_totals();
        changes
    }
}

/// Docker's `Version.Index` of a node: 1 until an operator sets something.
pub(crate) fn node_version(member: &MemberEntry) -> u64 {
    member.settings.stamp.index().max(1)
}
