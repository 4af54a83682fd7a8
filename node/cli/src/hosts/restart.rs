//! Waits for the cluster to be [healthy](super::health) around the restart of a member's node.

use std::time::Duration;

use shoal_wire::v1::{AddressInfo, Member, Status, Volume};
use tokio::time::{Instant, sleep};

use super::health::{self, Problems, Subject};
use crate::client::{Client, ClientError};
use crate::output::note;
use crate::{escape, maintenance};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The same as the default of `shoal node upgrade`.
const RESTART_TIMEOUT: Duration = Duration::from_secs(600);

/// The restart of a member with new settings. The cluster's existing problems do not prevent it, because it may be their remedy.
pub(super) struct Restart {
    member: Member,
    known: Problems,
}

impl Restart {
    /// Waits until the node with this id may restart.
    pub(super) async fn prepare(client: &Client, id: &str) -> Result<Self, String> {
        wait_until_idle(client, id, RESTART_TIMEOUT).await.map_err(|work| {
            format!("it was not restarted, because {work}. Run the command again later")
        })?;
        let (status, known) = observe(client).await.map_err(|error| error.to_string())?;
        let member = status.members.into_iter().find(|one| one.id == id && health::is_current(one));
        Ok(Self { member: member.ok_or("the cluster does not list it as a member")?, known })
    }

    /// Waits until the member is back, and its volumes and services have recovered.
    pub(super) async fn finish(&self, client: &Client) -> Result<(), String> {
        // Certificates, for example, may fail until all members have the new settings.
        let counts = |subject: &Subject| {
            !matches!(subject, Subject::Outage { .. }) && !health::is_known(subject, &self.known)
        };
        let absence = |status: &Status| describe_absence(&self.member, status);
        let waited = wait_until_healthy(client, RESTART_TIMEOUT, counts, absence).await;
        waited.map_err(|problems| {
            format!("the cluster has not recovered from its restart:{problems}")
        })
    }
}

/// Waits for the work that a restart of the node with this id would interrupt. The error describes what remains after `limit`.
pub(super) async fn wait_until_idle(
    client: &Client,
    id: &str,
    limit: Duration,
) -> Result<(), String> {
    let work = maintenance::wait_for_work(client, id, limit).await;
    let work = work.unwrap_or_else(|error| vec![error.to_string()]);
    if work.is_empty() { Ok(()) } else { Err(escape::line(&work.join(", and "))) }
}

/// `before` is the member before its restart. Until the new process has published its facts, the cluster shows those of the old one.
pub(super) fn describe_absence(before: &Member, status: &Status) -> Option<String> {
    match status.members.iter().find(|member| member.id == before.id) {
        Some(member) if health::is_up(member) && member.started != before.started => None,
        _ => Some(format!("{} has not rejoined", before.name)),
    }
}

pub(super) async fn observe(client: &Client) -> Result<(Status, Problems), ClientError> {
    let status: Status = client.get_as("/shoal/v1/status").await?;
    let volumes: Vec<Volume> = client.get_as("/shoal/v1/volumes").await?;
    let addresses: Vec<AddressInfo> = client.get_as("/shoal/v1/addresses").await?;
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
