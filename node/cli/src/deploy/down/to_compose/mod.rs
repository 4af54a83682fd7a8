//! `shoal down --to-compose`: removes a stack, and puts its latest data where `docker compose` expects it on the node's host.
//!
//! The data of all volumes is first gathered in [`holding`] places, then the cluster's volumes are deleted, and then the data is
//! put in place. For as long as the cluster has a volume, that is the source, so a repeated command never uses an outdated copy.
//! The stack's record is removed last, because it lists the volumes.

mod checks;
mod copies;
mod holding;
mod host;
mod images;
mod kept;
mod plan;
mod refusals;

use std::path::{Path, PathBuf};
use std::time::Instant;

use serde_json::{Value, json};
use shoal_compose::data::written_mounts;
use shoal_compose::service_name;
use shoal_model::spec::files::AssetKind;
use shoal_model::stack_record::{ImageMount, Returning};
use shoal_wire::containers::{ListedContainer, RETURNING_SUFFIX};
use shoal_wire::v1::Member;

use self::checks::{Stage, has_work};
use self::holding::Holding;
use self::plan::{Place, Return};
use super::plan::Plan;
use super::{POLL_INTERVAL, RemovalFlags, returning};
use crate::client::{Client, url_encode};
use crate::deploy::compose::{self, Compose};
use crate::deploy::directories::marker;
use crate::deploy::environment::{create_volume, find_mountpoint, find_node, list_containers};
use crate::deploy::original_states::OriginalStates;
use crate::deploy::{ProjectFlags, Target, adopt, history, record, release, sources};
use crate::exit::{Code, Failure, Outcome};
use crate::lease::confirm_blocking;
use crate::operation::{self, Ending, Operation, Tracker};
use crate::output::{note, print_line, print_wrapped};
use crate::volumes::found::FoundVolumes;
use crate::volumes::removal::read_usage;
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
    let misplaced = || {
        Failure::usage(
            "run this command on the host that Compose will use, in the project's directory. Nothing was changed",
        )
    };
    if !client.is_local() {
        return Err(misplaced());
    }
    let project = ProjectFlags { project_name: Some(stack.to_owned()), ..ProjectFlags::default() };
    let mut compose = Compose::find(target, &project, None)?;
    sources::recall(client, &mut compose, stack).await?;
    if compose.selection.files.is_empty() && !compose::is_in_project() {
        return Err(misplaced());
    }
    let (model, here) = (compose.read_all_profiles()?, find_node(client).await?);
    let destination = Destination { client, stack, compose, model, here };
    release::wait_until_free(client, stack, Instant::now() + flags.timeout).await?;
    let after = history::latest_number(&history::read(client, stack).await?);
    let (plan, returns) = Box::pin(destination.plan(Stage::Running)).await?;
    let operation = describe_operation(stack, &destination.here.name);
    if plan.services.is_empty()
        && returns.is_empty()
        && record::read(client, stack).await?.volumes.is_none()
    {
        // An earlier run may have been interrupted after its last change.
        Tracker::begin(client, operation).await?.end(Ending::Finished).await;
        note(format!("stack {stack} has neither services nor volumes at {}", client.address()));
        return Ok(());
    }
    let kept = if has_work(&plan, &returns) { destination.list_kept().await? } else { Vec::new() };
    kept.iter().try_for_each(|container| print_wrapped("", &kept::describe(container)))?;
    destination.print(&plan, &returns)?;
    let tags = destination.compare_images(&plan).await?;
    if !flags.yes {
        let question = format!("\nReturn stack {stack} to Compose on {}?", destination.here.name);
        prompt::confirm(client, &question, "nothing was changed", "--yes").await?;
    }
    destination.provide_images(&tags, &plan).await?;
    let (start, remedy) = (destination.describe_start(target, &plan)?, operation.remedy.clone());
    let tracker = Tracker::begin(client, operation).await?;
    let prepared = async {
        destination.check_unchanged(&plan, &returns, after).await?;
        destination.retire(&kept).await
    };
    if let Err(failure) = Box::pin(prepared).await {
        tracker.end(Ending::Unchanged).await;
        return Err(failure);
    }
    let outcome = Box::pin(destination.take_over(&plan, after, flags)).await;
    if outcome.is_err() {
        // For as long as no data has moved, the stack may be deployed again.
        let withdrawn = returning::update(client, stack, |own| own.has_moved.then_some(own));
        let _ = interrupt::shield(withdrawn).await;
        if interrupt::shield(returning::refuse_during_return(client, stack)).await.is_ok() {
            let _ = interrupt::shield(destination.release_placeholders()).await;
        }
    }
    tracker.end(if outcome.is_ok() { Ending::Finished } else { Ending::Unfinished }).await;
    outcome.map_err(|failure| match failure.code {
        Code::Interrupted => Failure::not_converged(failure.message).after_change(&remedy),
        _ => failure.after_change(&remedy),
    })?;
    note(format!("the data is in place on {}: run {start}", destination.here.name));
    Ok(())
}

