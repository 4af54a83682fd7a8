//! Finds volumes on all hosts and deletes them, for `shoal down --volumes` and `shoal volume rm --data`.

use std::collections::BTreeSet;
use std::time::Duration;

use shoal_wire::v1::{HostLeftovers, HostVolumeUsage, LocalVolume, Volume};
use tokio::time::{Instant, timeout};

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
/// Timeout for a request that deletes a volume. An engine responds only after it has deleted all files.
const REQUEST_TIMEOUT: Duration = Duration::from_mins(10);
/// A wait that lasts this long is explained.
pub(crate) const NOTICE_DELAY: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

pub(crate) async fn ask_hosts(
    client: &Client,
    stack: &str,
    names: &BTreeSet<String>,
) -> Result<Vec<HostLeftovers>, ClientError> {
    let names = Vec::from_iter(names.iter().map(|name| url_encode(name))).join(",");
    client.get_as(&format!("/shoal/v1/leftovers?stack={}&names={names}", url_encode(stack))).await
}

pub(crate) async fn read_usage(
    client: &Client,
    names: &BTreeSet<String>,
) -> Result<Vec<HostVolumeUsage>, Failure> {
    let names = Vec::from_iter(names.iter().map(|name| url_encode(name))).join(",");
    Ok(client.get_as(&format!("/shoal/v1/volume-usage?names={names}")).await?)
}

/// A host's report about a volume on its disk. `None` also if several members have that host name.
pub(crate) fn find_on_host<'a>(
    usage: &'a [HostVolumeUsage],
    host: &str,
    volume: &str,
) -> Option<&'a LocalVolume> {
    let mut reports = usage.iter().filter(|report| report.host == host);
    let (Some(report), None) = (reports.next(), reports.next()) else { return None };
    report.usage.as_ref()?.volumes.get(volume)
}

fn path_on_host(id: &str, volume: &str) -> String {
    format!("/shoal/v1/members/{id}/volumes/{}", url_encode(volume))
}

/// Returns the host's id and the name of each volume that is empty, unused, and has no mark of replication. A host does not take
/// such a volume for a copy, and never deletes it. One is left if its data has become a conflict copy, or before its first round.
fn select_blank<'a>(
    hosts: &'a [HostLeftovers],
    usage: &[HostVolumeUsage],
) -> Vec<(&'a str, &'a str)> {
    let is_blank =
        |local: &LocalVolume| !local.has_files && !local.is_marked && local.containers.is_empty();
    let mut blank = Vec::new();
    for host in hosts {
        for name in host.found.iter().flat_map(|found| &found.volumes) {
            if find_on_host(usage, &host.host, name).is_some_and(is_blank) {
                blank.push((host.id.as_str(), name.as_str()));
            }
        }
    }
    blank
}

/// Errors are ignored, because the caller tries again, and finally reports the volumes that are left.
async fn delete_blank(client: &Client, hosts: &[HostLeftovers], names: &BTreeSet<String>) {
    let usage = read_usage(client, names).await.unwrap_or_default();
    for (id, name) in select_blank(hosts, &usage) {
        let _ = client.delete(&path_on_host(id, name)).await;
    }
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

    /// Like [`Self::delete`] for volumes whose data has been moved elsewhere. It reports no deletion, and does not wait for other
    /// hosts. A host that has writes which the moved data lacks keeps them as a conflict copy.
    pub(crate) async fn remove_moved(&self, client: &Client) -> Outcome {
        let unused = Vec::from_iter(self.unclaimed());
        try_each(&unused, async |volume| volume.delete(client, true).await).await
    }

    /// Deletes the volumes that nothing else claims.
    pub(crate) async fn delete(&self, client: &Client) -> Outcome {
        let unused = Vec::from_iter(self.unclaimed());
        try_each(&unused, async |volume| {
            volume.delete(client, false).await?;
            note(format!("deleted volume {}", volume.name));
            Ok(())
        })
        .await?;
        let names = unused.iter().map(|volume| volume.name.clone()).collect();
        let holders = unused.iter().flat_map(|volume| &volume.hosts).map(|(id, _)| id.as_str());
        let ask = async || ask_hosts(client, "", &names).await;
        let sweep = async |hosts: &[HostLeftovers]| delete_blank(client, hosts, &names).await;
        wait_until_gone(&holders.collect(), ask, sweep).await?;
        if self.silent.is_empty() {
            return Ok(());
        }
        Err(Failure::not_converged(format!(
            "volumes may be left on {}: run the command again when these hosts are up",
            self.silent.join(", ")
        )))
    }
}

