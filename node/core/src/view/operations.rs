//! Which services a client's operation concerns, and what must wait for a restore.
//!
//! A restore replaces volumes one by one, so its services' data is inconsistent until it has finished. Its client stops the
//! replicated services, but cannot stop a schedule or another client.

use std::collections::BTreeMap;

use membership::time::Wall;
use shoal_model::io::operations::{Operation, OperationRecord};

use crate::desired::operations::read_operations;
use crate::desired::services::Service;
use crate::view::View;

/// The stack or volume that a restore replaces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RestoreScope<'a> {
    Stack(&'a str),
    /// The volume, and possibly others of its bundle.
    Volume(&'a str),
}

impl<'a> RestoreScope<'a> {
    /// `None` unless the operation restores a stack or a volume.
    pub(crate) fn of(operation: &'a Operation) -> Option<Self> {
        let after = |prefix: String| operation.name.strip_prefix(&prefix);
        let stack = after(Operation::stack_restore_name("")).map(Self::Stack);
        stack.or_else(|| after(Operation::restore_name("")).map(Self::Volume))
    }
}

/// Whether the service mounts the volume, or another one of its bundle.
fn depends_on(service: &Service, volume: &str) -> bool {
    service.task_template.volume_names().any(|name| name == volume)
        || service.bundles.values().any(|bundle| bundle.volumes.iter().any(|name| name == volume))
}

/// Whether the operation works on the service's stack or on its data.
pub(crate) fn concerns(operation: &Operation, service: &Service) -> bool {
    let (stack, subject) = (service.submitted.stack(), operation.subject.as_str());
    match RestoreScope::of(operation) {
        Some(RestoreScope::Stack(name)) => stack == Some(name),
        Some(RestoreScope::Volume(name)) => {
            depends_on(service, name) || depends_on(service, subject)
        }
        None => stack == Some(subject) || depends_on(service, subject),
    }
}

impl View {
    /// The services that the operation has stopped, and that nobody has started or removed since.
    pub(crate) fn still_stopped(&self, operation: &Operation) -> BTreeMap<String, u64> {
        let services = self.services().iter();
        let idle =
            services.filter(|service| service.active().is_some_and(|spec| spec.replicas == 0));
        idle.filter_map(|service| operation.stopped.get_key_value(service.name()))
            .map(|(name, count)| (name.clone(), *count))
            .collect()
    }

    /// Whether the record is of a restore that keeps its services from running. An operator who starts all services that an
    /// unfinished restore has stopped accepts the data as it is.
    pub(crate) fn is_suspending(&self, record: &OperationRecord, wall: Wall) -> bool {
        let operation = &record.operation;
        // A service that was removed would start on that data when it is deployed again.
        let is_removed =
            |name: &String| self.services().iter().all(|service| service.name() != name);
        RestoreScope::of(operation).is_some()
            && (record.is_running(wall)
                || operation.stopped.is_empty()
                || operation.stopped.keys().all(is_removed)
                || !self.still_stopped(operation).is_empty())
    }

    /// Whether a restore postpones the scheduled runs of the job.
    pub(crate) fn awaits_restore(&self, job: &Service, wall: Wall) -> bool {
        read_operations(self.registers())
            .iter()
            .any(|record| concerns(&record.operation, job) && self.is_suspending(record, wall))
    }

    /// The names of the jobs whose scheduled runs this operation postpones.
    pub(crate) fn list_postponed_jobs(&self, record: &OperationRecord, wall: Wall) -> Vec<&str> {
        if !self.is_suspending(record, wall) {
            return Vec::new();
        }
        let scheduled = self.services().index().scheduled.iter();
        let jobs = scheduled.filter_map(|id| self.services().get(*id));
        jobs.filter(|job| concerns(&record.operation, job)).map(|job| job.name()).collect()
    }

    /// The restores whose data a release of the stack could start its services on.
    pub(crate) fn list_restores_of(&self, stack: &str, wall: Wall) -> Vec<OperationRecord> {
        let mut records = read_operations(self.registers());
        records.retain(|record| {
            RestoreScope::of(&record.operation) == Some(RestoreScope::Stack(stack))
                || self.is_suspending(record, wall) && self.concerns_stack(&record.operation, stack)
        });
        records
    }

    /// Whether the operation restores the stack, a volume that the stack has left behind, or [`concerns`] one of its services.
    pub(crate) fn concerns_stack(&self, operation: &Operation, stack: &str) -> bool {
        let is_left_behind = |volume: &str| {
            volume.strip_prefix(stack).is_some_and(|rest| rest.starts_with('_'))
                && !self.services().iter().any(|service| depends_on(service, volume))
        };
        let is_restored = match RestoreScope::of(operation) {
            Some(RestoreScope::Stack(name)) => name == stack,
            Some(RestoreScope::Volume(name)) => is_left_behind(name),
            None => false,
        };
        is_restored
            || self.services().iter().any(|service| {
                service.submitted.stack() == Some(stack) && concerns(operation, service)
            })
    }
}
