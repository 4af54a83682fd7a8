//! Alerts: tells failures from planned changes, and finds the problems that are announced in other words than the status has.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::NodeId;
use membership::member::{EngineState, MemberState};
use membership::time::{Millis, Now, Wall};
use shoal_model::io::answers::{Availability, MemberInfo};
use shoal_model::io::notifications::{Alert, AlertKey, AlertKind, Urgency};
use shoal_model::io::problem::{Problem, ProblemKind, Subject};
use shoal_model::slot::{Phase, Slot, SlotId, TaskState, TaskStatus};
use shoal_model::spec::{Mode, ServiceSpec};

use crate::desired::derived::PredeployState;
use crate::desired::services::Service;
use crate::desired::writer_terms::WriterTerm;
use crate::node::Node;
use crate::tasks::history::CRASH_LOOP_WINDOW;
use crate::view::occupancy::is_desired;
use crate::volumes::lost_writes::LostWrites;

/// How long a drain explains replicas that are starting, and volumes without a standby.
const DRAIN_WINDOW: Millis = Millis::from_secs(600);
/// How long a new service may pull its image and wait for its migration, its dependencies and its probes.
const FIRST_START_WINDOW: Millis = Millis::from_secs(600);
/// While all replicas run, each crash counts for this long towards the delay of a crash loop's alert.
const CRASH_WEIGHT: Millis = Millis::from_secs(10);
/// An older failover is not reported to a new target.
const DATA_LOSS_WINDOW: Millis = Millis::from_secs(7_200);
/// The first alert of each pair hides the second.
const HIDES: [(AlertKind, AlertKind); 5] = [
    (AlertKind::Host, AlertKind::Engine),
    (AlertKind::ServiceDown, AlertKind::CrashLoop),
    (AlertKind::ServiceDown, AlertKind::ServiceDegraded),
    (AlertKind::CrashLoop, AlertKind::ServiceDown),
    (AlertKind::CrashLoop, AlertKind::ServiceDegraded),
];

impl Node {
    /// Returns the alerts that apply, and the keys of the undecided ones, which do not apply now but have not ended.
    pub(super) fn alerts(&self, now: Now) -> (Vec<Alert>, BTreeSet<AlertKey>) {
        let problems = self.problems(now, |kind| kind.alert().is_some());
        let is_between_crashes = |alert: &Alert| {
            let service = || self.env.view.services().named(&alert.key.subject);
            alert.key.kind == AlertKind::CrashLoop
                && service().is_some_and(|service| self.is_running_again(service, now.wall))
        };
        let alerts = problems.iter().filter_map(Problem::alert);
        let (quiet, alerts): (Vec<_>, Vec<_>) = alerts.partition(is_between_crashes);
        let mut undecided = self.undecided_alerts(&alerts);
        undecided.extend(quiet.into_iter().map(|alert| alert.key));
        (alerts, undecided)
    }

    pub(super) fn unavailable_hosts(&self) -> Vec<Problem> {
        self.members().iter().filter_map(|host| self.host_problem(host)).collect()
    }

    pub(super) fn retrying_jobs(&self, now: Wall) -> Vec<Problem> {
        let services = self.env.view.services().iter();
        services.filter_map(|job| self.retry_problem(job, job.active()?, now)).collect()
    }

    pub(super) fn recent_losses(&self, now: Wall) -> Vec<Problem> {
        self.env.view.writer_terms().iter().filter_map(|term| self.recent_loss(term, now)).collect()
    }

    pub(super) fn volumes_without_standby(&self, now: Now) -> Vec<Problem> {
        let (terms, moving) = (self.replicated_volumes(), self.urgency_of_moves(now));
        // Only the records count here: no standby is ruled out by its own report.
        let unprotected =
            terms.iter().filter(|term| term.is_unprotected(|_| false) && !term.awaits_second_host);
        let problems = unprotected.map(|term| {
            let summary = format!("no standby copy could take over from {}", term.writer);
            Problem::of_volume(ProblemKind::NoStandby, &term.volume, summary).with_urgency(moving)
        });
        problems.collect()
    }

