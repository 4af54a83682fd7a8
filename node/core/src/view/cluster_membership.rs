//! The members of the cluster, the failure detector's verdicts on them, and the history of their states.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use membership::detector::{EdgeReport, ReportAggregator};
use membership::fact::SignedFact;
use membership::id::{Incarnation, NodeId};
use membership::member::{Health, MemberState, Profile};
use membership::record::Record;
use membership::registers::Registers;
use membership::time::{Instant, Millis, Now};
use shoal_model::settings::Settings;
use shoal_model::timing::{FenceTimeouts, TimingProfile};

use crate::desired::trust::Trust;
use crate::view::fencing::MajorityTimes;
use crate::view::losses::RecentLosses;
use crate::view::members::{Members, StateChange};
use crate::view::returns::Returns;

/// How long a peer without an admission or a profile is remembered.
const STRANGER_TIMEOUT: Millis = Millis(60_000);

/// Who belongs to the cluster, and who is alive.
///
/// - An input changes a member's entry, but never its state. Only [`Self::update_states`] does that, and it records each
///   change in the losses, the returns and the majority's times, so these always agree with the states.
/// - The aggregator judges the members as of the last [`Self::update_aggregator_members`], which is due while
///   [`Self::has_list_changed`].
/// - The failures of a host in another pool must delay nothing here, so they count neither as losses nor as recent changes.
#[derive(Debug)]
pub(super) struct Membership {
    /// The node that owns the view; `None` if several nodes share it.
    owner: Option<NodeId>,
    members: Members,
    /// Whether members joined, left, changed address or raised their incarnation.
    has_list_changed: bool,
    /// Whether any known host is or was restricted.
    has_pools: bool,
    /// All members' probe reports, and the verdicts derived from them.
    aggregator: ReportAggregator,
    /// The version of the verdicts that the member states were derived from.
    verdicts_version: u64,
    /// Whether an input of the member states, other than a verdict, has changed since they were derived.
    are_states_stale: bool,
    /// When a member's state last changed.
    state_changed_at: Instant,
    /// When a member last began or ended an initial sync, or its health changed otherwise.
    health_changed_at: Instant,
    /// The member that is suspected ahead of a verdict.
    suspect: Option<NodeId>,
    losses: RecentLosses,
    returns: Returns,
    majority: MajorityTimes,
    /// This node's own timing profile, which sets its timeouts.
    timing_profile: TimingProfile,
    /// Whether this node was told to join through another host.
    has_seeds: bool,
}

impl Membership {
    /// Creates a membership that knows only its owner.
    pub(super) fn new(owner: Option<NodeId>, settings: &Settings, now: Now) -> Self {
        let mut members = Members::new(owner, settings.engine_grace, settings.takeover_delay);
        if let Some(me) = owner {
            members.entry(me, now).pool.clone_from(&settings.restricted_to);
        }
        Self {
            owner,
            members,
            has_list_changed: true,
            has_pools: false,
            aggregator: ReportAggregator::new(owner, &settings.timing),
            verdicts_version: 0,
            are_states_stale: true,
            state_changed_at: now.at,
            health_changed_at: Instant::default(),
            suspect: None,
            losses: RecentLosses::default(),
            returns: Returns::new(settings.takeover_delay),
            majority: MajorityTimes::default(),
            timing_profile: settings.profile,
            has_seeds: false,
        }
    }

    /// Reloads the records of `nodes`. Returns the members whose address, pool or settings changed.
    pub(super) fn read_records(
        &mut self,
        nodes: &[NodeId],
        registers: &Registers,
        trust: &Trust,
        now: Now,
    ) -> Vec<NodeId> {
        self.members.read_records(nodes, registers, trust, now)
    }

    pub(super) fn keep_unstored_settings(&mut self, record: &Record) -> bool {
        self.members.keep_unstored_settings(record)
    }

    /// Returns `true` once, when the first restricted host has become known.
    pub(super) fn detect_first_pool(&mut self) -> bool {
        let is_first =
            !self.has_pools && self.members.iter().any(|(_, member)| member.pool.is_some());
        self.has_pools |= is_first;
        is_first
    }

