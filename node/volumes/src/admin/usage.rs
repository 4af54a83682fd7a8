//! Reports what this host has in its volumes, and the containers outside the cluster that write the data of a service.
//!
//! Such a container delays the start of a task. It is [stopped](crate::compose_guard) only if it is Compose's copy of that service.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::{StreamExt, TryStreamExt, stream};
use hyper::Method;
use shoal_compose::data::is_system_path;
use shoal_core::query::volumes::VolumeHost;
use shoal_model::io::problem::Problem;
use shoal_model::spec::schema::STACK_LABEL;
use shoal_model::spec::volumes::COPIES;
use shoal_system::lock::locked;
use shoal_system::task::spawn_task;
use shoal_wire::containers::ListedContainer;
use shoal_wire::v1::{LocalVolume, SecondWriter, VolumeUsage};
use tokio::sync::Mutex;
use tokio::time::timeout;
use tracing::{debug, warn};

use super::{VolumeAdmin, blocking};
use crate::WriterKind;
use crate::engine::Volume;
use crate::second_writers::{SHARES_VOLUMES, writer_kind};

/// A slow engine must not delay the rest of the host's report.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);
/// Shorter than the interval between two lists, so that they do not pile up.
const LIST_TIMEOUT: Duration = Duration::from_secs(8);
/// The member that asks for the usage does not wait for long, so the lookups must not add up on a slow engine.
const CONCURRENT_LOOKUPS: usize = 8;

impl VolumeAdmin {
    /// # Errors
    /// Returns the engine's error.
    pub fn usage<'a>(&'a self, names: &'a [String]) -> BoxFuture<'a, Result<VolumeUsage, String>> {
        Box::pin(async move {
            let lookups = Vec::from_iter(names.iter().map(|name| self.engine.volume(name)));
            let lookups =
                stream::iter(lookups).buffered(CONCURRENT_LOOKUPS).try_collect::<Vec<_>>();
            let (containers, found) = tokio::try_join!(self.running_containers(), lookups)?;
            let mut volumes = BTreeMap::new();
            for (name, found) in names.iter().zip(found) {
                let Some(volume) = found.filter(|volume| !volume.is_external()) else { continue };
                let writers = containers.iter().filter(|container| {
                    is_suspect(container) && container.written().any(|source| source == name)
                });
                let containers = writers.map(|container| container.name().to_owned()).collect();
                let (sized, volume_name) = (Arc::clone(&self.sized), name.clone());
                let inspected = blocking(move || {
                    let project =
                        volume.label(STACK_LABEL).or(volume.label("com.docker.compose.project"));
                    Ok(LocalVolume {
                        has_files: !volume.is_empty(),
                        is_marked: shoal_volume_sync::is_marked(&volume.dirs()),
                        is_of_project: project.is_some(),
                        containers,
                        image: Some(sized.describe_image(&volume_name, &volume.image())),
                    })
                });
                volumes.insert(name.clone(), inspected.await?);
            }
            Ok(VolumeUsage { volumes, second_writers: self.second_writers(&containers).await })
        })
    }

    /// The named volumes whose files would be lost with this host, unless they are replicated. Returns `None` if the engine
    /// fails or is slow.
    pub fn volumes_with_files(&self) -> BoxFuture<'_, Option<Vec<String>>> {
        let list = async {
            let volumes = self.engine.local_volumes().await?;
            blocking(move || {
                let with_data = volumes.into_iter().filter(has_lasting_files);
                Ok(with_data.map(|volume| volume.name).collect())
            })
            .await
        };
        Box::pin(async {
            let timed_out = |_| Err(format!("it took longer than {LIST_TIMEOUT:?}"));
            let listed = timeout(LIST_TIMEOUT, list).await.unwrap_or_else(timed_out);
            listed.inspect_err(|error| warn!(%error, "cannot list the volumes")).ok()
        })
    }

    /// Returns the warnings for `shoal status`. While the engine is slow, these are the result of an earlier search.
    pub async fn second_writer_warnings(self: &Arc<Self>) -> Vec<Problem> {
        let admin = Arc::clone(self);
        let search = async move {
            match admin.running_containers().await {
                Ok(containers) => {
                    let writers = admin.second_writers(&containers).await.into_iter();
                    *locked(&admin.writer_warnings) = writers
                        .map(|SecondWriter { source, warning }| {
                            Problem::local_warning(&format!("second writer of {source}"), warning)
                        })
                        .collect();
                }
                Err(error) => debug!(%error, "cannot look for second writers"),
            }
        };
        wait_briefly(&self.writer_search, search).await;
        locked(&self.writer_warnings).clone()
    }

    async fn running_containers(&self) -> Result<Vec<ListedContainer>, String> {
        let listed = self.engine.call(Method::GET, "/containers/json", None).await?;
        serde_json::from_value(listed.unwrap_or_default())
            .map_err(|error| format!("cannot read the engine's list of containers: {error}"))
    }

    async fn second_writers(&self, containers: &[ListedContainer]) -> Vec<SecondWriter> {
        // Most hosts have only tasks, and need not read the catalog.
        if !containers.iter().any(is_suspect) {
            return Vec::new();
        }
        let writers = self.core.read(|node| node.volume_catalog().writers).await;
        find_second_writers(containers, &writers.unwrap_or_default())
    }
}

