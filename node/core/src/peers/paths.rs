//! Tracks this node's paths to its peers, and publishes those that cross NAT, use a relay or are missing.

use core::time::Duration;
use std::collections::BTreeMap;
use std::net::SocketAddr;

use membership::detector::Timing;
use membership::fact::FactKey;
use membership::id::NodeId;
use membership::member::Fingerprint;
use membership::message::Message;
use membership::paths::redial::first_dial_delay;
use membership::paths::{Path, Route};
use membership::time::{Instant, Millis};
use membership::wire;
use shoal_model::io::paths::{LocalPaths, MAX_OBSTACLES, Obstacle, PathInfo, PathReport};

use crate::env::Env;
use crate::peers::state::Peers;
use crate::view::members::MemberEntry;
use crate::view::paths::UNREACHABLE_AFTER;

/// A node that joins through a load balancer looks translated until it has dialled the advertised address.
const NAT_CONFIRMED_AFTER: Millis = Millis(3_000);
/// Without NAT, a relay may be used for a moment after a partition. Container traffic should not follow it.
const RELAY_CONFIRMED_AFTER: Millis = Millis(10_000);
/// How long the router must be unknown before that is recorded. Such a record matches a clone at any site.
const ROUTER_GONE_AFTER: Millis = Millis(600_000);
/// How long the lowest round trip must be too high. A new connection has too few samples.
const SLOW_AFTER: Millis = Millis(60_000);

#[derive(Debug, Default)]
pub(super) struct PathTracker {
    /// `None` until the driver has reported its paths.
    current: Option<LocalPaths>,
    /// The latest path to each peer. It outlasts the connection, as the peer's containers do.
    latest: BTreeMap<NodeId, Path>,
    /// Since when peers have seen this node at a translated address. `None` while they do not.
    translated_since: Option<Instant>,
    /// Whether this process is known to be behind NAT. Losing the peers that saw it changes nothing.
    is_nat_confirmed: bool,
    /// The members that are responding, but to which this node has no path.
    unconnected_since: BTreeMap<NodeId, Instant>,
    /// The peers whose lowest round trip is too long for the probe timeout.
    slow_since: BTreeMap<NodeId, Instant>,
    /// The relayed peers that are not behind NAT.
    relayed_since: BTreeMap<NodeId, Instant>,
    published: PathReport,
}

impl PathTracker {
    fn is_unreachable(&self, peer: NodeId, started: Instant, at: Instant) -> bool {
        let Some(since) = self.unconnected_since.get(&peer) else { return false };
        let mut limit = UNREACHABLE_AFTER;
        if !self.latest.contains_key(&peer) {
            // This node has not dialled a new member yet. All members would otherwise report a slow join.
            let uptime = Duration::from_millis(since.since(started).0);
            limit = limit
                + Millis::from_secs(
                    first_dial_delay(self.latest.len(), uptime, u16::MAX).as_secs(),
                );
        }
        at.since(*since) >= limit
    }

    /// What keeps this node from reaching the peer directly. `None` for a plain direct path, or if none is known yet.
    fn obstacle(&self, peer: NodeId, started: Instant, at: Instant) -> Option<Obstacle> {
        if self.is_unreachable(peer, started, at) {
            return Some(Obstacle::Unreachable);
        }
        let path = self.latest.get(&peer)?;
        match path.route {
            Route::Relayed(_) => Some(Obstacle::Relayed),
            Route::Direct => path.translated.then_some(Obstacle::Translated),
        }
    }
}

impl Peers {
    pub(crate) fn on_paths(&mut self, env: &mut Env, local: LocalPaths, at: Instant) {
        // Indirect probes start at half of the timeout, and take two round trips.
        let limit = Duration::from_millis(env.settings.timing.probe_timeout.0 / 4);
        let slow = local.round_trips.iter().filter(|(_, round_trip)| round_trip.min > limit);
        let paths = &mut self.paths;
        paths.slow_since = carry_over(&paths.slow_since, slow.map(|(peer, _)| *peer), at);
        let relayed =
            local.peers.iter().filter(|(_, path)| path.route != Route::Direct && !path.translated);
        paths.relayed_since = carry_over(&paths.relayed_since, relayed.map(|(peer, _)| *peer), at);
        paths.translated_since = local.public_address.and(paths.translated_since.or(Some(at)));
        paths.current = Some(local);
        self.publish_paths(env, at);
    }

