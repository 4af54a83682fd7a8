//! Whether one more task fits this host: its reservations, its ports, and how many of a service one host may run.

use std::collections::BTreeSet;

use membership::member::Resources;
use placement::generic::{Stock, declared};

use crate::desired::services::Service;
use crate::node::Node;
use crate::slot::Place;
use crate::spec::ServiceSpec;

impl Node {
    /// This node's own last word, on its exact load beside this place: what it claimed a moment ago is in it,
    /// whatever the view has heard, and so is what is still being stopped.
    pub(crate) fn has_room(&self, place: Place, spec: &ServiceSpec, each: Resources) -> bool {
        let stopping = self.tasks.stopping().values().map(|task| task.place);
        let others = self.occupied().chain(stopping);
        self.fits_beside(others.filter(|other| *other != place).collect(), place, spec, each)
    }

    /// The same, once what is being stopped is gone.
    pub(crate) fn will_have_room(&self, place: Place, spec: &ServiceSpec, each: Resources) -> bool {
        let others = self.occupied().filter(|other| *other != place);
        self.fits_beside(others.collect(), place, spec, each)
    }

    fn fits_beside(
        &self,
        others: BTreeSet<Place>,
        place: Place,
        spec: &ServiceSpec,
        each: Resources,
    ) -> bool {
        let reserved = self.reserved_by(others.iter().copied());
        let capacity = self.peers.profile().capacity;
        let fits = |capacity: u64, reserved: u64, each: u64| {
            capacity == 0 || each == 0 || reserved.saturating_add(each) <= capacity
        };
        let ports = |spec: &ServiceSpec| -> Vec<_> {
            let published = spec.host_ports.iter().filter(|port| port.published != 0);
            published.map(|port| (port.protocol, port.published)).collect()
        };
        let wanted = ports(spec);
        let port_taken = !wanted.is_empty()
            && others.iter().any(|other| {
                let service = self.view.services().get(other.service);
                let taken = service.and_then(Service::active).map(ports).unwrap_or_default();
                taken.iter().any(|port| wanted.contains(port))
            });
        let most = usize::try_from(spec.max_per_node).unwrap_or(usize::MAX);
        let same = others.iter().filter(|other| other.service == place.service).count();
        let crowded = most > 0 && same >= most;
        fits(capacity.cpu_milli, reserved.cpu_milli, each.cpu_milli)
            && fits(capacity.memory_bytes, reserved.memory_bytes, each.memory_bytes)
            && !port_taken
            && !crowded
            && self.has_generic(&others, spec)
    }

    fn has_generic(&self, others: &BTreeSet<Place>, spec: &ServiceSpec) -> bool {
        spec.generic.iter().all(|(kind, wanted)| {
            let reserves = |other: &Place| {
                self.view.services().get(other.service)?.active()?.generic.get(kind).copied()
            };
            let all = others.iter().filter_map(reserves).fold(*wanted, u64::saturating_add);
            all <= Stock::of(declared(&self.peers.profile().labels), kind).count()
        })
    }
}
