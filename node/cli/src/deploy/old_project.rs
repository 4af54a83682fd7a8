//! The containers that `docker compose` has for the project on the node's host, and the data that an adoption must not lose.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde::Deserialize;
use shoal_compose::data::{is_system_path, pinned_host, written_mounts};
use shoal_compose::{Directory, IMAGE_VOLUME_LABEL, Service, Stack};
use shoal_model::spec::schema::{Mount, SubmittedSpec};
use shoal_model::spec::volumes::VolumeReplication;
use shoal_wire::containers::{self, InspectedContainer, ListedContainer};
use shoal_wire::v1::Member;

use super::comparison::listeners;
use super::environment::{find_mountpoint, find_node, list_containers};
use super::images::{self, PinnedImage, familiar_image};
use super::original_states::OriginalStates;
use super::paths::RealPath;
use super::plan::Cluster;
use super::written_files::may_have_been_written;
use crate::client::{Client, ClientError};
use crate::escape;
use crate::exit::{Failure, Outcome};
use crate::output::{print_line, print_wrapped};

/// The files that the engine puts into a container, and the directories for sockets and process ids.
const RUNTIME_PATHS: [&str; 4] = ["/sbin/docker-init", "/usr/sbin/docker-init", "/run", "/var/run"];
/// The engine lists such a directory as changed even if the files in it are gone.
const TEMPORARY_DIRECTORIES: [&str; 2] = ["/tmp", "/var/tmp"];
const MAX_LISTED_FILES: usize = 5;

pub(super) struct OldProject {
    /// In start order.
    pub(super) containers: Vec<InspectedContainer>,
    pub(super) original: OriginalStates,
    pub(super) host: Member,
    /// An earlier run has found the stack working, so its data may have left this host since.
    pub(super) is_replaced: bool,
    /// The other running containers on each of the stack's networks that exists on this host alone.
    neighbours: BTreeMap<String, Vec<String>>,
}

pub(super) fn belongs_to(container: &InspectedContainer, service: &Service) -> bool {
    container.config.labels.compose_service().is_some_and(|compose| compose.key == service.key)
}

impl OldProject {
    /// Returns the project to adopt. Without `adopts`, fails if a new service would compete with a container for its data.
    pub(super) async fn find(
        client: &Client,
        stack: &Stack,
        cluster: &Cluster,
        adopts: bool,
    ) -> Result<Option<Self>, Failure> {
        let new = Vec::from_iter(
            stack.services.iter().filter(|service| !cluster.services.contains_key(&service.name)),
        );
        if new.is_empty() && !adopts {
            return Ok(None);
        }
        let mut containers: Vec<InspectedContainer> = Vec::new();
        let mut neighbours: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for listed in list_containers(client, "all=true").await? {
            let is_of_project = listed.labels.compose_service().is_some_and(|compose| {
                compose.project == stack.name
                    && !compose.is_one_off
                    && stack.services.iter().any(|service| service.key == compose.key)
            });
            if is_of_project {
                containers.push(client.get_as(&format!("/containers/{}/json", listed.id)).await?);
            } else {
                check_bystander(&listed, &new)?;
                let is_neighbour = listed.is_running() && !listed.labels.is_managed();
                for network in listed.networks() {
                    if is_neighbour && stack.networks.iter().any(|own| own.name == network) {
                        neighbours
                            .entry(network.to_owned())
                            .or_default()
                            .push(listed.name().to_owned());
                    }
                }
            }
        }
        containers.sort_by_key(|container| {
            stack.services.iter().position(|service| belongs_to(container, service))
        });
        let (host, name) = (find_node(client).await?, &stack.name);
        let is_running = containers.iter().any(InspectedContainer::is_running);
        // An adoption may have left stopped containers of the services that it has created.
        let has_new = containers
            .iter()
            .any(|container| new.iter().any(|service| belongs_to(container, service)));
        // An adoption may have been interrupted after it has removed the last container.
        let is_complete =
            containers.is_empty() && new.is_empty() && is_held(stack, cluster) != Some(true);
        if has_new
            && !cluster.services.is_empty()
            && !OriginalStates::are_stored(client, name).await?
        {
            check_additions(name, &containers, &new)?;
        }
        if !adopts {
            if !is_running && !has_new {
                return Ok(None);
            }
            return Err(refuse(&format!(
                "`docker compose` has containers of project {name} on {}. Take them over with --adopt, or remove them and the files inside them with `docker compose down`",
                host.name
            )));
        } else if containers.is_empty() && !is_complete {
            return Err(refuse(&format!(
                "{} has no containers of the Compose project {name}: use the node on the project's host",
                host.name
            )));
        } else if is_running && !cluster.services.is_empty() {
            return Err(refuse(&format!(
                "{name} runs both as a stack and under Compose: remove the one with the outdated data, with `docker stack rm` or `docker compose down`"
            )));
        }
        let original = OriginalStates::read(client, name, &containers).await?;
        let is_replaced =
            is_complete || !has_new && !is_held(stack, cluster).unwrap_or(original.has_running());
        Ok(Some(Self { containers, original, host, is_replaced, neighbours }))
    }

