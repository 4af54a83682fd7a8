//! Decides whether a deployed service works, and shows the log of a task that has failed.
//!
//! A new service has no rollout that could pause, so its tasks would be restarted until the timeout.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use shoal_model::spec::schema::SubmittedSpec;
use tokio::time::sleep;

use crate::client::{Client, filters};
use crate::exit::{Code, Failure, Outcome};
use crate::json::{items, service_spec, text};
use crate::output::note;
use crate::service::flags::WaitFlags;
use crate::service::logs::LogFlags;
use crate::service::{converge, logs};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long tasks may keep failing. Many applications exit until their database has initialised itself.
const CRASH_LOOP_LIMIT: Duration = Duration::from_secs(60);
/// How long the tasks must keep running. This is also the default monitor period of an update.
const STABLE_TIME: Duration = Duration::from_secs(5);
const MAX_VERIFICATIONS: usize = 4;
const LOG_LINES: u64 = 20;

fn state(task: &Value) -> &str {
    text(&task["Status"]["State"])
}

pub(super) fn has_ended(task: &Value) -> bool {
    matches!(state(task), "complete" | "failed" | "rejected" | "shutdown" | "remove" | "orphaned")
}

fn may_complete(spec: &SubmittedSpec) -> bool {
    spec.mode.kind().is_job()
        || matches!(spec.task_template.restart_policy.condition.as_str(), "none" | "on-failure")
}

fn has_failed(task: &Value, spec: &SubmittedSpec) -> bool {
    matches!(state(task), "failed" | "rejected") || state(task) == "complete" && !may_complete(spec)
}

async fn list_tasks(client: &Client, filter: Value) -> Result<Value, Failure> {
    Ok(client.get(&format!("/tasks?{}", filters(&filter))).await?)
}

/// Waits until the service has converged. `before` is the service before the deploy, or null.
pub(super) async fn wait(
    client: &Client,
    name: &str,
    before: &Value,
    flags: &WaitFlags,
) -> Outcome {
    if flags.detach {
        return Ok(());
    }
    let service = client.get(&format!("/services/{name}")).await?;
    let outcome = tokio::select! {
        outcome = Box::pin(converge::wait(client, text(&service["ID"]), name, before, flags)) => outcome,
        outcome = Box::pin(watch_exits(client, &service)) => outcome,
    };
    match outcome {
        Err(failure) if failure.code == Code::NotConverged => {
            Err(explain(client, name, &failure.message).await)
        }
        outcome => outcome,
    }
}

/// Returns when the tasks of a one-shot service have completed, or when tasks keep failing.
async fn watch_exits(client: &Client, service: &Value) -> Outcome {
    let (spec, started) = (service_spec(service), Instant::now());
    let is_job = spec.mode.kind().is_job();
    let (mut failures, mut earlier) = (BTreeSet::new(), None);
    loop {
        sleep(POLL_INTERVAL).await;
        let tasks =
            list_tasks(client, json!({"service": [service["ID"]], "_up-to-date": ["true"]}))
                .await?;
        failures.extend(
            items(&tasks)
                .filter(|task| has_failed(task, &spec))
                .map(|task| text(&task["ID"]).to_owned()),
        );
        let new_failures = failures.len() - *earlier.get_or_insert(failures.len());
        let completed = items(&tasks).filter(|task| state(task) == "complete").count() as u64;
        let is_over = !is_job && items(&tasks).all(has_ended);
        if is_over && may_complete(&spec) && completed >= spec.mode.count().unwrap_or(1) {
            return Ok(());
        }
        let is_overdue = started.elapsed() > CRASH_LOOP_LIMIT;
        if is_over
            && !failures.is_empty()
            && (is_overdue || spec.task_template.restart_policy.condition == "none")
        {
            return Err(Failure::not_converged("its tasks have failed"));
        }
        if is_overdue && new_failures >= 2 {
            return Err(Failure::not_converged("its tasks keep exiting"));
        }
    }
}

/// Whether a service that is not a job has failed, and its restart policy allows no further attempt.
pub(super) async fn has_given_up(client: &Client, service: &Value) -> Result<bool, Failure> {
    let spec = service_spec(service);
    let policy = &spec.task_template.restart_policy;
    if spec.mode.kind().is_job() || policy.condition != "none" && policy.max_attempts == 0 {
        return Ok(false);
    }
    let tasks =
        list_tasks(client, json!({"service": [service["ID"]], "_up-to-date": ["true"]})).await?;
    let latest = items(&tasks).max_by_key(|task| text(&task["CreatedAt"]));
    Ok(items(&tasks).all(has_ended) && latest.is_some_and(|task| has_failed(task, &spec)))
}

