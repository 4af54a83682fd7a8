//! Holds: a restored service that could do harm before its data is back waits until an operator resumes it.
//!
//! A hold never stops a task. It is part of the service's record, so an update that is concurrent with the resume can bring
//! it back.

use membership::id::{CellId, ServiceId};
use membership::record::{Kind, Record};
use membership::time::{Instant, Now, Wall};
use shoal_model::io::command::{CommandError, Outcome, done, not_found};
use shoal_model::settings::Settings;
use shoal_model::slot::short_text;

use crate::commands::admission::{Operation, admit};
use crate::commands::drafter::Drafter;
use crate::desired::service_records::Hold;
use crate::desired::services::{Service, ServiceBody};
use crate::records::json_body;
use crate::view::View;

/// Adds holds to the services among the records of a backup. The records keep their stamps, which order them relative to
/// their rollouts. No member of the new cluster has their old bodies.
pub(super) fn hold_services(records: &mut [Record], wall: Wall) -> Result<(), CommandError> {
    let now = Now { at: Instant::default(), wall };
    let mut view = View::new(None, CellId(0), records.to_vec(), &Settings::lan(), now);
    for record in records.iter_mut().filter(|record| record.key.kind == Kind::Service) {
        let Some(service) = view.services().snapshot(ServiceId(record.key.id)) else { continue };
        let hold =
            match admit(&mut view, Operation::Update(&service), &service.api_spec.parse(), wall) {
                Ok(_) => hold_for_data(&service),
                Err(error) => Some(Hold::Refused(short_text(&error.message))),
            };
        if hold.is_some() {
            record.body = json_body(&ServiceBody { hold, ..service.body.clone() })?;
        }
    }
    Ok(())
}

fn hold_for_data(service: &Service) -> Option<Hold> {
    let spec = service.spec.as_ref().ok()?;
    let plain = spec.plain_volumes();
    let mut empty: Vec<String> =
        spec.persistent_volumes().filter(|name| plain.contains(&name.as_str())).cloned().collect();
    // A task waits for a replicated volume only if a writer was recorded before the backup.
    for (name, group) in service.groups.iter() {
        if group.terms.iter().all(|term| term.volume != *name) {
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

impl Drafter<'_> {
    /// Ends a hold, if there is one. A schedule continues with its next time, and drops those that it has missed.
    pub(super) fn resume_service(&mut self, id: ServiceId, now: Now) -> Outcome {
        let services = self.env.view.services();
        let id =
            services.get(id).and_then(|service| service.origin).map_or(id, |(origin, _)| origin);
        let Some(service) = services.snapshot(id) else {
            return Err(not_found(format!("service {id} not found")));
        };
        let mut body = service.body.clone();
        if body.hold.take().is_none() {
            return Ok((Vec::new(), done()));
        }
        if let Some(since) = body.job.as_mut().and_then(|job| job.scheduled_since_ms.as_mut()) {
            *since = self.peers.schedule_time(self.env, now).0;
        }
        let mut records =
            Vec::from_iter(self.draft(Kind::Service, id.0, json_body(&body)?, now)?);
        if body.gates.is_some() && service.rollout.is_none() && service.fallback.is_none() {
            // A gated spec that is newer than its rollout register would count as an update in progress.
            records.extend(self.draft_noop_update(&service, now)?);
        }
        Ok((records, done()))
    }
}
