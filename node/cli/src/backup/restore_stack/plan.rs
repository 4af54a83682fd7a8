//! Decides what the restore of a stack creates, stops and imports, and refuses what would harm others. This module does no IO.

use std::collections::{BTreeMap, BTreeSet};

use membership::time::Wall;
use serde_json::json;
use shoal_backups::{Listing, Manifest, StreamKind};
use shoal_compose::data::pinned_host;
use shoal_model::rfc3339::with_seconds;
use shoal_model::spec::deployment::PREDEPLOY_LABEL;
use shoal_model::spec::files::AssetKind;
use shoal_model::spec::json::{name_of, with_replicas};
use shoal_model::spec::objects::NetworkSpec;
use shoal_model::spec::scale::SCALE_LABEL;
use shoal_model::spec::schema::{STACK_LABEL, StringMap, SubmittedSpec};
use shoal_model::spec::{Mode, member_group, schedule, start_order, twin};
use shoal_wire::v1::Volume;

use super::definition::{Definition, ServiceDefinition, list_volumes, retain_labels};
use super::omissions::Omissions;
use crate::backup::restore_volume::plan::{
    check_host_is_up, check_no_one_offs, check_not_shrunk, check_one_host, find_owner,
};
use crate::backup::source::{self, describe_backup};
use crate::client::docker::{Asset, Node};
use crate::exit::{Failure, Outcome};

#[derive(Clone, Copy)]
pub(super) struct Request<'a> {
    /// The stack in the backup.
    pub(super) stack: &'a str,
    /// The stack that is restored. It is another one for a twin.
    pub(super) name: &'a str,
    pub(super) at: Option<Wall>,
    pub(super) node: Option<&'a str>,
}

#[derive(Default)]
pub(super) struct Cluster {
    pub(super) services: Vec<SubmittedSpec>,
    pub(super) networks: Vec<NetworkSpec>,
    pub(super) assets: BTreeMap<(AssetKind, String), Asset>,
    /// The replicated volumes.
    pub(super) volumes: Vec<Volume>,
    /// Those volumes of the new services that some host has. For a restore in place, empty ones do not count.
    pub(super) local_volumes: BTreeSet<String>,
    pub(super) nodes: Vec<Node>,
}

pub(super) struct Import<'a> {
    pub(super) backup: &'a Manifest,
    pub(super) index: usize,
    pub(super) volume: String,
    pub(super) node: Option<String>,
}

#[derive(Default)]
pub(super) struct Plan<'a> {
    pub(super) definition: Definition,
    /// Keys of the definition's networks.
    pub(super) new_networks: BTreeSet<String>,
    /// Keys of the definition's assets.
    pub(super) new_assets: BTreeSet<String>,
    /// The services that are created without replicas before the imports, so that sized volumes get their sizes.
    pub(super) early: Vec<ServiceDefinition>,
    pub(super) imports: Vec<Import<'a>>,
    /// The services that cannot be kept from running, and are created after the imports.
    pub(super) late: Vec<ServiceDefinition>,
    /// The replica counts of the services that are stopped during the imports.
    pub(super) stopped: BTreeMap<String, u64>,
    /// The services that have no replicas already.
    pub(super) idle: Vec<String>,
    /// The stack's jobs, whose runs must end before anything is stopped.
    pub(super) jobs: BTreeSet<String>,
    pub(super) omissions: Omissions,
    /// For each missing service that would lack its data, a sentence about why it does not run, and how to start it.
    pub(super) withheld: Vec<String>,
    notes: Vec<String>,
}

fn refuse(reason: String) -> Outcome {
    Err(Failure::failed(format!("{reason}. Nothing was changed")))
}

/// Such a service ignores a count of 0, and a request starts it.
fn scales_to_zero(spec: &SubmittedSpec) -> bool {
    let minimum = spec.label(SCALE_LABEL).and_then(|range| range.split_once(".."));
    minimum.is_some_and(|(minimum, _)| minimum.trim() == "0")
}

fn can_be_stopped(spec: &SubmittedSpec) -> bool {
    spec.mode.kind() == Mode::Replicated && !scales_to_zero(spec)
}

