//! Outages: hosts that are down, and services that are not running as specified.

use membership::id::NodeId;
use membership::member::{EngineState, MemberState};
use membership::time::{Millis, Now, Wall};
use shoal_model::durations::format_age;
use shoal_model::io::answers::{DesiredState, TaskInfo};
use shoal_model::io::notifications::Urgency;
use shoal_model::io::problem::{Detail, Problem, ProblemKind};
use shoal_model::reason::{Reason, Remark};
use shoal_model::slot::{Phase, Slot, SlotId, TaskState, TaskStatus};
use shoal_model::spec::ServiceSpec;

use crate::desired::derived::Derived;
use crate::desired::services::Service;
use crate::node::Node;
use crate::query::tasks::find_check_output;
use crate::slots::start_order::unmet_dependency;
use crate::view::occupancy::is_desired;

/// Grace period before reporting replicas that are starting without an error while others run.
const STARTUP_GRACE: Millis = Millis::from_secs(60);

const CLEAN_EXIT: &str = "its program exited with code 0, and will be started again. A server must stay in the foreground";

impl Node {
    /// The output of the health check that explains a service's outage.
    pub(super) fn check_output(&self, service: &str) -> Option<Detail> {
        let service = self.env.view.services().named(service)?;
        let began = service.rollout.as_ref().map_or(0, |rollout| rollout.started_ms);
        let output = find_check_output(self.tasks_of(service.id).distinct.iter(), Wall(began));
        output.map(Detail::CheckOutput)
    }

    pub(super) fn service_outages(&self, now: Now) -> Vec<Problem> {
        let mut outages = Vec::new();
        for service in self.env.view.services().iter() {
            let Some(spec) = service.active() else { continue };
            let classify = |summary: String| {
                let (kind, urgency) = self.classify_outage(service, spec, now);
                Problem::of_service(kind, service.name(), summary).with_urgency(urgency)
            };
            outages.extend(match &service.job {
                _ if service.body.hold.is_some() => self.held(service),
                // The failure of a predeploy job that was rolled back affects nothing.
                Some(_) if self.is_abandoned_predeploy(service) => None,
                Some(_) => {
                    self.job_outage(service).or_else(|| self.delayed_job(service)).map(classify)
                }
                None => self.replica_outage(service, spec, now.wall).map(classify),
            });
            outages
                .extend(paused_update(service).or_else(|| self.blocked_update(service, now.wall)));
        }
        outages
    }

    pub(super) fn host_outages(&self, now: Wall) -> Vec<Problem> {
        let outage = |member: shoal_model::io::answers::MemberInfo| {
            let engine = member.health.as_ref().map(|health| &health.engine);
            let has_engine = !matches!(engine, Some(EngineState::Unavailable { .. }));
            let state = match member.state {
                MemberState::Down => "down",
                MemberState::Left => return None,
                // A node reports its own engine in more detail.
                _ if !has_engine && member.is_me => return None,
                _ if !has_engine => "without a container engine",
                MemberState::Unstable => "unstable",
                MemberState::Alive | MemberState::Draining => return None,
            };
            let age = format_age(now.since(member.since));
            let summary = format!("{state} for {age}: {}", member.reason);
            let mut outage = Problem::of_host(ProblemKind::Host, &member.name, summary);
            // The minority side of a partition must not remove the others, so it gets a more cautious warning.
            let members = self.env.view.members();
            if members.is_long_down(member.id, self.env.handled) && members.has_majority() {
                let host = self.env.view.node_reference(member.id);
                let mut remedy = format!("If it is gone for good, run `shoal node rm {host}`");
                if self.env.view.writer_terms().iter().any(|term| term.writer == member.id) {
                    remedy += ", which gives up the volume data that only it has";
                }
                outage.remedy = Some(remedy);
            }
            Some(outage)
        };
        self.members().into_iter().filter_map(outage).collect()
    }

