//! `shoal down`: removes a stack, and its volumes only on request. [`plan`] decides what is removed.
//!
//! Only the services' specs say which volumes a stack owns. That is therefore stored in its record before they are removed, so
//! that a later or repeated `down --volumes` deletes the same volumes. The stack's secrets and configs stay for as long as
//! volumes do, because one may be their key.

mod plan;
mod returning;
mod to_compose;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use clap::Args;
use shoal_model::reason::stored::REMOVAL_PREFIX;
use shoal_model::spec::files::AssetKind;
use shoal_model::spec::schema::STACK_LABEL;
use shoal_model::stack_record::{Ownership, StackRecord};
use shoal_wire::v1::NewRelease;

use self::plan::{Fate, Inventory, Plan};
pub(crate) use self::returning::refuse_during_return;
use super::compose::{self, Compose};
use super::release::{self, Release};
use super::{ProjectFlags, StackFlag, Target, history, origin, record};
use crate::client::docker::{Asset, Service};
use crate::client::{Client, Filters};
use crate::exit::{Code, Failure, Outcome};
use crate::output::{note, print_line};
use crate::volumes::found::FoundVolumes;
use crate::volumes::removal;
use crate::{clusters, prompt, stacks};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Args, Clone, Debug)]
pub(crate) struct DownFlags {
    #[command(flatten)]
    stack: StackFlag,
    #[command(flatten)]
    removal: RemovalFlags,
    /// Move the latest data to where `docker compose` expects it on the node's host, and end its replication
    #[arg(long, conflicts_with = "volumes")]
    to_compose: bool,
}

#[derive(Args, Clone, Debug)]
pub(crate) struct RemovalFlags {
    /// Also delete the stack's volumes on all hosts, except external ones and those of other stacks and services
    #[arg(long, short = 'v')]
    volumes: bool,
    /// Do not ask
    #[arg(long, short = 'y')]
    yes: bool,
    /// How long to wait for a release in progress, and for the containers to stop
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = crate::service::timeout)]
    timeout: Duration,
    /// The default; accepted for the habit of `docker compose down --remove-orphans`
    #[arg(long = "remove-orphans", hide = true)]
    _remove_orphans: bool,
}

/// The volumes in the records of all stacks, by stack. A damaged record does not matter if no volume is deleted or moved.
async fn read_ownerships(
    client: &Client,
    fate: &Fate,
) -> Result<BTreeMap<String, Ownership>, Failure> {
    let configs = client.assets(AssetKind::Config, None).await?;
    let stacks = configs.iter().filter_map(|config| config.fields().labels.remove(STACK_LABEL));
    let mut ownerships = BTreeMap::new();
    for stack in BTreeSet::from_iter(stacks) {
        match record::parse_volumes(&stack, &configs) {
            Ok(ownership) => ownerships.extend(ownership.map(|ownership| (stack, ownership))),
            Err(_) if matches!(fate, Fate::Kept) => {}
            Err(failure) => return Err(failure.with_state("Nothing was changed")),
        }
    }
    Ok(ownerships)
}

async fn list_assets(client: &Client, stack: &str) -> Result<Vec<(AssetKind, Asset)>, Failure> {
    let mut assets = Vec::new();
    for kind in [AssetKind::Secret, AssetKind::Config] {
        let listed = client.assets(kind, Some(&Filters::by_stack(stack))).await?;
        assets.extend(listed.into_iter().map(|asset| (kind, asset)));
    }
    Ok(assets)
}

async fn make_plan(
    client: &Client,
    stack: &str,
    external: BTreeSet<String>,
    fate: Fate,
) -> Result<Plan, Failure> {
    let (services, others) = stacks::split_off(&client.services_with_counts().await?, stack);
    let mut ownership = record::read(client, stack).await?.volumes.unwrap_or_default();
    plan::add_mounts(&mut ownership, stack, &services);
    ownership.external.extend(external);
    let names = match &fate {
        Fate::Returned(returning) => {
            ownership.returning = Some(returning.clone());
            ownership.list_all()
        }
        Fate::Kept | Fate::Deleted => &ownership.own | &ownership.directories,
    };
    let inventory = Inventory {
        volumes: FoundVolumes::read(client, stack, &names).await?,
        recorded: read_ownerships(client, &fate).await?,
        networks: client.networks(Some(&Filters::by_stack(stack))).await?,
        assets: list_assets(client, stack).await?,
        services,
        others,
        ownership,
    };
    Ok(Plan::new(stack, inventory, &fate))
}

