//! Collects the facts for the [plan](super::plan), and finds the obstacles on this host.

use std::collections::BTreeSet;
use std::path::Path;

use shoal_compose::Directory;
use shoal_model::stack_record::{DirectoryVolume, Returning};
use shoal_wire::containers::{ListedContainer, Storage};
use shoal_wire::v1::{HostVolumeUsage, Member, Volume};

use super::Destination;
use super::plan::{Facts, Place, Return, list_directories, list_volumes};
use crate::client::docker::Service;
use crate::deploy::directories::marker;
use crate::deploy::down::plan::{Fate, Plan};
use crate::deploy::down::{make_plan, returning};
use crate::deploy::environment::list_containers;
use crate::deploy::original_states::OriginalStates;
use crate::deploy::paths::RealPath;
use crate::deploy::{history, record, refuse};
use crate::exit::{Failure, Outcome};
use crate::other_copies::Reports;
use crate::previous;
use crate::volumes::removal::read_usage;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    /// The command has not changed anything yet.
    Running,
    /// It has removed the services, and their containers have stopped.
    Removed,
}

/// Whether anything is left to stop or to delete. Otherwise this run only completes an earlier one, which needs no other host, and
/// for which Compose may have created containers.
pub(super) fn has_work(plan: &Plan, returns: &[Return]) -> bool {
    !plan.services.is_empty() || returns.iter().any(|next| next.source.is_some())
}

impl Destination<'_> {
    pub(super) async fn plan(&self, stage: Stage) -> Result<(Plan, Vec<Return>), Failure> {
        let client = self.client;
        let containers = list_containers(client, "all=true").await?;
        if containers.iter().any(|container| self.is_of_project(container))
            && OriginalStates::are_stored(client, self.stack).await?
        {
            return Err(Failure::failed(
                "an adoption was interrupted: first run `shoal deploy --adopt` again, which completes or undoes it. Nothing was changed",
            ));
        }
        let replicated: Vec<Volume> = client.get_as("/shoal/v1/volumes").await?;
        let directories = self.list_directories().await?;
        let mut moved = directories.clone();
        moved.retain(|directory| marker::is_marker(Path::new(&directory.path)));
        let mut returning = self.read_returning().await?;
        returning.volumes.extend(moved.iter().map(|directory| directory.volume.clone()));
        let of_file = list_volumes(&self.model, &directories);
        let names = replicated.iter().map(|volume| &volume.name);
        returning.volumes.extend(names.filter(|name| of_file.contains(*name)).cloned());
        let (has_moved, fate) = (returning.has_moved, Fate::Returned(returning));
        let plan = make_plan(client, self.stack, BTreeSet::new(), fate).await?;
        let reports = Reports::read(client, self.stack).await?;
        // This comes first, because the remedies for the other obstacles would be wrong on a host that is cut off.
        let is_replicated = |name: &String| replicated.iter().any(|volume| volume.name == *name);
        if !has_moved || plan.ownership.list_all().iter().any(is_replicated) {
            reports.check_majority()?;
        }
        let facts = Facts {
            model: &self.model,
            here: &self.here,
            ownership: &plan.ownership,
            directories: &directories,
            moved: &moved,
            has_moved,
            services: &Vec::from_iter(plan.services.iter().map(Service::fields)),
            replicated: &replicated,
            hosts: &read_usage(client, &plan.ownership.list_all()).await?,
            claims: &plan.volumes.list_claims(),
        };
        let summary = "the stack cannot return to Compose yet";
        let returns = facts.decide().map_err(|obstacles| refuse(summary, &obstacles))?;
        let mut obstacles = Vec::new();
        if has_work(&plan, &returns) {
            obstacles.extend(self.describe_remote_rivals(&reports));
            for container in &containers {
                // The command itself removes a container that an adoption has kept.
                let is_kept = stage == Stage::Running
                    && self.is_of_project(container)
                    && self.can_be_saved(container).await?;
                if !is_kept {
                    obstacles.extend(self.describe_rival(container, &returns));
                }
            }
            if stage == Stage::Running {
                obstacles.extend(Box::pin(self.find_refusals(&plan, &returns, &containers)).await?);
            }
        }
        for next in &returns {
            obstacles.extend(check_place(next));
        }
        if returns.iter().any(|next| replicated.iter().any(|volume| volume.name == next.volume)) {
            let members: Vec<Member> = client.get_as("/shoal/v1/members").await?;
            obstacles.extend(check_absent_hosts(facts.hosts, &members, &self.here));
        }
        // Once the services are gone, a copy that fails changes nothing, and an earlier run may have left its own.
        if obstacles.is_empty() && stage == Stage::Running && !plan.services.is_empty() {
            obstacles.extend(self.check_space(&returns, &replicated).await?);
        }
        if obstacles.is_empty() { Ok((plan, returns)) } else { Err(refuse(summary, &obstacles)) }
    }

    /// Repeats the checks under the lock, because the question, the builds and the wait for that lock may have taken long.
    pub(super) async fn check_unchanged(
        &self,
        plan: &Plan,
        returns: &[Return],
        after: u64,
    ) -> Outcome {
        let latest = history::latest_number(&history::read(self.client, self.stack).await?);
        let (current, current_returns) = Box::pin(self.plan(Stage::Running)).await?;
        let list_objects = |plan: &Plan, returns: &[Return]| {
            let services = plan.services.iter().map(|service| service.id.clone());
            let moved = returns.iter().filter(|next| next.source.is_some());
            BTreeSet::from_iter(services.chain(moved.map(|next| next.volume.clone())))
        };
        if latest == after
            && current.ownership == plan.ownership
            && list_objects(&current, &current_returns) == list_objects(plan, returns)
        {
            return Ok(());
        }
        Err(Failure::failed(format!(
            "stack {} has changed since the plan was made: run the command again. Nothing was changed",
            self.stack
        )))
    }

    /// Includes the directories of the services that have been pruned from the file.
    async fn list_directories(&self) -> Result<Vec<Directory>, Failure> {
        let mut directories = list_directories(&self.model, &self.directory());
        let record = record::read(self.client, self.stack).await?;
        for (name, DirectoryVolume { volume, .. }) in record.directories {
            let path = self.compose.directory.join(name.strip_prefix("./").unwrap_or(&name));
            let is_known =
                |known: &Directory| known.volume == volume || Path::new(&known.path) == path;
            if !directories.iter().any(is_known) {
                directories.push(Directory { path: path.to_string_lossy().into(), name, volume });
            }
        }
        Ok(directories)
    }

    fn describe_remote_rivals(&self, reports: &Reports) -> Option<String> {
        let names = reports.name_compose_containers(|host, container| {
            let is_of_file = !self.model["services"][&container.service].is_null();
            host != self.here.id && container.is_running && is_of_file
        })?;
        Some(format!("Compose already runs the project: {names}. Stop these containers first"))
    }

    fn directory(&self) -> String {
        self.compose.directory.to_string_lossy().into()
    }

    /// Continues the note of an earlier run.
    async fn read_returning(&self) -> Result<Returning, Failure> {
        let record = record::read(self.client, self.stack).await?;
        let (host, directory) = (self.here.name.clone(), self.directory());
        match record.returning().cloned() {
            Some(earlier) if earlier.host == host && earlier.directory == directory => Ok(earlier),
            Some(other) => Err(returning::refuse(self.client, self.stack, &other).await),
            None => Ok(Returning { host, directory, ..Returning::default() }),
        }
    }

    pub(super) fn is_of_project(&self, container: &ListedContainer) -> bool {
        container.labels.compose_service().is_some_and(|own| own.project == self.stack)
    }

    fn describe_rival(&self, container: &ListedContainer, returns: &[Return]) -> Option<String> {
        let name = container.name();
        if self.is_of_project(container) {
            return Some(format!(
                "Compose still has container {name}. Save the files that you need from it, and run `docker compose down`"
            ));
        }
        let uses = |next: &&Return| {
            container.mounts.iter().any(|mount| match (&mount.storage, &next.place) {
                (Storage::Volume { name }, _) => *name == next.volume,
                (Storage::Bind { source }, Place::Directory(own)) => {
                    RealPath::of(&own.path).contains(source)
                }
                _ => false,
            })
        };
        let used = returns.iter().filter(|next| next.source.is_some()).find(uses)?;
        let reason = format!("container {name} uses {}: remove it first", used.volume);
        (!container.labels.is_managed()).then_some(reason)
    }
}

