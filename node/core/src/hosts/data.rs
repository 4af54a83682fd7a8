//! Finds the data that would be destroyed if a provisioned host were deleted.

use membership::id::NodeId;
use shoal_model::spec::volumes::is_writable;

use crate::desired::services::Service;
use crate::view::View;
use crate::volumes::idle::last_copies_on;

/// Whether the host has the last copy of a replicated volume, or a local volume that a replica or a job has written.
pub(super) fn has_only_copy(view: &View, host: NodeId) -> bool {
    last_copies_on(view, host).next().is_some()
        || view.services().volume_users().any(|service| has_local_data(view, service, host))
}

/// Like [`has_only_copy`], for a host that is down. A volume whose writer it still is has not failed over.
pub(super) fn has_stranded_data(view: &View, host: NodeId) -> bool {
    has_only_copy(view, host) || view.writer_terms().iter().any(|term| term.writer == host)
}

/// The volumes of a global service belong to their host, and the label `shoal.copies=0` accepts the loss of a volume.
fn has_local_data(view: &View, service: &Service, host: NodeId) -> bool {
    let Some(spec) = service.active().filter(|spec| !spec.mode.is_global()) else { return false };
    let plain = spec.plain_volumes();
    let writes = spec.persistent_volumes().any(|name| {
        plain.contains(&name.as_str())
            && !spec.has_copies_label(name)
            && is_writable(&service.task_template, name)
    });
    let has_run_there = view.claims().slots_of(host).any(|slot_id| slot_id.service == service.id)
        || view.histories().contains_key(&(service.id, host))
        || service
            .job
            .as_ref()
            .is_some_and(|job| job.last_runs.values().any(|run| run.node == host));
    writes && has_run_there
}
