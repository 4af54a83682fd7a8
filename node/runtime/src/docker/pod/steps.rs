//! Executes the steps of a pod's supervisor. Each ends with another report, which repeats the step if it is still due.

use std::sync::Arc;
use std::time::Duration;

use shoal_engine::CallError;
use shoal_model::io::pod::ExitKind;
use shoal_model::io::runtime::{ObservedContainer, StartFailure};
use shoal_model::lifecycle::pod::PodStep;
use shoal_model::spec::pod::{PREVIOUS_SUFFIX, SandboxStart};
use shoal_system::mounts::require_mounted;
use shoal_system::task::spawn_task;

use super::create::{Requests, load_documents};
use super::report::now;
use super::{Pod, sandbox, start_time};
use crate::docker::launch::{self, failed};
use crate::docker::start::StartError;
use crate::docker::{RuntimeState, host_paths, observe, stop, subpaths};
use crate::probes::Probing;

/// The delay before a step is tried again.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The engine's default.
const DEFAULT_GRACE: Duration = Duration::from_secs(10);

/// An error that is not the container's fault. The step is repeated, and the task's status shows the reason meanwhile.
fn postponed(reason: impl ToString) -> StartError {
    StartError::new(StartFailure::EngineUnavailable, reason.to_string())
}

impl Pod {
    /// `holder` is the container that has the pod's namespaces.
    pub(super) fn spawn_step(
        self: &Arc<Self>,
        shared: &RuntimeState,
        holder: ObservedContainer,
        step: PodStep,
    ) {
        let (pod, shared) = (Arc::clone(self), shared.this.clone());
        spawn_task(async move {
            if let PodStep::Wake(at) = step {
                tokio::time::sleep(Duration::from_millis(at.since(now().at).0)).await;
            }
            let Some(shared) = shared.upgrade() else { return };
            if shared.reports.is_closed() || pod.state().is_removed {
                return;
            }
            let mut result = Box::pin(pod.execute(&shared, &holder, step)).await;
            if let Err(error) = &mut result {
                tracing::debug!(task = %holder.task, ?step, reason = %error.message, "a step of a pod has failed");
                if error.is_container_removed() {
                    error.reason = StartFailure::EngineUnavailable;
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
            {
                // A report that has inspected the containers before the step must not repeat it.
                let _deciding = pod.deciding.lock().await;
                pod.finish_step(step, result.err());
            }
            observe::observe(&shared, &pod.identity.container, holder.task).await;
        });
    }

    fn finish_step(&self, step: PodStep, error: Option<StartError>) {
        let mut state = self.state();
        state.steps.remove(&step);
        state.obstacle = None;
        let Some(StartError { reason, message }) = error else { return };
        let is_final = reason != StartFailure::EngineUnavailable;
        let supervisor = &mut state.saved.supervisor;
        match step {
            PodStep::Start(index) if is_final => {
                supervisor.record_refusal(index, &message.to_string(), now())
            }
            PodStep::StartSandbox if is_final => {
                let reason =
                    format!("its container has exited, and cannot be restarted: {message}");
                supervisor.abort(ExitKind::NotStarted, reason.into());
            }
            _ => state.obstacle = Some(message.to_string()),
        }
    }

    async fn execute(
        &self,
        shared: &RuntimeState,
        holder: &ObservedContainer,
        step: PodStep,
    ) -> Result<(), StartError> {
        let grace = holder.stop_grace.map_or(DEFAULT_GRACE, |grace| Duration::from_millis(grace.0));
        match step {
            PodStep::Wake(_) => Ok(()),
            PodStep::Stop(index) => {
                self.stop_unhealthy(shared, index, grace).await.map_err(postponed)
            }
            PodStep::StopAll => self.stop_ended(shared, grace).await.map_err(postponed),
            // A frozen pod may have lost the right to write its volumes.
            _ if holder.pid.is_some_and(shoal_volume_sync::is_frozen) => {
                Err(postponed("the task is frozen"))
            }
            PodStep::StartSandbox => self.start_sandbox(shared).await,
            PodStep::Start(index) => {
                if shared.network_watch.get().is_some_and(|network| network.lacks_rules_for(holder))
                {
                    return Err(postponed("the packet rules are not loaded yet"));
                }
                Box::pin(self.start(shared, index)).await
            }
        }
    }

    async fn start_sandbox(&self, shared: &RuntimeState) -> Result<(), StartError> {
        let refused = |text: &str| StartError::new(StartFailure::DidNotStart, text.to_owned());
        let (task, name) = (self.identity.task, sandbox::name(&self.identity.container));
        let _starting = self.starting.lock().await;
        if !self.state().may_start() {
            return Ok(());
        }
        let requests =
            Requests::load(shared, task).ok_or_else(|| refused("its memory files are gone"))?;
        sandbox::create(shared, task, &name, &requests.sandbox).await?;
        // The engine would replace a pruned volume with an empty one. None was pruned while the main container exists.
        if self.inspect(shared, self.layout.main()).await.map_err(postponed)?.is_none() {
            return Err(refused("it was removed externally"));
        }
        self.find_created(shared, &name).await?;
        self.start_container(shared, &name).await
    }

    async fn start(&self, shared: &RuntimeState, index: usize) -> Result<(), StartError> {
        let (task, container) = (self.identity.task, &self.layout.containers[index]);
        let existing = self.inspect(shared, index).await.map_err(postponed)?;
        let started = existing.as_ref().and_then(start_time);
        // The engine has executed an earlier start after its timeout.
        if started.is_some_and(|at| !self.state().saved.supervisor.knows_exit(index, at)) {
            return Ok(());
        }
        let request =
            Requests::load(shared, task).and_then(|all| all.containers.into_iter().nth(index));
        // This may fetch the image, which a stop must not wait for.
        let body = match &request {
            Some(request) if existing.is_none() || started.is_some() => {
                Some(request.resolve(shared, task, &load_documents(shared, task)).await?)
            }
            _ => None,
        };
        if let Some(body) = &body {
            require_mounted(host_paths::of_request(body)).await.map_err(postponed)?;
        }
        let _starting = self.starting.lock().await;
        if !self.state().may_start() {
            return Ok(());
        }
        let created = match (body, existing) {
            (Some(body), _) => {
                if started.is_some() {
                    self.keep_as_previous(shared, index).await.map_err(postponed)?;
                }
                self.create(shared, index, body).await?
            }
            (None, Some(existing))
                if started.is_none() || self.layout.sandbox == SandboxStart::Never =>
            {
                existing
            }
            (None, _) => {
                let reason = format!("{container} cannot be created again");
                self.state().saved.supervisor.abort(ExitKind::Interrupted, reason.into());
                return Ok(());
            }
        };
        request.map_or(Ok(()), |request| request.check_user(container, &created))?;
        Probing::reset(task, self.probe_key(index), &shared.files);
        self.start_container(shared, &created.id.unwrap_or_default()).await
    }

    /// Frees the name of an exited container, and removes the run before it.
    async fn keep_as_previous(&self, shared: &RuntimeState, index: usize) -> Result<(), CallError> {
        let previous = self.name(index) + PREVIOUS_SUFFIX;
        if let Some(id) = self.find(shared, &previous).await?.and_then(|found| found.id) {
            stop::delete(shared, &id).await?;
            if let Some(fence) = shared.fence.get() {
                fence.unregister(self.identity.task, &id);
            }
        }
        stop::rename(shared, &self.name(index), &previous).await
    }

    /// Every container of the pod starts here, and only while the lease keeper covers it.
    pub(super) async fn start_container(
        &self,
        shared: &RuntimeState,
        container: &str,
    ) -> Result<(), StartError> {
        let task = self.identity.task;
        self.state().save(shared, task);
        let needs_lease = self.state().saved.needs_lease;
        let start = launch::start_container(shared, task, container, needs_lease);
        let started = subpaths::while_staged(shared, task, container, start).await;
        started.map_err(|error| match error {
            // The sandbox has stopped, or a prune is removing the container. The next report shows which.
            error if error.is_conflict() => postponed(error),
            error => failed("starting container failed")(error),
        })
    }
}
