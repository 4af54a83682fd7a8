//! Compares a translated stack with the cluster, and asks the node for the consequences.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use shoal_compose::bundles::Decision;
use shoal_compose::{Directory, Network, Service, Stack, data};
use shoal_model::io::progress::{ProgressState, ServiceProgress};
use shoal_model::spec::objects::NetworkSpec;
use shoal_model::spec::schema::SubmittedSpec;
use shoal_model::spec::twin;
use shoal_secrets::credentials;
use shoal_wire::v1::{AssetRequest, ServiceChange, StackPlan, StackPlanRequest, StackRoom};

use super::compose::Compose;
use super::release::stack_path;
use super::volumes::Survey;
use super::{anonymous, bundles, refuse_all};
use crate::client::docker::{self, Document};
use crate::client::{Client, ClientError};
use crate::exit::{Failure, Outcome};

/// The stored services of a stack.
#[derive(Clone)]
pub(super) struct Cluster {
    pub(super) name: Option<String>,
    pub(super) services: BTreeMap<String, docker::Service>,
    /// The services that no profile of the project has.
    pub(super) orphans: Vec<String>,
    progress: Vec<ServiceProgress>,
}

impl Cluster {
    pub(super) async fn read(
        client: &Client,
        stack: &Stack,
        compose: &Compose<'_>,
    ) -> Result<Self, Failure> {
        let mut cluster = Self::read_stored(client, &stack.name).await?;
        let mut orphans = Vec::from_iter(cluster.services.keys().cloned());
        orphans.retain(|name| !stack.services.iter().any(|service| service.name == *name));
        if !orphans.is_empty() {
            let keys = compose.list_all_services()?;
            orphans.retain(|name| {
                !keys.iter().any(|key| shoal_compose::service_name(&stack.name, key) == *name)
            });
        }
        cluster.orphans = orphans;
        Ok(cluster)
    }

    /// Like [`Self::read`], without orphans.
    pub(super) async fn read_stored(client: &Client, stack: &str) -> Result<Self, Failure> {
        let listed = client.services_of(stack).await?;
        let mut services = BTreeMap::new();
        services.extend(listed.into_iter().map(|service| (service.name().to_owned(), service)));
        let progress = client.get_as(&format!("{}/progress", stack_path(stack))).await?;
        let name = crate::clusters::read_name(client).await?;
        Ok(Self { name, services, orphans: Vec::new(), progress })
    }

    /// The names of the services that lack replicas, have a paused update, or are jobs that have not succeeded.
    pub(super) fn unready(&self) -> Vec<&str> {
        let unready = self.progress.iter().filter(|service| !service.is_converged());
        unready.map(|service| service.name.as_str()).collect()
    }

    /// Whether a task of the job, or of the service's predeploy job, is running.
    pub(super) fn is_migrating(&self, name: &str) -> bool {
        self.progress.iter().any(|service| service.name == name && service.is_migrating)
    }

    /// Whether it is a job or a one-shot service that has failed, which a deploy runs again.
    fn has_given_up(&self, name: &str) -> bool {
        let Some(service) = self.services.get(name) else { return false };
        let spec = service.fields();
        let condition = spec.task_template.restart_policy.condition.as_str();
        (spec.mode.kind().is_job() || matches!(condition, "none" | "on-failure"))
            && service.update_state() != "paused"
            && self
                .progress
                .iter()
                .any(|one| one.name == name && one.state == ProgressState::Failed)
    }

