//! After healing, every join and split that operators have asked for completes.

use membership::id::ServiceId;
use shoal_model::slot::{Slot, SlotId};
use shoal_model::spec::bundle;
use shoal_model::spec::volume_policy::WITH;

use super::Run;
use super::eligible::parsed;
use crate::checks::Invariant;
use crate::kernel::time::Span;
use crate::models::volumes::mounted;

/// The time for convergence after healing, and for a new standby copy and a move.
const TIMEOUT: Span = Span::secs(450);

/// A running service that has the label.
struct Member {
    id: ServiceId,
    key: String,
    volume: String,
    spec: String,
}

impl Run {
    pub fn require_bundles(&mut self) {
        if self.bundle_members().len() < 2 {
            return;
        }
        self.run_until(TIMEOUT, |run| run.has_lost_bundle() || run.check_bundles().is_ok());
        if self.checks.findings.applies(Invariant::Bundles, !self.has_lost_bundle())
            && let Err(reason) = self.check_bundles()
        {
            self.checks.findings.push(self.world.now, Invariant::Bundles, reason);
        }
    }

    fn bundle_members(&self) -> Vec<Member> {
        let services = self.services().into_iter().filter(|service| service.desired > 0);
        let members = services.filter_map(|service| {
            Some(Member {
                id: service.id,
                key: bundle::label(service.spec.fields())?.to_owned(),
                volume: mounted(&service.spec.fields().task_template).pop()?,
                spec: service.spec.to_string(),
            })
        });
        members.collect()
    }

    fn has_lost_bundle(&self) -> bool {
        self.bundle_members().iter().any(|member| {
            self.waits_for_data(&member.spec, SlotId { service: member.id, slot: Slot::Index(1) })
        })
    }

    /// Checks that the records list two volumes together, with one writer, exactly if their services have the same key.
    fn check_bundles(&self) -> Result<(), String> {
        let members = self.bundle_members();
        let term = |member: &Member| {
            let term = self.writer_term(&member.volume);
            term.ok_or_else(|| format!("{} has no writer", member.volume))
        };
        for one in &members {
            for other in members.iter().filter(|other| other.id != one.id) {
                let (own, theirs) = (term(one)?, term(other)?);
                let is_together = own.bundle.contains(&other.volume) && own.writer == theirs.writer;
                if is_together != (!one.key.is_empty() && one.key == other.key) {
                    let keys = [&one.key, &other.key];
                    return Err(format!("the keys are {keys:?}, with {own:?} and {theirs:?}"));
                }
            }
        }
        Ok(())
    }

    /// The specs of all services that have the same key as this one, which wait for each other's data.
    pub(super) fn specs_bundled_with(&self, spec: &str) -> Vec<String> {
        let spec = if spec.contains(WITH) { parsed(spec) } else { None };
        let key = spec.as_ref().and_then(|spec| bundle::parse(&spec.submitted).ok()?);
        let Some(key) = key else { return Vec::new() };
        let services = self.services().into_iter();
        let bundled = services.filter(|service| bundle::label(service.spec.fields()) == Some(key));
        bundled.map(|service| service.spec.to_string()).collect()
    }
}
