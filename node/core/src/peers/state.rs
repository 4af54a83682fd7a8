//! State about peers and about the facts published to them, with accessors for other modules.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use membership::detector::{Detector, SilenceWatch};
use membership::fact::SignedFact;
use membership::id::{Incarnation, NodeId, ServiceId};
use membership::member::{Health, Profile};
use membership::time::{Instant, Millis};
use shoal_model::io::network::config::Wireguard;

use crate::env::Env;
use crate::peers::clocks::Clocks;
use crate::peers::impostor::Impostor;
use crate::peers::initial_sync::InitialSync;
use crate::peers::joining::FollowUps;
use crate::peers::paths::PathTracker;
use crate::peers::pods::PodFacts;
use crate::view::facts::{PublishedFacts, Sign};
use crate::view::members::Members;

/// How much longer a returned member's facts stay stale if it does not respond. It may be about to be declared down.
const VERDICT_WAIT: Millis = Millis(3_000);

#[derive(Debug)]
pub(crate) struct Peers {
    pub(super) detector: Detector,
    /// Suspects a member that has stopped responding, before the detector declares it down.
    pub(super) silence: SilenceWatch,
    /// New facts from the current batch of inputs that must be forwarded, with the peers that sent them.
    pub(super) to_forward: Vec<(NodeId, SignedFact)>,
    /// The health that this node last published, and when.
    pub(super) published_health: Option<(Health, Instant)>,
    /// This node's published facts.
    pub(super) facts: PublishedFacts,
    pub(super) initial_sync: InitialSync,
    /// Members that came back from down, each with the time until which its earlier facts are treated as stale.
    pub(super) returned: BTreeMap<NodeId, Instant>,
    /// Whether a new incarnation was requested and is still pending.
    pub(super) raising: bool,
    pub(super) impostor: Impostor,
    /// The reason for suspending failover that was last reported to operators.
    pub(super) suspension_reason: Option<String>,
    /// The connected members, without restricted hosts.
    pub(super) connected: BTreeSet<NodeId>,
    /// The peers that the driver was last told to connect to.
    pub(super) addresses: Vec<(NodeId, SocketAddr)>,
    pub(super) follow_ups: FollowUps,
    pub(super) profile: Profile,
    pub(super) wireguard: Option<Wireguard>,
    /// The members' wall clocks.
    pub(super) clocks: Clocks,
    /// This node's claims on slots as last published, by service and part number. Unchanged parts are not sent again.
    pub(super) parts: BTreeMap<(ServiceId, u16), Vec<u8>>,
    /// Like `parts`, for the endpoints of this node's tasks.
    pub(super) endpoint_parts: BTreeMap<(ServiceId, u16), Vec<u8>>,
    /// Whether the profile of a member of 0.7.0 has arrived since the claims were last published.
    pub(super) has_met_previous_release: bool,
    pub(super) pods: PodFacts,
    pub(super) paths: PathTracker,
    /// The encoded report of this host's subnets, until it has been published.
    pub(super) unpublished_subnets: Option<Vec<u8>>,
    /// Whether an operator has told this node to leave the cluster.
    leaving: bool,
    is_shutting_down: bool,
}

impl Peers {
    pub(crate) fn new(
        env: &Env,
        incarnation: Incarnation,
        profile: Profile,
        wireguard: Option<Wireguard>,
        signer: Box<dyn Sign>,
    ) -> Self {
        let now = env.started;
        Self {
            detector: Detector::new(env.me, env.settings.timing),
            silence: SilenceWatch::new(env.me, &env.settings.timing),
            to_forward: Vec::new(),
            published_health: None,
            facts: PublishedFacts::new(env.me, env.cell, incarnation, signer),
            initial_sync: InitialSync::at_start(now.at, env.settings.initial_sync_timeout),
            returned: BTreeMap::new(),
            raising: false,
            impostor: Impostor::default(),
            suspension_reason: None,
            connected: BTreeSet::new(),
            addresses: Vec::new(),
            follow_ups: FollowUps::default(),
            profile,
            wireguard,
            clocks: Clocks::new(now),
            parts: BTreeMap::new(),
            endpoint_parts: BTreeMap::new(),
            has_met_previous_release: false,
            pods: PodFacts::default(),
            paths: PathTracker::default(),
            unpublished_subnets: None,
            leaving: false,
            is_shutting_down: false,
        }
    }

    /// Whether the initial sync is in progress. The node takes nothing over until it completes.
    pub(crate) fn in_initial_sync(&self) -> bool {
        self.initial_sync.is_active()
    }

    /// Records that the runtime has listed its containers.
    pub(crate) fn engine_listed(&mut self) {
        self.initial_sync.listed = true;
    }

    /// Returns `true` once, when the initial sync completes.
    pub(crate) fn advance_initial_sync(
        &mut self,
        me: NodeId,
        members: &Members,
        at: Instant,
    ) -> bool {
        self.initial_sync.advance(me, members, at)
    }

    pub(crate) fn is_leaving(&self) -> bool {
        self.leaving
    }

    /// Whether the host is shutting down. It then also [is leaving](Self::is_leaving), but will return.
    pub(crate) fn is_shutting_down(&self) -> bool {
        self.is_shutting_down
    }

