//! Waiting until a host may go down: `shoal node drain --wait`, `shoal node handover`, and what `shoal up` does when it is told to stop.

use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::process::Command;
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

use crate::client::{Client, ClientError};
use crate::exit::{Code, Failure, Outcome};
use crate::output::{note, say};

const POLL: Duration = Duration::from_millis(200);
/// How long a shutdown waits for the handover. `TimeoutStopSec` of the unit is longer.
const SHUTDOWN_TIME: Duration = Duration::from_secs(300);
/// The node bounds its preparations for a restart by itself. This is for a node that does not answer.
const RESTART_TIME: Duration = Duration::from_secs(15);
const SYSTEMCTL_TIME: Duration = Duration::from_secs(5);

/// Polls until nothing is pending or the time is over, and reports each new item once. Returns what is still pending.
async fn wait(
    limit: Duration,
    ask: impl AsyncFn() -> Result<Value, ClientError>,
    report: impl Fn(&str),
) -> Result<Vec<String>, ClientError> {
    let began = Instant::now();
    let mut before: Vec<String> = Vec::new();
    loop {
        let answer = ask().await?;
        let pending: Vec<String> = serde_json::from_value(answer["pending"].clone())
            .map_err(|error| ClientError::Broken(error.to_string()))?;
        if pending.is_empty() || began.elapsed() >= limit {
            return Ok(pending);
        }
        pending.iter().filter(|item| !before.contains(item)).for_each(|item| report(item));
        before = pending;
        sleep(POLL).await;
    }
}

fn show(item: &str) {
    note(format!("waiting: {item}"));
}

fn timed_out(what: &str, limit: Duration, pending: &[String]) -> Failure {
    let text = format!("{what} after {} s:\n  {}", limit.as_secs(), pending.join("\n  "));
    Failure::new(Code::NotConverged, text)
}

/// Waits until the drained node with this id is safe to reboot.
pub(crate) async fn wait_for_drain(
    client: &Client,
    id: &str,
    name: &str,
    limit: Duration,
) -> Outcome {
    let path = format!("/shoal/v1/members/{id}/drain");
    let pending = wait(limit, async || client.get(&path).await, show).await?;
    if !pending.is_empty() {
        return Err(timed_out(
            &format!("{name} stays drained, and is not safe to reboot"),
            limit,
            &pending,
        ));
    }
    say(format!("{name} is safe to reboot"))
}

async fn hand_over(
    client: &Client,
    limit: Duration,
    report: impl Fn(&str),
) -> Result<Vec<String>, ClientError> {
    wait(limit, async || client.post("/shoal/v1/shutdown", &json!({})).await, report).await
}

/// `shoal node handover`.
pub(crate) async fn prepare_shutdown(client: &Client, limit: Duration) -> Outcome {
    let pending = hand_over(client, limit, show).await?;
    if !pending.is_empty() {
        return Err(timed_out("the handover goes on, and has not finished", limit, &pending));
    }
    say("this host is ready to shut down; it takes tasks again when shoal is next started")
}

/// What a node does before its process exits: a handover if the host is going down, else the preparations for a restart.
pub(crate) async fn prepare_exit(client: &Client) {
    if is_system_stopping().await {
        info!("this host is shutting down: handing its replicated volumes over first");
        match hand_over(client, SHUTDOWN_TIME, |item| info!("waiting: {item}")).await {
            Ok(pending) if pending.is_empty() => info!("the handover is complete"),
            Ok(pending) => warn!("the handover has timed out: {}", pending.join("; ")),
            Err(error) => warn!(%error, "the handover has failed"),
        }
        return;
    }
    info!(
        "shoal stops; its containers keep running, and it adopts them when it is started again. To hand them over instead: shoal leave"
    );
    let ask = async || client.post("/shoal/v1/restart", &json!({})).await;
    if !matches!(timeout(RESTART_TIME, wait(RESTART_TIME, ask, |_| {})).await, Ok(Ok(_))) {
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
    let asked = Command::new("systemctl").arg("is-system-running").kill_on_drop(true).output();
    let answer = timeout(SYSTEMCTL_TIME, asked).await;
    matches!(answer, Ok(Ok(output)) if output.stdout.trim_ascii() == b"stopping")
}