    /// Null if the service does not exist.
    pub(super) fn spec_of(&self, name: &str) -> &Value {
        self.services.get(name).map_or(&Value::Null, |service| &service.spec)
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    Deploy,
    /// A deploy that also removes the orphans.
    Prune,
    /// It removes the services that were added after its release.
    Rollback,
}

pub(super) struct Plan {
    pub(super) purpose: Purpose,
    /// Bound to the networks, secrets and configs that exist.
    pub(super) stack: Stack,
    pub(super) cluster: Cluster,
    /// The specs of the networks to create, by name.
    pub(super) new_networks: BTreeMap<String, Value>,
    pub(super) removals: Vec<String>,
    pub(super) changes: StackPlan,
    /// The node's latest description of the hosts.
    pub(super) room: Option<StackRoom>,
    pub(super) bundle: Decision,
    /// The paths of the anonymous volumes that are deleted, by service.
    anonymous: BTreeMap<String, Vec<String>>,
}

async fn request(
    client: &Client,
    stack: &str,
    request: &StackPlanRequest,
) -> Result<StackPlan, ClientError> {
    client.post_as(&format!("{}/plan", stack_path(stack)), request).await
}

impl Plan {
    pub(super) async fn new(
        client: &Client,
        stack: Stack,
        cluster: Cluster,
        purpose: Purpose,
    ) -> Result<Self, Failure> {
        let removals =
            if purpose == Purpose::Deploy { Vec::new() } else { cluster.orphans.clone() };
        let mut plan = Self {
            purpose,
            stack,
            cluster,
            new_networks: BTreeMap::new(),
            removals,
            changes: StackPlan::default(),
            room: None,
            bundle: Decision::default(),
            anonymous: BTreeMap::new(),
        };
        let mut checks = vec![plan.check_orphans()];
        let networks = client.networks(None).await?;
        for network in plan.stack.networks.clone() {
            checks.push(plan.bind_network(network, &networks));
        }
        checks.push(plan.bind_assets(client).await);
        for service in &mut plan.stack.services {
            let stored = SubmittedSpec::of(plan.cluster.spec_of(&service.name));
            if let Some(volume) = data::redefined_volume(&stored, &service.fields()) {
                checks.push(Err(Failure::failed(format!(
                    "volume {volume} exists with another driver or other options, which cannot be changed: give the volume another `name`. Nothing was changed"
                ))));
            }
            for (volume, known) in &service.replication_notes {
                if data::is_replicated(&stored, volume.trim()) {
                    service.notes.retain(|note| note != known);
                }
            }
            if let Some(original) = stored.label(twin::LABEL)
                && purpose != Purpose::Rollback
            {
                service.notes.push(format!(
                    "is no longer isolated, and runs with the data that was restored from {original}, including its queued work"
                ));
            }
            let has_failed = plan.cluster.has_given_up(&service.name);
            service.align_with(plan.cluster.spec_of(&service.name), has_failed);
        }
        refuse_all(checks)?;
        Box::pin(bundles::decide_and_check(client, &mut plan)).await?;
        for change in &plan.changes.services {
            if (!change.restarts.is_empty() || !change.stops.is_empty())
                && let Some(stored) = plan.cluster.services.get(&change.name)
            {
                let paths = anonymous::find_paths(client, stored).await?;
                plan.anonymous.insert(change.name.clone(), paths);
            }
        }
        Ok(plan)
    }

    /// Asks the node what this deploy would do with these service specs.
    pub(super) async fn forecast(
        &self,
        client: &Client,
        services: Vec<Value>,
    ) -> Result<StackPlan, ClientError> {
        request(client, &self.stack.name, &self.describe_request(services)).await
    }

    fn describe_request(&self, services: Vec<Value>) -> StackPlanRequest {
        StackPlanRequest {
            assets: Vec::new(),
            new_networks: self.new_networks.keys().cloned().collect(),
            services,
            remove: self.removals.clone(),
            is_rollback: self.purpose == Purpose::Rollback,
        }
    }

    /// Plans the services as they are bound now.
    pub(super) async fn check_services(&mut self, client: &Client) -> Outcome {
        let Err(error) = self.try_services(client).await else { return Ok(()) };
        let needs_prune = error.is_client_error() && self.is_accepted_with_prune(client).await;
        let mut failure = Failure::from(error);
        if needs_prune {
            failure.message +=
                ". The cause is a service that is no longer in the file: --prune removes it first";
        }
        Err(failure)
    }

    async fn is_accepted_with_prune(&self, client: &Client) -> bool {
        if !self.removals.is_empty() || self.cluster.orphans.is_empty() {
            return false;
        }
        let specs = Vec::from_iter(self.stack.services.iter().map(|service| service.spec.clone()));
        let body = StackPlanRequest {
            remove: self.cluster.orphans.clone(),
            ..self.describe_request(specs)
        };
        request(client, &self.stack.name, &body).await.is_ok()
    }

    pub(super) async fn try_services(&mut self, client: &Client) -> Result<(), ClientError> {
        let specs = Vec::from_iter(self.stack.services.iter().map(|service| service.spec.clone()));
        let mut planned = self.forecast(client, specs).await?;
        self.room = planned.room.take();
        bundles::add_moves(&self.bundle, &mut planned.services);
        self.changes = StackPlan { assets: std::mem::take(&mut self.changes.assets), ..planned };
        Ok(())
    }

    fn check_orphans(&self) -> Outcome {
        let name = &self.stack.name;
        if self.purpose == Purpose::Prune
            && !self.removals.is_empty()
            && self.removals.len() == self.cluster.services.len()
        {
            return Err(Failure::failed(format!(
                "--prune would remove every service of stack {name}, so this may be another project. If it is not, remove them with `shoal service rm`. Nothing was changed"
            )));
        }
        for orphan in &self.cluster.orphans {
            let old = SubmittedSpec::of(self.cluster.spec_of(orphan));
            for service in &self.stack.services {
                let stored = SubmittedSpec::of(self.cluster.spec_of(&service.name));
                let already_shared = data::common_data(&old, &stored);
                let new = service.fields();
                for source in data::common_data(&old, &new)
                    .into_iter()
                    .filter(|source| !already_shared.contains(source))
                {
                    // Only with a replicated volume does the new task wait for the old one, and find the data on any host.
                    let remedy = if !data::is_replicated(&old, source)
                        || !data::is_replicated(&new, source)
                    {
                        format!(
                            "Run `shoal service rm {orphan}`, and deploy again when its containers have stopped"
                        )
                    } else if self.removals.is_empty() {
                        format!("Add --prune to stop {orphan} first")
                    } else {
                        continue;
                    };
                    return Err(Failure::failed(format!(
                        "{} and {orphan}, which is no longer in the file, would both write {source}. {remedy}. Nothing was changed",
                        service.name
                    )));
                }
            }
        }
        Ok(())
    }

