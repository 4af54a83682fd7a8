//! Resolves a container name or id to a task.

use std::cmp::Reverse;

use shoal_compose::CONTAINER_NAME_LABEL;
use shoal_model::io::answers::{DesiredState, MemberInfo, ServiceInfo, TaskInfo};
use shoal_model::slot::{Slot, TaskState};

/// Docker's short id. A shorter prefix could be the mistyped name of a local container, such as `db`.
const SHORT_ID_CHARS: usize = 12;

/// The name that a task's container has in its engine.
pub(crate) fn container_name(task: &TaskInfo) -> String {
    format!("{}.{}.{}", task.service_name, task.slot(), task.id())
}

/// Finds a task by its container's name or id.
pub(crate) fn by_container<'t>(tasks: &'t [TaskInfo], reference: &str) -> Option<&'t TaskInfo> {
    tasks.iter().find(|task| {
        task.status.container.as_deref().is_some_and(|id| {
            reference.len() >= SHORT_ID_CHARS && id.starts_with(reference)
                || reference.starts_with(&task.service_name) && container_name(task) == reference
        })
    })
}

/// Finds the current task of `SERVICE.SLOT`, or of `SERVICE.HOST`. A running task is preferred, then the newest.
pub(crate) fn by_slot<'t>(
    tasks: &'t [TaskInfo],
    members: &[MemberInfo],
    reference: &str,
) -> Option<&'t TaskInfo> {
    let (service, slot) = reference.split_once('.')?;
    let is_on_host = |task: &TaskInfo| {
        members.iter().any(|member| member.name == slot && Some(member.id) == task.node)
    };
    let matches = |task: &&TaskInfo| match (task.slot(), slot.parse::<u32>()) {
        (Slot::Index(index), Ok(number)) => index == number,
        (own, _) => own.to_string() == slot || is_on_host(task),
    };
    let of_service = tasks.iter().filter(|task| task.service_name == service);
    of_service.filter(|task| task.status.container.is_some()).filter(matches).min_by_key(preference)
}

/// Finds the running task with the lowest slot.
pub(crate) fn by_service<'t>(tasks: &'t [TaskInfo], service: &str) -> Option<&'t TaskInfo> {
    let of_service = tasks.iter().filter(|task| task.service_name == service);
    of_service.filter(|task| is_running(task)).min_by_key(|task| (preference(task).0, task.slot()))
}

/// Finds the running task of the service whose Compose file has this `container_name`, unless several have it. A canary has the labels
/// of its service, but a dot in its name.
pub(crate) fn by_compose_name<'t>(
    tasks: &'t [TaskInfo],
    services: &[ServiceInfo],
    reference: &str,
) -> Option<&'t TaskInfo> {
    let mut named = services.iter().filter(|service| {
        service.spec.fields().label(CONTAINER_NAME_LABEL) == Some(reference)
            && !service.name.contains('.')
    });
    match (named.next(), named.next()) {
        (Some(service), None) => by_service(tasks, &service.name),
        _ => None,
    }
}

/// A task that still waits for its first health check has a running container too.
pub(crate) fn is_running(task: &TaskInfo) -> bool {
    matches!(task.state(), TaskState::Starting | TaskState::Running)
        && task.status.container.is_some()
}

/// Lower is better. The last report of a host that is down still says "running", but its task is no longer desired.
fn preference(task: &&TaskInfo) -> (u8, Reverse<u64>) {
    let desired = task.desired != DesiredState::Shutdown;
    let rank = match task.state() {
        TaskState::Running if desired => 0,
        TaskState::Starting if desired => 1,
        _ => 2,
    };
    (rank, Reverse(task.status.created.0))
}
