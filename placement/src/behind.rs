//! Explains why one candidate ranks after another, using the planner's order of comparisons.

use std::fmt;

use crate::cluster::Cluster;
use crate::explain::HostVerdict;
use crate::request::Request;

/// The first comparison that ranks a host after the previous candidate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Behind {
    /// It has a different value for a spread preference label.
    Group { value: String, before: String },
    /// Its zone ranks later: it has more replicas of the service for its weight, or lost the tie-break between zones.
    Zone { zone: String, holds: u64, before: String, before_holds: u64 },
    /// It has more replicas of the service for its weight.
    Holds { replicas: u32, before: u32 },
    /// One more replica would put it more than 25% above its fair share.
    AboveFairShare,
    /// It is on the same level, but has a higher load.
    Fuller,
    /// Only the rendezvous hash distinguishes the two hosts.
    Race { place: u32 },
}

/// Returns why `later` ranks after `earlier`. Both must come from the same [`crate::Explanation`].
///
/// Hosts whose loads are equal to within 1/64 are ordered by rendezvous hash. Verdicts do not expose that rounding, so
/// if a host is both slightly more loaded *and* later in hash order, its load is given as the reason.
pub fn behind(
    cluster: &Cluster,
    request: &Request,
    earlier: &HostVerdict,
    later: &HostVerdict,
) -> Behind {
    if let (Some(first), Some(second)) = (cluster.host(earlier.node), cluster.host(later.node)) {
        let differs = |p: &&crate::Preference| p.value(first) != p.value(second);
        if let Some(preference) = request.preferences.iter().find(differs) {
            return Behind::Group {
                value: preference.value(second).to_owned(),
                before: preference.value(first).to_owned(),
            };
        }
    }
    if earlier.zone != later.zone {
        return Behind::Zone {
            zone: later.zone.clone(),
            holds: later.zone_replicas,
            before: earlier.zone.clone(),
            before_holds: earlier.zone_replicas,
        };
    }
    // Overloaded hosts share one level and are ordered by load.
    let full = |host: &HostVerdict| host.above_fair_share && host.replicas > 0;
    let level = |host: &HostVerdict, other: &HostVerdict| {
        u64::from(host.replicas) * u64::from(other.weight)
    };
    let both_full = full(earlier) && full(later);
    if !both_full && level(later, earlier) > level(earlier, later) {
        return Behind::Holds { replicas: later.replicas, before: earlier.replicas };
    }
    if later.above_fair_share && !earlier.above_fair_share {
        return Behind::AboveFairShare;
    }
    let fuller = later.tasks > earlier.tasks
        || later.cpu_percent > earlier.cpu_percent
        || later.memory_percent > earlier.memory_percent;
    if fuller || later.race_place < earlier.race_place {
        return Behind::Fuller;
    }
    Behind::Race { place: later.race_place }
}

impl fmt::Display for Behind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let display_name =
            |zone: &str| if zone.is_empty() { "(none)".to_owned() } else { zone.to_owned() };
        match self {
            Self::Group { value, before } => {
                write!(f, "its group {} ranks after {}", display_name(value), display_name(before))
            }
            Self::Zone { zone, holds, before, before_holds } => write!(
                f,
                "zone {} (replicas: {holds}) ranks after zone {} (replicas: {before_holds}), relative to size",
                display_name(zone),
                display_name(before)
            ),
            Self::Holds { replicas, before } => {
                write!(f, "runs {replicas} of this service, the previous candidate runs {before}")
            }
            Self::AboveFairShare => f.write_str("would exceed its fair share of load"),
            Self::Fuller => f.write_str("has a higher load"),
            Self::Race { place } => write!(f, "tie broken by hash rank {}", place + 1),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;
    use crate::tests::worlds::{equal_hosts, host, request, worlds};
    use crate::{Holder, HostVerdict, Verdict, explain};

    fn ranked(explanation: &crate::Explanation) -> Vec<HostVerdict> {
        let candidate = |h: &&HostVerdict| matches!(h.verdict, Verdict::Candidate { .. });
        explanation.hosts.iter().filter(candidate).cloned().collect()
    }

    proptest! {
        /// Each reported reason must be consistent with the two verdicts.
        #[test]
        fn reported_reasons_are_accurate(world in worlds(), slot in 0..40u32) {
            let cluster = world.cluster();
            let explanation = explain(&cluster, &world.request, &world.held, &world.orphans, slot);
            for pair in ranked(&explanation).windows(2) {
                match behind(&cluster, &world.request, &pair[0], &pair[1]) {
                    Behind::Race { .. } => prop_assert!(pair[1].race_place > pair[0].race_place),
                    Behind::Holds { replicas, before } => {
                        let (a, b) = (u64::from(pair[0].weight), u64::from(pair[1].weight));
                        prop_assert!(u64::from(replicas) * a > u64::from(before) * b);
                    }
                    Behind::AboveFairShare => prop_assert!(pair[1].above_fair_share),
                    Behind::Zone { zone, before, .. } => prop_assert_ne!(zone, before),
                    Behind::Group { value, before } => prop_assert_ne!(value, before),
                    Behind::Fuller => {}
                }
            }
        }
    }

    #[test]
    fn candidates_rank_by_zone_then_count_then_load_then_hash() {
        let mut hosts = equal_hosts(3);
        hosts.push(host(3, "b", 4, 8));
        let request = request(1);
        let on = |at: usize| Holder { node: hosts[at].id, settled: true };
        let held = BTreeMap::from([(1, on(0)), (2, on(3)), (3, on(1))]);
        let mut cluster = Cluster::new(hosts.clone());
        held.values().for_each(|held| _ = cluster.add_load(held.node, &request));
        let explanation = explain(&cluster, &request, &held, &[], 4);
        let order = ranked(&explanation);
        let reasons: Vec<String> = order
            .windows(2)
            .map(|pair| behind(&cluster, &request, &pair[0], &pair[1]).to_string())
            .collect();
        // The unnamed zone has two replicas on three hosts; zone b has one on its only host.
        assert_eq!(order[0].node, hosts[2].id, "{explanation}");
        assert_eq!(
            reasons[0], "runs 1 of this service, the previous candidate runs 0",
            "{explanation}"
        );
        assert_eq!(
            reasons[2],
            "zone b (replicas: 1) ranks after zone (none) (replicas: 2), relative to size",
            "{explanation}"
        );
    }
}