    fn bind_network(
        &mut self,
        Network { name, spec }: Network,
        existing: &[Document<docker::Network>],
    ) -> Outcome {
        let find = |name: &str, scope: &str| {
            existing.iter().find(|network| network.name == name && network.scope == scope)
        };
        // Compose's own network has the name on its host, and must stay for as long as its containers may be needed.
        let substitute = format!("{name}-overlay");
        let target = match (find(&name, "swarm").or(find(&substitute, "swarm")), spec) {
            (Some(found), Some(wanted)) if !satisfies(&found.settings(), &(&wanted).into()) => {
                return Err(Failure::failed(format!(
                    "network {name} exists with other settings, which cannot be changed: give the network another `name`. Nothing was changed"
                )));
            }
            (Some(found), _) => found.id.clone(),
            (None, wanted) => {
                let free = if find(&name, "local").is_some() { substitute } else { name.clone() };
                let Some(mut wanted) = wanted else {
                    return Err(Failure::failed(format!(
                        "the cluster lacks the external network {name}: create it with `shoal network create --attachable {free}`. Nothing was changed"
                    )));
                };
                wanted["Name"] = json!(free);
                self.new_networks.insert(free.clone(), wanted);
                free
            }
        };
        self.stack.services.iter_mut().for_each(|service| service.bind_network(&name, &target));
        Ok(())
    }

    async fn bind_assets(&mut self, client: &Client) -> Outcome {
        let assets = self.stack.assets.iter().map(|asset| AssetRequest {
            kind: asset.kind,
            spec: asset.spec.clone(),
            sha256: asset.content.as_ref().map(|content| credentials::hash(content.bytes()).0),
        });
        let body = StackPlanRequest { assets: assets.collect(), ..StackPlanRequest::default() };
        self.changes.assets = request(client, &self.stack.name, &body).await?.assets;
        for (asset, version) in self.stack.assets.iter().zip(&self.changes.assets) {
            for service in &mut self.stack.services {
                service.bind_asset(asset.kind, &asset.name, &version.name, version.id.as_deref());
            }
        }
        Ok(())
    }

    pub(super) fn changed(&self) -> impl Iterator<Item = (&Service, &ServiceChange)> {
        self.stack
            .services
            .iter()
            .zip(&self.changes.services)
            .filter(|(_, change)| change.is_changed)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.changed().next().is_none() && self.removals.is_empty()
    }

    /// The directories `moved` go along into their volumes.
    pub(super) fn data_left_behind(&self, volumes: &Survey, moved: &[Directory]) -> Vec<String> {
        let added = volumes.added_volumes(&self.stack);
        let mut all = Vec::new();
        for (service, change) in self.changed() {
            let (old, new) =
                (SubmittedSpec::of(self.cluster.spec_of(&service.name)), service.fields());
            let pin = data::pinned_host(&new);
            let has_data = |name: &str| {
                let volume = added.iter().filter(|volume| volume.name == name);
                let mut hosts = volume.flat_map(|volume| &volume.data_on);
                hosts.any(|host| pin.as_ref().is_none_or(|pin| pin == host))
            };
            let mut losses =
                self.stack.left_behind(&old, &new, !change.moves.is_empty(), moved, has_data);
            for path in
                self.anonymous_paths(service).filter(|path| anonymous::is_covered(&new, path))
            {
                losses.push(format!("the anonymous volume at {path} is deleted, and the new mount does not get its data. Save it first with `docker cp` or a dump, and restore it afterwards"));
            }
            if change.version.is_none() {
                for orphan in &self.cluster.orphans {
                    losses.extend(
                        self.stack
                            .left_by_rename(&SubmittedSpec::of(self.cluster.spec_of(orphan)), &new),
                    );
                }
            }
            all.extend(losses.iter().map(|loss| format!("{}: {loss}", service.name)));
        }
        all
    }

    fn anonymous_paths(&self, service: &Service) -> std::slice::Iter<'_, String> {
        self.anonymous.get(&service.name).map(Vec::as_slice).unwrap_or_default().iter()
    }

    /// Names the anonymous volumes that are replaced by empty ones, unless the file accepts that.
    pub(super) fn data_deleted(&self) -> Vec<String> {
        let mut deleted = Vec::new();
        for (service, _) in self.changed() {
            if !service.discards_anonymous_volumes {
                let paths = self
                    .anonymous_paths(service)
                    .filter(|path| !anonymous::is_covered(&service.fields(), path));
                deleted.extend(paths.map(|path| format!("{}: {path}", service.key)));
            }
        }
        deleted
    }
}

/// The subnet is not compared, because the cluster replaces one that is taken.
fn satisfies(existing: &NetworkSpec, wanted: &NetworkSpec) -> bool {
    existing.internal == wanted.internal
        && existing.attachable >= wanted.attachable
        && wanted.options.iter().all(|(name, value)| existing.options.get(name) == Some(value))
}
