//! `shoal down --to-compose`: removes a stack, and puts its latest data where `docker compose` expects it on the node's host.
//!
//! The data of all volumes is first gathered in [`holding`] places, then the cluster's volumes are deleted, and then the data is
//! put in place. For as long as the cluster has a volume, that is the source, so a repeated command never uses an outdated copy.
//! The stack's records are removed last, because they list the volumes.

mod holding;
mod plan;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Instant;

use serde_json::{Value, json};
use shoal_compose::data::written_mounts;
use shoal_compose::service_name;
use shoal_model::spec::files::AssetKind;
use shoal_wire::containers::{ListedContainer, Storage};
use shoal_wire::v1::{HostVolumeUsage, Member, Volume};

use self::holding::Holding;
use self::plan::{Facts, Place, Return};
use super::plan::{Fate, ImageMount, Plan, RECORD};
use super::{POLL_INTERVAL, RemovalFlags};
use crate::client::docker::Service;
use crate::client::{Client, url_encode};
use crate::deploy::compose::{self, Compose};
use crate::deploy::directories::marker;
use crate::deploy::directories::record::Record;
use crate::deploy::environment::{create_volume, find_mountpoint, find_node, list_containers};
use crate::deploy::original_states::OriginalStates;
use crate::deploy::{ProjectFlags, Target, adopt, history, refuse, release};
use crate::exit::{Code, Failure, Outcome};
use crate::operation::{self, Ending, Operation, Tracker};
use crate::output::{note, print_line, print_wrapped};
use crate::volumes::found::FoundVolumes;
use crate::{escape, interrupt, prompt};

/// The project that gets the data, on the node's host.
struct Destination<'a> {
    client: &'a Client,
    stack: &'a str,
    compose: Compose<'a>,
    model: Value,
    here: Member,
}

pub(super) async fn run(target: &Target, stack: &str, flags: &RemovalFlags) -> Outcome {
    let client = &target.client;
    if !client.is_local() || !compose::is_in_project() {
        return Err(Failure::usage(
            "run this command on the host that Compose will use, in the project's directory. Nothing was changed",
        ));
    }
    let project = ProjectFlags { project_name: Some(stack.to_owned()), ..ProjectFlags::default() };
    let compose = Compose::find(target, &project, None)?;
    let (model, here) = (compose.read_all_profiles()?, find_node(client).await?);
    let destination = Destination { client, stack, compose, model, here };
    release::wait_until_free(client, stack, Instant::now() + flags.timeout).await?;
    let after = history::latest_number(&history::read(client, stack).await?);
    let (plan, returns) = destination.plan().await?;
    let operation = describe_operation(stack, &destination.here.name);
    if plan.services.is_empty() && plan.record().is_none() {
        // An earlier run may have been interrupted after its last change.
        let _ = operation::dismiss(client, &operation.name).await;
        note(format!("stack {stack} has neither services nor volumes at {}", client.address()));
        return Ok(());
    }
    destination.print(&plan, &returns)?;
    if !flags.yes {
        let question = format!("\nReturn stack {stack} to Compose on {}?", destination.here.name);
        prompt::confirm(client, &question, "nothing was changed", "--yes").await?;
    }
    let remedy = operation.remedy.clone();
    let tracker = Tracker::begin(client, operation).await?;
    let outcome = Box::pin(destination.take_over(&plan, after, flags)).await;
    tracker.end(if outcome.is_ok() { Ending::Finished } else { Ending::Unfinished }).await;
    outcome.map_err(|failure| match failure.code {
        Code::Interrupted => Failure::not_converged(failure.message).after_change(&remedy),
        _ => failure.after_change(&remedy),
    })?;
    note(format!("the data is in place on {}: run `docker compose up -d`", destination.here.name));
    destination.describe_hostnames(&plan).iter().for_each(|text| note(format!("warning: {text}")));
    Ok(())
}

