//! Stops the containers of a pod in their order, within one grace period, and removes them.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bollard::models::ContainerSummary;
use bollard::query_parameters::RemoveVolumeOptions;
use futures_util::future::{join_all, try_join_all};
use shoal_engine::{CallError, WRITE_TIMEOUT};
use shoal_model::io::runtime::{ContainerState, STOPPING_SUFFIX, label};
use shoal_model::spec::pod::Rules;
use shoal_system::lock::locked;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use super::create::scratch_label;
use super::{Pod, sandbox};
use crate::archive::{KILL_DELAY, REMOVAL_DELAY};
use crate::docker::{RuntimeState, auxiliary, logs, observe, stop};
use crate::probes::{MIN_GRACE, run_pre_stop};

impl Pod {
    /// Executes [`shoal_model::io::runtime::RuntimeAction::Stop`].
    pub(in crate::docker) async fn stop(
        self: &Arc<Self>,
        shared: &RuntimeState,
        grace: Duration,
        mut retain: bool,
    ) -> Result<(), CallError> {
        let starting = self.starting.lock().await;
        let Some(found) = self.report(shared).await? else {
            drop(starting);
            return self.delete(shared).await;
        };
        // An earlier stop, or the end of the pod, has run them.
        let runs_hooks = self.state().may_start();
        let has_ended = matches!(found.state, ContainerState::Exited { .. });
        if !has_ended {
            let mut state = self.state();
            (state.saved.is_stopping, state.steady) = (true, None);
            state.running.values_mut().for_each(|run| run.probing = None);
            state.save(shared, found.task);
        }
        drop(starting);
        if !found.stopping {
            // Only the name outlasts the memory files.
            let marked = format!("{}{STOPPING_SUFFIX}", self.identity.container);
            retain &= !has_ended && stop::rename(shared, &found.container, &marked).await.is_ok();
        }
        match self.stop_in_order(shared, grace, runs_hooks).await {
            Ok(()) if retain && found.state != ContainerState::Created => Ok(()),
            Ok(()) => self.remove(shared, REMOVAL_DELAY).await,
            Err(error @ CallError::Refused { .. }) => {
                tracing::warn!(task = %found.task, %error, "cannot stop a container; killing it");
                self.remove(shared, KILL_DELAY).await
            }
            Err(error) => Err(error),
        }
    }

    /// Executes [`shoal_model::lifecycle::pod::PodStep::StopAll`].
    pub(super) async fn stop_ended(
        &self,
        shared: &RuntimeState,
        grace: Duration,
    ) -> Result<(), CallError> {
        drop(self.starting.lock().await);
        // The next task of a stack's service waits for these sidecars.
        let is_urgent = self.layout.rules == Rules::Stack && self.running_main().is_none();
        self.stop_in_order(shared, if is_urgent { MIN_GRACE } else { grace }, !is_urgent).await
    }

    pub(super) async fn stop_unhealthy(
        &self,
        shared: &RuntimeState,
        index: usize,
        grace: Duration,
    ) -> Result<(), CallError> {
        // By the end of the hook, the name may belong to the next run.
        let id = self.state().running.get(&index).map(|run| run.target.container.clone());
        let Some(id) = id else { return Ok(()) };
        let rest = self.run_hook(index, grace).await;
        stop::signal_and_wait(shared, &id, rest).await
    }

    /// Returns the rest of the grace period.
    async fn run_hook(&self, index: usize, grace: Duration) -> Duration {
        let target = self.state().running.get(&index).map(|run| run.target.clone());
        match (target, self.layout.containers[index].probes(&self.lifecycle)) {
            (Some(target), Some(hooks)) => run_pre_stop(target.task, hooks, &target, grace).await,
            _ => grace,
        }
    }