    /// The outage of a service that a restore holds back until an operator resumes it. A derived service, such as a
    /// canary, is covered by the outage of its origin.
    fn held(&self, service: &Service) -> Option<Problem> {
        if service.origin.is_some() {
            return None;
        }
        Some(Problem::of_service(ProblemKind::Held, service.name(), service.describe_hold()?))
    }

    /// Describes the missing or crashing replicas of a service. `None` if all run, or if some run and the others are
    /// starting normally.
    fn replica_outage(&self, service: &Service, spec: &ServiceSpec, now: Wall) -> Option<String> {
        let (running, ended, desired) = self.count(service);
        let abandoned = self.abandoned_slots(service, spec);
        // A slot that has finished is not expected to run, unless it ended in a failure.
        let expected = desired.saturating_sub(ended.saturating_sub(abandoned));
        // While all replicas run, earlier rejections and failures on lost or drained hosts do not predict another crash.
        let may_recur = |host: Option<NodeId>, task: &TaskStatus| {
            let members = self.env.view.members();
            let host = host.unwrap_or(self.env.me);
            let is_up =
                members.holds_claims(host) && members.state(host) != Some(MemberState::Draining);
            running < expected || is_up && task.state != TaskState::Rejected
        };
        let failures =
            self.tasks.repeated_failures_among(&self.env.view, service.id, spec, now, may_recur);
        if running >= expected && failures.is_none() || expected == 0 {
            return None;
        }
        let tasks = self.tasks_of(service.id).distinct;
        let is_waiting = |task: &&TaskInfo| {
            task.desired == DesiredState::Running && task.state() != TaskState::Running
        };
        let waiting = || tasks.iter().filter(is_waiting);
        let blocked = waiting().find(|task| task.status.error.is_some());
        let failed = tasks
            .iter()
            .filter(|task| has_failed(task.state()) && may_recur(task.node, &task.status));
        let failed = failed.max_by_key(|task| task.status.since);
        let failed = if failures.is_some() || abandoned > 0 { failed } else { None };
        // A slot gets no new grace period by losing its host.
        let since = |task: &TaskInfo| {
            if task.node.is_some() { task.status.since } else { service.updated() }
        };
        let slowest = waiting().min_by_key(|task| since(task));
        let is_slow = slowest.is_some_and(|task| now.since(since(task)) > STARTUP_GRACE);
        if running > 0 && blocked.is_none() && failed.is_none() && !is_slow {
            return None;
        }
        let mut text = format!("{running} of {expected} replicas running");
        if abandoned > 0 {
            text += &format!(", {abandoned} failed and will not be restarted");
        } else if let Some(failures) = failures {
            text += &format!(", crash loop ({failures} recent failures)");
        }
        text.extend(blocked.or(failed).or(slowest).map(|task| self.cause(task)));
        Some(text)
    }

    /// Counts the slots whose last task failed and whose restart policy allows no other.
    pub(super) fn abandoned_slots(&self, service: &Service, spec: &ServiceSpec) -> u64 {
        let is_abandoned = |slot: &Slot| {
            let claims = self.env.view.claims().on(SlotId { service: service.id, slot: *slot });
            let mut live =
                claims.iter().filter(|(node, _)| self.env.view.members().holds_claims(*node));
            live.any(|(_, claim)| claim.phase == Phase::Complete && has_failed(claim.task.state))
        };
        let claimed = self.env.view.claims().slots(service.id).map(|(slot, _)| slot);
        claimed.filter(|slot| is_desired(spec, *slot)).filter(is_abandoned).count() as u64
    }

