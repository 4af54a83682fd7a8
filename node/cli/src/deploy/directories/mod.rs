//! Gives the volumes that replace a project's directories their first data.
//!
//! A volume that the cluster has is never filled again. The stack's record has a fingerprint of the files that each directory
//! had when the user last decided on it, so that a later edit stops the deploy instead of being ignored.

mod content;
mod decision;
mod links;
pub(super) mod marker;
pub(super) mod moves;
pub(super) mod space;
pub(super) mod unpinning;

use std::path::{Path, PathBuf};

use clap::Args;
use shoal_compose::data::pinned_host;
use shoal_compose::{Directory, Stack};
use shoal_model::stack_record::{Decided, DirectoryVolume, StackRecord};

pub(super) use self::content::is_directory;
use self::content::{Archive, Content};
use self::decision::{Action, Choice, Facts};
use super::environment::{find_node, list_containers};
use super::old_project::OldProject;
use super::paths::RealPath;
use super::volumes::Survey;
use super::{Project, record, refuse};
use crate::client::Client;
use crate::client::docker::Service;
use crate::escape;
use crate::exit::{Failure, Outcome};
use crate::json::text;
use crate::output::print_wrapped;
use crate::volumes::archive;

#[derive(Args, Clone, Debug, Default)]
pub(super) struct DirectoryFlags {
    /// Copy the files of this mounted directory into its new volume
    #[arg(long, value_name = "PATH", conflicts_with = "adopt")]
    fill: Vec<PathBuf>,
    /// Leave the present files of this mounted directory out of its volume, which stays as it is or starts empty
    #[arg(long, value_name = "PATH", conflicts_with = "adopt")]
    ignore_files: Vec<PathBuf>,
}

impl DirectoryFlags {
    fn choice_for(&self, directory: &Directory) -> Choice {
        let names = |paths: &[PathBuf]| paths.iter().any(|path| is_name_of(path, directory));
        match (names(&self.fill), names(&self.ignore_files)) {
            (true, false) => Choice::Fill,
            (false, true) => Choice::IgnoreFiles,
            _ => Choice::Undecided,
        }
    }
}

/// A relative path starts at the project's directory, as in the file.
fn is_name_of(path: &Path, directory: &Directory) -> bool {
    RealPath::of(&directory.path).is(path)
        || Path::new(".").join(path) == Path::new(&directory.name)
}

struct DirectoryStep {
    directory: Directory,
    content: Content,
    action: Action,
}

/// What a deploy does with the directories of its services.
#[derive(Default)]
pub(super) struct Directories {
    steps: Vec<DirectoryStep>,
}

/// The sources of the bind mounts in the Compose file.
fn list_binds<'p>(project: &'p Project<'_>) -> Vec<&'p Path> {
    let services = project.model["services"].as_object().into_iter().flatten();
    let mounts = services.filter_map(|(_, service)| service["volumes"].as_array()).flatten();
    let binds = mounts.filter(|mount| mount["type"] == "bind");
    binds.map(|mount| Path::new(text(&mount["source"]))).collect()
}

/// Describes the volumes that still have the data of a directory which the file now mounts in another way, for example through a
/// pin or as part of its parent. The services would start on outdated data, or on none.
fn find_bypassed(project: &Project<'_>, record: &StackRecord, volumes: &Survey) -> Vec<String> {
    let (current, binds) = (&project.stack.directories, list_binds(project));
    let bypassed = record.directories.iter().filter(|(name, entry)| {
        let path = project.compose.directory.join(name);
        volumes.is_replicated(&entry.volume)
            && !current.iter().any(|directory| directory.volume == entry.volume)
            && (binds.iter().any(|bind| bind.starts_with(&path))
                || current.iter().any(|directory| path.starts_with(&directory.path)))
    });
    let describe = |(name, DirectoryVolume { volume, .. }): (&String, &DirectoryVolume)| {
        format!(
            "the data of {name} is in volume {volume}, which the changed mounts or pins would not use. Undo that change, or first put the data back with `sudo shoal down --to-compose`"
        )
    };
    bypassed.map(describe).collect()
}

/// The host to which the services of a volume are pinned, if any.
fn find_pin(stack: &Stack, volume: &str) -> Option<String> {
    let specs = stack.services.iter().map(shoal_compose::Service::fields);
    let mut users =
        specs.filter(|spec| spec.task_template.volume_names().any(|name| name == volume));
    users.find_map(|spec| pinned_host(&spec))
}

/// The hosts to which the stored services that mount a directory are pinned, or the obstacle to moving it.
fn find_former_pins(project: &Project<'_>, directory: &Directory) -> Result<Vec<String>, String> {
    let mut users = Vec::from_iter(project.cluster.services.values().map(Service::fields));
    users.retain(|spec| unpinning::binds(spec, directory));
    let pins = Vec::from_iter(users.iter().filter_map(pinned_host));
    let is_left_out = |name: &str| project.stack.services.iter().all(|new| new.name != name);
    match users.iter().find(|spec| is_left_out(&spec.name)) {
        Some(other) if !pins.is_empty() => Err(format!(
            "{} cannot be moved while {} mounts it: deploy that service too, or remove it first",
            directory.name, other.name
        )),
        _ => Ok(pins),
    }
}