    pub(crate) fn begin_shutdown(&mut self) {
        (self.leaving, self.is_shutting_down) = (true, true);
    }

    pub(crate) fn set_leaving(&mut self, leaving: bool) {
        self.leaving = leaving;
    }

    /// Whether failover is suspended because this node may be isolated.
    pub(crate) fn is_failover_suspended(&self, at: Instant) -> bool {
        self.detector.is_failover_suspended(at)
    }

    /// How overloaded this node is; see [`Detector::health_score`].
    pub(crate) fn health_score(&self, at: Instant) -> u32 {
        self.detector.health_score(at)
    }

    /// The factor by which an overloaded node stretches its delays and intervals.
    pub(crate) fn slowdown(&self, at: Instant) -> u64 {
        self.detector.slowdown(at)
    }

    pub(crate) fn is_probing(&self) -> bool {
        self.detector.is_probing()
    }

    /// Reports a stall of this node, so that probes that timed out during it do not count against peers.
    pub(crate) fn on_stall(&mut self, by: Millis, at: Instant) {
        self.detector.on_late(by, at);
    }

    pub(crate) fn connected(&self) -> &BTreeSet<NodeId> {
        &self.connected
    }

    /// The connected peers, except those that have stopped answering this node's probes.
    pub(crate) fn responsive(&self) -> impl Iterator<Item = NodeId> {
        self.connected.iter().copied().filter(|peer| !self.detector.is_failing(*peer))
    }

    /// The responsive peers, except those that this node observes and has no recent response from.
    pub(crate) fn confirmed(&self, at: Instant) -> impl Iterator<Item = NodeId> {
        self.responsive().filter(move |peer| !self.detector.is_unconfirmed(*peer, at))
    }

    /// Makes the next round probe the peers that `confirmed` leaves out, even if this node is overloaded.
    pub(crate) fn request_confirmation(&mut self) {
        self.detector.request_confirmation();
    }

    /// Notes that a member was declared down. Others may have failed with it, so they must respond anew to be
    /// confirmed.
    pub(crate) fn on_member_lost(&mut self, member: NodeId) {
        self.detector.note_loss(member);
    }

    /// Whether this node may record a new address. It first waits for signs of a clone or an original, with which it
    /// would take turns.
    pub(crate) fn may_change_addr(&self, env: &Env, at: Instant) -> bool {
        at >= env.started.at + env.settings.timing.gone_grace
            && !self.impostor.is_recent(at)
            && env
                .view
                .members()
                .can_witness_move(env.me, &self.connected, |id| env.view.reports_other_host(id))
    }

    /// Whether this process appears to be a clone: another one uses its key, and it is not on the recorded host.
    pub(crate) fn is_clone(&self, env: &Env, at: Instant) -> bool {
        self.impostor.is_recent(at) && !self.is_recorded_host(env)
    }

    /// Whether this process runs on the host that its admission record describes.
    pub(crate) fn is_recorded_host(&self, env: &Env) -> bool {
        let me = env.view.members().get(env.me);
        me.is_none_or(|me| me.is_admitted_at(self.profile().addr))
            && !env.view.is_other_host(env.me, self.fingerprint())
    }

    pub(crate) fn set_connected(&mut self, peer: NodeId, connected: bool) {
        if connected {
            self.connected.insert(peer);
        } else {
            self.connected.remove(&peer);
        }
    }

    /// The time until which the facts that a member published before it was down are treated as stale.
    pub(crate) fn stale_until(&self, member: NodeId, at: Instant) -> Option<Instant> {
        let until = *self.returned.get(&member)?;
        let responds = self.responsive().any(|peer| peer == member);
        Some(if responds { until } else { until + VERDICT_WAIT }).filter(|until| at < *until)
    }

    /// Whether records from the other side of a healed partition may still be on their way.
    pub(crate) fn may_lack_records(&self, at: Instant) -> bool {
        self.in_initial_sync() || self.returned.values().any(|until| at < *until)
    }

    pub(crate) fn forget_returns(&mut self, at: Instant) {
        self.returned.retain(|_, until| at < *until + VERDICT_WAIT);
    }

    /// This node's profile.
    pub(crate) fn profile(&self) -> &Profile {
        &self.profile
    }

    pub(crate) fn wireguard(&self) -> Option<Wireguard> {
        self.wireguard
    }

    pub(crate) fn set_engine_version(&mut self, version: String) {
        self.profile.engine_version = version;
    }

    pub(crate) fn next_wake(&self) -> Instant {
        let raise_at = self.impostor.next_wake().filter(|_| !self.raising);
        raise_at
            .into_iter()
            .chain(self.initial_sync.next_wake())
            .chain(self.follow_ups.next_wake())
            .chain(self.silence.next_wake(&self.detector))
            .fold(self.detector.next_wake(), Instant::min)
    }

    /// Sets a profile label, or removes it if `value` is empty. Returns whether the label changed.
    pub(crate) fn set_label(&mut self, key: &str, value: &str) -> bool {
        let old = if value.is_empty() {
            self.profile.labels.remove(key)
        } else {
            self.profile.labels.insert(key.to_owned(), value.to_owned())
        };
        old.unwrap_or_default() != value
    }
}
