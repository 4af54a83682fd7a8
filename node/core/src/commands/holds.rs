//! Holds: a restored service that could do harm before its data is back waits until an operator resumes it.
//!
//! A hold never stops a task. It is part of the service's record, so an update that is concurrent with the resume can bring
//! it back.
//!
//! A held service gets no new claims, and its schedule does not run.

use std::collections::BTreeSet;

use membership::id::{CellId, ServiceId};
use membership::record::{Kind, Record};
use membership::time::{Instant, Now, Wall};
use shoal_model::io::command::{CommandError, Outcome, done, not_found};
use shoal_model::io::restore::RestorePlan;
use shoal_model::settings::Settings;
use shoal_model::slot::short_text;
use shoal_model::spec::backup::{BackupPolicy, is_directory};
use shoal_model::spec::schema::SubmittedSpec;
use shoal_model::spec::twin::HOLD_LABEL;
use shoal_model::spec::written_data::{self, Storage};

use crate::backups::local_data::LocalData;
use crate::backups::selection::select_volumes;
use crate::commands::admission::{Operation, admit};
use crate::commands::drafter::Drafter;
use crate::commands::member_groups::check_resume;
use crate::desired::service_records::Hold;
use crate::desired::services::{Service, ServiceBody};
use crate::records::json_body;
use crate::view::View;

/// Adds holds to the services among the records of a backup. The records keep their stamps, which order them relative to
/// their rollouts. No member of the new cluster has their old bodies.
pub(super) fn hold_services(records: &mut [Record], wall: Wall) -> Result<(), CommandError> {
    let mut view = view_of(records, wall);
    for record in records.iter_mut().filter(|record| record.key.kind == Kind::Service) {
        let Some(service) = view.services().snapshot(ServiceId(record.key.id)) else { continue };
        let hold = hold_for_spec(&mut view, &service, wall).or_else(|| hold_for_data(&service));
        if hold.is_some() && !service.body.hold.as_ref().is_some_and(Hold::is_restore) {
            record.body = json_body(&ServiceBody { hold, ..service.body.clone() })?;
        }
    }
    Ok(())
}

/// Holds every service among the records of a backup until the volumes are imported, and decides which stay held then.
///
/// # Errors
/// A service's record becomes too large.
pub fn hold_for_restore(
    records: &mut [Record],
    plan: &RestorePlan,
    wall: Wall,
) -> Result<(), CommandError> {
    let mut view = view_of(records, wall);
    // The old backups of a volume stay on the target after its services have opted out.
    let mut covered: BTreeSet<String> =
        view.services().iter().flat_map(|service| covered_volumes(&view, service)).collect();
    covered.extend(LocalData::of_cluster(&view).sources().cloned());
    let saved = &covered & &plan.volumes;
    let lacks_data =
        view.services().iter().any(|service| !volumes_without_backup(service, &saved).is_empty());
    for record in records.iter_mut().filter(|record| record.key.kind == Kind::Service) {
        let Some(service) = view.services().snapshot(ServiceId(record.key.id)) else { continue };
        let empty = volumes_without_backup(&service, &saved);
        // `next` is the reason for which the service still must not start after the import, if there is one.
        let next = if let Some(refused) = hold_for_spec(&mut view, &service, wall) {
            Some(refused)
        } else if let Some(volume) = only_saved_member(&service, &saved) {
            Some(Hold::RestoredMembers(vec![volume]))
        } else if !empty.is_empty() {
            Some(Hold::EmptyVolumes(empty))
        } else if lacks_data && service.schedule().is_some() {
            // It may work on another service's data over the network.
            Some(Hold::Schedule)
        } else if service.job.as_ref().is_some_and(|job| !job.due.is_empty()) {
            Some(Hold::UnfinishedJob)
        } else if plan.keeps_holds {
            Some(Hold::Requested)
        } else {
            service.body.hold.clone().filter(|hold| !hold.is_restore())
        };
        let hold = Some(Hold::Restore { until: plan.until, next: next.map(Box::new) });
        record.body = json_body(&ServiceBody { hold, ..service.body.clone() })?;
    }
    Ok(())
}

/// Decodes records that no running node has loaded, such as those of a backup.
pub(super) fn view_of(records: &[Record], wall: Wall) -> View {
    let now = Now { at: Instant::default(), wall };
    View::new(None, CellId(0), records.to_vec(), &Settings::lan(), now)
}

/// Keeps a restored service from starting if its spec would be refused as an update.
fn hold_for_spec(view: &mut View, service: &Service, wall: Wall) -> Option<Hold> {
    let error = admit(view, Operation::Update(service), &service.api_spec.parse(), wall).err()?;
    Some(Hold::Refused(short_text(&error.message)))
}

