//! `shoal down`: removes a stack, and its volumes only on request.
//!
//! Only the services' specs say which volumes a stack owns. That is therefore stored in a config before they are removed, so
//! that a later or repeated `down --volumes` deletes the same volumes. The stack's secrets and configs stay for as long as
//! volumes do, because one may be their key.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use clap::Args;
use serde::{Deserialize, Serialize};
use serde_json::json;
use shoal_model::spec::files::AssetKind;
use shoal_model::spec::schema::STACK_LABEL;
use shoal_model::spec::volumes::VolumeReplication;
use shoal_secrets::credentials;
use shoal_wire::v1::NewRelease;

use super::attempts::{self, LastAttempt};
use super::compose::{self, Compose};
use super::release::{self, Release};
use super::{ProjectFlags, StackFlag, Target, history, origin};
use crate::client::docker::{Asset, Document, Network, Service};
use crate::client::{Client, Filters};
use crate::exit::{Code, Failure, Outcome};
use crate::output::{note, print_line};
use crate::volumes::removal::{self, FoundVolumes};
use crate::{prompt, stacks};

/// The suffix of the config with a stack's [`Ownership`].
const RECORD: &str = "kept-volumes";
const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Args, Clone, Debug)]
pub(crate) struct DownFlags {
    #[command(flatten)]
    stack: StackFlag,
    #[command(flatten)]
    removal: RemovalFlags,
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

/// The volumes that a stack's services have mounted.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
struct Ownership {
    own: BTreeSet<String>,
    /// These are never deleted, even if the stack has once created them.
    external: BTreeSet<String>,
}

impl Ownership {
    fn add(&mut self, stack: &str, services: &[Service]) {
        let (mut own, mut external) = (BTreeSet::new(), BTreeSet::new());
        for service in services {
            let spec = service.fields();
            let names = VolumeReplication::new(&spec, Vec::new(), 0);
            let replicas = service.counts.desired_tasks;
            for mount in spec
                .container()
                .mounts
                .iter()
                .filter(|mount| mount.kind == "volume" && !mount.source.is_empty())
            {
                let is_own =
                    mount.volume_options.labels.get(STACK_LABEL).is_some_and(|its| its == stack);
                let slots = 1..=u32::try_from(replicas).unwrap_or(0).max(1);
                let expanded = slots.filter_map(|slot| names.expand(&mount.source, slot).ok());
                if is_own { own.extend(expanded) } else { external.extend(expanded) }
            }
        }
        self.external.retain(|name| !own.contains(name));
        self.external.extend(external);
        self.own.extend(own);
        self.own.retain(|name| !self.external.contains(name));
    }
}

/// The existing objects of a stack.
struct Inventory {
    /// Includes the one-off containers.
    services: Vec<Service>,
    networks: Vec<Document<Network>>,
    /// The secrets and configs.
    assets: Vec<(AssetKind, Asset)>,
    volumes: FoundVolumes,
    ownership: Ownership,
}

async fn read_record(client: &Client, stack: &str) -> Result<LastAttempt, Failure> {
    // A long name is cut off, and those of previews may differ only at their ends.
    let owner = match stack.len() {
        ..50 => stack.to_owned(),
        _ => format!("{stack:.41}-{:.8}", credentials::hash(stack.as_bytes()).0),
    };
    LastAttempt::read(client, &owner, RECORD, Some(stack)).await
}

/// The records of the other stacks that were removed without their volumes.
async fn read_other_records(
    client: &Client,
    stack: &str,
) -> Result<Vec<(String, Ownership)>, Failure> {
    let read = |config: &Asset| {
        let labels = config.fields().labels;
        let other = labels.get(STACK_LABEL).filter(|other| *other != stack)?;
        Some((other.clone(), serde_json::from_str(labels.get(attempts::LABEL)?).ok()?))
    };
    let configs = client.assets(AssetKind::Config, None).await?;
    let is_record = |config: &&Asset| config.name().ends_with(RECORD);
    Ok(configs.iter().filter(is_record).filter_map(read).collect())
}

async fn list_assets(client: &Client, stack: &str) -> Result<Vec<(AssetKind, Asset)>, Failure> {
    let mut assets = Vec::new();
    for kind in [AssetKind::Secret, AssetKind::Config] {
        let listed = client.assets(kind, Some(&Filters::by_stack(stack))).await?;
        assets.extend(listed.into_iter().map(|asset| (kind, asset)));
    }
    Ok(assets)
}

impl Inventory {
    async fn read(
        client: &Client,
        stack: &str,
        external: BTreeSet<String>,
    ) -> Result<Self, Failure> {
        let all = client.services_with_counts().await?;
        let (services, others) = stacks::split_off(&all, stack);
        let stored = read_record(client, stack).await?.value();
        let mut ownership: Ownership =
            stored.and_then(|text| serde_json::from_str(&text).ok()).unwrap_or_default();
        ownership.add(stack, &services);
        ownership.external.extend(external);
        let mut volumes = FoundVolumes::read(client, stack, &ownership.own).await?;
        volumes.protect(&ownership.external, "it is external");
        volumes.mark_users(&others);
        for (other, kept) in read_other_records(client, stack).await? {
            volumes.protect(&(&kept.own | &kept.external), &format!("stack {other} keeps it"));
        }
        ownership.own.extend(volumes.list.iter().map(|volume| volume.name.clone()));
        let mut networks = client.networks(Some(&Filters::by_stack(stack))).await?;
        networks.retain(|network| network.scope == "swarm");
        Ok(Self {
            services,
            networks,
            assets: list_assets(client, stack).await?,
            volumes,
            ownership,
        })
    }

