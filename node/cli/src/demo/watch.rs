//! Measures recovery by polling a surviving node 40 times per second.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use shoal_wire::v1;

use super::cluster::DemoCluster;
use super::{Member, Replica, desired_tasks};
use crate::client::Client;
use crate::exit::Failure;

const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// Observations after a node was killed. Durations are measured from the kill.
#[derive(Debug)]
pub(super) struct Recovery {
    pub(super) down: Option<Duration>,
    pub(super) first: Option<Duration>,
    pub(super) all_running: Duration,
    pub(super) after: Vec<Replica>,
    /// Number of replicas on surviving nodes whose task was replaced.
    pub(super) moved: usize,
}

/// Waits until every slot has a running task.
pub(super) async fn wait_until_running(
    cluster: &DemoCluster,
    replicas: usize,
    limit: Duration,
) -> Result<Vec<Replica>, Failure> {
    let client = cluster.client()?;
    let started = Instant::now();
    loop {
        let (running, task_error) = running(&client).await?;
        if slots(&running).len() == replicas && running.len() == replicas {
            return Ok(running);
        }
        if started.elapsed() > limit {
            return Err(timeout_failure(running.len(), replicas, limit, task_error));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn timeout_failure(
    running: usize,
    replicas: usize,
    limit: Duration,
    task_error: Option<String>,
) -> Failure {
    let detail = task_error.map(|text| format!(": {text}")).unwrap_or_default();
    Failure::not_converged(format!(
        "only {running} of {replicas} replicas are running after {} s{detail}",
        limit.as_secs()
    ))
}

/// Polls until all of the victim's replicas run on other nodes.
pub(super) async fn measure_recovery(
    cluster: &DemoCluster,
    victim: &Member,
    before: &[Replica],
    died: Instant,
    limit: Duration,
) -> Result<Recovery, Failure> {
    let client = cluster.client()?;
    let lost: BTreeSet<u64> =
        before.iter().filter(|r| r.node == victim.id).map(|r| r.slot).collect();
    let (mut down, mut first) = (None, None);
    loop {
        if down.is_none() && is_down(&client, &victim.id).await? {
            down = Some(died.elapsed());
        }
        let (observed, task_error) = running(&client).await?;
        let observed_at = died.elapsed();
        let now: Vec<Replica> = observed.into_iter().filter(|r| r.node != victim.id).collect();
        if first.is_none() && now.iter().any(|r| lost.contains(&r.slot)) {
            first = Some(observed_at);
        }
        if slots(&now).len() == before.len() && (lost.is_empty() || first.is_some()) {
            // The node may have been declared down between the two requests above, so check again.
            if down.is_none() && is_down(&client, &victim.id).await? {
                down = Some(died.elapsed());
            }
            let moved = before
                .iter()
                .filter(|r| r.node != victim.id)
                .filter(|r| !now.iter().any(|n| n.task == r.task))
                .count();
            return Ok(Recovery { down, first, all_running: observed_at, after: now, moved });
        }
        if died.elapsed() > limit {
            return Err(timeout_failure(now.len(), before.len(), limit, task_error));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn slots(replicas: &[Replica]) -> BTreeSet<u64> {
    replicas.iter().map(|replica| replica.slot).collect()
}

async fn is_down(client: &Client, id: &str) -> Result<bool, Failure> {
    let members: Vec<v1::Member> = client.get_as("/shoal/v1/members").await?;
    Ok(members.iter().any(|member| member.id == id && member.state == "down"))
}

/// Returns the running replicas, and the error of a task that is not running, if any.
async fn running(client: &Client) -> Result<(Vec<Replica>, Option<String>), Failure> {
    let tasks = client.tasks(&desired_tasks()).await?;
    let (mut replicas, mut task_error) = (Vec::new(), None);
    for task in &tasks {
        if task.is_running() {
            replicas.push(Replica {
                slot: task.slot.unwrap_or_default(),
                task: task.id.clone(),
                node: task.node().to_owned(),
            });
        } else if let Some(error) = &task.status.error {
            task_error = Some(error.to_owned());
        }
    }
    replicas.sort_by_key(|replica| replica.slot);
    Ok((replicas, task_error))
}
