//! Says in the plan, and again in the last lines of a command, where a release lets more clients reach a service.

use shoal_model::spec::routes::protection;
use shoal_model::spec::schema::SubmittedSpec;
use shoal_release::Verdict;

use super::driver::Finished;
use super::plan::{Plan, Purpose};
use crate::escape;
use crate::exit::{Failure, Outcome};
use crate::output::note;

/// Warnings, each after the name of its service.
pub(super) struct WiderAccess(Vec<(String, String)>);

impl WiderAccess {
    /// A service that a deploy adds is compared with the one whose port it takes. Any other is expected to bring its ports.
    pub(super) fn of(plan: &Plan) -> Self {
        let stored = |name: &str| SubmittedSpec::of(plan.cluster.spec_of(name));
        let mut all = Vec::new();
        for (service, change) in plan.changed() {
            let next = service.fields();
            let warnings = if change.version.is_some() {
                protection::describe_lost(&stored(&service.name), &next)
            } else {
                let mut removed = plan.removals.iter().map(|name| stored(name));
                match removed.find(|old| shoal_compose::data::share_port(old, &next)) {
                    Some(predecessor) => protection::describe_lost(&predecessor, &next),
                    None if plan.purpose == Purpose::Rollback => {
                        protection::describe_opened_ports(&stored(&service.name), &next)
                    }
                    None => Vec::new(),
                }
            };
            all.extend(warnings.into_iter().map(|warning| (service.name.clone(), warning)));
        }
        Self(all)
    }

    pub(super) fn add_to(&self, plan: &mut Plan) {
        for change in &mut plan.changes.services {
            let own = self.0.iter().filter(|(name, _)| *name == change.name);
            change.warnings.extend(own.map(|(_, warning)| warning.clone()));
        }
    }

    /// Leaves out the services that are known not to have their new spec.
    pub(super) fn narrow_to(&mut self, finished: &Result<Finished, Failure>) {
        if let Ok(Finished { verdict: Verdict::Failed(failure), .. }) = finished {
            let unchanged = [&failure.went_back, &failure.not_deployed];
            self.0.retain(|(name, _)| !unchanged.iter().any(|names| names.contains(name)));
        }
    }

    /// Adds the warnings to the end of a command's output.
    pub(super) fn conclude(self, mut outcome: Outcome) -> Outcome {
        let verb = if outcome.is_ok() { "is" } else { "may be" };
        for (name, warning) in self.0 {
            let line = escape::line(&format!(
                "warning: access to {name} {verb} wider than before: {warning}"
            ));
            match outcome {
                Ok(()) => note(line),
                Err(failure) => outcome = Err(failure.with_state(line)),
            }
        }
        outcome
    }
}
