//! Whether two hosts have been able to replicate without hindrance.

use std::collections::{BTreeMap, BTreeSet};

use crate::kernel::time::{At, Span};
use crate::models::links::HostIx;
use crate::world::observation::Observation;

/// Hosts that have been healthy and connected for this long consider each other alive.
const HEALTHY: Span = Span::secs(30);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Impairment {
    Engine,
    Overload,
    PacketLoss,
}

#[derive(Debug, Default)]
pub(super) struct Health {
    impaired: BTreeSet<(HostIx, Impairment)>,
    /// When each host's health last changed.
    changed: BTreeMap<HostIx, At>,
    connected_since: BTreeMap<(HostIx, HostIx), At>,
}

impl Health {
    pub(super) fn observe(&mut self, at: At, observation: &Observation) {
        match observation {
            Observation::Engine { host, healthy } => {
                self.set(at, *host, Impairment::Engine, !healthy)
            }
            Observation::Overloaded { host, overloaded } => {
                self.set(at, *host, Impairment::Overload, *overloaded);
            }
            Observation::Lossy(links) => {
                for (host, impairment) in self.impaired.clone() {
                    if impairment == Impairment::PacketLoss {
                        self.set(at, host, impairment, false);
                    }
                }
                for host in links.iter().flat_map(|(a, b, _)| [*a, *b]) {
                    self.set(at, host, Impairment::PacketLoss, true);
                }
            }
            Observation::Partitions(parts) => {
                let pairs = parts.iter().flat_map(|part| {
                    part.iter().flat_map(|a| part.iter().filter(move |b| a < b).map(|b| (*a, *b)))
                });
                let since = |pair| (pair, self.connected_since.get(&pair).copied().unwrap_or(at));
                self.connected_since = pairs.map(since).collect();
            }
            _ => {}
        }
    }

    fn set(&mut self, at: At, host: HostIx, impairment: Impairment, is_impaired: bool) {
        self.changed.insert(host, at);
        if is_impaired {
            self.impaired.insert((host, impairment));
        } else {
            self.impaired.remove(&(host, impairment));
        }
    }

    /// Whether both hosts have been healthy and connected from [`HEALTHY`] before `began` until now.
    pub(super) fn was_steady(&self, one: HostIx, other: HostIx, began: At) -> bool {
        let is_long_ago = |at: &At| *at < began && began.since(*at) > HEALTHY;
        let is_healthy = |host: HostIx| {
            self.impaired.iter().all(|(impaired, _)| *impaired != host)
                && self.changed.get(&host).is_none_or(is_long_ago)
        };
        let pair = (one.min(other), one.max(other));
        is_healthy(one)
            && is_healthy(other)
            && self.connected_since.get(&pair).is_some_and(is_long_ago)
    }
}