    /// All hooks begin at once. When the grace period is over, the remaining containers get their signal together.
    async fn stop_in_order(
        &self,
        shared: &RuntimeState,
        grace: Duration,
        mut runs_hooks: bool,
    ) -> Result<(), CallError> {
        let (began, count) = (Instant::now(), self.layout.containers.len());
        if runs_hooks && self.layout.rules == Rules::Stack {
            join_all(Vec::from_iter((0..count).map(|index| self.run_hook(index, grace)))).await;
            runs_hooks = false;
        }
        let exits = &Vec::from_iter((0..count).map(|_| CancellationToken::new()));
        let stop_one = |index: usize| async move {
            let _exited = exits[index].clone().drop_guard();
            if runs_hooks {
                self.run_hook(index, grace).await;
            }
            for (other, exit) in exits.iter().enumerate() {
                if self.layout.stops_after(index, other) {
                    let _ = timeout(grace.saturating_sub(began.elapsed()), exit.cancelled()).await;
                }
            }
            let rest = grace.saturating_sub(began.elapsed()).max(MIN_GRACE.min(grace));
            stop::stop_if_running(shared, self.inspect(shared, index).await?, rest).await
        };
        // One failure must not cut the grace period of the others short.
        let results = join_all(Vec::from_iter((0..count).map(stop_one))).await;
        results.into_iter().collect::<Result<(), CallError>>()?;
        let sandbox = self.find(shared, &sandbox::name(&self.identity.container)).await?;
        stop::stop_if_running(shared, sandbox, Duration::ZERO).await
    }

    /// Saves the logs within `log_delay`, and removes the containers.
    pub(in crate::docker) async fn remove(
        &self,
        shared: &RuntimeState,
        log_delay: Duration,
    ) -> Result<(), CallError> {
        if let Err(reason) = logs::save_pod(shared, self, log_delay).await {
            logs::record_loss(shared, &self.identity, reason).await;
        }
        self.delete(shared).await
    }

    /// Removes all containers and scratch volumes, even if they are in use, and forgets the pod.
    pub(in crate::docker) async fn delete(&self, shared: &RuntimeState) -> Result<(), CallError> {
        let task = self.identity.task;
        let _starting = self.starting.lock().await;
        self.state().is_removed = true;
        let mut labels = observe::owner_filter(shared.owner);
        labels.push(format!("{}={task}", label::SWARM_TASK_ID));
        let filters = HashMap::from([("label", labels)]);
        let listed = shared.engine.list_containers("find containers", &filters).await?;
        for ids in removal_stages(&listed) {
            let removals = Vec::from_iter(ids.iter().map(|id| stop::delete(shared, id)));
            try_join_all(removals).await?;
        }
        let scratch = listed.iter().find_map(|one| one.labels.as_ref()?.get(&scratch_label(task)));
        for volume in scratch.map_or("", String::as_str).split_terminator(',') {
            remove_volume(shared, volume).await;
        }
        locked(&shared.pods.0).remove(&task);
        Ok(())
    }
}

/// The engine removes an anonymous volume with its first container, the sandbox or the main one, unless another still has it.
fn removal_stages(listed: &[ContainerSummary]) -> [Vec<String>; 3] {
    let mut stages: [Vec<String>; 3] = Default::default();
    for container in listed {
        let has_name =
            |name: String| container.names.iter().flatten().any(|own| own.ends_with(&name));
        let stage = match auxiliary::main_of(container.labels.as_ref()) {
            Some(main) if has_name(sandbox::name(main)) => 2,
            Some(_) => 0,
            None => 1,
        };
        stages[stage].extend(container.id.clone());
    }
    stages
}

async fn remove_volume(shared: &RuntimeState, volume: &str) {
    let removed = shared.engine.call("remove a volume", WRITE_TIMEOUT, |docker| async move {
        docker.remove_volume(volume, None::<RemoveVolumeOptions>).await
    });
    if let Err(error) = removed.await
        && !error.is_missing()
    {
        tracing::warn!(volume, %error, "cannot remove the scratch volume of an ended task");
    }
}
