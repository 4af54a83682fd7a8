//! What records say has ended for good, and whether some of them may be missing here.

use membership::id::ServiceId;
use membership::record::{Key, Kind};

use crate::desired::completions::{self, Completions};
use crate::desired::services::Service;
use crate::view::View;

impl View {
    /// What a node has written of ends changed.
    ///
    /// Returns whether the record is about an execution of which this node has not heard: the one that it believes
    /// to be the present one is over.
    pub(crate) fn completions_changed(&mut self, key: &Key) -> bool {
        let body = self.registers.get(key).and_then(Completions::read);
        // A tombstone does not say of which service.
        let about = body.as_ref().map_or_else(|| self.ending(key.id), |body| vec![body.service]);
        for id in about {
            self.services_changed(&[id]);
        }
        body.is_some_and(|body| self.is_ahead(&body))
    }

    /// The service whose ends are written under this id.
    fn ending(&self, id: u128) -> Vec<ServiceId> {
        let ending = self.services.iter().filter(|service| service.has_ends());
        let written = |service: &&Service| completions::ids(service.id).contains(&id);
        ending.filter(written).map(|service| service.id).collect()
    }

    fn is_ahead(&self, body: &Completions) -> bool {
        let job = self.services.get(body.service).filter(|service| service.job.is_some());
        let present = job.and_then(Service::active);
        present.is_some_and(|spec| body.template.executions_after(spec.template) > 0)
    }

    /// Whether some record is about a later execution of a job than the service's own.
    pub(crate) fn misses_an_execution(&self) -> bool {
        let mut bodies = self.registers.live(Kind::Completions);
        bodies.any(|(_, record)| Completions::read(record).is_some_and(|body| self.is_ahead(&body)))
    }
}