    pub(super) async fn print(&self, client: &Client) -> Outcome {
        if self.containers.is_empty() {
            return Ok(());
        }
        let names = Vec::from_iter(self.containers.iter().map(InspectedContainer::name)).join(", ");
        let step = if self.is_replaced { "have been replaced" } else { "are stopped first" };
        print_line(format!(
            "These containers on {} {step}, and are removed with their logs once the stack works, unless they have files of their own: {names}",
            self.host.name
        ))?;
        for container in &self.containers {
            if let Some(files) = describe_own_files(client, container).await {
                let name = container.name();
                let text = format!(
                    "{name} is kept, because it has files that the stack does not get: {files}"
                );
                print_wrapped("warning: ", &escape::line(&text))?;
            }
        }
        Ok(())
    }

    /// Warns of the containers that stay on a local network, which the stack leaves for an overlay.
    pub(super) async fn warn_of_neighbours(&self, client: &Client) -> Outcome {
        if self.neighbours.is_empty() {
            return Ok(());
        }
        let networks = client.networks(None).await?;
        for (name, containers) in &self.neighbours {
            if networks.iter().any(|network| network.name == *name && network.scope == "local") {
                let text = format!(
                    "these containers stay on the local network {name}, and can neither reach the stack nor be reached by it: {}. To reconnect one, give that network `external: true` and `name: {name}-overlay` in its Compose file, and run `docker compose up -d` there. The overlay must be attachable",
                    containers.join(", ")
                );
                print_wrapped("warning: ", &escape::line(&text))?;
            }
        }
        Ok(())
    }

    /// Keeps what the new services would otherwise change about the containers.
    pub(super) async fn align(
        &mut self,
        client: &Client,
        stack: &mut Stack,
        pulls: bool,
    ) -> Outcome {
        if !self.is_replaced && !pulls {
            self.keep_images(client, stack).await?;
        }
        self.keep_hostnames(stack);
        for service in &mut stack.services {
            if self.containers.iter().any(|old| belongs_to(old, service)) {
                service.allow_slow_start();
            }
        }
        listeners::skip_unused_ports(client, &self.containers, &mut self.original, stack).await
    }

    /// Returns the anonymous volumes whose data the stack's volumes get, as directories.
    pub(super) async fn list_image_volumes(
        &self,
        client: &Client,
        stack: &Stack,
    ) -> Result<Vec<Directory>, Failure> {
        let mut directories = Vec::new();
        for container in &self.containers {
            for mount in &container.mounts {
                let Some((source, volume)) =
                    mount.written_source().zip(find_successor(container, mount, stack))
                else {
                    continue;
                };
                let name = format!("{} of {}", mount.target, container.name());
                let path = find_mountpoint(client, source).await?;
                let path = path.ok_or_else(|| refuse(&format!("the volume at {name} is gone")))?;
                directories.push(Directory { path: path.to_string_lossy().into(), name, volume });
            }
        }
        Ok(directories)
    }

    /// The names of the volumes in [`Self::list_image_volumes`].
    pub(super) fn name_image_volumes(&self, stack: &Stack) -> Vec<String> {
        let mounts =
            self.containers.iter().flat_map(|old| old.mounts.iter().map(move |mount| (old, mount)));
        mounts.filter_map(|(old, mount)| find_successor(old, mount, stack)).collect()
    }

    /// Programs such as RabbitMQ find their data by the host name.
    fn keep_hostnames(&self, stack: &mut Stack) {
        for service in &mut stack.services {
            let own = Vec::from_iter(self.containers.iter().filter(|old| belongs_to(old, service)));
            if let [old] = own[..] {
                service.adopt_hostname(&old.config.hostname);
            }
        }
    }