/// The ids of a service's working tasks. `None` if some are missing, or if its update has failed.
pub(super) async fn find_working_tasks(
    client: &Client,
    name: &str,
    before: &Value,
) -> Result<Option<BTreeSet<String>>, Failure> {
    let service = client.get(&format!("/services/{name}")).await?;
    let (spec, update) = (service_spec(&service), &service["UpdateStatus"]);
    let is_rolled_back = text(&update["State"]).starts_with("rollback")
        && update["StartedAt"] != before["UpdateStatus"]["StartedAt"];
    if is_rolled_back || update["State"] == "paused" {
        return Ok(None);
    }
    if spec.mode.kind().is_job() {
        return Ok(Some(BTreeSet::new()));
    }
    let tasks = list_tasks(client, json!({"service": [service["ID"]]})).await?;
    let working = items(&tasks).filter(|task| {
        state(task) == "running" && task["DesiredState"] == "running"
            || state(task) == "complete" && may_complete(&spec)
    });
    let ids = BTreeSet::from_iter(working.map(|task| text(&task["ID"]).to_owned()));
    Ok(if ids.len() as u64 >= spec.mode.count().unwrap_or(1) { Some(ids) } else { None })
}

/// Whether a service that the deploy does not change needs no waiting.
pub(super) async fn is_settled(
    client: &Client,
    name: &str,
    service: &Value,
) -> Result<bool, Failure> {
    if service_spec(service).mode.kind().is_job() || service["UpdateStatus"]["State"] == "updating"
    {
        return Ok(false);
    }
    Ok(find_working_tasks(client, name, service).await?.is_some())
}

/// Checks that converged services keep their tasks. Each comes with its state before the deploy.
pub(super) async fn verify(
    client: &Client,
    services: &[(&str, &Value)],
    flags: &WaitFlags,
) -> Outcome {
    let mut unverified = services.to_vec();
    unverified.retain(|(_, before)| !flags.detach && !service_spec(before).mode.kind().is_job());
    for _ in 0..MAX_VERIFICATIONS {
        let mut observed = Vec::new();
        for (name, before) in std::mem::take(&mut unverified) {
            observed.push((name, before, find_working_tasks(client, name, before).await?));
        }
        if observed.is_empty() {
            break;
        }
        sleep(STABLE_TIME).await;
        for (name, before, earlier) in observed {
            let now = find_working_tasks(client, name, before).await?;
            if !earlier.zip(now).is_some_and(|(earlier, now)| earlier.is_subset(&now)) {
                wait(client, name, before, flags).await?;
                unverified.push((name, before));
            }
        }
    }
    match unverified.first() {
        Some((name, _)) => Err(explain(client, name, "its tasks exit soon after they start").await),
        None => Ok(()),
    }
}

async fn explain(client: &Client, name: &str, reason: &str) -> Failure {
    if let Err(failure) = Box::pin(show_failed_task(client, name)).await {
        note(format!("cannot show the log of {name}: {failure}"));
    }
    Failure::not_converged(format!("{name}: {reason}"))
}

async fn show_failed_task(client: &Client, name: &str) -> Outcome {
    let mut candidates: Vec<Value> = Vec::new();
    for service in
        items(&client.get(&format!("/services?{}", filters(&json!({"name": [name]})))).await?)
    {
        let spec = service_spec(service);
        // This includes the migration and the canary, which are named NAME.predeploy and NAME.canary.
        if spec.name.split('.').next() == Some(name) {
            let tasks = list_tasks(client, json!({"service": [service["ID"]]})).await?;
            let suspects =
                items(&tasks).filter(|task| has_failed(task, &spec) || state(task) == "starting");
            candidates.extend(suspects.cloned());
        }
    }
    let Some(task) =
        candidates.iter().max_by_key(|task| (has_ended(task), text(&task["CreatedAt"])))
    else {
        return Ok(());
    };
    let id = text(&task["ID"]);
    note(format!(
        "task {id:.12} of {name}: {}",
        task["Status"]["Err"].as_str().unwrap_or(state(task))
    ));
    if state(task) == "rejected" {
        return Ok(());
    }
    if state(task) == "complete" {
        note("if the service is meant to exit, give it `restart: \"no\"`");
    }
    note("the end of its log, if it has one:");
    logs::run(client, &LogFlags::tail_of(id, LOG_LINES)).await
}