/// Each host deletes its copy of a replicated volume by itself. The hosts with the ids `holders` had one, and must confirm that it is gone.
/// From time to time, `sweep` gets the hosts that have not done so.
async fn wait_until_gone(
    holders: &BTreeSet<&str>,
    ask: impl AsyncFn() -> Result<Vec<HostLeftovers>, ClientError>,
    sweep: impl AsyncFn(&[HostLeftovers]),
) -> Outcome {
    let (mut fewest, mut progress_at) = (usize::MAX, Instant::now());
    let (mut swept_at, mut announced) = (Instant::now(), String::new());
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
        let names = Vec::from_iter(hosts.iter().map(|host| host.host.as_str())).join(", ");
        if progress_at.elapsed() >= REMOVAL_TIMEOUT {
            return Err(Failure::not_converged(format!(
                "copies are still being deleted on {names}: run the command again to check"
            )));
        }
        if swept_at.elapsed() >= NOTICE_DELAY {
            if names != announced {
                note(format!("waiting for the copies on {names} to be deleted"));
                announced = names;
            }
            sweep(&hosts).await;
            swept_at = Instant::now();
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

impl FoundVolume {
    async fn delete(&self, client: &Client, is_moved: bool) -> Outcome {
        // The cluster deletes all copies of a replicated volume, also on a host that returns later.
        let paths = match self.replicated {
            Some(_) if is_moved => vec![format!("/volumes/{}?moved=1", url_encode(&self.name))],
            Some(_) => vec![format!("/volumes/{}", url_encode(&self.name))],
            None => self.hosts.iter().map(|(id, _)| path_on_host(id, &self.name)).collect(),
        };
        let deadline = Instant::now() + IN_USE_TIMEOUT;
        for (deleted, path) in paths.into_iter().enumerate() {
            loop {
                match self.await_response(client.exchange(hyper::Method::DELETE, &path, None)).await
                {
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
        Ok(())
    }

    async fn await_response<T>(
        &self,
        request: impl Future<Output = Result<T, ClientError>>,
    ) -> Result<T, ClientError> {
        let mut request = Box::pin(request);
        if let Ok(response) = timeout(NOTICE_DELAY, &mut request).await {
            return response;
        }
        note(format!("still deleting {self}"));
        timeout(REQUEST_TIMEOUT, request)
            .await
            .unwrap_or(Err(ClientError::Timeout(REQUEST_TIMEOUT)))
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
    use std::cell::Cell;

    use shoal_wire::v1::{Leftovers, VolumeUsage};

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
        wait_until_gone(&[holder].into(), ask, async |_| {}).await.is_ok()
    }

    #[tokio::test(start_paused = true)]
    async fn a_deletion_is_awaited_while_it_progresses_and_silence_does_not_confirm_it() {
        assert!(is_confirmed("h1", |seconds| Some(5 - seconds / 100)).await);
        assert!(!is_confirmed("h1", |_| Some(1)).await);
        assert!(!is_confirmed("h1", |_| None).await);
        assert!(is_confirmed("h2", |_| None).await);
    }

    fn holding(volume: &str) -> HostLeftovers {
        let found = Leftovers { volumes: [volume.to_owned()].into(), ..Leftovers::default() };
        HostLeftovers { id: "id1".into(), host: "h1".into(), found: Some(found) }
    }

    #[tokio::test(start_paused = true)]
    async fn a_volume_that_its_host_does_not_delete_is_swept() {
        let (started, exists) = (Instant::now(), Cell::new(true));
        let ask = async || Ok(Vec::from_iter(exists.get().then(|| holding("data"))));
        wait_until_gone(&["id1"].into(), ask, async |_| exists.set(false)).await.unwrap();
        assert!(started.elapsed() < 2 * NOTICE_DELAY);
    }

    #[test]
    fn only_a_volume_that_its_host_finds_empty_unmarked_and_unused_is_swept() {
        let report = |host: &str, local: &LocalVolume| {
            let volumes = [("data".to_owned(), local.clone())].into();
            let usage = Some(VolumeUsage { volumes, ..VolumeUsage::default() });
            HostVolumeUsage { host: host.into(), usage }
        };
        let (hosts, blank) = ([holding("data")], LocalVolume::default());
        assert_eq!(select_blank(&hosts, &[report("h1", &blank)]), [("id1", "data")]);
        let silent = || HostVolumeUsage { host: "h1".into(), usage: None };
        for usage in [
            vec![report("h1", &LocalVolume { has_files: true, ..blank.clone() })],
            vec![report("h1", &LocalVolume { is_marked: true, ..blank.clone() })],
            vec![report("h1", &LocalVolume { containers: vec!["c".into()], ..blank.clone() })],
            vec![report("h2", &blank)],
            vec![silent()],
            vec![report("h1", &blank), silent()],
        ] {
            assert!(select_blank(&hosts, &usage).is_empty(), "{usage:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_deletion_without_a_response_times_out() {
        let (hosts, claims) = (Vec::new(), Vec::new());
        let volume = FoundVolume { name: "data".into(), replicated: None, hosts, claims };
        let response = volume.await_response(std::future::pending::<Result<(), _>>()).await;
        assert_eq!(response, Err(ClientError::Timeout(REQUEST_TIMEOUT)));
    }
}
