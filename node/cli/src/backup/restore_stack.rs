//! `shoal restore --stack`: restores all volumes of a stack, and creates those of its objects that the cluster lacks. With `--as`,
//! it does so for a [`twin`]. [`plan`] makes the decisions.
//!
//! Services are created without replicas and start only after the last import, so none sees a part of the data. A repeated
//! command skips the objects that exist, and imports all volumes again. Each import keeps the data that it replaces.
//!
//! While the record of the restore exists, the cluster postpones the stack's scheduled jobs, and refuses its releases and the
//! restores of its volumes.

mod definition;
mod omissions;
mod plan;
mod rivals;
mod standby;
#[cfg(test)]
mod tests;
mod twin;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE};
use bytes::Bytes;
use clap::Args;
use futures_util::TryStreamExt;
use membership::time::Wall;
use serde_json::json;
use shoal_backups::state::ClusterState;
use shoal_backups::{BackupId, CLUSTER_SERIES, Listing, Manifest, Repository, StreamKind};
use shoal_model::io::restore::SavedStack;
use shoal_model::rfc3339::{self, with_seconds};
use shoal_model::spec::files::{AssetKind, RedactedBytes};
use shoal_model::spec::json::name_of;
use shoal_model::spec::schema::SubmittedSpec;
use shoal_secrets::vault::Vault;
use shoal_system::clock::wall_now;
use shoal_wire::v1::PortConfirmation;
use zeroize::Zeroizing;

use self::definition::{Definition, ServiceDefinition};
use self::plan::{Cluster, Plan, Request};
use self::twin::Twin;
use super::source::{self, AtFlag, SourceFlags, describe_backup};
use super::{file, inspect, restore_volume};
use crate::client::docker::Service;
use crate::client::{Client, Rollback, url_encode};
use crate::deploy::{history, release};
use crate::exit::{Failure, Outcome};
use crate::operation::{Ending, Operation, Tracker};
use crate::output::{note, print_line};
use crate::previous;
use crate::service::downtime::{OperationError, run_while_stopped, wait_for_jobs};
use crate::volumes::removal::{ask_hosts, find_on_host, read_usage};
use crate::volumes::way_back::{self, Attempt};
use crate::{other_copies, project_ports, prompt};

/// How long a restore waits for a release of its stack.
const RELEASE_TIMEOUT: Duration = Duration::from_mins(10);

#[derive(Args, Clone, Debug)]
pub(super) struct StackFlags {
    /// Restore only this stack, in a running cluster. --from then also takes a target's name [default: the only target]
    #[arg(long, value_name = "STACK", value_parser = parse_name, conflicts_with_all = ["file", "check"])]
    pub(super) stack: Option<String>,
    /// Restore the stack under this name beside the original, cut off from everything else and without its jobs
    #[arg(long = "as", value_name = "NAME", value_parser = parse_name, requires = "stack")]
    twin: Option<String>,
    /// Put the stack's volumes on this host, unless their service is pinned [default: their last writer, or this node]
    #[arg(long, value_name = "HOST", requires = "stack")]
    node: Option<String>,
    /// Do not ask before the stack's data is replaced, or a twin starts
    #[arg(long, short = 'y', requires = "stack")]
    yes: bool,
}

pub(super) fn parse_name(text: &str) -> Result<String, &'static str> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '.');
    if text.starts_with(|c: char| c.is_ascii_alphanumeric()) && text.chars().all(is_allowed) {
        return Ok(text.to_owned());
    }
    Err("expected letters, digits, '_', '-' and '.', starting with a letter or a digit")
}

/// A stack in one backup of the cluster state.
struct BackedUpStack<'a> {
    backup: &'a Manifest,
    saved: SavedStack,
    /// The key of its secrets.
    vault: Vault,
}

/// What all steps of one restore need.
struct Restore<'a> {
    client: &'a Client,
    repository: &'a Repository,
    request: Request<'a>,
}

