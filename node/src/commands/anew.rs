//! Updates that want work done once more which was done for good (`slots::once`).

use membership::record::{Kind, Record};
use membership::time::Now;
use membership::wire;

use crate::commands::refused;
use crate::desired::completions::{self, Completions};
use crate::desired::services::Service;
use crate::io::command::{CommandError, Refused};
use crate::node::Node;
use crate::spec::ServiceSpec;
use crate::view::standing::is_wanted;

impl Node {
    /// An update wants work done anew that had ended under the same template: after another one in between, or in slots that a
    /// smaller replica count had dropped. The records then say so no more.
    ///
    /// # Errors
    /// When peers would refuse a record, in words.
    pub(crate) fn forget_ends(
        &mut self,
        service: &Service,
        parsed: &ServiceSpec,
        now: Now,
    ) -> Result<Vec<Record>, CommandError> {
        let Some(old) = service.spec.as_ref().ok().filter(|_| service.job.is_none()) else {
            return Ok(Vec::new());
        };
        let same = old.template == parsed.template && old.restart.ends_for_good();
        let written =
            self.view.registers().live_within(Kind::Completions, completions::ids(service.id));
        let mut changed = Vec::new();
        for record in written {
            let Some(before) = Completions::read(record) else { continue };
            if before.service != service.id || before.template != parsed.template {
                continue;
            }
            let mut left = before.clone();
            left.retain(|slot| same && is_wanted(old, slot));
            if left != before {
                changed.push((record.key, left));
            }
        }
        let mut records = Vec::new();
        for (key, left) in changed {
            let bytes = (!left.is_empty()).then(|| wire::encode(&left)).transpose();
            let bytes = bytes.map_err(|error| refused(Refused::Invalid, error.to_string()))?;
            records.extend(self.draft(key.kind, key.id, bytes, now)?);
        }
        Ok(records)
    }
}
