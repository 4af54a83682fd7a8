//! Finds volumes on all hosts and deletes them, for `shoal down --volumes` and `shoal volume rm --data`.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use shoal_model::units::format_size;
use shoal_wire::v1::{ConflictCopy, HostLeftovers, Volume};
use tokio::time::Instant;

use crate::client::docker::Service;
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

pub(crate) struct FoundVolume {
    pub(crate) name: String,
    replicated: Option<Volume>,
    /// The id and the name of each host that has it.
    hosts: Vec<(String, String)>,
    /// Why it must stay, such as `service web uses it`.
    claims: Vec<String>,
}

pub(crate) struct FoundVolumes {
    pub(crate) list: Vec<FoundVolume>,
    /// The hosts that did not respond, if they may have a volume that is not replicated.
    silent: Vec<String>,
    /// They outlast their volumes.
    conflict_copies: Vec<ConflictCopy>,
}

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
        let mut all = names.clone();
        all.extend(
            hosts.iter().flat_map(|host| &host.found).flat_map(|found| found.volumes.clone()),
        );
        let describe = |name: String| {
            let holders = hosts.iter().filter(|host| {
                host.found.as_ref().is_some_and(|found| found.volumes.contains(&name))
            });
            let found = hosts.iter().flat_map(|host| &host.found);
            let creators = BTreeSet::from_iter(found.filter_map(|found| found.creators.get(&name)));
            let is_foreign = |creator: &&String| !stack.is_empty() && *creator != stack;
            let others = creators.into_iter().filter(is_foreign);
            FoundVolume {
                replicated: replicated.iter().find(|volume| volume.name == name).cloned(),
                hosts: holders.map(|host| (host.id.clone(), host.host.clone())).collect(),
                claims: others.map(|other| format!("stack {other} has created it")).collect(),
                name,
            }
        };
        let mut list = Vec::from_iter(all.into_iter().map(describe));
        let mut conflict_copies: Vec<ConflictCopy> =
            client.get_as("/shoal/v1/conflict-copies").await?;
        conflict_copies.retain(|copy| list.iter().any(|volume| volume.name == copy.volume));
        let mut silent = Vec::new();
        if list.iter().any(|volume| volume.replicated.is_none()) {
            silent.extend(
                hosts.iter().filter(|host| host.found.is_none()).map(|host| host.host.clone()),
            );
        }
        list.retain(|volume| volume.replicated.is_some() || !volume.hosts.is_empty());
        Ok(Self { list, silent, conflict_copies })
    }

    /// Protects the volumes that these services mount.
    pub(crate) fn mark_users(&mut self, services: &[Service]) {
        for spec in services.iter().map(Service::fields) {
            for volume in &mut self.list {
                let is_in_group = volume
                    .replicated
                    .as_ref()
                    .is_some_and(|replicated| replicated.services.contains(&spec.name));
                if is_in_group || spec.task_template.volume_names().any(|name| name == volume.name)
                {
                    volume.claims.push(format!("service {} uses it", spec.name));
                }
            }
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.list.is_empty() && self.silent.is_empty()
    }

    /// Keeps these volumes from being deleted.
    pub(crate) fn protect(&mut self, names: &BTreeSet<String>, reason: &str) {
        for volume in self.list.iter_mut().filter(|volume| names.contains(&volume.name)) {
            volume.claims.push(reason.to_owned());
        }
    }

    pub(crate) fn print(&self, are_deleted: bool) -> Outcome {
        for volume in &self.list {
            let verb = if are_deleted && volume.claims.is_empty() { "DELETE" } else { "keep" };
            print_line(format!("{verb} volume {}", volume.describe()))?;
        }
        for ConflictCopy { name, host, .. } in &self.conflict_copies {
            print_line(format!(
                "keep conflict copy {name} (on {host}), which `shoal volume rm` deletes"
            ))?;
        }
        if !self.silent.is_empty() {
            note(format!("warning: cannot look for volumes on {}", self.silent.join(", ")));
        }
        Ok(())
    }

    /// Deletes the volumes that nothing else claims.
    pub(crate) async fn delete(&self, client: &Client) -> Outcome {
        let unused = Vec::from_iter(self.list.iter().filter(|volume| volume.claims.is_empty()));
        try_each(&unused, async |volume| volume.delete(client).await).await?;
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

impl fmt::Display for FoundVolume {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "volume {}", self.name)
    }
}

impl FoundVolume {
    fn describe(&self) -> String {
        let place = match &self.replicated {
            Some(volume) => {
                let size =
                    volume.bytes.map(|bytes| format!("{} at the last round, ", format_size(bytes)));
                let copies = volume.copies.iter().map(|copy| format!(", copy on {}", copy.host));
                format!(
                    "{}on {}{}",
                    size.unwrap_or_default(),
                    volume.host,
                    String::from_iter(copies)
                )
            }
            None => {
                format!(
                    "on {}",
                    Vec::from_iter(self.hosts.iter().map(|(_, name)| name.as_str())).join(", ")
                )
            }
        };
        match self.claims.join(", ").as_str() {
            "" => format!("{} ({place})", self.name),
            claims => format!("{} ({place}): {claims}", self.name),
        }
    }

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
        prompt::confirm("\nDelete this data?", "nothing was deleted", "--yes")?;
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
