//! Waits for a service to converge, using the docker CLI's rule and polling five times per second.
//!
//! A service has converged when every desired slot has a running task with the current template, and this has held for
//! `--update-monitor` (or one second if that is unset). Tasks on nodes that are down do not count.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use shoal_model::spec::{Mode, scale, schedule};
use shoal_release::CRASH_LOOP_LIMIT;

use super::display::ProgressDisplay;
use super::flags::WaitFlags;
use crate::client::{Client, filters};
use crate::exit::{Code, Failure, Outcome};
use crate::interrupt;
use crate::json::{items, service_name, service_spec, text};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const DEFAULT_STABLE_TIME: Duration = Duration::from_secs(1);

/// A service's progress towards its desired state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Progress {
    pub(super) desired: usize,
    /// For a job, the number of completed slots.
    pub(super) running: usize,
    /// For a job, the number of slots that failed and will not be retried.
    pub(super) failed: usize,
    job: bool,
    /// The reasons why tasks are not running, with the number of tasks for each.
    pub(super) reasons: BTreeMap<String, usize>,
}

impl Progress {
    /// Returns the word for the counted state.
    pub(super) fn counted_state(&self) -> &'static str {
        if self.job { "done" } else { "running" }
    }

    fn has_converged(&self, global: bool) -> bool {
        // A global service without tasks has not been scheduled yet.
        self.running == self.desired && !(global && self.desired == 0)
    }
}

/// The requested operation, which determines whether a rollback is a failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Operation<'a> {
    /// A create, scale or update. Holds the service before the change, so that an earlier rollback is ignored.
    Change(&'a Value),
    Rollback,
}

impl Operation<'_> {
    /// Whether the status shows that this operation failed and is being, or has been, rolled back. A fast rollback can
    /// complete between two polls.
    fn failed(self, status: &Value) -> bool {
        let is_rollback = matches!(
            status["State"].as_str(),
            Some("rollback_started" | "rollback_paused" | "rollback_completed")
        );
        match self {
            Self::Change(before) => {
                is_rollback && before["UpdateStatus"]["StartedAt"] != status["StartedAt"]
            }
            Self::Rollback => false,
        }
    }

    /// Whether the operation runs a job now. A scheduled job runs only if it is forced to.
    fn runs_job(self, service: &Value) -> bool {
        let forced = |service: &Value| service_spec(service).task_template.force_update;
        service_spec(service).label(schedule::LABEL).unwrap_or_default().trim().is_empty()
            || matches!(self, Self::Change(before) if !before.is_null() && forced(service) > forced(before))
    }
}

/// Waits for convergence according to `flags`. `before` is the service before the change, or null for a new service.
pub(crate) async fn wait(
    client: &Client,
    id: &str,
    name: &str,
    before: &Value,
    flags: &WaitFlags,
) -> Outcome {
    wait_for(client, id, name, flags, Operation::Change(before)).await
}

/// Like [`wait`], but for a requested rollback, whose completion is a success.
pub(crate) async fn wait_for_rollback(
    client: &Client,
    id: &str,
    name: &str,
    flags: &WaitFlags,
) -> Outcome {
    wait_for(client, id, name, flags, Operation::Rollback).await
}

async fn wait_for(
    client: &Client,
    id: &str,
    name: &str,
    flags: &WaitFlags,
    operation: Operation<'_>,
) -> Outcome {
    if flags.detach {
        return Ok(());
    }
    let limit = async {
        match flags.timeout {
            Some(limit) => tokio::time::sleep(limit).await,
            None => std::future::pending().await,
        }
    };
    let display = ProgressDisplay::new(name, flags.quiet);
    let result = tokio::select! {
        biased;
        () = interrupt::received() => Err(Failure::not_converged(format!("stopped waiting; the change to {name} is stored and continues in the background. See `shoal service ps {name}`"))),
        done = watch(client, id, &display, operation) => done.map_err(|failure| match failure.code {
            Code::NotConverged => failure,
            _ => failure.with_state(format!("The change to {name} is stored, and continues if the service still exists. See `shoal service ps {name}`")),
        }),
        () = limit => Err(Failure::not_converged(format!("timed out waiting for {name} to converge; the change is stored and continues in the background. See `shoal service ps {name}`"),
        )),
    };
    display.finish();
    result
}

