//! Decides which names a host reserves, and which containers of Compose must not run on it. This module does no IO.

use std::collections::{BTreeMap, BTreeSet};

use shoal_compose::data::{
    is_remote_device, is_replicated, is_system_path, pinned_host, written_mounts,
};
use shoal_compose::{CONTAINER_NAME_LABEL, service_name};
use shoal_core::Node;
use shoal_core::query::volumes::ServiceMount;
use shoal_engine::owner::Owner;
use shoal_model::io::runtime::label;
use shoal_model::spec::scale::SCALE_LABEL;
use shoal_model::spec::schema::{Mount, STACK_LABEL, SubmittedSpec};
use shoal_model::spec::volumes::check_name;
use shoal_wire::containers::{
    BLOCKING_NETWORK, ListedContainer, PLACEHOLDER_LABEL, RENAMED_SUFFIX, RETURNING_SUFFIX,
};

use crate::{ANCHOR_LABEL, WriterKind, writer_kind};

const NOTICE_SUFFIX: &str = "-is-run-by-shoal--use-shoal-deploy";
/// Compose starts nothing if one name is taken. The further ones matter only if it is run repeatedly while shoal is stopped.
const MAX_RESERVED_REPLICAS: u64 = 3;

/// A service of a stack that writes data which this host may have.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct GuardedService {
    name: String,
    stack: String,
    /// The names that Compose would give its containers. The first is the usual one.
    container_names: Vec<String>,
    /// The volumes and host paths that it writes.
    sources: Vec<ServiceMount>,
    is_pinned_here: bool,
    /// One of the sources is a host's path or a network share, which any host may be able to write.
    has_outside_data: bool,
    /// Beside a service that is scaled to 0, `docker compose run` is the only writer.
    may_run: bool,
}

pub(crate) fn guarded_services(node: &Node) -> Vec<GuardedService> {
    let host = node.own_volume_host();
    let (id, services) = (host.id.to_string(), node.writing_stack_services());
    let guarded = services.iter().filter_map(|service| {
        GuardedService::new(service.spec.fields(), [&id, &host.name], service.desired)
    });
    guarded.collect()
}

fn is_outside_engine(mount: &Mount) -> bool {
    let driver = &mount.volume_options.driver_config;
    let device = driver.options.get("device");
    mount.kind == "bind"
        || !matches!(driver.name.as_str(), "" | "local")
        || device.is_some_and(|device| device.starts_with('/') || is_remote_device(device))
}

impl GuardedService {
    /// `host` has this host's id and name. A job is meant to run beside other writers, and a name with a dot is a canary's.
    pub(super) fn new(spec: &SubmittedSpec, host: [&str; 2], replicas: u64) -> Option<Self> {
        let stack = spec.stack()?;
        let key = spec.name.strip_prefix(stack)?.strip_prefix('_')?;
        if spec.mode.kind().is_job() || key.contains('.') {
            return None;
        }
        let is_pinned_here = pinned_host(spec).map(|pin| host.contains(&pin.as_str()));
        // The same volume or path on another host than the pinned one has separate data.
        let may_be_here =
            |mount: &&Mount| is_pinned_here != Some(false) || is_replicated(spec, &mount.source);
        let mounts = Vec::from_iter(written_mounts(spec).filter(may_be_here));
        if mounts.is_empty() {
            return None;
        }
        let source = |mount: &&Mount| ServiceMount {
            service: spec.name.clone(),
            source: mount.source.clone(),
            context: serde_json::json!({
                "Service": { "Name": spec.name, "Labels": spec.labels },
                "Node": { "ID": host[0], "Hostname": host[1] },
            }),
        };
        Some(Self {
            name: spec.name.clone(),
            stack: stack.to_owned(),
            container_names: container_names(spec, stack, key),
            sources: mounts.iter().map(source).collect(),
            is_pinned_here: is_pinned_here == Some(true),
            has_outside_data: mounts.iter().any(|mount| is_outside_engine(mount)),
            may_run: replicas > 0 || spec.label(SCALE_LABEL).is_some(),
        })
    }

    fn writes(&self, source: &str) -> bool {
        self.sources.iter().any(|own| own.names(source))
    }

    /// Whether the container is Compose's, and a second writer of this service's data. In the same project it may have any name,
    /// because services get renamed. Another project may share data on purpose, so its container counts only if it has this
    /// service's name and all of its data, as one from a second checkout has. Host paths alone, such as one for logs, do not suffice.
    fn has_rival(&self, container: &ListedContainer) -> bool {
        let Some(compose) = container.labels.compose_service() else { return false };
        let is_written = |own: &ServiceMount| container.written().any(|source| own.names(source));
        let is_second_writer = if compose.project == self.stack {
            self.sources.iter().any(is_written)
        } else {
            service_name(&self.stack, compose.key) == self.name
                && self.sources.iter().all(is_written)
                && self.sources.iter().any(|own| !own.source.starts_with('/'))
        };
        is_second_writer && writer_kind(|key| container.labels.get(key)) == WriterKind::Undeclared
    }

