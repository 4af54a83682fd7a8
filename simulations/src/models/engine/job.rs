//! A call from the driver to the engine.

use shoal_model::io::runtime::{ActionId, ActionResult, RuntimeAction, StartFailure};
use shoal_model::lifecycle::probing::Outcome;
use shoal_model::spec::schema::TaskTemplate;

use super::{
    Boot, Engine, EngineBehavior, EngineOutput, ImageBehavior, missing_image, no_such_image,
};
use crate::kernel::rng::SimRng;
use crate::kernel::time::Span;
use shoal_model::io::Input;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct JobId(pub u64);

#[derive(Clone, Debug)]
pub struct Job {
    pub boot: Boot,
    pub action_id: ActionId,
    pub action: RuntimeAction,
    /// The engine is executing the call. Until then it is queued.
    pub begun: bool,
    /// The result is discarded, because the call has timed out or the core is gone.
    pub answered: bool,
    /// The caller died or gave up between create and start.
    pub create_only: bool,
    /// The caller died or gave up during the start call, and had created this container before it.
    pub created: Option<String>,
}

impl Job {
    /// Returns the template of a start, or of the pull that precedes it.
    pub(super) fn template(&self) -> Option<&TaskTemplate> {
        match &self.action {
            RuntimeAction::Start(start) => Some(&start.task_template),
            RuntimeAction::Prepare { task_template, .. } => Some(task_template),
            _ => None,
        }
    }

    pub(super) fn duration(
        &self,
        behavior: EngineBehavior,
        has_slow_image: bool,
        rng: &mut SimRng,
    ) -> Span {
        let mut pull = |template| match ImageBehavior::of(template) {
            ImageBehavior::SlowPull if behavior.image_faults && !has_slow_image => {
                rng.span(Span::secs(5), Span::secs(90))
            }
            _ => Span::ZERO,
        };
        let work = match &self.action {
            RuntimeAction::Prepare { task_template, .. } => {
                pull(task_template) + rng.long_tailed(Span::ms(2), Span::ms(50))
            }
            RuntimeAction::Start(start) => {
                let pull = pull(&start.task_template);
                pull + rng.long_tailed(behavior.start.0, behavior.start.1)
            }
            RuntimeAction::Stop { grace, .. } => {
                let takes = rng.long_tailed(behavior.stop.0, behavior.stop.1);
                takes.min(Span::from(*grace) + Span::ms(100))
            }
            RuntimeAction::Remove { .. }
            | RuntimeAction::Refresh { .. }
            | RuntimeAction::Check { .. } => rng.long_tailed(Span::ms(20), Span::ms(300)),
            RuntimeAction::List | RuntimeAction::Networks { .. } => {
                rng.long_tailed(Span::ms(5), Span::ms(100))
            }
        };
        // Responses take up to twice the lag, so that some actions outlast their deadline.
        let lag = total_lag(&self.action, behavior);
        if lag == Span::ZERO { work } else { work + rng.span(lag, lag + lag) }
    }
}

/// The lag of all the requests that the driver makes for an action.
pub(super) fn total_lag(action: &RuntimeAction, behavior: EngineBehavior) -> Span {
    let requests = match action {
        RuntimeAction::Start(_) | RuntimeAction::Stop { .. } => 3,
        _ => 1,
    };
    Span(behavior.lag.0 * requests)
}

/// Returns the driver's result for an action when the engine does not respond.
pub(super) fn failure(action: &RuntimeAction, message: &str) -> ActionResult {
    let message = message.to_owned();
    match action {
        RuntimeAction::Start(_) | RuntimeAction::Prepare { .. } => ActionResult::StartFailed {
            reason: StartFailure::EngineUnavailable,
            message: message.into(),
        },
        RuntimeAction::Stop { .. } | RuntimeAction::Remove { .. } => {
            ActionResult::StopFailed { message }
        }
        RuntimeAction::Refresh { .. } => ActionResult::RefreshFailed { message },
        RuntimeAction::Check { .. } => ActionResult::Checked(Outcome::Skipped.into()),
        RuntimeAction::List => ActionResult::ListFailed { message },
        RuntimeAction::Networks { .. } => ActionResult::NetworksFailed { message },
    }
}

impl Engine {
    /// Ends the driver's wait for a call. The engine still completes it if it has begun.
    pub(super) fn abandon(&mut self, id: JobId, out: &mut EngineOutput) {
        let Some(mut job) = self.jobs.remove(&id) else { return };
        if !std::mem::replace(&mut job.answered, true) {
            let result = failure(&job.action, "no response");
            out.inputs.push((job.boot, Input::Done { id: job.action_id, result }));
            if let RuntimeAction::Start(start) = &job.action {
                out.abandoned_starts.push(start.task);
            }
            // The driver writes the files of a refresh itself, so only the signal can be late.
            if job.begun {
                self.write_files(&job.action);
            }
            // One in three is abandoned while its container is being created.
            job.create_only |= id.0 % 3 == 2;
        }
        if job.begun {
            self.reduce_to_open_call(&mut job);
            self.jobs.insert(id, job);
        } else {
            self.waiting.retain(|waiting| *waiting != id);
        }
    }

    /// A task's start consists of two calls, and the engine completes only the one that its caller has left. Either the container is
    /// created later and never started, or it exists already and is started later.
    pub(super) fn reduce_to_open_call(&mut self, job: &mut Job) {
        let RuntimeAction::Start(start) = &job.action else { return };
        if job.created.is_none() && !job.create_only {
            let exists = self.containers.values().any(|other| other.name == start.name);
            job.create_only = exists
                || missing_image(self.behavior, &self.images, &start.task_template).is_some();
            job.created = (!job.create_only).then(|| self.create(start));
        }
    }

    /// Does nothing unless the action is a refresh of a running container.
    pub(super) fn write_files(&mut self, action: &RuntimeAction) {
        let RuntimeAction::Refresh { task, container, files } = action else { return };
        let name = self.find_container(*task, container);
        let target = name.and_then(|name| self.containers.get_mut(&name));
        if let Some(target) = target.filter(|target| target.is_running()) {
            target.configs.extend(files.files.iter().map(|file| (file.id, file.content.clone())));
        }
    }

    pub(super) fn fetched(&mut self, template: &TaskTemplate) -> ActionResult {
        let behavior = ImageBehavior::of(template);
        let missing = behavior == ImageBehavior::Missing && self.behavior.image_faults;
        if missing || missing_image(self.behavior, &self.images, template).is_some() {
            let (reason, message) = no_such_image();
            return ActionResult::StartFailed { reason, message };
        }
        self.has_slow_image |= behavior == ImageBehavior::SlowPull;
        ActionResult::Prepared
    }
}