impl Request<'_> {
    pub(super) fn is_twin(&self) -> bool {
        self.name != self.stack
    }

    /// Whether an object with these labels belongs to the stack that is restored, and for a twin, to an earlier attempt.
    pub(super) fn owns(&self, labels: &StringMap) -> bool {
        let has = |label: &str, value: &str| labels.get(label).is_some_and(|own| own == value);
        has(STACK_LABEL, self.name) && (!self.is_twin() || has(twin::LABEL, self.stack))
    }

    fn refuse_taken(&self, kind: &str, name: &str) -> Outcome {
        let Self { stack, name: own, .. } = self;
        refuse(if self.is_twin() {
            format!(
                "{kind} {name} exists, and is not part of a twin of {stack}. Choose another name, or remove an unused stack with `shoal down -p {own} --volumes`"
            )
        } else {
            format!("{kind} {name} exists, but does not belong to stack {stack}")
        })
    }
}

impl Cluster {
    pub(super) fn find(&self, name: &str) -> Option<&SubmittedSpec> {
        self.services.iter().find(|spec| spec.name == name)
    }

    /// Whether the stack that is restored has replicas. An interrupted restore has left it without any.
    pub(super) fn is_running(&self, request: &Request<'_>) -> bool {
        let mut own = self.services.iter().filter(|spec| request.owns(&spec.labels));
        own.any(|spec| spec.mode.count() != Some(0))
    }

    fn has_volume(&self, volume: &str) -> bool {
        self.local_volumes.contains(volume)
            || self.volumes.iter().any(|listed| listed.name == volume)
    }

    fn list_users<'s>(&'s self, volume: &'s str) -> impl Iterator<Item = &'s SubmittedSpec> {
        let listed = self.volumes.iter().find(|listed| listed.name == volume);
        self.services.iter().filter(move |spec| {
            listed.is_some_and(|listed| listed.services.contains(&spec.name))
                || list_volumes(spec).contains(volume)
        })
    }
}

impl<'a> Plan<'a> {
    pub(super) fn new(
        request: &Request<'_>,
        mut definition: Definition,
        listing: &'a Listing,
        cluster: &Cluster,
    ) -> Result<Self, Failure> {
        let notes = std::mem::take(&mut definition.notes);
        let mut plan = Self { definition, notes, ..Self::default() };
        plan.select_services(request, cluster)?;
        check_isolated(request, cluster)?;
        plan.select_imports(request, listing, cluster)?;
        plan.select_stopped(request, cluster)?;
        plan.select_objects(request, cluster)?;
        for import in &plan.imports {
            check_data(request, listing, import, &mut plan.notes)?;
        }
        Ok(plan)
    }

    /// Leaves out the missing services that would run at once or have been replaced, and compares the existing services with the backup.
    fn select_services(&mut self, request: &Request<'_>, cluster: &Cluster) -> Outcome {
        for spec in &cluster.services {
            let is_named = self.definition.services.iter().any(|own| own.name() == spec.name);
            let is_member = spec.stack() == Some(request.name) && spec.one_off_origin().is_none();
            if (is_named || is_member) && !request.owns(&spec.labels) {
                return request.refuse_taken("service", &spec.name);
            }
        }
        let added = Vec::from_iter(cluster.services.iter().filter(|spec| {
            request.owns(&spec.labels)
                && !spec.mode.kind().is_job()
                && self.definition.services.iter().all(|own| own.name() != spec.name)
        }));
        self.definition.services.retain(|service| {
            let (saved, name) = (service.fields(), service.name());
            let Some(current) = cluster.find(name) else {
                // After a service was renamed, two database servers would otherwise open the same files.
                let volumes = service.volumes();
                let successor = added.iter().find(|spec| !list_volumes(spec).is_disjoint(&volumes));
                if let Some(successor) = successor {
                    self.notes.push(format!(
                        "warning: service {name} is left out, because the newer service {} mounts its volume",
                        successor.name
                    ));
                    return false;
                }
                let runs_at_once =
                    saved.mode.kind().is_job() && saved.label(schedule::LABEL).is_none();
                if runs_at_once {
                    self.notes.push(format!("job {name} is left out, because it would run again"));
                }
                return !runs_at_once;
            };
            let [old, new] = [&saved, current].map(|spec| {
                let container = spec.container();
                let secrets = container.secrets.iter().map(|secret| &secret.secret_name);
                (&container.image, &container.env, BTreeSet::from_iter(secrets))
            });
            if old.0 != new.0 || old.1 != new.1 || !request.is_twin() && old.2 != new.2 {
                self.notes.push(format!(
                    "warning: the image, variables or secrets of {name} have changed since the backup, and stay as they are now. Its image was {}",
                    old.0
                ));
            }
            true
        });
        Ok(())
    }