/// A host that does not respond may have writes of its own. It keeps them only if both it and this node know about moves.
fn check_absent_hosts(hosts: &[HostVolumeUsage], members: &[Member], here: &Member) -> Vec<String> {
    let is_absent = |member: &&Member| {
        hosts.iter().any(|host| host.host == member.name && host.usage.is_none())
    };
    let describe = |absent: &Member| {
        let older = [absent, here].into_iter().find(|member| previous::runs_on(member))?;
        Some(format!(
            "{} does not respond, and would delete the writes that only it has, because {} runs an older shoal. Bring it back first, or remove it with `shoal node rm`",
            absent.name, older.name
        ))
    };
    members.iter().filter(is_absent).filter_map(describe).collect()
}

/// Finds the failures that would otherwise come after the services have been removed.
fn check_place(next: &Return) -> Option<String> {
    let volume = &next.volume;
    if next.source.is_some() && !nix::unistd::geteuid().is_root() {
        return Some(format!("only root can move the files of volume {volume}"));
    }
    let Place::Directory(directory) = &next.place else { return None };
    let (path, name) = (Path::new(&directory.path), &directory.name);
    let is_marker = marker::is_marker(path);
    if next.source.is_none() {
        return (is_marker && !marker::is_set_aside(path)).then(|| format!(
            "{name} was moved into volume {volume}, which no host that responds has. To start without its data, delete the file {name}"
        ));
    }
    if !is_marker && path.symlink_metadata().is_ok_and(|found| !found.is_dir()) {
        return Some(format!("{name} is not a directory: move it away"));
    }
    let parent = marker::create_directory(&path.with_file_name(""));
    let error = parent.and_then(|()| marker::check(directory)).err()?;
    Some(format!("cannot replace {name}: {error}"))
}
