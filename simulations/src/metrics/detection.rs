//! Failure detection times and false positives.

use std::collections::BTreeMap;

use membership::id::NodeId;
use membership::member::MemberState;

use crate::kernel::time::{At, Span};
use crate::models::links::HostIx;
use crate::world::observation::Observation;

/// A down verdict on a member that has been reachable for longer than this is a false positive, not a late effect of an
/// outage.
const GRACE_PERIOD: Span = Span::secs(20);

#[derive(Clone, Debug, Default)]
pub(super) struct DetectionTracker {
    ids: BTreeMap<NodeId, HostIx>,
    /// The partition of each active host.
    partition_of: BTreeMap<HostIx, usize>,
    partition_count: usize,
    /// When each host became inactive (`inactive_since`) or active again (`active_since`).
    inactive_since: BTreeMap<HostIx, At>,
    active_since: BTreeMap<HostIx, At>,
    /// When the network was last partitioned (`partitioned_at`) and last healed (`healed_at`).
    partitioned_at: At,
    healed_at: At,
    /// Time from a failure to each observer's verdict.
    pub(super) per_observer: Vec<Span>,
    /// Time from a failure to the first verdict of any observer.
    pub(super) first: Vec<Span>,
    /// Failures already detected: the host and the time it failed.
    detected: BTreeMap<HostIx, At>,
}

impl DetectionTracker {
    /// Records an observation. Returns true if it is a false down verdict.
    pub(super) fn observe(&mut self, at: At, observation: &Observation) -> bool {
        match observation {
            Observation::ProcessStarted { host, id, .. } => {
                self.ids.insert(*id, *host);
            }
            Observation::Partitions(parts) => self.on_partitions(at, parts),
            Observation::Verdict { host, about, to: MemberState::Down } => {
                return self.on_verdict(at, *host, *about);
            }
            _ => {}
        }
        false
    }

    fn on_partitions(&mut self, at: At, on_partitions: &[Vec<HostIx>]) {
        let numbered = on_partitions.iter().enumerate();
        let now: BTreeMap<HostIx, usize> =
            numbered.flat_map(|(n, part)| part.iter().map(move |host| (*host, n))).collect();
        for host in self.partition_of.keys().filter(|host| !now.contains_key(host)) {
            self.inactive_since.insert(*host, at);
            self.active_since.remove(host);
        }
        for host in now.keys().filter(|host| !self.partition_of.contains_key(host)) {
            self.inactive_since.remove(host);
            self.active_since.insert(*host, at);
            self.detected.remove(host);
        }
        if on_partitions.len() > 1 && self.partition_count <= 1 {
            self.partitioned_at = at;
            self.detected.retain(|host, _| self.inactive_since.contains_key(host));
        }
        if on_partitions.len() <= 1 && self.partition_count > 1 {
            self.healed_at = at;
        }
        self.partition_count = on_partitions.len();
        self.partition_of = now;
    }

    fn on_verdict(&mut self, at: At, by: HostIx, about: NodeId) -> bool {
        let Some(host) = self.ids.get(&about).copied() else { return false };
        let since = match (self.partition_of.get(&host), self.partition_of.get(&by)) {
            (None, _) => self.inactive_since.get(&host).copied(),
            (Some(theirs), Some(ours)) if theirs != ours => Some(self.partitioned_at),
            (Some(_), _) => {
                let active_since = self.active_since.get(&host).copied().unwrap_or_default();
                return at.since(active_since.max(self.healed_at)) > GRACE_PERIOD;
            }
        };
        if let Some(since) = since {
            self.per_observer.push(at.since(since));
            if self.detected.insert(host, since) != Some(since) {
                self.first.push(at.since(since));
            }
        }
        false
    }
}