pub(crate) async fn run(target: &Target, flags: &DownFlags) -> Outcome {
    let stack = flags.stack.resolve(target).await?;
    if flags.to_compose {
        return Box::pin(to_compose::run(target, &stack, &flags.removal)).await;
    }
    remove(target, &stack, &flags.removal).await
}

/// As in Compose, declaring a volume as external protects it even before the file is deployed.
fn read_external_volumes(target: &Target, stack: &str) -> Result<BTreeSet<String>, Failure> {
    if !compose::is_in_project() {
        return Ok(BTreeSet::new());
    }
    let flags = ProjectFlags { project_name: Some(stack.to_owned()), ..ProjectFlags::default() };
    let names = Compose::find(target, &flags, None).and_then(|file| file.list_external_volumes());
    names.map_err(|failure| {
        if failure.code == Code::Interrupted {
            return failure;
        }
        Failure::failed(format!(
            "{failure}\nCannot tell which volumes this directory's file declares as external. To ignore the file, run the command in another directory with `-p {stack}`. Nothing was changed"
        ))
    })
}

async fn remove(target: &Target, stack: &str, flags: &RemovalFlags) -> Outcome {
    let client = &target.client;
    if stack.is_empty() {
        return Err(Failure::usage("the name of the stack is empty"));
    }
    release::wait_until_free(client, stack, Instant::now() + flags.timeout).await?;
    let after = history::latest_number(&history::read(client, stack).await?);
    refuse_during_return(client, stack).await?;
    let external =
        if flags.volumes { read_external_volumes(target, stack)? } else { BTreeSet::new() };
    let fate = if flags.volumes { Fate::Deleted } else { Fate::Kept };
    let plan = make_plan(client, stack, external, fate).await?;
    if plan.is_empty() {
        note(format!("stack {stack} has no services at {}", client.address()));
        report_kept(stack, &plan);
        return Ok(());
    }
    if let Some(cluster) = clusters::read_name(client).await? {
        print_line(format!("Stack {stack} on cluster {cluster}:"))?;
    }
    plan.describe().iter().try_for_each(print_line)?;
    plan.volumes.print(flags.volumes)?;
    if !flags.yes {
        let deletes_data = flags.volumes && plan.volumes.unclaimed().next().is_some();
        let data = if deletes_data { " and delete its data" } else { "" };
        let question = format!("\nRemove stack {stack} from {}{data}?", client.address());
        prompt::confirm(client, &question, "nothing was changed", "--yes").await?;
    }
    let deadline = Instant::now() + flags.timeout;
    let release =
        lock(client, stack, after).await.map_err(|failure| before_volumes(failure, &plan))?;
    release.end_with(Box::pin(remove_all(client, stack, &plan, deadline)).await).await
}

async fn remove_all(client: &Client, stack: &str, plan: &Plan, deadline: Instant) -> Outcome {
    remove_services(client, stack, plan).await.map_err(|failure| before_volumes(failure, plan))?;
    remove_rest(client, stack, plan, deadline).await.map_err(|failure| {
        let state = format!(
            "The services of stack {stack} are removed. Run the command again to remove the rest"
        );
        match failure.code {
            Code::NotConverged => failure,
            Code::Interrupted => Failure::not_converged(failure.message).with_state(state),
            _ => failure.after_change(state),
        }
    })
}

/// Completes the failure of a step that precedes the deletion of the volumes.
fn before_volumes(failure: Failure, plan: &Plan) -> Failure {
    if plan.deletes_volumes { failure.with_state("No volume was deleted") } else { failure }
}