    /// Whether the command would change nothing.
    fn is_done(&self, with_volumes: bool) -> bool {
        let has_rest = !self.assets.is_empty() || !self.volumes.is_empty();
        self.services.is_empty()
            && self.networks.is_empty()
            && !(has_rest && (with_volumes || self.volumes.is_empty()))
    }

    fn print(&self, with_volumes: bool) -> Outcome {
        for service in &self.services {
            print_line(format!("remove service {}", service.name()))?;
        }
        for network in &self.networks {
            print_line(format!("remove network {}", network.name))?;
        }
        let verb = if with_volumes || self.volumes.is_empty() { "remove" } else { "keep" };
        for (_, secret) in self.assets.iter().filter(|(kind, _)| *kind == AssetKind::Secret) {
            print_line(format!("{verb} secret {}", secret.name()))?;
        }
        self.volumes.print(with_volumes)
    }
}

pub(crate) async fn run(target: &Target, flags: &DownFlags) -> Outcome {
    let stack = flags.stack.resolve(target).await?;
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
        Failure::failed(format!(
            "{failure}\nCannot tell which volumes this directory's file declares as external. To ignore the file, run the command in another directory with `-p {stack}`. Nothing was changed"
        ))
    })
}

pub(crate) async fn remove(target: &Target, stack: &str, flags: &RemovalFlags) -> Outcome {
    let client = &target.client;
    if stack.is_empty() {
        return Err(Failure::usage("the name of the stack is empty"));
    }
    release::wait_until_free(client, stack, Instant::now() + flags.timeout).await?;
    let after = history::latest_number(&history::read(client, stack).await?);
    let external =
        if flags.volumes { read_external_volumes(target, stack)? } else { BTreeSet::new() };
    let found = Inventory::read(client, stack, external).await?;
    if found.is_done(flags.volumes) {
        note(format!("stack {stack} has no services at {}", client.address()));
        report_kept(stack, &found.volumes, flags.volumes);
        return Ok(());
    }
    found.print(flags.volumes)?;
    if !flags.yes {
        let data =
            if flags.volumes && !found.volumes.is_empty() { " and delete its data" } else { "" };
        let question = format!("\nRemove stack {stack} from {}{data}?", client.address());
        prompt::confirm(&question, "nothing was changed", "--yes")?;
    }
    let deadline = Instant::now() + flags.timeout;
    remove_services(client, stack, &found, after).await?;
    remove_rest(client, stack, &found, flags.volumes, deadline).await.map_err(|failure| {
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

/// Holds the stack's lock, and fails if there has been a release since number `after`.
async fn remove_services(client: &Client, stack: &str, found: &Inventory, after: u64) -> Outcome {
    let request = NewRelease { after, origin: origin::describe_user(), returns_to: None };
    let release = Release::begin(client, stack, &request).await?;
    let release =
        release.map_err(|reason| Failure::failed(format!("{reason}. Nothing was changed")))?;
    let removed = async {
        if found.ownership != Ownership::default() {
            let record = read_record(client, stack).await?;
            record.replace(client, &json!(found.ownership).to_string()).await?;
        }
        for (index, service) in found.services.iter().enumerate() {
            match client.remove_service(&service.id).await {
                Err(error) if !error.is_not_found() => {
                    let left = Vec::from_iter(found.services[index..].iter().map(Service::name))
                        .join(", ");
                    return Err(Failure::from(error).after_change(format!("Services that are left: {left}. Run the command again to remove them, or `shoal deploy` to restore any others")));
                }
                _ => {}
            }
        }
        Ok(())
    };
    release.end_with(removed.await).await
}

async fn remove_rest(
    client: &Client,
    stack: &str,
    found: &Inventory,
    with_volumes: bool,
    deadline: Instant,
) -> Outcome {
    let stopped = async {
        wait_until_stopped(client, stack, deadline).await?;
        for network in &found.networks {
            remove_unless_used(client, "network", &network.id, &network.name).await?;
        }
        Ok(())
    };
    stopped.await.map_err(|failure: Failure| {
        if with_volumes { failure.with_state("No volume was deleted") } else { failure }
    })?;
    if with_volumes {
        found.volumes.delete(client).await?;
    }
    if found.volumes.is_empty() || with_volumes {
        // An external volume may still have the stack's label, and only the record protects it from a repeated command.
        let mut volumes = found.volumes.list.iter();
        let needs_record = volumes.any(|volume| found.ownership.external.contains(&volume.name));
        for (kind, asset) in list_assets(client, stack).await? {
            let name = asset.name();
            if !(needs_record && name.ends_with(RECORD)) {
                remove_unless_used(client, kind.name(), &asset.id, name).await?;
            }
        }
    }
    note(format!("removed stack {stack}"));
    report_kept(stack, &found.volumes, with_volumes);
    Ok(())
}

fn report_kept(stack: &str, volumes: &FoundVolumes, with_volumes: bool) {
    if !with_volumes && !volumes.is_empty() {
        note(format!(
            "Its volumes are kept for the next deploy. `shoal down -p {stack} --volumes` deletes them."
        ));
    }
}

async fn wait_until_stopped(client: &Client, stack: &str, deadline: Instant) -> Outcome {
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

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    #[test]
    fn a_volume_that_has_become_external_is_no_longer_owned() {
        let service = |mounts: &[(&str, bool)]| {
            let mount = |(source, is_own): &(&str, bool)| {
                let labels = if *is_own { json!({STACK_LABEL: "shop"}) } else { json!({}) };
                json!({"Type": "volume", "Source": source, "VolumeOptions": {"Labels": labels}})
            };
            let mounts = Value::from_iter(mounts.iter().map(mount));
            shoal_client::docker::parse(
                &json!({"Spec": {"TaskTemplate": {"ContainerSpec": {"Mounts": mounts}}}, "ServiceStatus": {"DesiredTasks": 2}}),
            )
        };
        let mut ownership = Ownership::default();
        ownership.add(
            "shop",
            &[service(&[("a", true), ("b", false), ("c{{.Task.Slot}}", true), ("", true)])],
        );
        assert_eq!(json!(ownership), json!({"own": ["a", "c1", "c2"], "external": ["b"]}));
        ownership.add("shop", &[service(&[("a", false), ("b", true)])]);
        ownership.add("shop", &[]);
        assert_eq!(json!(ownership), json!({"own": ["b", "c1", "c2"], "external": ["a"]}));
    }
}
