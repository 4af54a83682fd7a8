//! Finds the containers that fail their health checks. Compose sends them traffic all the same, but a task would get none.

use std::time::{Duration, Instant};

use serde_json::{Value, json};
use shoal_wire::containers::InspectedContainer;

use super::settings::Pair;
use crate::client::docker::Exec;
use crate::client::{Client, url_encode};
use crate::exit::Failure;
use crate::json::{items, text};
use crate::output::note;

/// The time for a container without a verdict to pass its check. It is the engine's default timeout of one check.
const PATIENCE: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const MAX_OUTPUT_CHARS: usize = 300;

/// Says why the container's service would not become ready.
pub(super) async fn find_failure(
    client: &Client,
    container: &InspectedContainer,
    pair: &Pair<'_>,
) -> Result<Option<String>, Failure> {
    let state = &pair.container["State"];
    if state["Restarting"] == true && state["ExitCode"] != 0 {
        return Ok(Some(format!("it keeps exiting with code {}", state["ExitCode"])));
    }
    // Another check is a difference, which the user has to accept.
    if !container.is_running() || state["Paused"] == true || !pair.has_same_check() {
        return Ok(None);
    }
    let output = last_output(&state["Health"]).map(|text| format!(": {text}")).unwrap_or_default();
    Ok(match text(&state["Health"]["Status"]) {
        "unhealthy" => Some(format!("it is unhealthy{output}")),
        // The engine's next check may be many minutes away.
        "starting" => retry(client, container, &pair.container["Config"])
            .await?
            .map(|result| format!("it is not healthy yet, and its check {result}{output}")),
        _ => None,
    })
}

fn last_output(health: &Value) -> Option<String> {
    let output = text(&items(&health["Log"]).next_back()?["Output"]);
    let line = Vec::from_iter(output.split_whitespace()).join(" ");
    let skipped = line.chars().count().saturating_sub(MAX_OUTPUT_CHARS);
    (!line.is_empty()).then(|| line.chars().skip(skipped).collect())
}

/// Runs the check until it passes, or says how it fails. A check that is still within its timeout has not failed.
async fn retry(
    client: &Client,
    container: &InspectedContainer,
    config: &Value,
) -> Result<Option<String>, Failure> {
    let (deadline, mut failure) = (Instant::now() + PATIENCE, None);
    let request = json!({"Cmd": command_of(config)});
    while Instant::now() < deadline {
        match run(client, container, &request, deadline).await? {
            Some(0) => return Ok(None),
            Some(code) if failure.replace(code).is_none() => {
                note(format!("waiting for {} to pass its health check", container.name()));
            }
            _ => {}
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    let timeout = Duration::from_nanos(config["Healthcheck"]["Timeout"].as_u64().unwrap_or(0));
    Ok(match failure {
        Some(code) => Some(format!("exits with {code}")),
        None => (timeout <= PATIENCE).then(|| "times out".to_owned()),
    })
}

fn command_of(config: &Value) -> Vec<&str> {
    let mut test = items(&config["Healthcheck"]["Test"]).map(text);
    let mut command = Vec::new();
    if test.next() == Some("CMD-SHELL") {
        command.extend(items(&config["Shell"]).map(text));
        if command.is_empty() {
            command.extend(["/bin/sh", "-c"]);
        }
    }
    command.extend(test);
    command
}

/// Returns the command's exit code, or `None` if it still runs at the deadline.
async fn run(
    client: &Client,
    container: &InspectedContainer,
    request: &Value,
    deadline: Instant,
) -> Result<Option<u8>, Failure> {
    let created = client.submit(&format!("/containers/{}/exec", container.id), request).await?;
    let path = format!("/exec/{}", url_encode(created.id().unwrap_or_default()));
    // If the program is missing, the engine refuses the start, and records an exit code too.
    let started = client.post(&format!("{path}/start"), &json!({"Detach": true})).await;
    while Instant::now() < deadline {
        let exec: Exec = client.read(&format!("{path}/json")).await?;
        match (exec.exit_code, &started) {
            (Some(code), _) if !exec.running => {
                return Ok(Some(u8::try_from(code).unwrap_or(u8::MAX)));
            }
            (_, Err(error)) => {
                let name = container.name();
                return Err(Failure::failed(format!(
                    "cannot run the health check of {name}: {error}. Nothing was changed"
                )));
            }
            _ => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
    Ok(None)
}