pub(super) async fn run(
    client: &Client,
    stack: &str,
    flags: &StackFlags,
    source: &SourceFlags,
    time: &AtFlag,
    holds: bool,
) -> Outcome {
    if holds && flags.twin.is_none() {
        return Err(Failure::usage("with --stack, --hold needs --as: only a twin can be held"));
    }
    let name = flags.twin.as_deref().unwrap_or(stack);
    if flags.twin.is_some() && name.eq_ignore_ascii_case(stack) {
        return Err(Failure::usage("--as needs another name. Without it, the stack is replaced"));
    }
    let repository = source.open(client).await?;
    let history = source.history(client, time).await?;
    let listing = source::list_for_restore(&repository, &history).await?;
    source::check_readable(&listing, time.at, |id| id.is_of_series(CLUSTER_SERIES))?;
    let request = Request { stack, name, at: time.at, node: flags.node.as_deref() };
    let restore = Restore { client, repository: &repository, request };
    let snapshot = restore.find_snapshot(&listing).await?;
    let mut definition = Definition::of(&snapshot.saved);
    let hold = holds.then(|| rfc3339::from_wall(wall_now()));
    if request.is_twin() {
        let opts_out = snapshot.saved.allows_backup_labels;
        check_members_isolate(client).await?;
        definition = Twin { stack, name, opts_out, hold: hold.as_deref() }.derive(definition)?;
    }
    release::wait_until_free(client, name, Instant::now() + RELEASE_TIMEOUT).await?;
    let latest_release = history::latest_number(&history::read(client, name).await?);
    let cluster = restore.read_cluster(&definition).await?;
    let plan = Plan::new(&request, definition, &listing, &cluster)?;
    Box::pin(rivals::check(client, &request, &plan, &cluster)).await?;
    other_copies::warn_of_unchecked_hosts(client).await?;
    plan.describe(&request).iter().for_each(note);
    let until = plan.backups().last().unwrap_or(&snapshot.backup).taken;
    if plan.creates_services() && snapshot.backup.is_much_later_than(until) {
        note(format!(
            "warning: the new services are those in {}, because no cluster state was saved with the data. Their images may be newer than it",
            describe_backup(snapshot.backup)
        ));
    }
    let replaces_data = !request.is_twin() || cluster.is_running(&request);
    if !flags.yes && (replaces_data || !holds) {
        let question = if replaces_data {
            format!("Stop stack {name}, and replace its data?")
        } else {
            format!("Create and start the twin {name}?")
        };
        prompt::confirm(client, &question, "nothing was changed", "--yes").await?;
    }
    if replaces_data {
        // A damaged backup must not stop services, or leave their volumes at different times.
        for backup in plan.backups() {
            let checked = inspect::read_back(&repository, backup).await;
            checked
                .map_err(|failure| Failure::failed(format!("{failure}. Nothing was changed")))?;
        }
    }
    let mut operation = describe_operation(&request, until, source, time, holds);
    let volumes = Vec::from_iter(plan.imports.iter().map(|import| import.volume.as_str()));
    operation.earlier_copies = way_back::list_ids(client, &volumes).await;
    operation.stopped = plan.stopped.clone();
    let remedy = operation.remedy.clone();
    let tracker = Tracker::begin(client, operation).await?;
    let prepared = async {
        restore.wait_until_quiet(&plan, latest_release).await?;
        // The question, the check of the backups and the jobs may have taken long.
        Box::pin(rivals::check(client, &request, &plan, &cluster)).await?;
        restore.hold_existing(&cluster, hold.as_deref()).await
    };
    if let Err(failure) = prepared.await {
        tracker.end(Ending::Unchanged).await;
        return Err(failure);
    }
    Box::pin(restore.execute(&snapshot, &plan, &cluster, tracker, &remedy)).await?;
    project_ports::warn_of_closed(client, Some(name)).await;
    if holds {
        note("Its services are held. Start each with `shoal service resume`.");
    }
    report(&request, &plan)
}

/// An older host would neither keep a twin from the hosts' ports nor hold it.
async fn check_members_isolate(client: &Client) -> Outcome {
    let members = previous::list_members(client).await?;
    if members.is_empty() {
        return Ok(());
    }
    Err(Failure::failed(format!(
        "an older shoal cannot isolate a twin: upgrade {}, or get the data with `shoal backup fetch`. Nothing was changed",
        members.join(", ")
    )))
}

/// Whether an unreadable backup may have data of a stack.
fn may_belong_to(saved: &SavedStack, listing: &Listing, id: BackupId) -> bool {
    let has_own_data = |other: &Manifest| {
        other.streams.iter().any(|stream| saved.backed_up.contains(&stream.name))
    };
    let other = listing.latest_beside(id);
    other.is_some_and(has_own_data)
        || match &saved.series {
            Some(names) => names.iter().any(|name| id.is_of_series(name)),
            None => other.is_none(),
        }
}