    /// Keeps the images that have written the data, even if their tags have moved or their sources have changed since.
    async fn keep_images(&self, client: &Client, stack: &mut Stack) -> Outcome {
        for service in &mut stack.services {
            let tag = service.fields().container().image.clone();
            if let Some(old) = self.containers.iter().find(|old| belongs_to(old, service))
                && familiar_image(&old.config.image) == tag
                && !tag.contains('@')
                // The comparison reports an image that has been deleted.
                && !images::inspect(client, &old.image).await.is_err_and(|error| error.is_not_found())
            {
                PinnedImage::from_engine(client, &tag, &old.image)
                    .await?
                    .write_to(&mut service.spec);
                service.is_built = false;
            }
        }
        Ok(())
    }

    pub(super) fn data_left_behind(&self, stack: &Stack) -> Vec<String> {
        let losses = self.containers.iter().flat_map(|container| self.losses_of(container, stack));
        losses.collect()
    }

    /// Describes the mounts of a container whose data its service does not get.
    pub(super) fn losses_of(&self, container: &InspectedContainer, stack: &Stack) -> Vec<String> {
        let mut losses = Vec::new();
        let mut services = stack.services.iter();
        let Some(service) = services.find(|service| belongs_to(container, service)) else {
            return losses;
        };
        let (new, key) = (service.fields(), &service.key);
        let elsewhere =
            pinned_host(&new).filter(|host| *host != self.host.name && *host != self.host.id);
        for mount in &container.mounts {
            let (Some(source), target) = (mount.written_source(), &mount.target) else { continue };
            let real = RealPath::of(source);
            // The container may have started before `:ro` was added.
            if is_system_path(source)
                || service.read_only_copies.iter().any(|path| real.is(path))
                || mount.is_anonymous() && service.discards_anonymous_volumes
                || elsewhere.is_none() && find_successor(container, mount, stack).is_some()
            {
                continue;
            }
            if service.copied_files.iter().any(|path| real.is(path)) {
                if may_have_been_written(source, container) {
                    losses.push(format!("{key}: {source} has been changed, perhaps by the service, which would get a read-only copy. If the service only reads it, add :ro. Otherwise pin the service, or move the file into a directory that it mounts"));
                }
                continue;
            }
            let mut mounts = new.container().mounts.iter();
            if !mounts.any(|kept| {
                Path::new(&kept.target) == Path::new(target)
                    && real.is(original_source(kept, stack))
            }) {
                let remedy = if mount.is_volume() {
                    "Mount a volume there that has `external: true` and this `name`"
                } else {
                    "Keep the bind mount until the project is adopted"
                };
                losses.push(format!("{key}: the file does not mount {source} at {target}, as the container does. {remedy}"));
            } else if let Some(host) = &elsewhere {
                losses.push(format!(
                    "{key}: it is pinned to {host}, but {source} is on {}",
                    self.host.name
                ));
            }
        }
        losses
    }
}

/// The volume that the container's replica has in place of an anonymous one.
fn find_successor(
    container: &InspectedContainer,
    old: &containers::Mount,
    stack: &Stack,
) -> Option<String> {
    let spec = stack.services.iter().find(|service| belongs_to(container, service))?.fields();
    let slot = container.config.labels.compose_number()?;
    let new = spec.container().mounts.iter().find(|new| {
        new.volume_options.labels.contains_key(IMAGE_VOLUME_LABEL)
            && Path::new(&new.target) == Path::new(&old.target)
    })?;
    let has_replica = spec.mode.count().is_some_and(|count| count >= slot.into());
    if !has_replica || !old.is_anonymous() {
        return None;
    }
    VolumeReplication::new(&spec, Vec::new(), 0).expand(&new.source, slot).ok()
}

/// The source that a mount has under Compose.
fn original_source(mount: &Mount, stack: &Stack) -> PathBuf {
    match stack.directories.iter().find(|directory| directory.volume == mount.source) {
        Some(directory) => directory.source_of(mount),
        None => PathBuf::from(&mount.source),
    }
}

fn refuse(reason: &str) -> Failure {
    Failure::failed(format!("{reason}. Nothing was changed"))
}

/// Fails if Compose only has services that the running stack lacks, such as those of a profile. Undoing their adoption would remove
/// the whole stack.
fn check_additions(stack: &str, containers: &[InspectedContainer], new: &[&Service]) -> Outcome {
    let (added, others): (Vec<_>, Vec<_>) =
        containers.iter().partition(|old| new.iter().any(|service| belongs_to(old, service)));
    if others.iter().any(|old| old.is_running()) {
        return Ok(());
    }
    let names = Vec::from_iter(added.iter().map(|old| old.name())).join(" ");
    Err(refuse(&format!(
        "stack {stack} already runs, and Compose has containers of further services. To add those to the stack, save any files outside their named volumes and directories, run `docker stop {names}` and `docker rm {names}`, and deploy without --adopt. The services keep their named volumes, and --fill copies their directories"
    )))
}

