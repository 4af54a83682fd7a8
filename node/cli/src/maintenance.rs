//! Waits until a host is safe to shut down: `shoal node drain --wait`, `shoal node handover`, and `shoal up` on a stop
//! signal.

use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};
use shoal_wire::v1::{Member, PendingSteps, Status};
use tokio::process::Command;
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

use crate::client::{Client, ClientError, decode};
use crate::exit::{Failure, Outcome};
use crate::hosts::{is_current, is_up};
use crate::output::{note, print_line};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long a shutdown waits for the handover. `TimeoutStopSec` of the unit is longer.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(300);
/// Timeout for an unresponsive node. A working node limits its restart preparations itself.
const RESTART_TIMEOUT: Duration = Duration::from_secs(15);
const TURN_CONFIRMATION: Duration = Duration::from_secs(3);
const SYSTEMCTL_TIMEOUT: Duration = Duration::from_secs(20);

/// Polls until nothing is pending or `limit` has elapsed, and reports each new item once. Returns the items still
/// pending. A poll that times out or is interrupted is repeated, because a busy host needs its handover most.
async fn wait(
    limit: Duration,
    poll: impl AsyncFn() -> Result<Value, ClientError>,
    report: impl Fn(&str),
) -> Result<Vec<String>, ClientError> {
    let started = Instant::now();
    let mut before: Vec<String> = Vec::new();
    loop {
        let pending = match poll().await {
            Err(ClientError::Timeout(_) | ClientError::Interrupted(_)) => {
                vec!["the node is not responding".to_owned()]
            }
            response => decode::<PendingSteps>(response?)?.pending,
        };
        if pending.is_empty() || started.elapsed() >= limit {
            return Ok(pending);
        }
        pending.iter().filter(|item| !before.contains(item)).for_each(|item| report(item));
        before = pending;
        sleep(POLL_INTERVAL).await;
    }
}

fn print_pending(item: &str) {
    note(crate::escape::line(&format!("waiting: {item}")));
}

fn timed_out(summary: &str, limit: Duration, pending: &[String]) -> Failure {
    let text = format!("{summary} after {} s:\n  {}", limit.as_secs(), pending.join("\n  "));
    Failure::not_converged(text)
}

