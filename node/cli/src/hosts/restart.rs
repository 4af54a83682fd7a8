//! Waits for the cluster to be [healthy](super::health) around the restart of a member's node.

use std::time::Duration;

use shoal_wire::v1::{AddressInfo, Status, Volume};
use tokio::time::{Instant, sleep};

use super::health::{self, Problems, Subject};
use crate::client::{Client, ClientError};
use crate::escape;
use crate::output::note;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(super) async fn observe(client: &Client) -> Result<(Status, Problems), ClientError> {
    let status: Status = client.get_as("/shoal/v1/status").await?;
    let volumes: Vec<Volume> = client.get_as("/shoal/v1/volumes").await?;
    let addresses: Vec<AddressInfo> = match client.get_as("/shoal/v1/addresses").await {
        // An older node has none.
        Err(error) if error.is_not_found() => Vec::new(),
        response => response?,
    };
    let mut problems = health::problems(&status, &volumes);
    problems.extend(health::address_problems(&status, &addresses));
    Ok((status, problems))
}

/// Polls until no problem `counts` and `other_problem` finds none. After `limit`, returns those that remain as indented lines.
pub(super) async fn wait_until_healthy(
    client: &Client,
    limit: Duration,
    counts: impl Fn(&Subject) -> bool,
    other_problem: impl Fn(&Status) -> Option<String>,
) -> Result<(), String> {
    let (started, mut reported) = (Instant::now(), Vec::<String>::new());
    loop {
        let pending = match observe(client).await {
            Ok((status, mut problems)) => {
                problems.retain(|subject, _| counts(subject));
                Vec::from_iter(problems.into_values().chain(other_problem(&status)))
            }
            Err(ClientError::Cancelled) => return Err("\n  the wait was interrupted".to_owned()),
            // The node that is asked restarts too.
            Err(error) => vec![error.to_string()],
        };
        let pending = Vec::from_iter(pending.iter().map(|text| escape::line(text)));
        if pending.is_empty() {
            return Ok(());
        }
        if started.elapsed() >= limit {
            return Err(format!("\n  {}", pending.join("\n  ")));
        }
        for text in pending.iter().filter(|text| !reported.contains(text)) {
            note(format!("waiting: {text}"));
        }
        reported = pending;
        sleep(POLL_INTERVAL).await;
    }
}