    /// Notes that the node that published a fact exists, and its incarnation, which rises when it restarts.
    pub(super) fn note_fact_owner(&mut self, fact: &SignedFact, trust: &Trust, now: Now) {
        // A node's facts can be relayed without its admission record.
        let is_new = self.members.get(fact.owner).is_none();
        let member = self.members.entry(fact.owner, now);
        member.is_pending |= is_new && !trust.is_approved(fact.owner);
        if fact.incarnation > member.incarnation {
            member.incarnation = fact.incarnation;
            self.has_list_changed = true;
        }
    }

    pub(super) fn set_profile(&mut self, id: NodeId, profile: Profile, now: Now) {
        self.members.entry(id, now).profile = Some(profile);
        self.has_list_changed = true;
    }

    pub(super) fn set_own_profile(
        &mut self,
        me: NodeId,
        profile: &Profile,
        incarnation: Incarnation,
        now: Now,
    ) {
        let member = self.members.entry(me, now);
        member.profile = Some(profile.clone());
        member.incarnation = incarnation;
    }

    /// Returns whether a field has changed that the member's state depends on.
    pub(super) fn set_health(&mut self, id: NodeId, health: Health, now: Now) -> bool {
        let member = self.members.entry(id, now);
        let relevant_fields =
            |health: &Health| (health.engine.clone(), health.leaving, health.settling);
        let has_changed =
            member.health.as_ref().map(relevant_fields) != Some(relevant_fields(&health));
        member.health = Some(health);
        self.are_states_stale |= has_changed;
        if has_changed && !self.is_foreign(id) {
            self.health_changed_at = now.at;
        }
        has_changed
    }

    /// Returns whether anything but `root`, the digest of all records, has changed. Every record changes that, and
    /// nothing is derived from it.
    pub(super) fn set_own_health(&mut self, me: NodeId, health: &Health, now: Now) -> bool {
        let old_health = self.members.entry(me, now).health.replace(health.clone());
        let has_changed = old_health
            .is_none_or(|old_health| *health != Health { root: health.root, ..old_health });
        self.are_states_stale |= has_changed;
        has_changed
    }

    /// Sets or withdraws the probe report of an observer.
    pub(super) fn set_probe_report(
        &mut self,
        observer: NodeId,
        incarnation: Incarnation,
        report: Option<EdgeReport>,
    ) {
        match report {
            Some(report) => self.aggregator.on_report(observer, incarnation, report),
            None => self.aggregator.forget(observer),
        }
    }

    /// Records the address that a peer is connected from. Returns whether the address changed.
    pub(super) fn set_peer_addr(&mut self, peer: NodeId, addr: SocketAddr, now: Now) -> bool {
        let member = self.members.entry(peer, now);
        let has_moved = member.addr() != Some(addr);
        member.seen_at = Some(addr);
        if has_moved && let Some(profile) = &mut member.profile {
            profile.addr = addr;
        }
        has_moved
    }

    /// Returns whether the suspect has changed.
    pub(super) fn set_suspect(&mut self, suspect: Option<NodeId>) -> bool {
        std::mem::replace(&mut self.suspect, suspect) != suspect
    }

    pub(super) fn set_has_seeds(&mut self, has_seeds: bool) {
        self.has_seeds = has_seeds;
    }

    /// The peers that were lost a while ago, before they had sent their admission or profile.
    pub(super) fn lost_strangers(&self, connected: &BTreeSet<NodeId>, at: Instant) -> Vec<NodeId> {
        let strangers = self.members.iter().filter(|(id, member)| {
            let is_unknown = member.admission.is_none() && member.profile.is_none();
            let is_lost = member.state == MemberState::Unstable && !connected.contains(id);
            is_unknown
                && is_lost
                && Some(*id) != self.owner
                && at >= member.since + STRANGER_TIMEOUT
        });
        strangers.map(|(id, _)| id).collect()
    }

    pub(super) fn forget(&mut self, id: NodeId) {
        self.aggregator.forget(id);
        self.members.remove(id);
        self.has_list_changed = true;
    }

    /// Passes the current member list to the report aggregator.
    pub(super) fn update_aggregator_members(&mut self) {
        self.has_list_changed = false;
        self.are_states_stale = true;
        let incarnations: BTreeMap<NodeId, Incarnation> = self
            .members
            .iter()
            .filter(|(_, member)| member.belongs())
            .map(|(id, member)| (id, member.incarnation))
            .collect();
        self.aggregator.set_members(&incarnations);
        // A restricted host is not trusted to judge others: it is probed, but observes no member.
        let restricted_hosts = self.members.iter().filter(|(_, member)| member.pool.is_some());
        self.aggregator.set_passive(restricted_hosts.map(|(id, _)| id));
    }