fn describe_operation(stack: &str, host: &str) -> Operation {
    Operation {
        name: Operation::return_name(stack),
        subject: stack.to_owned(),
        description: format!("the return of stack {stack} to Compose on {host}"),
        remedy: format!(
            "Run `shoal down --to-compose` again on {host}, and do not start Compose until it has succeeded"
        ),
        is_outage: true,
        ..Operation::default()
    }
}

impl Destination<'_> {
    fn print(&self, plan: &Plan, returns: &[Return]) -> Outcome {
        for service in &plan.services {
            print_line(format!("remove service {}", service.name()))?;
        }
        for next in returns {
            if let Some(warning) = &next.warning {
                print_wrapped("warning: ", &escape::line(warning))?;
            }
            let Some(source) = &next.source else { continue };
            let (volume, place) = (&next.volume, next.describe_place());
            let line = format!(
                "move volume {volume} from {source} to {place}, and delete its other copies"
            );
            print_wrapped("", &escape::line(&line))?;
        }
        let warning = self.describe_hostnames(plan);
        warning.map_or(Ok(()), |warning| print_wrapped("warning: ", &warning))
    }

    /// The command that starts the project as the stack has run. Without its options, Compose would use other settings.
    fn describe_start(&self, target: &Target, plan: &Plan) -> Result<String, Failure> {
        let mut words = vec!["docker compose".to_owned()];
        words.extend(sources::describe_files(&self.compose));
        let flags = ProjectFlags::default();
        let mut unnamed = Compose::find(target, &flags, None)?;
        unnamed.select(self.compose.selection.clone())?;
        if !unnamed.read_name().is_ok_and(|name| name == self.stack) {
            words.push(format!("-p {}", self.stack));
        }
        let started = self.list_started(plan);
        let is_started = |key: &str| started.iter().any(|(own, _)| *own == key);
        let profiles = sources::cover(&self.model["services"], Vec::new(), is_started);
        words.extend(profiles.iter().map(|profile| format!("--profile {profile}")));
        let mut text = format!("`{} up -d`", words.join(" "));
        let variables = self.compose.list_shell_variables().join(", ");
        if !variables.is_empty() {
            text += &format!(", with the same values of {variables}");
        }
        Ok(escape::line(&text))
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

    /// While this empty volume exists, the node keeps Compose from starting on data that is being moved.
    fn returning_volume(&self) -> String {
        format!("{}{RETURNING_SUFFIX}", self.stack)
    }

    async fn release_placeholders(&self) -> Outcome {
        self.remove_if_present(&self.returning_volume()).await
    }

    async fn remove_if_present(&self, volume: &str) -> Outcome {
        match self.client.delete(&format!("/volumes/{}", url_encode(volume))).await {
            Err(error) if !error.is_not_found() => Err(error.into()),
            _ => Ok(()),
        }
    }

    async fn take_over(&self, plan: &Plan, after: u64, flags: &RemovalFlags) -> Outcome {
        let (client, stack) = (self.client, self.stack);
        create_volume(client, &self.returning_volume(), &json!({})).await?;
        // Afterwards, the note in the stack's record keeps other releases away.
        let release = super::lock(client, stack, after).await?;
        release.end_with(super::remove_services(client, stack, plan).await).await?;
        super::stop(client, stack, plan, Instant::now() + flags.timeout).await?;
        // A volume may have failed over since the first plan.
        let (current, returns) = Box::pin(self.plan(Stage::Removed)).await?;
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
        FoundVolumes::read(client, "", &names).await?.remove_moved(client).await?;
        // Compose has to create the containers that get anonymous volumes.
        let (anonymous, others): (Vec<_>, Vec<_>) =
            holdings.iter().partition(|holding| matches!(holding.of.place, Place::Anonymous(..)));
        for holding in others {
            Box::pin(self.put_in_place(holding, Instant::now() + flags.timeout)).await?;
        }
        self.release_placeholders().await?;
        super::wait_until_stopped(client, stack, Instant::now() + flags.timeout).await?;
        for holding in anonymous {
            Box::pin(self.put_in_place(holding, Instant::now() + flags.timeout)).await?;
        }
        // This also ends an interrupted adoption.
        OriginalStates::forget(client, stack).await?;
        let _ = operation::dismiss(client, &adopt::operation_name(stack)).await;
        let mut configs = super::list_assets(client, stack).await?;
        configs.retain(|(kind, _)| *kind == AssetKind::Config);
        let last = record::locate_volumes(client, stack).await?;
        configs.sort_by_key(|(_, config)| config.name() == last);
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
        returning::update(self.client, self.stack, |own| {
            Some(Returning { has_moved: true, ..own })
        })
        .await?;
        // The directories come first, because their markers keep Compose from starting.
        for (holding, data) in staged.into_iter().rev() {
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
                    // The node may be deleting it at the same time.
                    self.remove_if_present(volume).await?;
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
        confirm_blocking().map_err(|error| holding.fail(&error))?;
        self.compose.run_on_host(&["create", "--no-recreate", "--", key])?;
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