async fn watch(
    client: &Client,
    id: &str,
    display: &ProgressDisplay,
    operation: Operation<'_>,
) -> Outcome {
    let mut since: Option<Instant> = None;
    // The reason for the failure, if the update is rolled back while we wait.
    let mut failed: Option<String> = None;
    let (started, mut crashes) = (Instant::now(), BTreeSet::new());
    loop {
        let service = client.get(&format!("/services/{id}")).await?;
        let tasks = client
            .get(&format!(
                "/tasks?{}",
                filters(&json!({ "service": [id], "_up-to-date": ["true"] }))
            ))
            .await?;
        let nodes = client.get("/nodes").await?;
        let global = service_spec(&service).mode.kind() == Mode::Global;
        if !service["JobStatus"].is_null() {
            if !operation.runs_job(&service) {
                return Ok(());
            }
            let progress = job_progress(&service, &tasks);
            display.show(&progress, None);
            match progress {
                Progress { desired, running, .. } if desired == running => return Ok(()),
                Progress { desired, running, failed: lost, .. } if desired == running + lost => {
                    return Err(Failure::not_converged(format!(
                        "{running} of {desired} slots completed; {lost} failed and exhausted the restart policy"
                    )));
                }
                _ => tokio::time::sleep(POLL_INTERVAL).await,
            }
            continue;
        }
        let mut progress = progress(&service, &tasks, &nodes);
        let update = text(&service["UpdateStatus"]["State"]);
        // An update is about to wake a sleeping service.
        let is_autoscaled = service_spec(&service).label(scale::SCALE_LABEL).is_some();
        let is_waking = is_autoscaled && update == "updating" && progress.desired == 0;
        let converged = progress.has_converged(global) && !is_waking;
        let message = text(&service["UpdateStatus"]["Message"]);
        match update {
            "paused" => {
                let name = service_name(&service);
                return Err(Failure::not_converged(format!("service update paused: {message}")).with_state(format!("The new spec stays. Correct it with another update, or undo it with `shoal service rollback {name}`")));
            }
            "rollback_paused" => {
                return Err(Failure::not_converged(format!("service update paused: {message}")));
            }
            _ if failed.is_none() && operation.failed(&service["UpdateStatus"]) => {
                display.print_line(&format!("rolling back: {message}"));
                failed = Some(message.to_owned());
            }
            "updating" if message.contains(shoal_core::AWAITS_PROMOTION) => {
                display.print_line(message);
                return Ok(());
            }
            "updating" if progress.running == 0 && progress.reasons.is_empty() => {
                progress.reasons.insert(message.to_owned(), progress.desired);
            }
            _ => {}
        }
        // A rollback that has completed does not pause if its tasks fail later.
        let failures = items(&tasks).filter(|task| task["Status"]["State"] == "failed");
        let known = crashes.len();
        crashes.extend(failures.map(|task| text(&task["ID"]).to_owned()));
        if matches!(operation, Operation::Rollback)
            && started.elapsed() > Duration::from_millis(CRASH_LOOP_LIMIT.0)
            && crashes.len() > known.max(2)
        {
            return Err(Failure::not_converged("the tasks of the earlier version keep exiting"));
        }
        // A new service has no update that could pause.
        if let Some(reason) =
            progress.reasons.keys().find(|reason| reason.ends_with(shoal_core::PREDEPLOY_RETRY))
        {
            return Err(Failure::not_converged(reason.clone()));
        }
        let stable = stable_time(&service);
        let remaining = match (converged, since) {
            (false, _) => {
                since = None;
                None
            }
            (true, None) => {
                since = Some(Instant::now());
                Some(stable)
            }
            (true, Some(then)) => Some(stable.saturating_sub(then.elapsed())),
        };
        display.show(&progress, remaining);
        if remaining == Some(Duration::ZERO) {
            return match failed {
                None => Ok(()),
                Some(reason) => Err(Failure::not_converged(format!(
                    "the update failed and was rolled back: {reason}"
                ))),
            };
        }
        tokio::time::sleep(
            remaining.map_or(POLL_INTERVAL, |remaining| remaining.min(POLL_INTERVAL)),
        )
        .await;
    }
}

fn stable_time(service: &Value) -> Duration {
    service_spec(service)
        .update_config
        .and_then(|config| u64::try_from(config.monitor).ok())
        .filter(|nanos| *nanos > 0)
        .map_or(DEFAULT_STABLE_TIME, Duration::from_nanos)
}