    fn has_task(&self, container: &ListedContainer) -> bool {
        container.labels.service() == Some(&self.name)
    }
}

fn container_names(spec: &SubmittedSpec, stack: &str, key: &str) -> Vec<String> {
    // If the file's key has dots, it is kept only as an alias.
    let mut aliases = spec.all_networks().flat_map(|network| &network.aliases);
    let dotted =
        aliases.find(|alias| alias.contains('.') && service_name(stack, alias) == spec.name);
    let key = dotted.map_or(key, String::as_str);
    let mut names = Vec::from_iter(spec.label(CONTAINER_NAME_LABEL).map(str::to_owned));
    if names.is_empty() {
        for number in 1..=spec.mode.count().unwrap_or(1).clamp(1, MAX_RESERVED_REPLICAS) {
            // Compose 1 and the flag `--compatibility` use underscores.
            names.extend([format!("{stack}-{key}-{number}"), format!("{stack}_{key}_{number}")]);
        }
    }
    // Containers and volumes have the same rule for names.
    names.retain(|name| check_name(name).is_ok());
    names
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    /// Reserves a name, and runs so that `docker system prune` does not remove it.
    RunningName,
    /// Reserves a name that Compose is less likely to use. It is not started, because that takes some megabytes of memory.
    StoppedName,
    Notice,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Placeholder {
    pub(super) name: String,
    pub(super) stack: String,
    pub(super) purpose: Purpose,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum GuardStep {
    Create(Placeholder),
    /// A placeholder stays for now, and a later pass has to remove it.
    Defer,
    Start {
        id: String,
    },
    Remove {
        id: String,
    },
    RemoveNotice {
        id: String,
    },
    Kill {
        id: String,
        name: String,
        service: String,
    },
    Block {
        id: String,
    },
    Unblock {
        id: String,
    },
    Rename {
        id: String,
        name: String,
    },
}

fn is_blocked(container: &ListedContainer) -> bool {
    container.networks().any(|network| network == BLOCKING_NETWORK)
}

/// The steps for a container that has been created or started while its service is guarded.
pub(super) fn intercept(
    services: &[GuardedService],
    container: &ListedContainer,
) -> Vec<GuardStep> {
    let mut steps = Vec::new();
    if let Some(service) = services.iter().find(|own| own.may_run && own.has_rival(container)) {
        let id = container.id.clone();
        if container.is_running() {
            let (name, service) = (container.name().to_owned(), service.name.clone());
            steps.push(GuardStep::Kill { id: id.clone(), name, service });
        }
        if !is_blocked(container) {
            steps.push(GuardStep::Block { id });
        }
    }
    steps
}

/// The `container_name`s, each after its stack, that this host has seen in use by something else. A name such as `postgres` stays
/// with its other user, even while that recreates its container.
#[derive(Debug, Default)]
pub(crate) struct YieldedNames(BTreeSet<(String, String)>);

impl YieldedNames {
    pub(super) fn update(&mut self, services: &[GuardedService], containers: &[ListedContainer]) {
        self.0.retain(|(stack, _)| services.iter().any(|service| service.stack == *stack));
        for GuardedService { stack, container_names, .. } in services {
            for name in container_names.iter().filter(|name| !name.starts_with(stack)) {
                let holder = containers.iter().find(|container| container.name() == name);
                if holder.is_some_and(|holder| project_of(holder) != Some(stack)) {
                    self.0.insert((stack.clone(), name.clone()));
                }
            }
        }
    }
}

/// The stack of a placeholder, or the project of a container of Compose.
fn project_of(container: &ListedContainer) -> Option<&str> {
    let project = container.labels.compose_service().map(|compose| compose.project);
    container.labels.get(PLACEHOLDER_LABEL).or(project)
}

/// The stacks whose data is still busy although their services may be gone: a task is stopping, or the data is being moved.
fn list_busy_stacks<'a>(
    services: &[GuardedService],
    containers: &'a [ListedContainer],
    volumes: &'a BTreeSet<String>,
) -> BTreeSet<&'a str> {
    let stopping = containers.iter().filter(|task| {
        task.labels.service().is_some()
            && task.is_running()
            && task.written().any(|source| !is_system_path(source))
            && !services.iter().any(|service| service.has_task(task))
    });
    let returning = volumes.iter().filter_map(|volume| volume.strip_suffix(RETURNING_SUFFIX));
    stopping.filter_map(|task| task.labels.get(STACK_LABEL)).chain(returning).collect()
}