impl Directories {
    /// `adopted` is the project whose containers are about to be replaced.
    pub(super) async fn plan(
        client: &Client,
        project: &Project<'_>,
        volumes: &Survey,
        adopted: Option<&OldProject>,
        flags: &DirectoryFlags,
    ) -> Result<Self, Failure> {
        let directories = project.stack.mounted_directories();
        let mut named = flags.fill.iter().chain(&flags.ignore_files);
        if let Some(path) = named.find(|path| !directories.iter().any(|one| is_name_of(path, one)))
        {
            return Err(Failure::usage(format!(
                "{} is not a directory that these services get as a volume. Nothing was changed",
                path.display()
            )));
        }
        let binds = list_binds(project);
        if binds.is_empty() {
            return Ok(Self::default());
        }
        let record = record::read(client, &project.stack.name).await?;
        let is_on_host = client.is_local() && project.checkout.is_none();
        let (mut steps, mut reasons) = (Vec::new(), find_bypassed(project, &record, volumes));
        for directory in directories {
            let path = Path::new(&directory.path);
            let choice = flags.choice_for(directory);
            let pins = find_former_pins(project, directory).unwrap_or_else(|reason| {
                reasons.push(reason);
                Vec::new()
            });
            let is_unpinned = !pins.is_empty() && choice == Choice::Undecided;
            let mut is_on_host = is_on_host;
            if is_unpinned {
                let node = find_node(client).await?;
                is_on_host &= pins.iter().all(|pin| *pin == node.name || *pin == node.id);
            }
            let moves = adopted.is_some() || is_unpinned;
            let content = Content::read(path, !moves);
            let facts = Facts {
                content: &content,
                // A move has its own checks for the files on each host.
                has_volume: if moves {
                    volumes.is_replicated(&directory.volume)
                } else {
                    volumes.may_have_data(&directory.volume)
                },
                recorded: record
                    .directories
                    .get(&directory.name)
                    .and_then(|entry| entry.files.as_ref()),
                choice,
                moves,
                is_on_host,
                is_in_project: path.starts_with(&project.compose.directory),
                has_mounted_file: binds.iter().any(|bind| bind.starts_with(path) && bind.is_file()),
                is_source_code: moves && content::is_source_code(path, &project.model),
            };
            // Files that a volume has replaced say nothing about it.
            if !facts.has_volume || content == Content::Moved {
                reasons.extend(links::find_misleading(directory, &binds));
            }
            match facts.decide() {
                Ok(action) => {
                    steps.push(DirectoryStep { directory: directory.clone(), content, action })
                }
                Err(obstacle) => reasons.push(obstacle.describe(directory)),
            }
        }
        let directories = Self { steps };
        if is_on_host && !directories.steps.is_empty() {
            reasons.extend(directories.find_other_writers(client, project, adopted).await?);
        }
        if reasons.is_empty() {
            return Ok(directories);
        }
        Err(refuse("some directories cannot become volumes yet", &reasons))
    }

    /// A container that goes on writing a directory would make its copy inconsistent, and its later writes would be lost.
    async fn find_other_writers(
        &self,
        client: &Client,
        project: &Project<'_>,
        adopted: Option<&OldProject>,
    ) -> Result<Vec<String>, Failure> {
        let mut containers = list_containers(client, "").await?;
        let stopped = Vec::from_iter(adopted.iter().flat_map(|old| &old.containers));
        containers.retain(|container| !stopped.iter().any(|old| old.id == container.id));
        let mut reasons = Vec::new();
        let taken =
            self.steps.iter().filter(|step| matches!(step.action, Action::Fill | Action::Move));
        for DirectoryStep { directory, action, .. } in taken {
            let real = RealPath::of(&directory.path);
            // A move stops the stack's own tasks.
            let writers = containers.iter().filter(|container| {
                let service = container.labels.service();
                let is_own =
                    service.is_some_and(|name| project.cluster.services.contains_key(name));
                container.written().any(|path| real.contains(path))
                    && !(is_own && *action == Action::Move)
            });
            reasons.extend(writers.map(|writer| {
                format!("container {} writes {}: stop it first", writer.name(), directory.name)
            }));
        }
        Ok(reasons)
    }

    /// The directories that are moved into their volumes.
    pub(super) fn moved(&self) -> Vec<Directory> {
        let moved = self.steps.iter().filter(|step| step.action == Action::Move);
        moved.map(|step| step.directory.clone()).collect()
    }

    pub(super) fn print(&self) -> Outcome {
        for DirectoryStep { directory, action, .. } in &self.steps {
            print_wrapped("", &escape::line(&action.describe(directory)))?;
        }
        Ok(())
    }

    /// Records the decisions and fills the volumes. It must precede the start of the services. The record comes first, so that a
    /// repeated command recognises a volume that an interrupted one has filled.
    pub(super) async fn apply(&self, client: &Client, stack: &Stack) -> Outcome {
        let steps =
            Vec::from_iter(self.steps.iter().filter(|step| step.action != Action::UseVolume));
        if steps.is_empty() {
            return Ok(());
        }
        let mut entries = Vec::new();
        for DirectoryStep { directory, content, action } in &steps {
            let files = match (action, content.clone()) {
                (Action::Fill, Content::Files { fingerprint }) => {
                    Some(Decided::Filled(fingerprint))
                }
                (Action::IgnoreFiles { .. }, Content::Files { fingerprint }) => {
                    Some(Decided::Ignored(fingerprint))
                }
                _ => None,
            };
            let entry = DirectoryVolume { volume: directory.volume.clone(), files };
            entries.push((directory.name.clone(), entry));
        }
        record::update(client, &stack.name, |record| record.directories.extend(entries.clone()))
            .await?;
        for step in steps.iter().filter(|step| step.action == Action::Fill) {
            let Directory { path, name, volume } = &step.directory;
            let source = Archive::start(path.into(), step.content.clone())
                .map_err(|error| Failure::failed(format!("cannot read {name}: {error}")))?;
            let host = find_pin(stack, volume);
            archive::import_from(client, volume, host.as_deref(), name, source).await?;
        }
        Ok(())
    }
}
