//! Autoscaling metrics: how well a service's replica count tracks its load.

use std::collections::BTreeMap;

use crate::kernel::time::{At, Span};
use crate::world::observation::ScalingSample;

/// How long after a load increase surplus replicas count as overshoot.
const OVERSHOOT_WINDOW: Span = Span::secs(300);

/// Metrics over all autoscaled services of a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScalingMetrics {
    /// The longest time with too few ready replicas.
    pub longest_shortfall: Option<Span>,
    /// The largest overshoot in the minutes after a load increase, in per mille of the needed count.
    pub overshoot: u32,
    /// How often a replica count changed direction.
    pub reversals: u64,
}

/// Tracking state for one service.
#[derive(Clone, Debug)]
struct ScalingState {
    count: u64,
    /// The direction of the last change.
    direction: i8,
    /// When there were last enough replicas.
    last_sufficient: At,
}

#[derive(Clone, Debug, Default)]
pub(super) struct ScalingTracker {
    pub(super) metrics: ScalingMetrics,
    states: BTreeMap<String, ScalingState>,
}

impl ScalingTracker {
    pub(super) fn on_second(&mut self, at: At, all: &[ScalingSample]) {
        for now in all {
            let new = ScalingState { count: now.desired, direction: 0, last_sufficient: now.since };
            let known = self.states.entry(now.service.clone()).or_insert(new);
            if now.desired != known.count {
                let direction = if now.desired > known.count { 1 } else { -1 };
                self.metrics.reversals +=
                    u64::from(known.direction != 0 && known.direction != direction);
                (known.count, known.direction) = (now.desired, direction);
            }
            // 10% below the policy's target is still enough to serve the load.
            if now.ready * 111 < now.needed * 100 {
                let lacking = at.since(known.last_sufficient.max(now.since));
                self.metrics.longest_shortfall = self.metrics.longest_shortfall.max(Some(lacking));
            } else {
                known.last_sufficient = at;
            }
            if now.risen && at.since(now.since) <= OVERSHOOT_WINDOW && now.needed > 0 {
                let more = now.desired.saturating_sub(now.needed) * 1_000 / now.needed;
                let more = u32::try_from(more).unwrap_or(u32::MAX);
                self.metrics.overshoot = self.metrics.overshoot.max(more);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tracks_shortfall_overshoot_and_reversals() {
        let mut load = ScalingTracker::default();
        let mut sample = |secs, desired, ready| {
            let (service, since) = ("web".to_owned(), At::ZERO + Span::secs(10));
            let now = ScalingSample { service, since, risen: true, needed: 10, desired, ready };
            load.on_second(At::ZERO + Span::secs(secs), &[now]);
            load.metrics
        };
        assert_eq!(sample(11, 2, 2).reversals, 0);
        assert_eq!(sample(14, 12, 2).longest_shortfall, Some(Span::secs(4)));
        let metrics = sample(17, 12, 10);
        assert_eq!(
            (metrics.longest_shortfall, metrics.overshoot, metrics.reversals),
            (Some(Span::secs(4)), 200, 0)
        );
        assert_eq!(sample(500, 11, 11).reversals, 1);
        assert_eq!(sample(501, 30, 11).overshoot, 200, "outside the overshoot window");
    }
}