    fn select_imports(
        &mut self,
        request: &Request<'_>,
        listing: &'a Listing,
        cluster: &Cluster,
    ) -> Outcome {
        let saved = Vec::from_iter(self.definition.services.iter().map(ServiceDefinition::fields));
        let current = cluster.services.iter().filter(|spec| request.owns(&spec.labels));
        // A current spec comes first, because it decides the host.
        let specs = Vec::from_iter(current.chain(&saved).map(|spec| (spec, list_volumes(spec))));
        let is_constrained =
            saved.iter().any(|spec| !spec.task_template.placement.constraints.is_empty());
        for volume in BTreeSet::from_iter(specs.iter().flat_map(|(_, volumes)| volumes)) {
            let users = specs.iter().filter(|(_, volumes)| volumes.contains(volume));
            let users = Vec::from_iter(users.map(|(spec, _)| *spec));
            let source = self.definition.sources.get(volume).cloned();
            let found = source.as_ref().and_then(|name| {
                source::select(listing, StreamKind::Volume, name, request.at).ok()
            });
            if request.is_twin() {
                check_unused(request, volume, cluster)?;
            }
            let Some((backup, index)) = found else {
                let state = if request.is_twin() { "starts empty" } else { "is not restored" };
                self.notes.push(format!("warning: volume {volume} has no backup, and {state}"));
                self.omissions.volumes.insert(volume.clone());
                continue;
            };
            if !request.is_twin() {
                self.check_replaceable(request, volume, &users, cluster)?;
            }
            let mut node = users.iter().find_map(|spec| pinned_host(spec));
            node = node.or(request.node.map(str::to_owned));
            if request.is_twin() && is_constrained {
                // The original's host satisfies the constraints, which this node may not.
                let original =
                    cluster.volumes.iter().find(|listed| Some(&listed.name) == source.as_ref());
                node = node.or(original.map(|listed| listed.host.clone()));
            }
            if let Some(host) = &node {
                check_host_is_up(&cluster.nodes, host, volume)?;
            }
            self.imports.push(Import { backup, index, volume: volume.clone(), node });
        }
        self.notes.extend(self.definition.directories().map(|name| {
            format!(
                "warning: directory {name} is not restored: get it with `shoal backup fetch {name}`"
            )
        }));
        self.omissions.directories.extend(self.definition.directories().cloned());
        let restored = self.imports.iter().map(|import| &import.backup.streams[import.index].name);
        self.omissions.find_dumps(&self.definition, &restored.collect(), listing, request.at);
        // The backups of an older shoal may lack pinned volumes, and still have the services and their dumps.
        let mut sources = self.definition.sources.iter();
        match sources
            .find(|(volume, name)| !name.starts_with('/') && find_owner(&saved, volume).is_none())
        {
            Some((_, name)) if self.imports.is_empty() => {
                Err(source::no_backup(StreamKind::Volume, name, request.at))
            }
            _ => Ok(()),
        }
    }

    /// Checks that a restore in place can keep everybody away from a volume.
    fn check_replaceable(
        &mut self,
        request: &Request<'_>,
        volume: &str,
        users: &[&SubmittedSpec],
        cluster: &Cluster,
    ) -> Outcome {
        check_one_host(&cluster.services, volume)?;
        if let Some(group) = users.iter().find(|spec| member_group::is_declared(spec)) {
            return refuse(format!(
                "the replicas of {} are the members of a group, of which only one is backed up. Restore the volumes one by one with `shoal volume restore`, as the manual describes for groups",
                group.name
            ));
        }
        for spec in cluster.list_users(volume) {
            let name = &spec.name;
            check_no_one_offs(&cluster.services, &[name.clone()].into())?;
            if scales_to_zero(spec) {
                return refuse(format!(
                    "a request could start {name} during the restore: first raise the minimum in its label {SCALE_LABEL} to 1"
                ));
            } else if request.owns(&spec.labels) {
                continue;
            } else if !can_be_stopped(spec) || spec.mode.count() != Some(0) {
                return refuse(format!(
                    "service {name} mounts volume {volume} too, but is not part of the stack. If its data may be replaced, stop it first"
                ));
            }
            self.notes.push(format!("warning: volume {volume} is also the data of service {name}"));
        }
        Ok(())
    }

