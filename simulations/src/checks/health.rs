//! When each host and link was impaired. A check consults this history to decide whether a fault excuses a case.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, RangeBounds};

use crate::kernel::time::{At, Span};
use crate::models::links::HostIx;
use crate::world::impairments::Component;
use crate::world::observation::Observation;

/// An impairment may have lasted for this long after its last sample.
const SAMPLE_INTERVAL: Span = Span::secs(1);

#[derive(Debug, Default)]
pub struct Health {
    components: BTreeMap<(HostIx, Component), BTreeSet<At>>,
    links: BTreeMap<(HostIx, HostIx), BTreeSet<At>>,
}

impl Health {
    pub(super) fn observe(&mut self, at: At, observation: &Observation) {
        match observation {
            Observation::Impaired { components, links } => {
                for (host, component) in components {
                    self.record(at, *host, *component);
                }
                for (a, b) in links {
                    self.links.entry((*a, *b)).or_default().insert(at);
                    self.record(at, *a, Component::Network);
                    self.record(at, *b, Component::Network);
                }
            }
            Observation::ProcessStarted { host, .. }
            | Observation::ProcessExited { host }
            | Observation::Overloaded { host, .. } => self.record(at, *host, Component::Process),
            Observation::Engine { host, .. } => self.record(at, *host, Component::Engine),
            _ => {}
        }
    }

    fn record(&mut self, at: At, host: HostIx, component: Component) {
        self.components.entry((host, component)).or_default().insert(at);
    }

    /// Whether none of the host's `components` was impaired during the period.
    pub fn is_calm(
        &self,
        host: HostIx,
        components: &[Component],
        period: impl RangeBounds<At>,
    ) -> bool {
        let mut samples = components.iter().filter_map(|part| self.components.get(&(host, *part)));
        !samples.any(|samples| overlaps(samples, &period))
    }

    pub fn is_link_calm(&self, a: HostIx, b: HostIx, period: impl RangeBounds<At>) -> bool {
        self.links.get(&(a.min(b), a.max(b))).is_none_or(|samples| !overlaps(samples, &period))
    }

    /// Whether both hosts and the link between them were calm.
    pub fn is_pair_calm(
        &self,
        (a, b): (HostIx, HostIx),
        components: &[Component],
        period: impl RangeBounds<At> + Clone,
    ) -> bool {
        self.is_calm(a, components, period.clone())
            && self.is_calm(b, components, period.clone())
            && self.is_link_calm(a, b, period)
    }
}

fn overlaps(samples: &BTreeSet<At>, period: &impl RangeBounds<At>) -> bool {
    let last = samples.range((Bound::Unbounded, period.end_bound())).next_back();
    last.is_some_and(|last| {
        (period.start_bound(), Bound::Unbounded).contains(&(*last + SAMPLE_INTERVAL))
    })
}