/// Waits until a queued node has been the only drained one for a while. Two that began together have then heard of each other.
pub(crate) async fn wait_for_turn(
    client: &Client,
    id: &str,
    name: &str,
    limit: Duration,
) -> Outcome {
    let (started, mut last_waited) = (Instant::now(), Instant::now());
    print_pending(&format!("the turn of {name}. `shoal status` gives the reason"));
    while last_waited.elapsed() < TURN_CONFIRMATION {
        let nodes = client.nodes().await?;
        let drained = nodes.iter().filter(|node| node.fields().availability == "drain");
        if !drained.map(|node| node.id.as_str()).eq([id]) {
            last_waited = Instant::now();
            if started.elapsed() >= limit {
                return Err(Failure::not_converged(format!(
                    "{name} is still queued after {} s",
                    limit.as_secs()
                )));
            }
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Waits until the drained node with this id is safe to reboot.
pub(crate) async fn wait_for_drain(
    client: &Client,
    id: &str,
    name: &str,
    limit: Duration,
) -> Outcome {
    let path = format!("/shoal/v1/members/{id}/drain");
    let pending = wait(limit, async || client.get(&path).await, print_pending).await?;
    if !pending.is_empty() {
        return Err(timed_out(
            &format!("{name} remains drained but is not safe to reboot"),
            limit,
            &pending,
        ));
    }
    report_staying_members(client, id).await;
    print_line(format!("{name} is safe to reboot"))?;
    let status: Status = client.get_as("/shoal/v1/status").await?;
    describe_shared_majority(&status.members, id).into_iter().for_each(note);
    Ok(())
}

/// Names the members of groups that keep running on a drained host. `shoal status` does that too, so an error is ignored.
pub(crate) async fn report_staying_members(client: &Client, id: &str) {
    if let Ok(steps) = client.get_as::<PendingSteps>(&format!("/shoal/v1/members/{id}/drain")).await
    {
        steps.notes.iter().for_each(|text| note(crate::escape::line(text)));
    }
}

/// Warns if other drained hosts, which may be about to reboot too, are needed for the majority. That cannot block the
/// command, because a host may be drained for good.
fn describe_shared_majority(members: &[Member], id: &str) -> Option<String> {
    let voters = members.iter().filter(|member| is_current(member) && member.pool.is_none());
    let others = voters.clone().filter(|member| member.id != id && is_up(member));
    let (drained, staying): (Vec<_>, Vec<_>) =
        others.partition(|member| member.state == "draining");
    if drained.is_empty() || staying.len() * 2 > voters.count() {
        return None;
    }
    let names = Vec::from_iter(drained.iter().map(|member| member.name.as_str())).join(", ");
    Some(format!(
        "warning: do not reboot it together with {names}, also drained: the others are no majority. If the cluster has fenced services, they would stop. With --in-turn, hosts take turns"
    ))
}

/// Waits for the work that a restart of the member's node would interrupt, and returns what remains after `limit`.
pub(crate) async fn wait_for_work(
    client: &Client,
    id: &str,
    limit: Duration,
) -> Result<Vec<String>, ClientError> {
    let path = format!("/shoal/v1/members/{id}/work");
    wait(limit, async || client.get(&path).await, print_pending).await
}

async fn hand_over(
    client: &Client,
    limit: Duration,
    report: impl Fn(&str),
) -> Result<Vec<String>, ClientError> {
    let poll = async || client.post("/shoal/v1/shutdown", &json!({})).await;
    let mut pending = wait(limit, poll, report).await?;
    // Without an engine the node has nothing to wait for, although it could not stop its writers.
    let status: Status = client.get_as("/shoal/v1/status").await?;
    if status.node.engine.reason.is_some() {
        pending.push("the engine is not responding, so the last changes of any replicated volumes may be only on this host".to_owned());
    }
    Ok(pending)
}

/// `shoal node handover`.
pub(crate) async fn prepare_shutdown(client: &Client, limit: Duration) -> Outcome {
    // Printed first, because it also holds if the command is killed.
    note(
        "Once the handover has begun, this host accepts no tasks until shoal is restarted, even if the command fails.",
    );
    let pending = hand_over(client, limit, print_pending).await?;
    if !pending.is_empty() {
        let text = format!("the handover is incomplete:\n  {}", pending.join("\n  "));
        return Err(Failure::not_converged(text)
            .with_state("It continues. To call it off, run `systemctl restart shoal`"));
    }
    print_line("this host is ready to shut down; it accepts tasks again when shoal is next started")
}

/// Prepares the node for process exit: a handover if the host is shutting down, otherwise the preparations for a
/// restart.
#[cfg_attr(not(feature = "node"), allow(dead_code, reason = "only a node uses it"))]
pub(crate) async fn prepare_exit(client: &Client) {
    if is_system_stopping().await {
        info!("this host is shutting down: handing its replicated volumes over first");
        match hand_over(client, SHUTDOWN_TIMEOUT, |item| info!("waiting: {item}")).await {
            Ok(pending) if pending.is_empty() => info!("the handover is complete"),
            Ok(pending) => warn!("the handover is incomplete: {}", pending.join("; ")),
            Err(error) => warn!(%error, "the handover has failed"),
        }
        return;
    }
    info!(
        "shoal is stopping; its containers keep running and are adopted on the next start. To hand them over instead: shoal leave"
    );
    let poll = async || client.post("/shoal/v1/restart", &json!({})).await;
    if !matches!(timeout(RESTART_TIMEOUT, wait(RESTART_TIMEOUT, poll, |_| {})).await, Ok(Ok(pending)) if pending.is_empty())
    {
        warn!(
            "leases were not extended: containers of fenced services are frozen until shoal is back"
        );
    }
}

/// Whether systemd is shutting the host down, as opposed to stopping this one unit.
async fn is_system_stopping() -> bool {
    if !Path::new("/run/systemd/system").is_dir() {
        return false;
    }
    let query = Command::new("systemctl").arg("is-system-running").kill_on_drop(true).output();
    let Ok(Ok(output)) = timeout(SYSTEMCTL_TIMEOUT, query).await else {
        warn!(
            "cannot ask systemd whether this host is shutting down: its replicated volumes are not handed over"
        );
        return false;
    };
    output.stdout.trim_ascii() == b"stopping"
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn a_second_drained_host_is_named_if_the_majority_needs_it() {
        let warning = |states: &[&str]| {
            let member = |(id, state)| json!({ "id": format!("{id}"), "name": format!("h{id}"), "state": state });
            let members = Value::from_iter(states.iter().enumerate().map(member));
            describe_shared_majority(&serde_json::from_value::<Vec<Member>>(members).unwrap(), "0")
        };
        assert!(warning(&["draining", "draining", "alive"]).unwrap().contains("with h1,"));
        assert_eq!(warning(&["draining", "alive", "alive"]), None);
        assert_eq!(warning(&["draining", "draining", "alive", "alive", "alive"]), None);
    }

    #[tokio::test]
    async fn a_poll_that_times_out_is_repeated() {
        let is_first = Cell::new(true);
        let poll = async || {
            if is_first.replace(false) {
                Err(ClientError::Timeout(POLL_INTERVAL))
            } else {
                Ok(json!({ "pending": [] }))
            }
        };
        assert!(wait(SHUTDOWN_TIMEOUT, poll, |_| {}).await.unwrap().is_empty());
    }
}
