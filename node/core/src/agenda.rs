//! Schedules services for reconciliation, either in the next pass or at a per-service deadline.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::ServiceId;
use membership::time::Instant;

#[derive(Debug, Default)]
pub(crate) struct Agenda {
    dirty: BTreeSet<ServiceId>,
    deadlines: ServiceDeadlines,
    /// Services that have a record to write once the pending writes are complete.
    awaiting_store: BTreeSet<ServiceId>,
}

impl Agenda {
    /// Marks services for the next pass.
    pub(crate) fn mark_dirty(&mut self, services: impl IntoIterator<Item = ServiceId>) {
        self.dirty.extend(services);
    }

    /// Schedules a service for `at`, unless it is already scheduled earlier. Only the earliest deadline is kept, so
    /// each pass must repeat this call for as long as it waits.
    pub(crate) fn at(&mut self, service: ServiceId, at: Instant) {
        self.deadlines.schedule(service, at);
    }

    /// Schedules a service for the time when no write is pending. A slow or full disk can take minutes.
    pub(crate) fn after_writes(&mut self, service: ServiceId) {
        self.awaiting_store.insert(service);
    }

    pub(crate) fn on_store_idle(&mut self) {
        self.dirty.append(&mut self.awaiting_store);
    }

    pub(crate) fn forget(&mut self, service: ServiceId) {
        self.deadlines.forget(service);
    }

    /// Moves the services that are due at `at` into the next pass.
    pub(crate) fn advance(&mut self, at: Instant) {
        self.dirty.extend(self.deadlines.take_due(at));
    }

    pub(crate) fn needs_pass(&self) -> bool {
        !self.dirty.is_empty()
    }

    pub(crate) fn take_dirty(&mut self) -> BTreeSet<ServiceId> {
        std::mem::take(&mut self.dirty)
    }

    pub(crate) fn next_wake(&self) -> Option<Instant> {
        self.deadlines.next()
    }
}

/// At most one deadline per service.
#[derive(Clone, Debug, Default)]
pub(crate) struct ServiceDeadlines {
    times: BTreeMap<ServiceId, Instant>,
    order: BTreeSet<(Instant, ServiceId)>,
}

impl ServiceDeadlines {
    /// Sets the deadline of a service, unless it already has an earlier one.
    pub(crate) fn schedule(&mut self, id: ServiceId, at: Instant) {
        if self.times.get(&id).is_none_or(|set| at < *set) {
            self.forget(id);
            self.times.insert(id, at);
            self.order.insert((at, id));
        }
    }

    pub(crate) fn forget(&mut self, id: ServiceId) {
        if let Some(at) = self.times.remove(&id) {
            self.order.remove(&(at, id));
        }
    }

    /// Removes and returns the services that are due, earliest first.
    pub(crate) fn take_due(&mut self, at: Instant) -> Vec<ServiceId> {
        let mut due = Vec::new();
        while let Some((_, id)) = self.order.first().copied().filter(|(when, _)| *when <= at) {
            self.forget(id);
            due.push(id);
        }
        due
    }

    pub(crate) fn next(&self) -> Option<Instant> {
        debug_assert_eq!(
            self.times.len(),
            self.order.len(),
            "the two indexes of the deadlines differ"
        );
        self.order.first().map(|(at, _)| *at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_service_is_due_once_at_its_earliest_deadline() {
        let mut agenda = ServiceDeadlines::default();
        for (id, at) in [(1, 30), (2, 20), (1, 10), (1, 40), (3, 50)] {
            agenda.schedule(ServiceId(id), Instant(at));
        }
        agenda.forget(ServiceId(3));
        assert_eq!(agenda.next(), Some(Instant(10)));
        assert_eq!(agenda.take_due(Instant(20)), [ServiceId(1), ServiceId(2)]);
        assert_eq!(agenda.next(), None);
    }
}