    /// How urgent it is that replicas or copies are missing. Shortly after the start of a drain, that is expected.
    fn urgency_of_moves(&self, now: Now) -> Urgency {
        let is_draining = self.env.view.members().iter().any(|(_, member)| {
            member.settings.availability == Availability::Drain
                && now.at.since(member.since) < DRAIN_WINDOW
        });
        if is_draining { Urgency::Planned } else { Urgency::Transient }
    }

    /// Many programs exit a few times until their database is up, and then run.
    fn is_running_again(&self, service: &Service, now: Wall) -> bool {
        let (running, ended, desired) = self.count(service);
        running > 0
            && running + ended >= desired
            && self.ended_tasks(service.id).all(|(_, task)| now.since(task.since) > CRASH_WEIGHT)
    }

    /// Whether the service is new, and none of its tasks has run or failed yet.
    fn is_first_start(&self, service: &Service, now: Wall) -> bool {
        now.0.abs_diff(service.created.ms) < FIRST_START_WINDOW.0
            && self.reported_tasks(service.id).all(|(_, task)| task.state < TaskState::Running)
    }

    /// A problem has not ended if a worse one hides it, or if the next attempt is still running.
    fn undecided_alerts(&self, alerts: &[Alert]) -> BTreeSet<AlertKey> {
        let view = &self.env.view;
        let jobs = view.services().iter().filter(|job| job.job.is_some() && view.is_executing(job));
        let mut keys =
            BTreeSet::from_iter(jobs.map(|job| AlertKey::new(AlertKind::Job, job.name())));
        for Alert { key, .. } in alerts {
            let hidden = HIDES.iter().filter(|(worse, _)| *worse == key.kind);
            keys.extend(hidden.map(|(_, kind)| AlertKey { kind: *kind, ..key.clone() }));
        }
        keys
    }

    fn host_problem(&self, host: &MemberInfo) -> Option<Problem> {
        let health = host.health.as_ref();
        let (kind, state, reason) = match (host.state, health.map(|health| &health.engine)) {
            (MemberState::Left, _) => return None,
            (MemberState::Down, _) => (ProblemKind::HostUnavailable, "is down", &host.reason),
            (_, Some(EngineState::Unavailable { reason, .. })) => {
                (ProblemKind::EngineUnavailable, "has no container engine", reason)
            }
            (MemberState::Unstable, _) => {
                (ProblemKind::HostUnavailable, "is unstable", &host.reason)
            }
            (MemberState::Alive | MemberState::Draining, _) => return None,
        };
        let urgency = if host.availability == Availability::Drain {
            Urgency::Planned
        } else if health.is_some_and(|health| health.leaving) {
            Urgency::Transient
        } else {
            Urgency::Failure
        };
        let mut text = format!("host {} {state}: {reason}", host.name);
        if let (moved, total @ 1..) = self.count_moved_replicas(host.id) {
            text += &format!("; {moved} of {total} replicas moved to other hosts");
        }
        let problem = Problem::new(kind, Subject::Host(host.name.clone()), text);
        Some(problem.with_instance(host.id.to_string()).with_urgency(urgency))
    }

    /// Returns how many of the replicas that a host last claimed run elsewhere, and how many there are.
    fn count_moved_replicas(&self, host: NodeId) -> (usize, usize) {
        let view = &self.env.view;
        let slots = BTreeSet::from_iter(view.claims().slots_of(host).filter(|slot_id| {
            view.services().active_spec(slot_id.service).is_some_and(|spec| {
                spec.mode == Mode::Replicated && !spec.runs_once() && is_desired(spec, slot_id.slot)
            })
        }));
        let has_moved = |slot_id: &&SlotId| {
            view.claims().on(**slot_id).iter().any(|(owner, claim)| {
                *owner != host && view.members().holds_claims(*owner) && claim.is_running()
            })
        };
        (slots.iter().filter(has_moved).count(), slots.len())
    }