fn report(request: &Request<'_>, plan: &Plan<'_>) -> Outcome {
    let Request { stack, name, .. } = request;
    let omitted = plan.omissions.summarize().map(|omitted| format!(", without {omitted}"));
    let omitted = omitted.unwrap_or_default();
    if !plan.withheld.is_empty() {
        let failure = Failure::not_converged(format!("stack {stack} is restored in part{omitted}"));
        let steps = plan.omissions.describe_dumps().chain(plan.withheld.iter().cloned());
        return Err(steps.fold(failure, Failure::with_state));
    }
    if request.is_twin() {
        note(format!(
            "Reach it with `shoal exec`, `shoal cp` or `shoal port-forward`, and remove it with `shoal down -p {name} --volumes`. `shoal deploy -p {name}` ends its isolation, and gives it the domains, ports, jobs and external volumes of a Compose file."
        ));
        return print_line(format!("restored stack {stack} as {name}{omitted}"));
    }
    print_line(format!("restored stack {stack}{omitted}"))
}

fn describe_operation(
    request: &Request<'_>,
    until: Wall,
    source: &SourceFlags,
    time: &AtFlag,
    holds: bool,
) -> Operation {
    let (Request { stack, name, .. }, until) = (request, with_seconds(until));
    let mut command = format!("shoal restore --stack {stack} --at {until}");
    command += " --yes";
    if request.is_twin() {
        command += &format!(" --as {name}");
    }
    if holds {
        command += " --hold";
    }
    command.extend(request.node.iter().map(|node| format!(" --node {node}")));
    command.extend(time.cluster.iter().map(|name| format!(" --cluster {name}")));
    // Viewers see the remedy, but must not see a location.
    let source = if source.is_given() { " with the same --from" } else { "" };
    Operation {
        name: Operation::stack_restore_name(name),
        subject: (*name).to_owned(),
        description: format!("the restore of stack {name} to {until}"),
        remedy: format!(
            "To finish it, run `{command}`{source}. Until then, its volumes may not match. Any data that it has replaced is in `shoal volume ls --conflicts`"
        ),
        ..Operation::default()
    }
}