    /// Updates this node's path report, and publishes it if it has changed.
    pub(crate) fn publish_paths(&mut self, env: &mut Env, at: Instant) {
        let (paths, view) = (&mut self.paths, &env.view);
        let Some(local) = &paths.current else { return };
        paths.is_nat_confirmed |=
            paths.translated_since.is_some_and(|since| at.since(since) >= NAT_CONFIRMED_AFTER);
        for (peer, path) in &local.peers {
            if paths
                .relayed_since
                .get(peer)
                .is_none_or(|since| at.since(*since) >= RELAY_CONFIRMED_AFTER)
            {
                paths.latest.insert(*peer, *path);
            }
        }
        let belongs = |id: NodeId| view.members().get(id).is_some_and(MemberEntry::belongs);
        paths.latest.retain(|id, _| local.peers.contains_key(id) || belongs(*id));
        let others = view.members().iter().map(|(id, _)| id).filter(|id| *id != env.me);
        let unconnected =
            others.filter(|id| !local.peers.contains_key(id) && view.is_responding(*id));
        paths.unconnected_since = carry_over(&paths.unconnected_since, unconnected, at);
        let peers = paths.unconnected_since.keys().chain(paths.latest.keys());
        let obstacles =
            peers.filter_map(|peer| Some((*peer, paths.obstacle(*peer, env.started.at, at)?)));
        let is_behind_nat = paths.is_nat_confirmed || local.public_address.is_some();
        let report = PathReport {
            fingerprint: if is_behind_nat || view.has_nat() { local.fingerprint } else { None },
            is_behind_nat,
            refuses_relaying: local.refuses_relaying,
            obstacles: obstacles.take(MAX_OBSTACLES).collect(),
        };
        env.view.set_reached(paths.latest.keys().copied().collect());
        if report == paths.published {
            return;
        }
        // A report with nothing to say is retracted, so most clusters have no such facts.
        let value = (report != PathReport::default()).then(|| wire::encode(&report)).transpose();
        paths.published = report.clone();
        env.view.set_path_report(env.me, report);
        match value {
            Ok(value) => self.publish_bytes(env, FactKey::Paths, value),
            Err(error) => env.warn(format!("cannot publish this node's paths: {error}")),
        }
    }

    /// Identifies the host that this process runs on, which tells a clone from its original even behind NAT.
    pub(crate) fn fingerprint(&self) -> Option<Fingerprint> {
        self.paths.current.as_ref()?.fingerprint
    }

    /// Whether the recorded fingerprint must be kept, because the router may still appear.
    pub(crate) fn awaits_router(&self, env: &Env, at: Instant) -> bool {
        at < env.started.at + ROUTER_GONE_AFTER
            && self.fingerprint().is_some_and(|own| env.view.has_lost_router(env.me, own))
    }

    pub(crate) fn is_nat_confirmed(&self) -> bool {
        self.paths.is_nat_confirmed
    }

    pub(crate) fn public_address(&self) -> Option<SocketAddr> {
        self.paths.current.as_ref()?.public_address
    }

    /// Responds to a lease request. The fingerprint is part of each grant, because a host and its clone can take turns
    /// on the connection.
    pub(crate) fn send_grant(&self, env: &mut Env, to: NodeId, seq: u64, volumes: Vec<u128>) {
        let message = match self.fingerprint() {
            Some(fingerprint) => Message::LentBy { seq, volumes, fingerprint },
            // Without a fingerprint, the receiver could not tell this grant from the original's.
            None if env.view.is_other_host(env.me, None) => return,
            None => Message::Lent { seq, volumes },
        };
        env.send(to, message);
    }

    pub(crate) fn path_to(&self, env: &Env, peer: NodeId) -> Option<PathInfo> {
        let local = self.paths.current.as_ref()?;
        let path = *local.peers.get(&peer)?;
        Some(PathInfo {
            path,
            round_trip: local.round_trips.get(&peer).map(|round_trip| round_trip.smoothed),
            crosses_nat: path.translated
                || env.view.obstacle(peer, env.me) == Some(Obstacle::Translated),
        })
    }

    /// Names the most distant member, if it is too far away for the timing profile.
    pub(crate) fn round_trip_warning(&self, env: &Env) -> Option<String> {
        let round_trips = &self.paths.current.as_ref()?.round_trips;
        let slow = self.paths.slow_since.iter().filter(|(peer, since)| {
            env.handled.since(**since) >= SLOW_AFTER && env.view.members().holds_claims(**peer)
        });
        let (round_trip, peer) =
            slow.filter_map(|(peer, _)| Some((round_trips.get(peer)?.min, *peer))).max()?;
        let remedy = if env.settings.timing.probe_timeout < Timing::wan().probe_timeout {
            "Restart shoal on every member with --profile wan"
        } else {
            "Check whether the link is saturated, and set --volume-rate and --image-rate"
        };
        Some(format!(
            "the round trip from this host to {} is {} ms, too long for the timing profile: a healthy host may be declared down. {remedy}",
            env.view.node_name(peer),
            round_trip.as_millis()
        ))
    }
}

/// Returns since when each of `peers` has been listed without interruption.
fn carry_over(
    before: &BTreeMap<NodeId, Instant>,
    peers: impl Iterator<Item = NodeId>,
    at: Instant,
) -> BTreeMap<NodeId, Instant> {
    peers.map(|peer| (peer, before.get(&peer).copied().unwrap_or(at))).collect()
}
