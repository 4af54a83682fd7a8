//! Commands that define and remove cluster-wide shared volumes.

use membership::id::ServiceId;
use membership::time::Now;
use serde_json::Value;
use shoal_model::io::command::{Outcome, conflict, done, invalid, not_found};
use shoal_model::spec::json::name_of;

use crate::commands::drafter::Drafter;
use crate::desired::services::Service;
use crate::desired::volumes::{self, SharedVolumeBody};
use crate::desired::writer_terms::WriterTerm;
use crate::records::json_body;
use crate::volumes::draft_terms;

impl Drafter<'_> {
    pub(crate) fn create_volume(&mut self, spec: Value, now: Now) -> Outcome {
        let name = name_of(&spec).unwrap_or_default().to_owned();
        if name.is_empty() {
            let text = "a shared volume needs a name, which identifies it on every host";
            return Err(invalid(text));
        }
        match volumes::read(self.env.view.registers(), &name) {
            Some(existing) if existing == spec => return Ok((Vec::new(), done())),
            Some(_) => {
                let text = format!(
                    "volume {name} already exists with a different definition: remove it first. That leaves the data on an NFS or CIFS share, but a volume plugin may delete its data"
                );
                return Err(conflict(text));
            }
            None => {}
        }
        let key = volumes::key(&name);
        let record =
            self.draft(key.kind, key.id, json_body(&SharedVolumeBody { v: 1, spec })?, now)?;
        Ok((record.into_iter().collect(), done()))
    }

    /// Removes a shared or a replicated volume. Of the services that mount it, only those in `idle_users` that have no
    /// replicas are tolerated.
    pub(crate) fn remove_volume(
        &mut self,
        name: &str,
        idle_users: &[ServiceId],
        is_move: bool,
        now: Now,
    ) -> Outcome {
        let key = volumes::key(name);
        let term = self.env.view.writer_terms().get(name);
        if volumes::read(self.env.view.registers(), name).is_none() && term.is_none() {
            return Err(not_found(format!("get {name}: no such volume")));
        }
        let is_idle = |service: &Service| {
            idle_users.contains(&service.id)
                && service.active().is_some_and(|spec| spec.replicas == 0)
        };
        let mounts = |service: &&Service| {
            service.task_template.volume_names().any(|mounted| mounted == name)
                || service.bundles.contains_key(name)
        };
        let users =
            self.env.view.services().iter().filter(mounts).filter(|service| !is_idle(service));
        let users = Vec::from_iter(users.map(Service::name));
        if !users.is_empty() {
            let text = format!("remove {name}: volume is in use by services: {}", users.join(", "));
            return Err(conflict(text));
        }
        // A replicated volume has a writer term. That record is marked instead of deleted, so that the hosts remove
        // their copies.
        if let Some(term) = term {
            let removed = [WriterTerm { removed: true, moved: is_move, ..term.clone() }];
            return Ok((draft_terms(self.env, self.peers, self.store, &removed, now)?, done()));
        }
        let record = self.draft(key.kind, key.id, None, now)?;
        Ok((record.into_iter().collect(), done()))
    }
}