    /// Decides the kind and the urgency of a job that has failed or is delayed, or of a service whose replicas are missing or failing.
    pub(super) fn classify_outage(
        &self,
        service: &Service,
        spec: &ServiceSpec,
        now: Now,
    ) -> (ProblemKind, Urgency) {
        let (moving, now) = (self.urgency_of_moves(now), now.wall);
        if service.job.is_some() {
            let is_waiting = service.ended().failed.is_empty();
            return (
                ProblemKind::Job,
                if is_waiting { Urgency::Transient } else { Urgency::Failure },
            );
        }
        let (running, ended, desired) = self.count(service);
        let has_given_up = self.abandoned_slots(service, spec) > 0;
        if !has_given_up && self.repeated_failure(service, spec, now).is_some() {
            let kind =
                if running == 0 { ProblemKind::CrashLoopDown } else { ProblemKind::CrashLoop };
            return (kind, Urgency::Failure);
        }
        if !has_given_up && running > 0 && running + ended >= desired {
            return (ProblemKind::Recovering, Urgency::Transient);
        }
        let is_placed = self.count_placed(service, spec) + ended >= desired;
        let is_migrating = service.predeploy == Some(PredeployState::Pending);
        // What resolves by itself or was asked for is less urgent than replicas that no host is starting.
        let urgency = if (is_placed || is_migrating) && self.is_first_start(service, now) {
            Urgency::Planned
        } else if has_given_up || !is_placed {
            Urgency::Failure
        } else if running == 0 && (moving == Urgency::Planned || service.is_rolling_out()) {
            Urgency::Interruption
        } else if running == 0 {
            Urgency::Transient
        } else if service.is_rolling_out() {
            Urgency::Planned
        } else {
            moving
        };
        (
            if running == 0 { ProblemKind::ServiceDown } else { ProblemKind::ServiceDegraded },
            urgency,
        )
    }

    /// Counts the slots that a live host is running or starting.
    fn count_placed(&self, service: &Service, spec: &ServiceSpec) -> u64 {
        let view = &self.env.view;
        let placed = view.claims().slots(service.id).filter(|(slot, holders)| {
            is_desired(spec, *slot)
                && holders.iter().any(|(owner, claim)| {
                    view.members().holds_claims(*owner)
                        && claim.phase != Phase::Complete
                        && claim.task.freeze_reason().is_none()
                })
        });
        placed.count() as u64
    }

    /// Finds a task whose slot has recently failed more than once. A reboot fails many slots, but each only once. Failures
    /// are over if a later task of the slot has run until it was stopped, as in a drain.
    fn repeated_failure(
        &self,
        service: &Service,
        spec: &ServiceSpec,
        now: Wall,
    ) -> Option<&TaskStatus> {
        let mut stopped = BTreeMap::<Slot, Wall>::new();
        for (_, task) in self.ended_tasks(service.id) {
            if task.state == TaskState::Shutdown {
                let latest = stopped.entry(task.slot).or_default();
                *latest = task.since.max(*latest);
            }
        }
        // The first failed task that is seen in each slot. Any other one there is a repeated failure.
        let mut first = BTreeMap::<Slot, _>::new();
        self.ended_tasks(service.id).map(|(_, task)| task).find(|task| {
            matches!(task.state, TaskState::Failed | TaskState::Rejected)
                && task.template == spec.template
                && now.since(task.since) <= CRASH_LOOP_WINDOW
                && !service.ended().done.contains(task.slot)
                && stopped.get(&task.slot).is_none_or(|stopped| *stopped <= task.since)
                && *first.entry(task.slot).or_insert(task.id) != task.id
        })
    }

    /// A job without a limit on its attempts never counts as failed.
    fn retry_problem(&self, job: &Service, spec: &ServiceSpec, now: Wall) -> Option<Problem> {
        if job.job.is_none() || !self.env.view.is_executing(job) {
            return None;
        }
        let task = self.repeated_failure(job, spec, now)?;
        let reason = task.error.as_ref().unwrap_or(&task.message);
        let summary = format!("a task of the job keeps failing: {reason}");
        let problem = Problem::of_service(ProblemKind::JobRetrying, job.name(), summary);
        Some(problem.with_urgency(Urgency::Transient))
    }

    /// The writes that a volume lost in its latest failover, if that was recent. `term` is the record of its writer.
    fn recent_loss(&self, term: &WriterTerm, now: Wall) -> Option<Problem> {
        let failover = term.last_failover()?;
        if now.since(Wall(failover.since_ms)) > DATA_LOSS_WINDOW {
            return None;
        }
        let lost = LostWrites::of(&self.env.view, term)?;
        Some(lost.problem().with_instance(failover.epoch.to_string()))
    }
}