/// Fails if a container that the deploy does not stop writes a volume of a new service.
fn check_bystander(container: &ListedContainer, new: &[&Service]) -> Outcome {
    if container.labels.is_managed() || !container.is_running() {
        return Ok(());
    }
    let volumes = container.mounts.iter().filter(|mount| mount.is_volume());
    for volume in volumes.filter_map(|mount| mount.written_source()) {
        if new
            .iter()
            .any(|service| written_mounts(&service.fields()).any(|mount| mount.source == volume))
        {
            let name = container.name();
            return Err(refuse(&format!("container {name} writes volume {volume}: stop it first")));
        }
    }
    Ok(())
}

/// Whether the stored services still have the pins of an adoption's first stage. `None` if that stage has pinned none of them.
fn is_held(stack: &Stack, cluster: &Cluster) -> Option<bool> {
    let stored =
        stack.services.iter().filter(|service| cluster.services.contains_key(&service.name));
    let movable = stored.filter(|service| service.can_move_data());
    movable.map(|service| is_pinned(cluster, service)).reduce(|all, next| all && next)
}

/// Whether the stored spec of the service has a pin.
pub(super) fn is_pinned(cluster: &Cluster, service: &Service) -> bool {
    pinned_host(&SubmittedSpec::of(cluster.spec_of(&service.name))).is_some()
}

/// An entry of `GET /containers/{id}/changes`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Change {
    path: String,
    kind: u8,
}

impl Change {
    const DELETED: u8 = 2;
}

/// Names the files that exist only in the container, or returns `None` if it is certain that there are none.
pub(super) async fn describe_own_files(
    client: &Client,
    container: &InspectedContainer,
) -> Option<String> {
    let changes: Result<Option<Vec<Change>>, ClientError> =
        client.get_as(&format!("/containers/{}/changes", container.id)).await;
    let changes = match changes {
        Ok(changes) => changes.unwrap_or_default(),
        Err(error) => return Some(format!("they cannot be listed ({error})")),
    };
    let targets = Vec::from_iter(container.mounts.iter().map(|mount| mount.target.as_str()));
    let files = own_files(&changes, &targets);
    match files.split_at(files.len().min(MAX_LISTED_FILES)) {
        ([], _) => None,
        (all, []) => Some(all.join(", ")),
        (first, others) => Some(format!("{} and {} more", first.join(", "), others.len())),
    }
}

/// The engine also lists mount points, and every directory above a change.
fn own_files<'c>(changes: &'c [Change], mount_targets: &[&str]) -> Vec<&'c str> {
    let paths = changes.iter().map(|change| change.path.as_str());
    let parents: std::collections::BTreeSet<&Path> = paths
        .chain(mount_targets.iter().copied())
        .flat_map(|path| Path::new(path).ancestors().skip(1))
        .collect();
    let is_own = |change: &&Change| {
        let path = Path::new(&change.path);
        change.kind != Change::DELETED
            && !parents.contains(path)
            && !TEMPORARY_DIRECTORIES.contains(&change.path.as_str())
            && !mount_targets.iter().any(|target| path == Path::new(target))
            && !RUNTIME_PATHS.iter().any(|runtime| path.starts_with(runtime))
    };
    let mut files =
        Vec::from_iter(changes.iter().filter(is_own).map(|change| change.path.as_str()));
    files.sort_unstable();
    files
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_points_and_runtime_files_are_not_files_of_a_container() {
        let changes = [
            ("/sbin", 0),
            ("/sbin/docker-init", 1),
            ("/run", 0),
            ("/run/app.pid", 1),
            ("/www", 0),
            ("/www/data", 1),
            ("/www/data.db", 1),
            ("/www/index.html", 0),
            ("/www/setup.php", 2),
            ("/tmp", 0),
            ("/tmp/queue", 1),
            ("/var", 0),
            ("/var/tmp", 0),
        ];
        let changes = changes.map(|(path, kind)| Change { path: path.to_owned(), kind });
        assert_eq!(
            own_files(&changes, &["/www/data"]),
            ["/tmp/queue", "/www/data.db", "/www/index.html"]
        );
    }
}