/// Takes the stack's lock, and fails if there has been a release since number `after`.
async fn lock(client: &Client, stack: &str, after: u64) -> Result<Release, Failure> {
    let origin = format!("{REMOVAL_PREFIX}{}", origin::describe_user());
    let request = NewRelease { after, origin, returns_to: None };
    let release = Release::begin(client, stack, &request).await?;
    release.map_err(|reason| Failure::failed(format!("{reason}. Nothing was changed")))
}

async fn remove_services(client: &Client, stack: &str, plan: &Plan) -> Outcome {
    if let Some(ownership) = plan.ownership_to_store() {
        record::update(client, stack, |record| record.volumes = Some(ownership.clone())).await?;
    }
    for (index, service) in plan.services.iter().enumerate() {
        match client.remove_service(&service.id).await {
            Err(error) if !error.is_not_found() => {
                let left =
                    Vec::from_iter(plan.services[index..].iter().map(Service::name)).join(", ");
                return Err(Failure::from(error).after_change(format!("Services that are left: {left}. Run the command again to remove them, or `shoal deploy` to restore any others")));
            }
            _ => {}
        }
    }
    Ok(())
}

/// Waits until the containers of the removed services have stopped, and removes their networks.
async fn stop(client: &Client, stack: &str, plan: &Plan, deadline: Instant) -> Outcome {
    wait_until_stopped(client, stack, deadline).await?;
    for network in &plan.networks {
        remove_unless_used(client, "network", &network.id, &network.name).await?;
    }
    Ok(())
}

async fn remove_rest(client: &Client, stack: &str, plan: &Plan, deadline: Instant) -> Outcome {
    stop(client, stack, plan, deadline).await.map_err(|failure| before_volumes(failure, plan))?;
    if plan.deletes_volumes {
        plan.volumes.delete(client).await?;
    }
    if plan.removes_assets() {
        record::update(client, stack, |record| *record = plan.reduce(record)).await?;
        let is_record_left = record::read(client, stack).await? != StackRecord::default();
        let kept = if is_record_left { record::list_names(stack) } else { Vec::new() };
        for (kind, asset) in list_assets(client, stack).await? {
            let name = asset.name();
            if !kept.iter().any(|kept| kept == name) {
                remove_unless_used(client, kind.name(), &asset.id, name).await?;
            }
        }
    }
    note(format!("removed stack {stack}"));
    report_kept(stack, plan);
    Ok(())
}

fn report_kept(stack: &str, plan: &Plan) {
    if !plan.deletes_volumes && !plan.volumes.is_empty() {
        note(format!(
            "Its volumes are kept for the next deploy. `shoal down -p {stack} --volumes` deletes them, and `shoal down --to-compose` hands them to Compose, which may otherwise start without the data."
        ));
    }
}

async fn wait_until_stopped(client: &Client, stack: &str, deadline: Instant) -> Outcome {
    let (started, mut has_announced) = (Instant::now(), false);
    loop {
        let hosts = removal::ask_hosts(client, stack, &BTreeSet::new()).await?;
        let busy = hosts
            .iter()
            .filter(|host| host.found.as_ref().is_some_and(|found| found.containers > 0));
        let busy = Vec::from_iter(busy.map(|host| host.host.as_str())).join(", ");
        if busy.is_empty() {
            for silent in hosts.iter().filter(|host| host.found.is_none()) {
                note(format!(
                    "warning: {} does not respond, and may still run containers of the stack",
                    silent.host
                ));
            }
            return Ok(());
        }
        if Instant::now() >= deadline {
            return Err(Failure::not_converged(format!(
                "the services are removed, but containers are still stopping on {busy}: run the command again to remove the rest"
            )));
        }
        if !has_announced && started.elapsed() >= removal::NOTICE_DELAY {
            note(format!("waiting for the stack's containers on {busy} to stop"));
            has_announced = true;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Another stack may use the object as an external one.
async fn remove_unless_used(client: &Client, kind: &str, id: &str, name: &str) -> Outcome {
    match client.delete(&format!("/{kind}s/{id}")).await {
        Err(error) if error.is_not_found() => {}
        Err(error) if error.is_client_error() => note(format!("warning: {name} was kept: {error}")),
        response => drop(response?),
    }
    Ok(())
}
