//! Admits the rules of Kubernetes' controllers, and removes the Jobs whose time to live has passed.

use membership::time::{Millis, Now, Wall};
use shoal_model::io::command::{CommandError, invalid};
use shoal_model::spec::ServiceSpec;
use shoal_model::spec::controller::Controller;

use crate::commands::drafter::Drafter;
use crate::desired::services::Service;

/// Clients that wait for a Job must get to see its result.
const MIN_TTL: Millis = Millis::from_secs(5);
/// Maximum number of Jobs that one round of housekeeping removes.
const MAX_REMOVALS: usize = 64;

/// # Errors
/// The label is invalid, or the change would repeat finished work.
pub(super) fn check_controller(
    old: Option<&Service>,
    spec: &ServiceSpec,
) -> Result<(), CommandError> {
    let Some(rules) = Controller::parse(&spec.submitted)? else { return Ok(()) };
    if rules.cron.is_none()
        && let Some(old) = old
        && let Some((before, job)) = old.active().zip(old.job.as_ref())
        && before.template != spec.template.of_iteration(job.iteration)
        && !job.ended.tasks.is_empty()
    {
        return Err(invalid(
            "the template of a Job cannot change once a pod has finished: create another Job",
        ));
    }
    Ok(())
}

/// Whether a Job has had no work left for its time to live. One that a restore holds back waits for an operator
/// instead.
fn is_expired(service: &Service, now: Wall) -> bool {
    let Some((spec, job)) = service.active().zip(service.job.as_ref()) else { return false };
    let Some(seconds) = spec.job_rules().and_then(|rules| rules.ttl_seconds) else { return false };
    let finished =
        job.ended.tasks.iter().map(|task| task.status.since).fold(job.started, Wall::max);
    spec.schedule.is_none()
        && service.body.hold.is_none()
        && job.due.is_empty()
        && !job.is_suspended
        && now.since(finished) >= Millis::from_secs(seconds.into()).max(MIN_TTL)
}

impl Drafter<'_> {
    /// Removes the expired Jobs for which this node is the coordinator, the one node that is chosen by hash to decide
    /// for a service. It waits while its records may be outdated.
    pub(crate) fn remove_expired_jobs(&mut self, now: Now) {
        let view = &self.env.view;
        if view.is_shared_in_simulation()
            || self.store.busy()
            || self.peers.may_lack_records(now.at)
        {
            return;
        }
        let wall = self.peers.schedule_time(self.env, now);
        let expired = view.services().iter().filter(|service| {
            is_expired(service, wall) && view.members().coordinator(service.id) == Some(self.env.me)
        });
        for id in Vec::from_iter(expired.map(|service| service.id).take(MAX_REMOVALS)) {
            match self.remove_service(id, now) {
                Ok((records, _)) => self.store.push_own(records),
                Err(error) => {
                    self.env.warn(format!("the expired job {id} was not removed: {error}"))
                }
            }
        }
    }
}