/// Returns the position of a task state in Swarm's state order.
fn rank(state: &str) -> u8 {
    const ORDER: [&str; 15] = [
        "new",
        "allocated",
        "pending",
        "assigned",
        "accepted",
        "preparing",
        "ready",
        "starting",
        "running",
        "complete",
        "shutdown",
        "failed",
        "rejected",
        "remove",
        "orphaned",
    ];
    let at = ORDER.iter().position(|known| *known == state).unwrap_or(ORDER.len());
    u8::try_from(at).unwrap_or(u8::MAX)
}

fn progress(service: &Value, tasks: &Value, nodes: &Value) -> Progress {
    let down: BTreeSet<&str> = items(nodes)
        .filter(|node| node["Status"]["State"] == "down")
        .map(|node| text(&node["ID"]))
        .collect();
    let mode = service_spec(service).mode;
    let global = mode.kind() == Mode::Global;
    // Pick each slot's current task: lowest desired state first, then lowest observed state.
    let mut slots: BTreeMap<String, ((u8, u8), &Value)> = BTreeMap::new();
    for task in items(tasks) {
        if down.contains(text(&task["NodeID"])) {
            continue;
        }
        let slot = if global { text(&task["NodeID"]).to_owned() } else { task["Slot"].to_string() };
        let order = (rank(text(&task["DesiredState"])), rank(text(&task["Status"]["State"])));
        match slots.get(&slot) {
            Some((kept, _)) if *kept <= order => {}
            _ => {
                slots.insert(slot, (order, task));
            }
        }
    }
    let running_rank = rank("running");
    slots.retain(|_, ((desired, _), _)| *desired <= running_rank);
    let mut out = Progress {
        desired: if global {
            slots.len()
        } else {
            let replicas = mode.count().unwrap_or(1);
            usize::try_from(replicas).unwrap_or(usize::MAX)
        },
        ..Progress::default()
    };
    for ((_, state), task) in slots.values() {
        if *state == running_rank {
            out.running += 1;
        } else {
            *out.reasons.entry(task_reason(task)).or_default() += 1;
        }
    }
    out
}

/// Returns the progress of a job's current iteration. A global job's total is the number of nodes that have a task.
fn job_progress(service: &Value, tasks: &Value) -> Progress {
    let iteration = &service["JobStatus"]["JobIteration"]["Index"];
    let mode = service_spec(service).mode;
    let global = mode.kind() == Mode::GlobalJob;
    let complete = rank("complete");
    // Per slot, a completed task takes precedence over an active one, and that over a failed one.
    let mut slots: BTreeMap<String, (u8, &Value)> = BTreeMap::new();
    for task in items(tasks) {
        if task["JobIteration"]["Index"] != *iteration {
            continue;
        }
        let slot = if global { &task["NodeID"] } else { &task["Slot"] };
        let state = rank(text(&task["Status"]["State"]));
        let is_active = task["DesiredState"] == "complete" || task["DesiredState"] == "ready";
        let order = if state == complete {
            0
        } else if is_active {
            1
        } else {
            2
        };
        match slots.get(&slot.to_string()) {
            Some((kept, _)) if *kept <= order => {}
            _ => _ = slots.insert(slot.to_string(), (order, task)),
        }
    }
    let count = |expected: u8| slots.values().filter(|(order, _)| *order == expected).count();
    let total = mode.count();
    let mut out = Progress {
        // A global job that has not been scheduled yet is not complete.
        desired: match total {
            Some(total) => usize::try_from(total).unwrap_or(usize::MAX),
            None => slots.len().max(1),
        },
        running: count(0),
        failed: count(2),
        job: true,
        reasons: BTreeMap::new(),
    };
    for (_, task) in slots.values().filter(|(order, _)| *order > 0) {
        *out.reasons.entry(task_reason(task)).or_default() += 1;
    }
    out
}