    /// An update that cannot proceed. The old tasks keep running, but a failed one cannot be replaced.
    fn blocked_update(&self, service: &Service, now: Wall) -> Option<Problem> {
        let claims =
            self.env.view.claims().slots(service.id).flat_map(|(_, holders)| holders.iter());
        let live = claims.filter(|(node, _)| self.env.view.members().holds_claims(*node));
        let mut errors = live.filter_map(|(_, claim)| claim.task.error.as_ref());
        let is_slow = service
            .rollout
            .as_ref()
            .is_some_and(|rollout| now.since(Wall(rollout.started_ms)) > STARTUP_GRACE);
        let reason = errors.find(|error| match error {
            Reason::Remark(
                Remark::UpdateLacksCapacity
                | Remark::UpdateLacksHost
                | Remark::UpdateLacksDependency,
            ) => true,
            Reason::Remark(Remark::UnreadyReplacement { .. } | Remark::UpdateFailing) => is_slow,
            _ => false,
        })?;
        Some(stuck_update(&reason.to_string(), service))
    }

    /// Whether `job` is the predeploy job of an update that its service no longer waits for.
    fn is_abandoned_predeploy(&self, job: &Service) -> bool {
        job.origin
            .filter(|(_, kind)| *kind == Derived::Predeploy)
            .and_then(|(id, _)| self.env.view.services().get(id))
            .is_some_and(|origin| origin.predeploy.is_none())
    }

    fn job_outage(&self, service: &Service) -> Option<String> {
        let count = Some(service.ended().failed.len()).filter(|count| *count > 0)?;
        let tasks = self.tasks_of(service.id).distinct;
        let failed = tasks.iter().filter(|task| has_failed(task.state()));
        let latest = failed.max_by_key(|task| (task.status.error.is_some(), task.status.since));
        let cause = latest.map(|task| self.cause(task)).unwrap_or_default();
        Some(format!("{count} of the job's tasks failed{cause}"))
    }

    /// A job that waits for another service, keeps failing, or has lasted beyond the next tick.
    fn delayed_job(&self, service: &Service) -> Option<String> {
        if !self.env.view.is_executing(service) {
            return None;
        }
        let waits =
            unmet_dependency(&self.env.view, service).filter(|_| self.count(service).0 == 0);
        let text =
            waits.map(|wait| wait.to_string()).or_else(|| service.schedule()?.describe_skip());
        text.or_else(|| self.describe_retries(service))
    }

    /// A scheduled job that keeps failing. Tasks of the previous execution count, because a tick replaces a failing one.
    fn describe_retries(&self, service: &Service) -> Option<String> {
        let iteration = service.schedule()?.execution.iteration;
        let mut tasks = self.tasks_of(service.id).distinct;
        tasks.retain(|task| {
            (has_failed(task.state()) || task.state() == TaskState::Complete)
                && task.iteration >= iteration.checked_sub(1)
        });
        tasks.sort_by_key(|task| task.status.since);
        let [.., before, last] = tasks.as_slice() else { return None };
        (has_failed(before.state()) && has_failed(last.state()))
            .then(|| format!("the job keeps failing{}", self.cause(last)))
    }

    /// The task's error or state, as a clause that begins with `; ` and is appended to a summary.
    fn cause(&self, task: &TaskInfo) -> String {
        let reason = match &task.status.error {
            Some(error) => error.to_string(),
            None if task.state() == TaskState::Complete => CLEAN_EXIT.to_owned(),
            None => task.status.message.to_string(),
        };
        match task.node {
            Some(node) => format!("; on {}: {reason}", self.env.view.node_name(node)),
            None => format!("; {reason}"),
        }
    }
}

fn has_failed(state: TaskState) -> bool {
    matches!(state, TaskState::Failed | TaskState::Rejected)
}

fn paused_update(service: &Service) -> Option<Problem> {
    let status = service.rollout.as_ref()?.status();
    status.state.ends_with("paused").then(|| stuck_update(&status.message, service))
}

fn stuck_update(reason: &str, service: &Service) -> Problem {
    let name = service.name();
    let urgency = if service.is_rolling_out() { Urgency::Planned } else { Urgency::Failure };
    Problem::of_service(ProblemKind::UpdatePaused, name, reason)
        .with_remedy(format!("Deploy a corrected spec, or run `shoal service rollback {name}`"))
        .with_urgency(urgency)
}
