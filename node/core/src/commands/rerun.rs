//! Clears completion records when an update reruns finished one-shot tasks (`slots::once`).

use membership::record::{Kind, Record};
use membership::time::Now;
use membership::wire;
use shoal_model::io::command::{CommandError, invalid};
use shoal_model::spec::ServiceSpec;

use crate::commands::drafter::Drafter;
use crate::desired::completions::{self, Completions};
use crate::desired::services::Service;
use crate::view::occupancy::is_desired;

impl Drafter<'_> {
    /// Clears the completions recorded under the new spec's template for slots that must run again: either another
    /// template was in use in between, or a lower replica count had removed the slots.
    ///
    /// # Errors
    /// Fails if a record would be rejected by peers.
    pub(crate) fn clear_completions(
        &mut self,
        service: &Service,
        parsed: &ServiceSpec,
        now: Now,
    ) -> Result<Vec<Record>, CommandError> {
        let Some(old) = service.spec.as_ref().ok().filter(|_| service.job.is_none()) else {
            return Ok(Vec::new());
        };
        let same = old.template == parsed.template && old.restart.can_finish();
        let written =
            self.env.view.registers().live_within(Kind::Completions, completions::ids(service.id));
        let mut changed = Vec::new();
        for record in written {
            let Some(before) = Completions::read(record) else { continue };
            if before.service != service.id || before.template != parsed.template {
                continue;
            }
            let mut remaining = before.clone();
            remaining.retain(|slot| same && is_desired(old, slot));
            if remaining != before {
                changed.push((record.key, remaining));
            }
        }
        let mut records = Vec::new();
        for (key, remaining) in changed {
            let bytes = (!remaining.is_empty()).then(|| wire::encode(&remaining)).transpose();
            let bytes = bytes.map_err(|error| invalid(error.to_string()))?;
            records.extend(self.draft(key.kind, key.id, bytes, now)?);
        }
        Ok(records)
    }
}