    /// Services without volumes are stopped too, because they may hold rows or files of the newer data in memory.
    fn select_stopped(&mut self, request: &Request<'_>, cluster: &Cluster) -> Outcome {
        let mut counts = Vec::new();
        for spec in cluster.services.iter().filter(|spec| request.owns(&spec.labels)) {
            if can_be_stopped(spec) {
                counts.push((spec.name.clone(), spec.mode.count().unwrap_or(1)));
            } else if spec.mode.kind().is_job() && spec.one_off_origin().is_none() {
                self.jobs.insert(spec.name.clone());
                if spec.label(schedule::LABEL).is_some() {
                    self.notes.push(format!("the schedule of {} pauses meanwhile", spec.name));
                }
            }
        }
        if self.imports.is_empty() {
            counts.retain(|(_, count)| *count == 0);
            self.jobs.clear();
        }
        let missing =
            self.definition.services.iter().filter(|own| cluster.find(own.name()).is_none());
        let missing = Vec::from_iter(missing);
        // A twin serves nobody, so it may start empty.
        let has_data = |volume: &str| request.is_twin() || cluster.has_volume(volume);
        let withheld = self.omissions.select_withheld(request.name, &missing, has_data);
        for mut service in missing.into_iter().cloned() {
            self.prepare(&mut service, request, cluster);
            let fields = service.fields();
            let (name, count) = (&fields.name, fields.mode.count().unwrap_or(1));
            if can_be_stopped(&fields) {
                match withheld.get(name) {
                    Some(reason) => self.withheld.push(format!(
                        "service {name} is created without replicas, because {reason}. To start it, run `shoal service scale {name}={count}`"
                    )),
                    None => counts.push((name.clone(), count)),
                }
                service.spec = with_replicas(&service.spec, 0);
                self.early.push(service);
            } else if let Some(reason) = withheld.get(name) {
                self.withheld.push(format!(
                    "service {name} is left out, because {reason}. To create it, run `shoal deploy`"
                ));
            } else {
                self.late.push(service);
            }
        }
        for (name, count) in counts {
            if count == 0 {
                self.idle.push(name);
            } else {
                self.stopped.insert(name, count);
            }
        }
        // A service without replicas may be waiting for the repetition of an interrupted restore.
        let new_services = self.early.len() + self.late.len() + self.withheld.len();
        if self.imports.len() + new_services + self.idle.len() == 0 {
            let dumps = self.omissions.describe_dumps().map(|text| format!(". The {text}"));
            let directories = self.omissions.directories.iter().map(|name| {
                format!(". To restore directory {name}, stop its service, and unpack the archive from `shoal backup fetch {name}` on its host")
            });
            return refuse(format!(
                "stack {} lacks no service, and none of its volumes was backed up: see `shoal backup status`{}",
                request.name,
                String::from_iter(dumps.chain(directories))
            ));
        }
        Ok(())
    }

    /// Removes from a new service what would touch its volumes too early, or keep it waiting forever.
    fn prepare(&self, service: &mut ServiceDefinition, request: &Request<'_>, cluster: &Cluster) {
        let fields = service.fields();
        let is_woken = scales_to_zero(&fields) && !service.volumes().is_empty();
        if is_woken {
            service.spec = with_replicas(&service.spec, 1);
        }
        let exists = |name: &str| {
            self.definition.services.iter().any(|own| own.name() == name)
                || !request.is_twin() && cluster.find(name).is_some()
        };
        let mut after = start_order::parse(&fields).unwrap_or_default();
        after.retain(|name| exists(&format!("{}_{name}", request.name)) || exists(name));
        // The restored data has been migrated already.
        retain_labels(&mut service.spec, |label| {
            !label.starts_with(PREDEPLOY_LABEL)
                && !(is_woken && label.starts_with(SCALE_LABEL))
                && label != start_order::LABEL
        });
        if !after.is_empty() {
            service.spec["Labels"][start_order::LABEL] = json!(after.join(","));
        }
    }

    /// Selects the networks, secrets and configs that the new services need.
    fn select_objects(&mut self, request: &Request<'_>, cluster: &Cluster) -> Outcome {
        for service in self.early.iter().chain(&self.late) {
            for id in service.network_ids() {
                let Some(name) = self.definition.networks.get(&id).and_then(name_of) else {
                    continue;
                };
                match cluster.networks.iter().find(|network| network.name == name) {
                    None => drop(self.new_networks.insert(id)),
                    Some(network) if request.is_twin() && !request.owns(&network.labels) => {
                        return request.refuse_taken("network", name);
                    }
                    Some(_) => {}
                }
            }
            for id in service.asset_ids() {
                let Some((kind, spec)) = self.definition.assets.get(&id) else { continue };
                let name = name_of(spec).unwrap_or_default();
                match cluster.assets.get(&(*kind, name.to_owned())) {
                    None => drop(self.new_assets.insert(id)),
                    Some(asset) if request.is_twin() && !request.owns(&asset.fields().labels) => {
                        return request.refuse_taken(kind.name(), name);
                    }
                    Some(asset) if !request.is_twin() && asset.id != id => self.notes.push(format!(
                        "warning: {} {name} was created after the backup, and keeps its content",
                        kind.name()
                    )),
                    Some(_) => {}
                }
            }
        }
        Ok(())
    }