/// The local volumes, and the directories that are important enough to be backed up.
fn local_data(service: &Service) -> Vec<String> {
    let Ok(spec) = &service.spec else { return Vec::new() };
    let plain = spec.plain_volumes();
    let policy = BackupPolicy::parse(&service.submitted).unwrap_or_default();
    let mut sources = Vec::new();
    for name in spec.persistent_volumes().filter(|name| plain.contains(&name.as_str())) {
        let volumes = written_data::expand_source(&service.submitted, name, spec.replicas.into());
        sources.extend(if volumes.is_empty() { vec![name.clone()] } else { volumes });
    }
    let mut directories = BTreeSet::from_iter(policy.pinned_sources().cloned());
    directories.retain(|source| is_directory(source));
    for data in written_data::list(&service.submitted) {
        if data.storage == Storage::ProjectDirectory && !policy.excluded.contains(&data.target) {
            directories.insert(data.source);
        }
    }
    sources.extend(directories);
    sources
}

/// The replicated volumes that the service's labels include in backups.
pub(super) fn covered_volumes(view: &View, service: &Service) -> BTreeSet<String> {
    match BackupPolicy::parse(&service.submitted) {
        Ok(policy) if !policy.opts_out() && !policy.skips_volumes => select_volumes(view, service),
        _ => BTreeSet::new(),
    }
}

fn volumes_without_backup(service: &Service, saved: &BTreeSet<String>) -> Vec<String> {
    let names = local_data(service).into_iter().chain(service.bundles.keys().cloned());
    names.filter(|name| !saved.contains(name)).collect()
}

/// The first volume of the member through which a group of several is backed up, if all its volumes have a backup.
fn only_saved_member(service: &Service, saved: &BTreeSet<String>) -> Option<String> {
    let mut members = service.group_members();
    let (first, _) = (members.next()?, members.next()?);
    let volumes = service.volumes_of(first.slot);
    if volumes.iter().all(|volume| saved.contains(volume)) {
        volumes.into_iter().next()
    } else {
        None
    }
}

/// The reason, if any, why a restored service must wait for an operator: it could start with an empty volume, or run
/// work before its data is back.
fn hold_for_data(service: &Service) -> Option<Hold> {
    let mut empty = local_data(service);
    // A task waits for a replicated volume only if a writer was recorded before the backup.
    for (name, bundle) in service.bundles.iter() {
        if bundle.terms.iter().all(|term| term.volume != *name) {
            empty.push(name.clone());
        }
    }
    if !empty.is_empty() {
        Some(Hold::EmptyVolumes(empty))
    } else if service.schedule().is_some() {
        Some(Hold::Schedule)
    } else if service.job.as_ref().is_some_and(|job| !job.due.is_empty()) {
        Some(Hold::UnfinishedJob)
    } else {
        None
    }
}

/// The hold of a service that gets the spec `new`. See [`HOLD_LABEL`].
pub(crate) fn follow_hold_label(old: Option<&Service>, new: &SubmittedSpec) -> Option<Hold> {
    let hold = old.and_then(|old| old.body.hold.clone());
    match (old.and_then(|old| old.submitted.label(HOLD_LABEL)), new.label(HOLD_LABEL)) {
        (before, after) if before == after => hold,
        (_, Some(_)) => hold.or(Some(Hold::Requested)),
        (_, None) => hold.filter(|hold| !matches!(hold, Hold::Requested)),
    }
}

impl Drafter<'_> {
    /// Ends a hold, if there is one. A schedule continues with its next time, and drops those that it has missed.
    pub(super) fn resume_service(&mut self, id: ServiceId, now: Now) -> Outcome {
        let services = self.env.view.services();
        let id =
            services.get(id).and_then(|service| service.origin).map_or(id, |(origin, _)| origin);
        let Some(service) = services.snapshot(id) else {
            return Err(not_found(format!("service {id} not found")));
        };
        check_resume(&self.env.view, &service)?;
        let mut body = service.body.clone();
        body.hold = match body.hold {
            None => return Ok((Vec::new(), done())),
            // The end of the import may leave another reason to wait, which takes a second resume.
            Some(Hold::Restore { next, .. }) => next.map(|next| *next),
            Some(_) => None,
        };
        if let Some(since) = body.job.as_mut().and_then(|job| job.scheduled_since_ms.as_mut()) {
            *since = self.peers.schedule_time(self.env, now).0;
        }
        Ok((self.draft_hold(&service, &body, now)?, done()))
    }

    /// Stores a body that differs from the service's in its hold, its credentials or its default partition policy.
    pub(super) fn draft_hold(
        &mut self,
        service: &Service,
        body: &ServiceBody,
        now: Now,
    ) -> Result<Vec<Record>, CommandError> {
        let mut records =
            Vec::from_iter(self.draft(Kind::Service, service.id.0, json_body(body)?, now)?);
        if service.has_cleared_rollout() {
            records.extend(self.draft_noop_update(service, now)?);
        }
        Ok(records)
    }
}