impl Restore<'_> {
    /// Finds the state that was saved right after the stack's latest data, so that its images and secrets fit that data.
    async fn find_snapshot<'l>(&self, listing: &'l Listing) -> Result<BackedUpStack<'l>, Failure> {
        let Request { stack, at, .. } = self.request;
        let latest = listing.matching_state(at);
        let latest = latest.ok_or_else(|| source::no_backup(StreamKind::State, "", at))?;
        let mut snapshot = self.read_snapshot(latest).await?;
        source::check_readable(listing, at, |id| may_belong_to(&snapshot.saved, listing, id))?;
        // If the stack has been removed, only the names of its volumes tell when it last existed.
        let (saved, prefix) = (&snapshot.saved, format!("{stack}_"));
        let is_own = |name: &String| {
            saved.backed_up.contains(name) || saved.services.is_empty() && name.starts_with(&prefix)
        };
        let data = listing.latest(at, |backup| backup.streams.iter().any(|one| is_own(&one.name)));
        let matching = data.first().and_then(|data| listing.matching_state(Some(data.taken)));
        if let Some(matching) = matching.filter(|matching| matching.id != latest.id) {
            let earlier = self.read_snapshot(matching).await?;
            if !earlier.saved.services.is_empty() {
                source::check_readable(listing, at, |id| {
                    may_belong_to(&earlier.saved, listing, id)
                })?;
                snapshot = earlier;
            }
        }
        if snapshot.saved.services.is_empty() {
            return Err(Failure::failed(format!(
                "the cluster state in {} has no stack {stack}. Check the name, or give a time from `shoal backup ls` with --at",
                describe_backup(latest)
            )));
        }
        Ok(snapshot)
    }

    async fn read_snapshot<'l>(&self, backup: &'l Manifest) -> Result<BackedUpStack<'l>, Failure> {
        fn unreadable(error: &dyn std::fmt::Display) -> Failure {
            Failure::failed(format!("cannot read the cluster state: {error}. Nothing was changed"))
        }
        let chunks: Vec<Bytes> = self.repository.read(backup, 0).try_collect().await?;
        let bytes = chunks.concat();
        let token = ClusterState::decode(&bytes).map_err(|error| unreadable(&error))?.token;
        let [stack, name] = [self.request.stack, self.request.name].map(url_encode);
        let path = format!("/shoal/v1/restore/stack?stack={stack}&name={name}");
        let response = file::transfer_state(self.client, &path, bytes, unreadable).await?;
        let saved = serde_json::from_slice(&response).map_err(|error| unreadable(&error))?;
        Ok(BackedUpStack { backup, saved, vault: Vault::new(&Zeroizing::new(token.secrets_key())) })
    }

    async fn read_cluster(&self, definition: &Definition) -> Result<Cluster, Failure> {
        let client = self.client;
        let services = client.services().await?;
        // A migration or a canary has no label of the stack, and follows its service.
        let is_derived = |service: &&Service| {
            let origin = service.name().rsplit_once('.');
            origin.is_some_and(|(origin, suffix)| {
                matches!(suffix, "predeploy" | "canary")
                    && services.iter().any(|other| other.name() == origin)
            })
        };
        let mut cluster = Cluster {
            services: services.iter().filter(|one| !is_derived(one)).map(Service::fields).collect(),
            volumes: client.get_as("/shoal/v1/volumes").await?,
            nodes: client.nodes().await?,
            ..Cluster::default()
        };
        if !definition.networks.is_empty() {
            let networks = client.networks(None).await?.into_iter();
            let networks = networks.filter(|network| network.scope == "swarm");
            cluster.networks = networks.map(|network| network.settings()).collect();
        }
        for kind in [AssetKind::Secret, AssetKind::Config] {
            let assets = client.assets(kind, None).await?.into_iter();
            cluster.assets.extend(assets.map(|asset| ((kind, asset.name().to_owned()), asset)));
        }
        let new = definition
            .services
            .iter()
            .filter(|service| self.request.is_twin() || cluster.find(service.name()).is_none());
        let names = new.flat_map(ServiceDefinition::volumes).collect();
        cluster.local_volumes = self.find_volumes(&names).await?;
        Ok(cluster)
    }

    /// Returns those of the volumes that some host has. For a restore in place, they must not be known to be empty.
    async fn find_volumes(&self, names: &BTreeSet<String>) -> Result<BTreeSet<String>, Failure> {
        let (mut existing, mut usage) = (BTreeSet::new(), Vec::new());
        if names.is_empty() {
            return Ok(existing);
        } else if !self.request.is_twin() {
            usage = read_usage(self.client, names).await?;
        }
        for host in ask_hosts(self.client, "", names).await? {
            let may_have_files = |name: &String| {
                find_on_host(&usage, &host.host, name).is_none_or(|volume| volume.has_files)
            };
            match host.found {
                Some(found) => existing.extend(found.volumes.into_iter().filter(may_have_files)),
                None => note(format!("warning: cannot look for volumes on {}", host.host)),
            }
        }
        Ok(existing)
    }

    /// Checks that no release has outdated the plan, and waits for the runs of jobs. The record of the restore prevents new ones
    /// of both.
    async fn wait_until_quiet(&self, plan: &Plan<'_>, latest_release: u64) -> Outcome {
        let name = self.request.name;
        if history::latest_number(&history::read(self.client, name).await?) != latest_release {
            return Err(Failure::failed(format!(
                "stack {name} has had a release since the plan was made: run the command again. Nothing was changed"
            )));
        }
        wait_for_jobs(self.client, &plan.jobs).await
    }

    /// A hold stops no task, but keeps the services of an earlier twin from starting again after the imports.
    async fn hold_existing(&self, cluster: &Cluster, hold: Option<&str>) -> Outcome {
        let Some(hold) = hold else { return Ok(()) };
        for own in cluster.services.iter().filter(|spec| self.request.owns(&spec.labels)) {
            let service = self.client.service(&own.name).await?;
            let mut spec = service.spec.clone();
            twin::hold(&mut spec, hold);
            self.client.submit(&service.update_path(Some(Rollback::No)), &spec).await?;
        }
        Ok(())
    }

    async fn execute(
        &self,
        snapshot: &BackedUpStack<'_>,
        plan: &Plan<'_>,
        cluster: &Cluster,
        tracker: Tracker,
        remedy: &str,
    ) -> Outcome {
        let mut asset_ids = BTreeMap::from_iter(
            cluster.assets.iter().map(|(key, asset)| (key.clone(), asset.id.clone())),
        );
        if let Err(failure) = self.create_stopped(snapshot, plan, &mut asset_ids).await {
            tracker.end(Ending::Unfinished).await;
            return Err(failure.after_change(remedy));
        }
        for name in plan.idle.iter().filter(|name| !tracker.stopped().contains_key(*name)) {
            note(format!("{name} has 0 replicas, and will not be started"));
        }
        let work = async |tracker: &Tracker| {
            let unfinished = |failure: Failure| OperationError {
                failure: failure.after_change(remedy),
                is_unchanged: false,
            };
            for (done, import) in plan.imports.iter().enumerate() {
                match self.import(import, tracker.attempt()).await {
                    // A new service must not start on an empty volume.
                    Err(error) if done > 0 || !error.is_unchanged || !plan.early.is_empty() => {
                        return Err(unfinished(error.failure));
                    }
                    imported => imported?,
                }
            }
            let volumes = Vec::from_iter(plan.imports.iter().map(|import| import.volume.as_str()));
            standby::wait_for_copies(self.client, &volumes).await.map_err(unfinished)?;
            for service in &plan.late {
                self.create_service(plan, service, &asset_ids).await.map_err(unfinished)?;
            }
            Ok(())
        };
        Box::pin(run_while_stopped(self.client, tracker, work)).await
    }

    async fn import(
        &self,
        import: &plan::Import<'_>,
        attempt: Attempt,
    ) -> Result<(), OperationError> {
        let plan::Import { backup, index, volume, node } = import;
        let (stream, node) = ((*backup, *index), node.as_deref());
        restore_volume::import(self.client, self.repository, stream, volume, node, attempt).await
    }

    /// Creates the networks, secrets and configs, and the services that can exist without replicas.
    async fn create_stopped(
        &self,
        snapshot: &BackedUpStack<'_>,
        plan: &Plan<'_>,
        asset_ids: &mut BTreeMap<(AssetKind, String), String>,
    ) -> Outcome {
        for id in &plan.new_networks {
            self.client.submit("/networks/create", &plan.definition.networks[id]).await?;
        }
        for id in &plan.new_assets {
            let (saved, (kind, spec)) = (&snapshot.saved.assets[id], &plan.definition.assets[id]);
            // The plugin of a secret with a driver has its content.
            let content = if *kind == AssetKind::Secret && !saved.content.is_empty() {
                let (name, stored) = (name_of(&saved.spec), RedactedBytes::new(&saved.content[..]));
                let decrypted = snapshot.vault.decrypt(name.unwrap_or_default(), &stored);
                decrypted.map_err(|error| Failure::failed(error.to_string()))?
            } else {
                Zeroizing::new(saved.content.clone())
            };
            let mut body = spec.clone();
            body["Data"] = json!(STANDARD.encode(&content[..]));
            let created = self.client.submit(&format!("/{}s/create", kind.name()), &body).await?;
            let name = name_of(spec).unwrap_or_default().to_owned();
            asset_ids.insert((*kind, name), created.id().unwrap_or_default().to_owned());
        }
        // The ports open only where they were open at the time of the backup.
        if let (Some(hosts), true) = (&snapshot.saved.hosts_with_ports, plan.creates_services()) {
            let specs =
                plan.definition.services.iter().map(|service| SubmittedSpec::of(&service.spec));
            let ports = specs.flat_map(|spec| spec.public_ports()).collect();
            let request = PortConfirmation { ports, hosts: hosts.clone() };
            project_ports::confirm(self.client, self.request.name, &request).await?;
        }
        for service in &plan.early {
            self.create_service(plan, service, asset_ids).await?;
        }
        Ok(())
    }

    async fn create_service(
        &self,
        plan: &Plan<'_>,
        service: &ServiceDefinition,
        asset_ids: &BTreeMap<(AssetKind, String), String>,
    ) -> Outcome {
        let (name, spec) = (service.name(), plan.definition.bind(service, asset_ids));
        let auth = service.registry_auth.as_ref().map(|auth| URL_SAFE.encode(auth.reveal()));
        let created = self.client.submit_service("/services/create", &spec, auth.as_deref()).await;
        let created = created.map_err(|error| {
            let failure = Failure::from(error);
            Failure::new(failure.code, format!("cannot create service {name}: {failure}"))
        })?;
        created.warnings.iter().for_each(|text| note(format!("warning: {name}: {text}")));
        Ok(())
    }
}