fn describe_operation(stack: &str, host: &str) -> Operation {
    Operation {
        name: format!("to-compose:{stack}"),
        subject: stack.to_owned(),
        description: format!("the return of stack {stack} to Compose on {host}"),
        remedy: format!(
            "Run `shoal down --to-compose` again on {host}, and do not start Compose until it has succeeded"
        ),
        is_outage: true,
        ..Operation::default()
    }
}

async fn read_usage(
    client: &Client,
    names: &BTreeSet<String>,
) -> Result<Vec<HostVolumeUsage>, Failure> {
    let names = Vec::from_iter(names.iter().map(|name| url_encode(name))).join(",");
    Ok(client.get_as(&format!("/shoal/v1/volume-usage?names={names}")).await?)
}

impl Destination<'_> {
    async fn plan(&self) -> Result<(Plan, Vec<Return>), Failure> {
        let client = self.client;
        let containers = list_containers(client, "all=true").await?;
        if containers.iter().any(|container| self.is_of_project(container))
            && OriginalStates::are_stored(client, self.stack).await?
        {
            return Err(Failure::failed(
                "an adoption was interrupted: first run `shoal deploy --adopt` again, which completes or undoes it. Nothing was changed",
            ));
        }
        let record = Record::read(client, self.stack).await?;
        let directories = record.list_directories(&self.compose.directory);
        let volumes = directories.iter().map(|directory| directory.volume.clone());
        let plan = super::make_plan(client, self.stack, volumes.collect(), Fate::Returned).await?;
        let mut moved = directories.clone();
        moved.retain(|directory| marker::is_marker(Path::new(&directory.path)));
        let facts = Facts {
            model: &self.model,
            here: &self.here,
            ownership: &plan.ownership,
            directories: &directories,
            moved: &moved,
            services: &Vec::from_iter(plan.services.iter().map(Service::fields)),
            replicated: &client.get_as::<Vec<Volume>>("/shoal/v1/volumes").await?,
            hosts: &read_usage(client, &plan.ownership.list_all()).await?,
            claims: &plan.volumes.list_claims(),
        };
        let summary = "the stack cannot return to Compose yet";
        let returns = facts.decide().map_err(|obstacles| refuse(summary, &obstacles))?;
        let mut obstacles = Vec::new();
        // Towards the end of an earlier run, Compose may have created containers.
        if !plan.services.is_empty() || returns.iter().any(|next| next.source.is_some()) {
            obstacles
                .extend(containers.iter().filter_map(|one| self.describe_rival(one, &returns)));
        }
        for next in &returns {
            obstacles.extend(self.check_place(next).await?);
        }
        if obstacles.is_empty() { Ok((plan, returns)) } else { Err(refuse(summary, &obstacles)) }
    }

    fn is_of_project(&self, container: &ListedContainer) -> bool {
        container.labels.compose_service().is_some_and(|own| own.project == self.stack)
    }

    /// A container that an adoption has kept has lost its restart policy and its anonymous volumes, so Compose must not reuse it.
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
                (Storage::Bind { source }, Place::Directory(own)) => own.contains(source),
                _ => false,
            })
        };
        let used = returns.iter().filter(|next| next.source.is_some()).find(uses)?;
        let reason = format!("container {name} uses {}: remove it first", used.volume);
        (!container.labels.is_managed()).then_some(reason)
    }

    /// Finds the failures that would otherwise come after the services have been removed.
    async fn check_place(&self, next: &Return) -> Result<Option<String>, Failure> {
        let volume = &next.volume;
        if let Place::Directory(directory) = &next.place {
            let (path, name) = (Path::new(&directory.path), &directory.name);
            let is_marker = marker::is_marker(path);
            if next.source.is_none() {
                return Ok((is_marker && !marker::is_set_aside(path)).then(|| format!(
                    "{name} was moved into volume {volume}, which no host that responds has. To start without its data, delete the file {name}"
                )));
            }
            if !is_marker && path.symlink_metadata().is_ok_and(|found| !found.is_dir()) {
                return Ok(Some(format!("{name} is not a directory: move it away")));
            }
            let checked = marker::create_directory(&path.with_file_name(""))
                .and_then(|()| marker::check(directory));
            if let Err(error) = checked {
                return Ok(Some(format!("cannot replace {name}: {error}")));
            }
        }
        let needs_root = next.source.is_some() && !nix::unistd::geteuid().is_root();
        Ok(needs_root.then(|| format!("only root can move the files of volume {volume}")))
    }

    fn print(&self, plan: &Plan, returns: &[Return]) -> Outcome {
        for service in &plan.services {
            print_line(format!("remove service {}", service.name()))?;
        }
        for next in returns {
            let Some(source) = &next.source else { continue };
            let (volume, place) = (&next.volume, next.describe_place());
            let line = format!(
                "move volume {volume} from {source} to {place}, and delete its other copies"
            );
            print_wrapped("", &escape::line(&line))?;
        }
        let warnings = self.describe_hostnames(plan);
        warnings.iter().try_for_each(|warning| print_wrapped("warning: ", warning))
    }

    /// Compose names each new container after its id.
    fn describe_hostnames(&self, plan: &Plan) -> Option<String> {
        let services = self.model["services"].as_object().into_iter().flatten();
        let unnamed = services.filter(|(_, service)| service["hostname"].is_null());
        let lines = Vec::from_iter(unnamed.filter_map(|(key, _)| {
            let name = service_name(self.stack, key);
            let spec = plan.services.iter().find(|stored| stored.name() == name)?.fields();
            written_mounts(&spec).next()?;
            let hostname = spec.container().hostname.replace("{{.Task.Slot}}", "1");
            (!hostname.is_empty()).then(|| format!("`hostname: {hostname}` for {key}"))
        }));
        (!lines.is_empty()).then(|| {
            escape::line(&format!(
                "the host names change. If a program finds its data by that name, as RabbitMQ does, add it to the file first: {}",
                lines.join(", ")
            ))
        })
    }

    async fn take_over(&self, plan: &Plan, after: u64, flags: &RemovalFlags) -> Outcome {
        let (client, stack) = (self.client, self.stack);
        super::remove_services(client, stack, plan, after).await?;
        super::stop(client, stack, plan, Instant::now() + flags.timeout).await?;
        // A volume may have failed over since the first plan.
        let (current, returns) = self.plan().await?;
        if !current.services.is_empty() {
            return Err(Failure::failed(format!("stack {stack} has been deployed again")));
        }
        let mut holdings = Vec::new();
        for next in &returns {
            holdings.extend(Holding::open(client, next).await?);
        }
        self.gather(&holdings).await?;
        let sourced = returns.iter().filter(|next| next.source.is_some());
        let names = sourced.map(|next| next.volume.clone()).collect();
        FoundVolumes::read(client, "", &names).await?.delete(client).await?;
        for holding in &holdings {
            Box::pin(self.put_in_place(holding, Instant::now() + flags.timeout)).await?;
        }
        // This also ends an interrupted adoption.
        OriginalStates::forget(client, stack).await?;
        let _ = operation::dismiss(client, &adopt::operation_name(stack)).await;
        let mut configs = super::list_assets(client, stack).await?;
        configs.retain(|(kind, _)| *kind == AssetKind::Config);
        configs.sort_by_key(|(_, config)| config.name().ends_with(RECORD));
        for (kind, config) in configs {
            super::remove_unless_used(client, kind.name(), &config.id, config.name()).await?;
        }
        Ok(())
    }

    /// Changes none of the cluster's volumes unless all copies have succeeded, so that the stack can be deployed again otherwise.
    async fn gather(&self, holdings: &[Holding<'_>]) -> Outcome {
        let mut staged = Vec::new();
        for holding in holdings {
            match Box::pin(holding.stage(self.client, &self.here.name)).await {
                Ok(data) => staged.extend(data.map(|data| (holding, data))),
                Err(failure) => {
                    // A repeated command removes whatever is left.
                    for holding in holdings.iter().filter(|holding| holding.of.source.is_some()) {
                        let _ = holding.discard_copy();
                        let _ = interrupt::shield(holding.remove_if_empty(self.client)).await;
                    }
                    return Err(failure);
                }
            }
        }
        for (holding, data) in staged {
            holding.take(self.client, &data).await?;
        }
        Ok(())
    }

    async fn put_in_place(&self, holding: &Holding<'_>, deadline: Instant) -> Outcome {
        let (client, volume) = (self.client, &holding.of.volume);
        self.wait_until_deleted(volume, deadline).await?;
        let mountpoint = match &holding.of.place {
            Place::Directory(directory) => {
                let path = Path::new(&directory.path);
                return marker::put_back(path).map_err(|error| holding.fail(&error));
            }
            Place::Named(labels) => create_volume(client, volume, labels).await?,
            Place::Anonymous(..) if !holding::has_files(&holding.path) => {
                return holding.remove_if_empty(client).await;
            }
            Place::Anonymous(key, mount) => match self.create_anonymous(holding, key, mount).await?
            {
                Some(mountpoint) => mountpoint,
                None => {
                    note(escape::line(&format!(
                        "warning: Compose has no anonymous volume at {} for replica {} of {key}, so that data is in volume {volume}",
                        mount.target, mount.slot
                    )));
                    create_volume(client, volume, &json!({})).await?
                }
            },
        };
        holding.move_to(client, &mountpoint).await
    }

    /// After an interrupted run, this host may still have its copy of the cluster's volume.
    async fn wait_until_deleted(&self, volume: &str, deadline: Instant) -> Outcome {
        let (client, here) = (self.client, &self.here.name);
        loop {
            let hosts = read_usage(client, &[volume.to_owned()].into()).await?;
            let usage = hosts.into_iter().find(|host| host.host == *here).and_then(|own| own.usage);
            match usage.as_ref().map(|usage| usage.volumes.get(volume)) {
                Some(Some(copy)) if copy.is_marked && !copy.has_files => {
                    client.delete(&format!("/volumes/{}", url_encode(volume))).await?;
                }
                Some(copy) if copy.is_none_or(|copy| !copy.is_marked) => return Ok(()),
                _ => {}
            }
            if Instant::now() >= deadline {
                return Err(Failure::not_converged(format!("{here} still has a copy of {volume}")));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Lets Compose create a service's containers, and returns the directory of an anonymous volume, without the image's files.
    /// Compose passes that volume on when it replaces the container.
    async fn create_anonymous(
        &self,
        holding: &Holding<'_>,
        key: &str,
        mount: &ImageMount,
    ) -> Result<Option<PathBuf>, Failure> {
        self.compose.create_containers(key)?;
        let containers = list_containers(self.client, "all=true").await?;
        let is_wanted = |container: &&ListedContainer| {
            let labels = &container.labels;
            let service = labels.compose_service().filter(|own| !own.is_one_off);
            service.is_some_and(|own| (own.project, own.key) == (self.stack, key))
                && labels.compose_number() == Some(mount.slot)
        };
        let Some(container) = containers.iter().find(is_wanted) else { return Ok(None) };
        if !container.is_unstarted() {
            return Err(Failure::failed(format!(
                "container {} has started without its data. Remove it with `docker rm -f`",
                container.name()
            )));
        }
        let mut anonymous = container.mounts.iter().filter(|own| own.is_anonymous());
        let own = anonymous.find(|own| Path::new(&own.target) == Path::new(&mount.target));
        let Some(name) = own.and_then(|own| own.written_source()) else { return Ok(None) };
        let Some(mountpoint) = find_mountpoint(self.client, name).await? else { return Ok(None) };
        marker::remove_if_present(&mountpoint).map_err(|error| holding.fail(&error))?;
        Ok(Some(mountpoint))
    }
}