fn task_reason(task: &Value) -> String {
    let state = task["Status"]["State"].as_str().unwrap_or("unknown");
    match task["Status"]["Err"].as_str() {
        Some(error) if !error.is_empty() => format!("{state}: {error}"),
        _ => state.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn task(slot: u32, node: &str, desired: &str, state: &str) -> Value {
        json!({"Slot": slot, "NodeID": node, "DesiredState": desired, "Status": {"State": state}})
    }

    fn replicated(replicas: u64) -> Value {
        json!({"Spec": {"Mode": {"Replicated": {"Replicas": replicas}}}})
    }

    fn nodes() -> Value {
        json!([{"ID": "a", "Status": {"State": "ready"}}, {"ID": "b", "Status": {"State": "down"}}])
    }

    #[test]
    fn only_a_new_rollback_fails_the_update() {
        let status = |state: &str, at: &str| json!({"State": state, "StartedAt": at});
        let (old, new) = (status("rollback_completed", "1"), status("rollback_completed", "2"));
        let before = json!({ "UpdateStatus": old });
        assert!(Operation::Change(&before).failed(&new));
        assert!(Operation::Change(&Value::Null).failed(&status("rollback_started", "2")));
        assert!(!Operation::Change(&before).failed(&old));
        assert!(!Operation::Change(&before).failed(&status("completed", "2")));
        assert!(!Operation::Rollback.failed(&new));
    }

    #[test]
    fn only_a_forced_update_runs_a_scheduled_job() {
        let job = |schedule: &str, forced: u64| json!({ "Spec": { "Labels": { "shoal.schedule": schedule }, "TaskTemplate": { "ForceUpdate": forced } } });
        let (before, forced) = (job("@daily", 1), job("@daily", 2));
        assert!(Operation::Change(&before).runs_job(&forced));
        assert!(Operation::Change(&before).runs_job(&job("", 1)));
        assert!(!Operation::Change(&before).runs_job(&before));
        assert!(!Operation::Change(&Value::Null).runs_job(&before));
        assert!(!Operation::Rollback.runs_job(&forced));
    }

    #[test]
    fn each_slot_counts_once_and_down_nodes_do_not() {
        let tasks = json!([
            task(1, "a", "running", "running"),
            task(1, "a", "shutdown", "failed"),
            task(2, "b", "running", "running"),
            task(3, "a", "running", "starting"),
            task(3, "a", "running", "running"),
        ]);
        let actual = progress(&replicated(3), &tasks, &nodes());
        assert_eq!((actual.desired, actual.running), (3, 1));
        assert_eq!(actual.reasons, BTreeMap::from([("starting".to_owned(), 1)]));
        assert!(!actual.has_converged(false));
    }

    #[test]
    fn scale_down_converges_once_surplus_tasks_are_marked_for_removal() {
        let mut tasks =
            json!([task(1, "a", "running", "running"), task(2, "a", "running", "running")]);
        assert!(!progress(&replicated(1), &tasks, &nodes()).has_converged(false));
        tasks[1]["DesiredState"] = json!("remove");
        assert!(progress(&replicated(1), &tasks, &nodes()).has_converged(false));
        assert!(progress(&replicated(0), &json!([]), &nodes()).has_converged(false));
    }

    #[test]
    fn a_global_service_needs_at_least_one_task() {
        let global = json!({"Spec": {"Mode": {"Global": {}}}});
        assert!(!progress(&global, &json!([]), &nodes()).has_converged(true));
        let tasks =
            json!([{"NodeID": "a", "DesiredState": "running", "Status": {"State": "running"}}]);
        assert!(progress(&global, &tasks, &nodes()).has_converged(true));
    }

    #[test]
    fn job_progress_counts_only_the_current_iteration() {
        let job = json!({
            "Spec": {"Mode": {"ReplicatedJob": {"TotalCompletions": 3, "MaxConcurrent": 2}}},
            "JobStatus": {"JobIteration": {"Index": 4}},
        });
        let of = |iteration: u64, slot, desired, state| {
            let mut task = task(slot, "b", desired, state);
            task["JobIteration"] = json!({"Index": iteration});
            task
        };
        let tasks = json!([
            of(4, 0, "shutdown", "failed"),
            of(4, 0, "complete", "complete"),
            of(4, 1, "shutdown", "failed"),
            of(4, 1, "complete", "running"),
            of(3, 2, "complete", "complete"),
            of(4, 2, "shutdown", "failed"),
        ]);
        let actual = job_progress(&job, &tasks);
        assert_eq!((actual.desired, actual.running, actual.failed), (3, 1, 1));
        let global = json!({"Spec": {"Mode": {"GlobalJob": {}}}, "JobStatus": {"JobIteration": {"Index": 0}}});
        let actual = job_progress(&global, &json!([]));
        assert_eq!((actual.desired, actual.running), (1, 0));
    }

    #[test]
    fn update_monitor_sets_the_stable_time() {
        assert_eq!(stable_time(&json!({})), Duration::from_secs(1));
        let service = |nanos: u64| json!({"Spec": {"UpdateConfig": {"Monitor": nanos}}});
        assert_eq!(stable_time(&service(0)), Duration::from_secs(1));
        assert_eq!(stable_time(&service(3_000_000_000)), Duration::from_secs(3));
    }
}
