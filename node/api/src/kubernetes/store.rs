//! Reads the part of the core's state that a request needs, and sends changes to the core.

use std::collections::BTreeSet;
use std::time::Duration;

use shoal_core::query::documents::DocumentInfo;
use shoal_kubernetes::json::Json;
use shoal_kubernetes::resources::{METRICS, Storage, Target};
use shoal_kubernetes::stored::Stored;
use shoal_kubernetes::view::{self, Document, State, Usage, Workload, builtin};
use shoal_kubernetes::{ApiFailure, Resource, names};
use shoal_model::io::command::{Command, CommandErrorKind, DocumentChange, Reply};
use shoal_model::spec::document::Definition;
use shoal_secrets::credentials::to_pem;
use shoal_system::clock::wall_now;

use super::audit::Effect;
use crate::error::ApiError;
use crate::node_view::NameFilter;
use crate::state::Api;

/// The time between the two samples that CPU usage is computed from.
const USAGE_WINDOW: Duration = Duration::from_secs(1);

/// The state for a target's objects. It may hold others too.
pub(super) async fn load(api: &Api, target: &Target) -> Result<State, ApiFailure> {
    let Target { resource, namespace, name, .. } = target.clone();
    let needs = view::needs(resource);
    let mut state = State { now: wall_now(), ..State::default() };
    if let Some(plural) = needs.documents {
        let is_stored = resource.storage == Storage::Document;
        state.documents =
            documents(api, plural, &namespace, if is_stored { &name } else { "" }).await?;
    }
    if !needs.workloads.is_empty() {
        // The name of a computed object begins with that of its workload.
        let is_derived = needs.documents.is_none() && !name.is_empty();
        let own = target.core_name();
        let filter =
            move |service: &str| !is_derived || service == own || names::may_own(service, &name);
        state.workloads = workloads(api, &namespace, filter, true).await?;
        state.workloads.retain(|workload| needs.workloads.contains(&workload.stored.kind()));
    }
    let has_builtin = builtin::name_of(resource.kind)
        .is_some_and(|own| target.name.is_empty() || target.name == own);
    if has_builtin {
        state.namespaces = match resource.kind {
            "Service" => vec!["default".to_owned()],
            _ => implied_namespaces(api, &namespace).await?,
        };
        state.namespaces.retain(|found| namespace.is_empty() || *found == namespace);
        state.root_ca = root_ca(api);
    }
    if needs.members || has_builtin {
        state.members = api.node.members().await;
    }
    if resource.kind == "Namespace" {
        state.namespaces = implied_namespaces(api, &target.name).await?;
    }
    if resource.group == METRICS {
        measure_usage(api, &mut state).await;
    }
    Ok(state)
}

/// `None` until the first credential is issued.
fn root_ca(api: &Api) -> Option<String> {
    let access = api.access();
    Some(to_pem("CERTIFICATE", &access.users.authorities().last()?.certificate))
}

pub(super) fn stopping() -> ApiFailure {
    ApiFailure::new(503, "this node is stopping: use another node")
}

pub(super) fn prefix(namespace: &str) -> String {
    if namespace.is_empty() { String::new() } else { format!("{namespace}_") }
}

/// An empty plural, namespace or name selects all.
pub(super) async fn documents(
    api: &Api,
    plural: &'static str,
    namespace: &str,
    name: &str,
) -> Result<Vec<Document>, ApiFailure> {
    let name = name.to_owned();
    let filter = move |document: &str| {
        names::split_document(document).is_some_and(|(_, own_plural, own_name)| {
            (plural.is_empty() || own_plural == plural) && (name.is_empty() || own_name == name)
        })
    };
    open(api, api.node.documents(prefix(namespace), Box::new(filter)).await.ok_or_else(stopping)?)
}

/// Decrypts and parses documents.
pub(super) fn open(api: &Api, found: Vec<DocumentInfo>) -> Result<Vec<Document>, ApiFailure> {
    let mut documents = Vec::new();
    for info in found {
        let content = api.node.vault().open(&info.document.name, &info.document.content);
        let stored = Stored::from_content(&content.map_err(|reason| ApiFailure::new(500, reason))?);
        documents.extend(stored.map(|stored| Document { info, stored }));
    }
    Ok(documents)
}

pub(super) async fn workloads(
    api: &Api,
    namespace: &str,
    filter: impl Fn(&str) -> bool + Send + 'static,
    with_tasks: bool,
) -> Result<Vec<Workload>, ApiFailure> {
    let prefix = prefix(namespace);
    let filter: NameFilter = Box::new(move |name| name.starts_with(&prefix) && filter(name));
    let services = api.node.documented_services(filter, with_tasks).await.ok_or_else(stopping)?;
    Ok(services.into_iter().filter_map(Workload::new).collect())
}