    /// Derives member states from verdicts, facts and records. Returns `None` if there is no new verdict and no state
    /// changed.
    pub(super) fn update_states(&mut self, now: Now) -> Option<Vec<StateChange>> {
        self.aggregator.judge(now.at);
        let has_new_verdicts = self.aggregator.version() != self.verdicts_version;
        // The grace period of an engine ends by time alone, without any input.
        let may_have_changed =
            has_new_verdicts || self.are_states_stale || self.members.engine_grace_running();
        if !may_have_changed {
            return None;
        }
        self.verdicts_version = self.aggregator.version();
        self.are_states_stale = false;
        let verdicts = self.aggregator.verdicts();
        let changes = self.members.update_states(verdicts, now);
        let timeouts = self.shortest_timeouts();
        self.majority.update(self.owner, &self.members, verdicts, timeouts, now.at);
        for change in &changes {
            self.record_change(change, now.at);
        }
        (has_new_verdicts || !changes.is_empty()).then_some(changes)
    }

    fn record_change(&mut self, change: &StateChange, at: Instant) {
        self.returns.track(change, self.members.incarnation_of(change.id), at);
        // The loss of a host in another pool must neither postpone rebalancing nor throttle takeovers.
        if self.is_foreign(change.id) {
            return;
        }
        self.state_changed_at = at;
        if change.to == MemberState::Down {
            self.losses.note(at);
        }
    }

    /// Ends the wait for the members that returned from being down long enough ago to tell whether they have restarted.
    /// Returns whether there was one.
    pub(super) fn settle_returns(&mut self, at: Instant) -> bool {
        self.returns.settle(&self.members, at)
    }

    pub(super) fn members(&self) -> &Members {
        &self.members
    }

    #[cfg(test)]
    pub(super) fn members_mut(&mut self) -> &mut Members {
        &mut self.members
    }

    pub(super) fn has_list_changed(&self) -> bool {
        self.has_list_changed
    }

    pub(super) fn aggregator(&self) -> &ReportAggregator {
        &self.aggregator
    }

    /// The aggregator versions its verdicts, so [`Self::update_states`] notices a change that is made through this.
    pub(super) fn aggregator_mut(&mut self) -> &mut ReportAggregator {
        &mut self.aggregator
    }

    pub(super) fn state_changed_at(&self) -> Instant {
        self.state_changed_at
    }

    pub(super) fn state_or_health_changed_at(&self) -> Instant {
        self.state_changed_at.max(self.health_changed_at)
    }

    pub(super) fn suspect(&self) -> Option<NodeId> {
        self.suspect
    }

    pub(super) fn losses(&self) -> &RecentLosses {
        &self.losses
    }

    pub(super) fn returns(&self) -> &Returns {
        &self.returns
    }

    pub(super) fn majority(&self) -> &MajorityTimes {
        &self.majority
    }

    pub(super) fn has_pools(&self) -> bool {
        self.has_pools
    }

    /// The pool of a restricted host; `None` for an ordinary member.
    pub(super) fn pool_of(&self, id: NodeId) -> Option<&str> {
        if self.has_pools { self.members.get(id)?.pool.as_deref() } else { None }
    }

    pub(super) fn own_pool(&self) -> Option<&str> {
        self.pool_of(self.owner?)
    }

    /// Whether the node is a restricted host outside this node's pool.
    pub(super) fn is_foreign(&self, id: NodeId) -> bool {
        self.pool_of(id).is_some_and(|pool| Some(pool) != self.own_pool())
    }

    /// The timeouts of the fastest profile of any member.
    pub(super) fn shortest_timeouts(&self) -> FenceTimeouts {
        self.members.timing_profiles().fold(self.timing_profile, Ord::min).fence_timeouts()
    }

    /// The timeouts of the slowest profile of any member.
    pub(super) fn longest_timeouts(&self) -> FenceTimeouts {
        self.members.timing_profiles().fold(self.timing_profile, Ord::max).fence_timeouts()
    }

    /// Whether this node was told to join a cluster, and has no other member's admission yet.
    pub(super) fn is_joining(&self) -> bool {
        let mut other_members = self.members.iter().filter(|(id, _)| Some(*id) != self.owner);
        self.has_seeds
            && self.members.tally().voters == 0
            && other_members.all(|(_, member)| member.admission.is_none())
    }
}