    pub(super) fn creates_services(&self) -> bool {
        !self.early.is_empty() || !self.late.is_empty()
    }

    /// The backups that the volumes come from, oldest first.
    pub(super) fn backups(&self) -> Vec<&'a Manifest> {
        let backups = self.imports.iter().map(|import| import.backup);
        BTreeMap::from_iter(backups.map(|backup| ((backup.taken, backup.id), backup)))
            .into_values()
            .collect()
    }

    pub(super) fn describe(&self, request: &Request<'_>) -> Vec<String> {
        let (backups, mut lines) = (self.backups(), vec![format!("Stack {}:", request.name)]);
        for backup in &backups {
            let imports = self.imports.iter().filter(|import| import.backup.id == backup.id);
            let names = Vec::from_iter(imports.map(|import| import.volume.as_str())).join(", ");
            lines.push(format!("  restore {names} from {}", describe_backup(backup)));
        }
        let services = self.early.iter().chain(&self.late);
        lines.extend(services.map(|service| format!("  create service {}", service.name())));
        if let [first, .., last] = backups[..] {
            lines.push(format!(
                "warning: the volumes are from different moments, between {} and {}, because they were in several bundles or pinned. A database may refer to files that are missing",
                with_seconds(first.taken),
                with_seconds(last.taken)
            ));
        }
        lines.extend(self.notes.iter().cloned());
        let gaps = self.omissions.describe_dumps().chain(self.withheld.iter().cloned());
        lines.extend(gaps.map(|text| format!("warning: {text}")));
        if !self.imports.is_empty()
            && let Some(omitted) = self.omissions.summarize()
        {
            lines.push(format!(
                "warning: only a part of the stack's data is restored, and may not match the rest ({omitted}). A database may refer to files that are missing"
            ));
        }
        lines
    }
}

/// The existing services of a twin keep their specs, and one from an older shoal is not isolated.
fn check_isolated(request: &Request<'_>, cluster: &Cluster) -> Outcome {
    let mut networks = cluster.networks.iter().filter(|network| request.owns(&network.labels));
    let mut services = cluster.services.iter().filter(|spec| request.owns(&spec.labels));
    if request.is_twin()
        && (networks.any(|network| !twin::is_isolated(network))
            || services.any(|spec| spec.all_networks().next().is_none()))
    {
        return refuse(format!(
            "the twin {0} can reach systems outside it, and would repeat the restored work there. First remove it with `shoal down -p {0} --volumes`",
            request.name
        ));
    }
    Ok(())
}

/// A twin's volume must be new, or be mounted by a service that an earlier attempt has created.
fn check_unused(request: &Request<'_>, volume: &str, cluster: &Cluster) -> Outcome {
    let users = cluster.list_users(volume).filter(|spec| spec.one_off_origin().is_none());
    let (own, others): (Vec<_>, Vec<_>) = users.partition(|spec| request.owns(&spec.labels));
    if !others.is_empty() || cluster.has_volume(volume) && own.is_empty() {
        return request.refuse_taken("volume", volume);
    }
    Ok(())
}

/// After a volume was wiped, its latest backup is of the wiped volume. Only an explicit time selects such a backup.
fn check_data(
    request: &Request<'_>,
    listing: &Listing,
    import: &Import<'_>,
    notes: &mut Vec<String>,
) -> Outcome {
    if request.at.is_none() {
        check_not_shrunk(listing, import.backup)?;
    }
    let Some(other) = source::find_nonempty_alternative(listing, import.backup) else {
        return Ok(());
    };
    let problem = format!(
        "volume {} is empty in {}, but has data at {}",
        import.volume,
        describe_backup(import.backup),
        with_seconds(other.taken)
    );
    if request.at.is_none() {
        return refuse(format!("{problem}. Choose a time with --at"));
    }
    notes.push(format!("warning: {problem}"));
    Ok(())
}