/// The namespaces of shoal's, and those that have an object. With a name, others may be missing.
pub(super) async fn implied_namespaces(api: &Api, name: &str) -> Result<Vec<String>, ApiFailure> {
    let mut found =
        BTreeSet::from_iter(api.access().namespaces.iter().map(|namespace| namespace.name.clone()));
    found.extend(builtin::NAMESPACES.map(str::to_owned));
    let documents =
        api.node.documents(prefix(name), Box::new(|_| true)).await.ok_or_else(stopping)?;
    found.extend(
        documents
            .iter()
            .filter_map(|info| Some(names::split_document(&info.document.name)?.0.to_owned())),
    );
    if !found.contains(name) || name.is_empty() {
        // Watches repeat this, so it reads only the workloads that can add a namespace.
        let known = found.clone();
        let is_elsewhere = move |service: &str| {
            service.split_once('_').is_none_or(|(namespace, _)| !known.contains(namespace))
        };
        let workloads = workloads(api, name, is_elsewhere, false).await?;
        found
            .extend(workloads.iter().map(|workload| workload.stored.object.namespace().to_owned()));
    }
    Ok(found.into_iter().filter(|namespace| !namespace.is_empty()).collect())
}

async fn measure_usage(api: &Api, state: &mut State) {
    let first = api.node.loads(false).await;
    tokio::time::sleep(USAGE_WINDOW).await;
    for (node, load) in api.node.loads(false).await {
        let earlier =
            first.iter().find(|(id, _)| *id == node).and_then(|(_, load)| load.as_ref().ok());
        let Some((earlier, load)) = earlier.zip(load.ok()) else { continue };
        let elapsed_ms = load.at_ms.saturating_sub(earlier.at_ms).max(1);
        let usage = |from: u64, to: u64, memory_bytes| Usage {
            cpu_milli: to.saturating_sub(from) / elapsed_ms,
            memory_bytes,
        };
        state.node_usage.insert(node, usage(earlier.cpu_us, load.cpu_us, load.memory_bytes));
        for task in load.tasks {
            let before = earlier
                .tasks
                .iter()
                .find(|old| (&old.service, &old.slot) == (&task.service, &task.slot));
            let used =
                usage(before.map_or(task.cpu_us, |old| old.cpu_us), task.cpu_us, task.memory_bytes);
            state.task_usage.insert((task.service, task.slot), used);
        }
    }
}

/// Sends a command about the target after the audit entry is written, and returns the core's warnings. A command that
/// lost against another change fails as [`ApiFailure::outdated`].
pub(super) async fn execute(
    api: &Api,
    target: &Target,
    command: Command,
) -> Result<Vec<String>, ApiFailure> {
    Effect::of_command(&command, target).apply(api, Box::pin(send(api, target, command))).await
}

async fn send(api: &Api, target: &Target, command: Command) -> Result<Vec<String>, ApiFailure> {
    let Target { resource, name, .. } = target;
    match api.node.command(command, api.caller.name()).await {
        Ok(Reply::Done { warnings } | Reply::Created { warnings, .. }) => Ok(warnings),
        Ok(_) => Ok(Vec::new()),
        Err(error) => Err(match error.kind {
            CommandErrorKind::OutOfSequence => ApiFailure::outdated(resource, name),
            CommandErrorKind::Invalid | CommandErrorKind::NotSupported => {
                ApiFailure::invalid(resource, name, "spec", error.message)
            }
            _ => ApiError::from(error).into(),
        }),
    }
}

/// The change that stores an object that is not a workload.
pub(super) fn put(
    api: &Api,
    target: &Target,
    current: Option<&Document>,
    stored: &Stored,
    definition: Option<Definition>,
) -> Result<DocumentChange, ApiFailure> {
    let name = target.core_name();
    let version = current.map(|document| document.info.document.version());
    let content =
        api.node.vault().seal(&name, &stored.to_content(), target.resource.kind == "Secret");
    let content = content
        .map_err(|reason| ApiFailure::invalid(target.resource, &target.name, "data", reason))?;
    Ok(DocumentChange::Put { name, version, content, definition })
}

pub(super) fn target_of(stored: &Stored) -> Option<Target> {
    Some(Target::new(
        Resource::of_kind(stored.kind())?,
        stored.object.namespace(),
        stored.object.name(),
    ))
}

/// Repeats an attempt while it loses against other changes. Each attempt must read the state again.
pub(super) async fn retry<T, F: Future<Output = Result<T, ApiFailure>>>(
    target: &Target,
    attempt: impl Fn() -> F,
) -> Result<T, ApiFailure> {
    const RETRIES: u64 = 6;
    let outdated = ApiFailure::outdated(target.resource, &target.name);
    for round in 0..RETRIES {
        match attempt().await {
            Err(failure) if failure == outdated => {
                tokio::time::sleep(Duration::from_millis(rand::random_range(1..=5 << round))).await;
            }
            result => return result,
        }
    }
    attempt().await
}