/// Runs `search` once no other one holds `turn`, and waits for it for a moment. If it has started by then, it continues.
async fn wait_briefly(turn: &Arc<Mutex<()>>, search: impl Future<Output = ()> + Send + 'static) {
    let _ = timeout(REPORT_TIMEOUT, async {
        let guard = Arc::clone(turn).lock_owned().await;
        spawn_task(async move {
            search.await;
            drop(guard);
        })
        .await
    })
    .await;
}

/// A directory that cannot be read counts as having files.
fn has_lasting_files(volume: &Volume) -> bool {
    let is_anonymous =
        volume.name.len() == 64 && volume.name.bytes().all(|byte| byte.is_ascii_hexdigit());
    let is_expendable = is_anonymous || volume.label(COPIES) == Some("0");
    !is_expendable && !volume.is_external() && !volume.is_empty()
}

fn is_suspect(container: &ListedContainer) -> bool {
    writer_kind(|key| container.labels.get(key)) == WriterKind::Undeclared
}

/// `writers` has the host of each replicated volume.
fn find_second_writers(
    running: &[ListedContainer],
    writers: &BTreeMap<String, VolumeHost>,
) -> Vec<SecondWriter> {
    let mut found = Vec::new();
    for container in running.iter().filter(|container| is_suspect(container)) {
        let name = container.name();
        let compose = container.labels.compose_service();
        let twin = compose.map(|service| shoal_compose::service_name(service.project, service.key));
        for mount in &container.mounts {
            let Some(source) = mount.written_source() else { continue };
            let tasks = running.iter().filter(|task| task.written().any(|other| other == source));
            // Unrelated programs often share a host's directory, so there only a copy of the same service counts.
            let service = tasks.filter_map(|task| task.labels.service()).find(|service| {
                mount.is_volume() || twin.as_deref() == Some(service) && !is_system_path(source)
            });
            let kind = if mount.is_volume() { "volume " } else { "" };
            let warning = if let Some(writer) = writers.get(source).filter(|writer| !writer.is_me) {
                format!(
                    "container {name} writes volume {source}, which the cluster replicates from {}. No service sees these writes, and within minutes after the container stops, its files are moved to a conflict copy",
                    writer.name
                )
            } else if let Some(service) = service {
                format!(
                    "container {name} writes {kind}{source} at the same time as service {service}, which can corrupt the data. Stop the container, or mount the data read-only. If both are meant to write, give the container the label {SHARES_VOLUMES}=true"
                )
            } else {
                continue;
            };
            found.push(SecondWriter { source: source.to_owned(), warning });
        }
    }
    found.dedup();
    found
}

#[cfg(test)]
mod tests {
    use membership::id::NodeId;
    use serde_json::{Value, json};

    use super::*;

    fn container(name: &str, labels: &Value, source: &str, is_writable: bool) -> ListedContainer {
        let kind = if source.starts_with('/') { "bind" } else { "volume" };
        let mount = json!({"Type": kind, "Name": source, "Source": source, "Destination": "/d", "RW": is_writable});
        let listed = json!({"Id": name, "Names": [name], "State": "running", "Labels": labels, "Mounts": [mount]});
        serde_json::from_value(listed).unwrap()
    }

    #[test]
    fn only_an_undeclared_container_that_writes_the_data_of_a_service_is_reported() {
        let task = json!({"shoal.node.id": "1", "com.docker.swarm.service.name": "shop_db"});
        let twin = json!({"com.docker.compose.project": "shop", "com.docker.compose.service": "db", "com.docker.compose.oneoff": "False"});
        let (plain, declared) = (json!({}), json!({SHARES_VOLUMES: "true"}));
        let host = |name: &str, is_me| VolumeHost {
            id: NodeId(1),
            name: name.to_owned(),
            is_me,
            reachable: true,
            removable_as: None,
            is_long_down: false,
        };
        let writers = [("idle", host("h1", true)), ("remote", host("h2", false))];
        let writers = BTreeMap::from(writers.map(|(volume, host)| (volume.to_owned(), host)));
        for (labels, source, is_writable, expected) in [
            (&plain, "data", true, "stray writes volume data at the same time as service shop_db"),
            (&twin, "/srv/db", true, "stray writes /srv/db at the same time as service shop_db"),
            (&plain, "remote", true, "replicates from h2"),
            (&plain, "data", false, ""),
            (&declared, "data", true, ""),
            (&task, "data", true, ""),
            (&plain, "idle", true, ""),
            (&plain, "/srv/db", true, ""),
            (&twin, "/run/docker.sock", true, ""),
        ] {
            let tasks = ["data", "/srv/db", "/run/docker.sock"];
            let mut running = Vec::from(tasks.map(|source| container("task", &task, source, true)));
            running.push(container("stray", labels, source, is_writable));
            let found = find_second_writers(&running, &writers);
            assert_eq!(found.len(), usize::from(!expected.is_empty()), "{labels} {source}");
            assert!(found.iter().all(|writer| writer.warning.contains(expected)), "{found:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_search_is_completed_and_not_repeated_meanwhile() {
        let (turn, (results, mut completed)) =
            (Arc::default(), tokio::sync::mpsc::unbounded_channel());
        for number in 0..3 {
            let results = results.clone();
            let search = async move {
                tokio::time::sleep(REPORT_TIMEOUT * 20).await;
                results.send(number).unwrap();
            };
            wait_briefly(&turn, search).await;
        }
        drop(results);
        assert!(completed.is_empty());
        assert_eq!([completed.recv().await, completed.recv().await], [Some(0), None]);
    }
}
