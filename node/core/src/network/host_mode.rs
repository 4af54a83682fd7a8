//! Finds the ports in host mode that this host must close to other machines, because they are not
//! [confirmed](crate::view::project_ports) for it.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::TaskId;
use shoal_model::io::network::config::DesiredNetworkConfig;
use shoal_model::slot::Protocol;

use crate::env::Env;
use crate::tasks::Tasks;

/// Lists the local tasks that have ports in host mode, each with the closed ones.
pub(super) fn closed_ports(
    env: &Env,
    tasks: &Tasks,
    previous: &DesiredNetworkConfig,
) -> BTreeMap<TaskId, BTreeSet<(Protocol, u16)>> {
    // A task whose service is gone keeps its entry until its container has stopped.
    let mut by_task = previous.host_mode_tasks.clone();
    by_task.retain(|task, _| {
        let mut runs = tasks.slots().values().flat_map(|own| own.runs());
        tasks.stopping().contains_key(task) || runs.any(|run| run.id() == *task)
    });
    for (slot_id, own) in tasks.slots().iter() {
        for run in own.runs() {
            // The status has the numbers that the engine has chosen, and those of a container with an earlier spec.
            let mut ports = run.task_spec.ports.iter().chain(&run.status.ports).peekable();
            if ports.peek().is_some()
                && let Some(service) = env.view.services().get(slot_id.service)
            {
                let closed = ports.filter(|port| {
                    port.published != 0 && env.view.is_port_closed(service, port, env.me)
                });
                by_task
                    .insert(run.id(), closed.map(|port| (port.protocol, port.published)).collect());
            }
        }
    }
    by_task
}

/// Whether the config has, or needs, an entry for a task.
pub(super) fn is_in_use(tasks: &Tasks, config: &DesiredNetworkConfig) -> bool {
    let mut runs = tasks.slots().values().flat_map(|own| own.runs());
    !config.host_mode_tasks.is_empty() || runs.any(|run| !run.task_spec.ports.is_empty())
}

/// Whether the config must wait for the engine's list of containers. One that lacks the containers of an earlier process would
/// open their ports.
pub(super) fn awaits_containers(env: &Env, tasks: &Tasks) -> bool {
    !tasks.has_listed()
        && env.view.services().iter().any(|service| {
            let mut ports = service.active().into_iter().flat_map(|spec| &spec.host_ports);
            ports.any(|port| env.view.is_port_closed(service, port, env.me))
        })
}