/// The placeholders that the host needs, by name.
fn list_placeholders(
    services: &[GuardedService],
    containers: &[ListedContainer],
    volumes: &BTreeSet<String>,
    yielded: &YieldedNames,
) -> BTreeMap<String, Placeholder> {
    let mut placeholders = BTreeMap::new();
    for service in services {
        let has_data = service.is_pinned_here
            || volumes.iter().any(|volume| service.writes(volume))
            || containers.iter().any(|other| service.has_task(other) || service.has_rival(other));
        if !has_data && !service.has_outside_data {
            continue;
        }
        let mut add = |name: String, purpose| {
            let placeholder =
                Placeholder { name: name.clone(), stack: service.stack.clone(), purpose };
            placeholders.entry(name).or_insert(placeholder);
        };
        for (index, name) in service.container_names.iter().enumerate() {
            let is_yielded = yielded.0.contains(&(service.stack.clone(), name.clone()));
            if is_yielded || !has_data && !name.starts_with(&service.stack) {
                continue;
            }
            let runs = has_data && index == 0;
            add(name.clone(), if runs { Purpose::RunningName } else { Purpose::StoppedName });
        }
        let notice = format!("{}{NOTICE_SUFFIX}", service.stack);
        if check_name(&notice).is_ok() {
            add(notice, Purpose::Notice);
        }
    }
    placeholders
}

/// The steps that make the engine protect exactly these services. `volumes` are the names of its local volumes.
pub(super) fn reconcile(
    owner: Owner,
    services: &[GuardedService],
    containers: &[ListedContainer],
    volumes: &BTreeSet<String>,
    yielded: &YieldedNames,
) -> Vec<GuardStep> {
    let wanted = list_placeholders(services, containers, volumes, yielded);
    let busy = list_busy_stacks(services, containers, volumes);
    let is_busy = |container| project_of(container).is_some_and(|stack| busy.contains(stack));
    let mut taken = BTreeSet::from_iter(containers.iter().map(ListedContainer::name));
    let (mut steps, mut last_steps, mut freed) = (Vec::new(), Vec::new(), BTreeSet::new());
    // The stacks that an earlier node on this host has guarded, and that may still run elsewhere.
    let mut inherited = BTreeSet::new();
    for container in containers {
        let (id, name) = (container.id.clone(), container.name());
        let Some(stack) = container.labels.get(PLACEHOLDER_LABEL) else { continue };
        let is_own_cluster =
            container.labels.get(label::CLUSTER) == Some(&owner.cluster.to_string());
        let is_own =
            is_own_cluster && container.labels.get(ANCHOR_LABEL) == Some(&owner.node.to_string());
        // Another member may share the engine, so only the placeholders of another cluster are replaced here.
        if !is_own && (is_own_cluster || services.iter().all(|service| service.stack != stack)) {
            inherited.insert(stack);
            continue;
        }
        match wanted.get(name).filter(|wanted| is_own && stack == wanted.stack) {
            Some(Placeholder { purpose: Purpose::RunningName, .. }) if !container.is_running() => {
                steps.push(GuardStep::Start { id });
            }
            Some(_) => {}
            None if is_busy(container) => steps.push(GuardStep::Defer),
            None if name.ends_with(NOTICE_SUFFIX) => {
                last_steps.push(GuardStep::RemoveNotice { id })
            }
            None => {
                taken.remove(name);
                freed.insert(name);
                steps.push(GuardStep::Remove { id });
            }
        }
    }
    for container in containers.iter().filter(|other| other.labels.compose_service().is_some()) {
        let (id, name) = (container.id.clone(), container.name());
        let rivalled = services.iter().filter(|service| service.has_rival(container));
        let service = rivalled.max_by_key(|service| service.may_run);
        let must_stop = service.is_some_and(|service| service.may_run);
        // A container that was there first and runs alone may be the real application, so the task waits for it instead.
        let is_beside_task = service.is_some_and(|service| {
            containers.iter().any(|task| service.has_task(task) && task.is_running())
        });
        let is_inherited = project_of(container).is_some_and(|stack| inherited.contains(stack));
        if service.is_none() && (is_busy(container) || is_inherited)
            || service.is_some() && container.is_running() && !(must_stop && is_beside_task)
        {
            continue;
        }
        steps.extend(intercept(services, container));
        // If it kept its name, `docker compose down` or a recreation would free that for a new container.
        let new_name = match name.strip_suffix(RENAMED_SUFFIX) {
            Some(original)
                if service.is_none() && (is_blocked(container) || freed.contains(original)) =>
            {
                Some(original.to_owned())
            }
            None if service.is_some() && wanted.contains_key(name) => {
                Some(format!("{name}{RENAMED_SUFFIX}"))
            }
            _ => None,
        };
        if let Some(new_name) = new_name.filter(|new_name| !taken.contains(new_name.as_str())) {
            taken.remove(name);
            steps.push(GuardStep::Rename { id: id.clone(), name: new_name });
        }
        if !must_stop && is_blocked(container) {
            steps.push(GuardStep::Unblock { id });
        }
    }
    let missing = wanted.into_values().filter(|wanted| !taken.contains(wanted.name.as_str()));
    steps.extend(missing.map(GuardStep::Create));
    steps.extend(last_steps);
    steps
}
