//! Finds volumes on all hosts and deletes them, for `shoal down --volumes` and `shoal volume rm --data`.

use std::collections::BTreeSet;
use std::time::Duration;

use shoal_wire::v1::{HostLeftovers, Volume};
use tokio::time::Instant;

use super::found::{FoundVolume, FoundVolumes};
use crate::client::{Client, ClientError, Refusal, url_encode};
use crate::exit::{Code, Failure, Outcome};
use crate::output::{note, print_line};
use crate::prompt;
use crate::service::try_each;

/// A stopped container keeps its volumes until its host has removed it.
const IN_USE_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for the next deletion of a copy.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(120);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

pub(crate) async fn ask_hosts(
    client: &Client,
    stack: &str,
    names: &BTreeSet<String>,
) -> Result<Vec<HostLeftovers>, ClientError> {
    let names = Vec::from_iter(names.iter().map(|name| url_encode(name))).join(",");
    client.get_as(&format!("/shoal/v1/leftovers?stack={}&names={names}", url_encode(stack))).await
}

impl FoundVolumes {
    /// Finds the volumes that have one of these names, or the label of the stack.
    pub(crate) async fn read(
        client: &Client,
        stack: &str,
        names: &BTreeSet<String>,
    ) -> Result<Self, Failure> {
        let hosts = ask_hosts(client, stack, names).await?;
        let replicated: Vec<Volume> = client.get_as("/shoal/v1/volumes").await?;
        let conflict_copies = client.get_as("/shoal/v1/conflict-copies").await?;
        Ok(Self::new(stack, names, &hosts, &replicated, conflict_copies))
    }

    pub(crate) fn print(&self, are_deleted: bool) -> Outcome {
        self.describe(are_deleted).iter().try_for_each(print_line)?;
        if !self.silent.is_empty() {
            note(format!("warning: cannot look for volumes on {}", self.silent.join(", ")));
        }
        Ok(())
    }

    /// Like [`Self::delete`], without waiting for the copies on other hosts.
    pub(crate) async fn request_deletion(&self, client: &Client) -> Outcome {
        let unused = Vec::from_iter(self.unclaimed());
        try_each(&unused, async |volume| volume.delete(client).await).await
    }

    /// Deletes the volumes that nothing else claims.
    pub(crate) async fn delete(&self, client: &Client) -> Outcome {
        self.request_deletion(client).await?;
        let unused = Vec::from_iter(self.unclaimed());
        let names = unused.iter().map(|volume| volume.name.clone()).collect();
        let holders = unused.iter().flat_map(|volume| &volume.hosts).map(|(id, _)| id.as_str());
        wait_until_gone(&holders.collect(), async || ask_hosts(client, "", &names).await).await?;
        if self.silent.is_empty() {
            return Ok(());
        }
        Err(Failure::not_converged(format!(
            "volumes may be left on {}: run the command again when these hosts are up, and upgrade any that runs an older shoal",
            self.silent.join(", ")
        )))
    }
}

/// Each host deletes its copy of a replicated volume by itself. The hosts with the ids `holders` had one, and must confirm that it is gone.
async fn wait_until_gone(
    holders: &BTreeSet<&str>,
    ask: impl AsyncFn() -> Result<Vec<HostLeftovers>, ClientError>,
) -> Outcome {
    let (mut fewest, mut progress_at) = (usize::MAX, Instant::now());
    loop {
        let copies = |host: &HostLeftovers| match &host.found {
            Some(found) => found.volumes.len(),
            None => usize::from(holders.contains(host.id.as_str())),
        };
        let mut hosts = ask().await?;
        hosts.retain(|host| copies(host) > 0);
        let left: usize = hosts.iter().map(copies).sum();
        if left == 0 {
            return Ok(());
        }
        if left < fewest {
            (fewest, progress_at) = (left, Instant::now());
        }
        if progress_at.elapsed() >= REMOVAL_TIMEOUT {
            let hosts = Vec::from_iter(hosts.into_iter().map(|host| host.host)).join(", ");
            return Err(Failure::not_converged(format!(
                "copies are still being deleted on {hosts}: run the command again to check"
            )));
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

impl FoundVolume {
    async fn delete(&self, client: &Client) -> Outcome {
        let name = url_encode(&self.name);
        // The cluster deletes all copies of a replicated volume, also on a host that returns later.
        let paths = match self.replicated {
            Some(_) => vec![format!("/volumes/{name}")],
            None => self
                .hosts
                .iter()
                .map(|(id, _)| format!("/shoal/v1/members/{id}/volumes/{name}"))
                .collect(),
        };
        let deadline = Instant::now() + IN_USE_TIMEOUT;
        for (deleted, path) in paths.into_iter().enumerate() {
            loop {
                match client.exchange(hyper::Method::DELETE, &path, None).await {
                    Err(ClientError::Refused { reason: Refusal::Conflict, .. })
                        if Instant::now() < deadline =>
                    {
                        tokio::time::sleep(RETRY_INTERVAL).await;
                    }
                    Err(error) => {
                        let is_cancelled = error == ClientError::Cancelled;
                        let code = if is_cancelled { Code::Interrupted } else { Code::Failed };
                        let mut message = format!("cannot delete {self}: {error}");
                        if deleted > 0 {
                            let hosts = self.hosts[..deleted].iter().map(|(_, name)| name.as_str());
                            message += &format!(
                                ". It is already deleted on {}",
                                Vec::from_iter(hosts).join(", ")
                            );
                        }
                        return Err(Failure::new(code, message));
                    }
                    Ok(_) => break,
                }
            }
        }
        note(format!("deleted volume {}", self.name));
        Ok(())
    }
}

/// `shoal volume rm --data`.
pub(super) async fn remove(client: &Client, names: &[String], is_confirmed: bool) -> Outcome {
    let mut found = FoundVolumes::read(client, "", &names.iter().cloned().collect()).await?;
    found.mark_users(&client.services().await?);
    for name in names {
        let problem = match found.list.iter().find(|volume| volume.name == *name) {
            Some(volume) if volume.claims.is_empty() => continue,
            Some(volume) => format!("must stay: {}", volume.claims.join(", ")),
            None => "is on no host that responds".to_owned(),
        };
        return Err(Failure::failed(format!("volume {name} {problem}. Nothing was changed")));
    }
    found.print(true)?;
    if !is_confirmed {
        prompt::confirm(client, "\nDelete this data?", "nothing was deleted", "--yes").await?;
    }
    found.delete(client).await
}

#[cfg(test)]
mod tests {
    use shoal_wire::v1::Leftovers;

    use super::*;

    /// Whether the wait succeeds if the host `h1` reports `copies` of the elapsed seconds.
    async fn is_confirmed(holder: &str, copies: impl Fn(u64) -> Option<u64>) -> bool {
        let started = Instant::now();
        let ask = async || {
            let found = copies(started.elapsed().as_secs()).map(|count| Leftovers {
                volumes: (0..count).map(|number| number.to_string()).collect(),
                ..Leftovers::default()
            });
            Ok(vec![HostLeftovers { id: "h1".into(), host: "h1".into(), found }])
        };
        wait_until_gone(&[holder].into(), ask).await.is_ok()
    }

    #[tokio::test(start_paused = true)]
    async fn a_deletion_is_awaited_while_it_progresses_and_silence_does_not_confirm_it() {
        assert!(is_confirmed("h1", |seconds| Some(5 - seconds / 100)).await);
        assert!(!is_confirmed("h1", |_| Some(1)).await);
        assert!(!is_confirmed("h1", |_| None).await);
        assert!(is_confirmed("h2", |_| None).await);
    }
}
