//! A simulated container engine, including the daemon's driver for it.
//!
//! It behaves like Docker and its driver as far as the core can observe: starts take time and have limited concurrency;
//! containers die, turn unhealthy or are removed externally; the engine lags, hangs or restarts; the driver times out
//! although the engine may still execute the call. Containers outlive the shoal process and die with their host.
//!
//! [`Engine`] has no clock: it returns future events to the caller in [`EngineOutput`] and receives them back through
//! [`Engine::on`].

mod container;
mod heartbeat;
mod job;
mod lifecycle;
mod network;
mod outages;
mod pod;
mod start;

pub use container::{Container, ImageBehavior, version_of};
pub use job::{Job, JobId};
pub use pod::Application;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use membership::id::{NetworkId, ServiceId, TaskId};
use shoal_model::io::Input;
use shoal_model::io::network::engine::EngineNetwork;
use shoal_model::io::runtime::{
    ActionId, ActionResult, ContainerHealth, ContainerState, RuntimeAction, RuntimeEvent,
    StartFailure,
};
use shoal_model::lifecycle::probing::Outcome;
use shoal_model::reason::{Fault, Reason};
use shoal_model::slot::SlotId;
use shoal_model::spec::schema::TaskTemplate;

use self::heartbeat::Monitor;
use crate::kernel::rng::SimRng;
use crate::kernel::time::Span;

/// Counts the starts of the shoal process on a host. Responses to an earlier process are dropped.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Boot(pub u64);

/// Maximum number of concurrent calls; the rest are queued. Real throughput levels off at 4 to 8.
const MAX_CONCURRENT_CALLS: usize = 8;
/// The driver's timeout for an action, beyond the engine's lag.
const ACTION_DEADLINE: Span = Span::secs(60);

/// An event that the engine schedules for itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EngineEvent {
    JobEnds(JobId),
    Deadline(JobId),
    /// The container exits on its own. Ignored if the generation no longer matches.
    Exits {
        container: String,
        generation: u64,
        code: i32,
    },
    Health {
        container: String,
        generation: u64,
        health: ContainerHealth,
    },
    /// The container stops working, without a change of its state.
    Breaks {
        container: String,
    },
    /// A step passes for a task that has a lifecycle.
    Application {
        container: String,
    },
    /// A second passes for the driver's heartbeat.
    Tick,
    /// The engine's daemon is up again.
    Up {
        hang: u64,
    },
}

/// The effects of a call to an engine.
#[derive(Debug, Default)]
pub struct EngineOutput {
    pub later: Vec<(Span, EngineEvent)>,
    /// For the shoal process of this boot.
    pub inputs: Vec<(Boot, Input)>,
    /// For the checks.
    pub changes: Vec<Change>,
    /// Missing images that calls need. Each call waits for [`Engine::finish_image_fetch`].
    pub missing_images: Vec<(JobId, String)>,
    /// Tasks whose start the driver no longer waits for.
    pub abandoned_starts: Vec<TaskId>,
}

/// A change of a container's state, as an external observer of the engine would see it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    pub task: TaskId,
    pub slot_id: SlotId,
    pub transition: Transition,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transition {
    Started,
    Ready,
    NotReady,
    /// It exited on its own, turned unhealthy, or its image does not exist.
    Failed,
    /// Its engine or host went down under it.
    Interrupted,
    /// Its start was reported as failed. An earlier start that timed out may still be executed.
    NotStarted,
    /// It has exited or is being stopped, so its reservation is free.
    Ended,
    Gone,
}

/// Whether the engine responds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum EngineState {
    #[default]
    Responsive,
    /// Accepts calls but responds to none. Calls in progress are paused.
    Hung,
    /// Its process is gone.
    Stopped,
}

/// An engine's speed and failure rates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EngineBehavior {
    pub start: (Span, Span),
    pub stop: (Span, Span),
    /// The delay of every response. Set it with [`Engine::set_lag`].
    pub lag: Span,
    /// Starts that fail through no fault of the service, per thousand.
    pub start_fails: u32,
    /// Events that never reach the driver, per thousand.
    pub events_lost: u32,
    /// Every container that starts dies within seconds.
    pub all_crash: bool,
    /// Containers misbehave as their image specifies (crash, turn unhealthy, ...). Disabled after healing.
    pub image_faults: bool,
    /// Any image can be pulled. Without a registry, an image exists only where it was built or transferred.
    pub registry: bool,
}

impl Default for EngineBehavior {
    fn default() -> Self {
        Self {
            start: (Span::ms(200), Span::ms(1500)),
            stop: (Span::ms(50), Span::secs(2)),
            lag: Span::ZERO,
            start_fails: 0,
            events_lost: 0,
            all_crash: false,
            image_faults: true,
            registry: true,
        }
    }
}

#[derive(Debug, Default)]
pub struct Engine {
    pub behavior: EngineBehavior,
    state: EngineState,
    networks: BTreeMap<NetworkId, EngineNetwork>,
    /// Counts hangs and stops, so that late events from an earlier one are ignored.
    hang: u64,
    monitor: Monitor,
    /// An [`EngineEvent::Tick`] is scheduled.
    is_ticking: bool,
    containers: BTreeMap<String, Container>,
    /// Images built on this host or received from other hosts.
    pub images: BTreeSet<String>,
    /// `sim/slow` has been fetched once.
    has_slow_image: bool,
    next_container: u64,
    jobs: BTreeMap<JobId, Job>,
    next_job: u64,
    waiting: VecDeque<JobId>,
    running: usize,
    /// Events that became due during a hang.
    deferred: Vec<EngineEvent>,
    /// The attached shoal process, if any, which receives events.
    listener: Option<Boot>,
}

impl Engine {
    pub fn new(behavior: EngineBehavior) -> Self {
        Self { behavior, ..Self::default() }
    }

    pub fn state(&self) -> EngineState {
        self.state
    }

    pub fn containers(&self) -> impl Iterator<Item = &Container> {
        self.containers.values()
    }

    pub fn container_of(&self, task: TaskId) -> Option<&Container> {
        self.containers().find(|container| container.task == task)
    }

    pub fn running(&self) -> impl Iterator<Item = &Container> {
        self.containers().filter(|container| container.is_running())
    }

    pub fn jobs_of(&self, boot: Boot) -> impl Iterator<Item = &Job> {
        self.jobs.values().filter(move |job| job.boot == boot)
    }

    /// Attaches a shoal process. It first learns whether the engine is available, then receives its events.
    pub fn attach(&mut self, boot: Boot, out: &mut EngineOutput) {
        self.listener = Some(boot);
        self.monitor = Monitor::default();
        self.monitor.reported_lost = self.state == EngineState::Stopped;
        if self.monitor.reported_lost {
            self.notify(RuntimeEvent::EngineLost { reason: "connection refused".to_owned() }, out);
        } else {
            self.notify(RuntimeEvent::EngineBack { version: VERSION.to_owned() }, out);
        }
    }

    /// Detaches the shoal process. Queued calls are dropped, and calls in progress complete.
    pub fn detach(&mut self, rng: &mut SimRng) {
        self.listener = None;
        for id in std::mem::take(&mut self.waiting) {
            self.jobs.remove(&id);
        }
        let mut jobs = std::mem::take(&mut self.jobs);
        for job in jobs.values_mut() {
            job.answered = true;
            job.create_only |= rng.per_mille(300);
            self.reduce_to_open_call(job);
        }
        self.jobs = jobs;
    }

    fn notify(&mut self, event: RuntimeEvent, out: &mut EngineOutput) {
        if let Some(boot) = self.listener {
            out.inputs.push((boot, Input::Runtime(event)));
        }
    }

    /// Emits an event on the event stream, which is lossy and silent while the engine hangs.
    fn emit_event(&mut self, event: RuntimeEvent, rng: &mut SimRng, out: &mut EngineOutput) {
        if self.state == EngineState::Responsive && !rng.per_mille(self.behavior.events_lost) {
            self.monitor.heartbeat.on_response();
            self.notify(event, out);
        }
    }

    /// Accepts an action from the core.
    pub fn act(
        &mut self,
        boot: Boot,
        id: ActionId,
        action: RuntimeAction,
        rng: &mut SimRng,
        out: &mut EngineOutput,
    ) {
        if self.state == EngineState::Stopped || self.monitor.reported_lost {
            let result = job::failure(&action, "the engine is lost");
            out.inputs.push((boot, Input::Done { id, result }));
            return;
        }
        let deadline = ACTION_DEADLINE + job::total_lag(&action, self.behavior);
        let job_id = JobId(self.next_job);
        self.next_job += 1;
        self.jobs.insert(
            job_id,
            Job {
                boot,
                action_id: id,
                action,
                begun: false,
                answered: false,
                create_only: false,
                created: None,
            },
        );
        self.waiting.push_back(job_id);
        out.later.push((deadline, EngineEvent::Deadline(job_id)));
        self.begin_waiting(rng, out);
    }

    fn begin_waiting(&mut self, rng: &mut SimRng, out: &mut EngineOutput) {
        while self.state == EngineState::Responsive && self.running < MAX_CONCURRENT_CALLS {
            let Some(id) = self.waiting.pop_front() else { return };
            let Some(job) = self.jobs.get_mut(&id) else { continue };
            job.begun = true;
            self.running += 1;
            let template = job.template();
            if let Some(image) =
                template.and_then(|template| missing_image(self.behavior, &self.images, template))
            {
                out.missing_images.push((id, image));
                continue;
            }
            let duration = job.duration(self.behavior, self.has_slow_image, rng);
            if let RuntimeAction::Stop { task, container, .. } = &job.action {
                let (task, container) = (*task, container.clone());
                self.begin_stop(task, &container, out);
            }
            out.later.push((duration, EngineEvent::JobEnds(id)));
        }
    }

    /// Finds the container that an action refers to: by ID, or by its task label if the response with the ID was lost.
    fn find_container(&self, task: TaskId, container: &str) -> Option<String> {
        if self.containers.contains_key(container) {
            return Some(container.to_owned());
        }
        self.containers.values().find(|target| target.task == task).map(|target| target.id.clone())
    }

    pub fn has_image(&self, image: &str) -> bool {
        self.images.contains(image)
    }

    /// Resumes a call whose image has arrived or is available from no peer.
    pub fn finish_image_fetch(
        &mut self,
        id: JobId,
        image: Option<String>,
        rng: &mut SimRng,
        out: &mut EngineOutput,
    ) {
        self.images.extend(image);
        if let Some(job) = self.jobs.get(&id) {
            let duration = job.duration(self.behavior, self.has_slow_image, rng);
            out.later.push((duration, EngineEvent::JobEnds(id)));
        }
    }

    /// Marks a container as stopping. From then on it no longer counts as running.
    fn begin_stop(&mut self, task: TaskId, container: &str, out: &mut EngineOutput) {
        let Some(container) = self.find_container(task, container) else { return };
        if let Some(target) = self.containers.get_mut(&container) {
            target.stopping = true;
            target.marked = true;
            target.report_changes(out);
        }
    }

    /// Handles an event scheduled through [`EngineOutput::later`].
    pub fn on(&mut self, event: EngineEvent, rng: &mut SimRng, out: &mut EngineOutput) {
        match event {
            EngineEvent::Deadline(id) => {
                self.abandon(id, out);
                self.begin_waiting(rng, out);
            }
            EngineEvent::Tick => self.tick(rng, out),
            EngineEvent::Up { hang } => {
                if self.hang == hang {
                    self.resume(rng, out);
                }
            }
            EngineEvent::JobEnds(_) if self.state == EngineState::Hung => self.deferred.push(event),
            EngineEvent::JobEnds(id) => self.finish_job(id, rng, out),
            EngineEvent::Exits { container, generation, code } => {
                // A job that was due to fail succeeds if healing comes first. Otherwise it would run forever.
                let is_job = self.containers.get(&container).is_some_and(Container::is_job);
                let code = if is_job && !self.behavior.image_faults { 0 } else { code };
                if self.behavior.image_faults || code == 0 {
                    self.exits(&container, Some(generation), code, rng, out);
                }
            }
            EngineEvent::Breaks { container } => {
                if let Some(target) = self.containers.get_mut(&container) {
                    target.is_broken = true;
                }
            }
            EngineEvent::Application { container } => self.advance_application(container, rng, out),
            EngineEvent::Health { container, generation, health } => {
                let found = self.containers.get(&container);
                if found.is_some_and(|found| found.is_held_unready(self.behavior.image_faults)) {
                    out.later.push((
                        Span::secs(5),
                        EngineEvent::Health { container, generation, health },
                    ));
                } else {
                    self.health(&container, generation, health, rng, out);
                }
            }
        }
    }

    fn finish_job(&mut self, id: JobId, rng: &mut SimRng, out: &mut EngineOutput) {
        let Some(job) = self.jobs.remove(&id) else { return };
        self.running = self.running.saturating_sub(1);
        let result = match &job.action {
            RuntimeAction::Start(start) => self.start(start, &job, rng, out),
            RuntimeAction::Prepare { task_template, .. } => self.fetched(task_template),
            RuntimeAction::Stop { task, container, .. }
            | RuntimeAction::Remove { task, container } => {
                let retain = matches!(job.action, RuntimeAction::Stop { retain: true, .. });
                match self.find_container(*task, container) {
                    // An application that handles its stop signal exits with 0.
                    Some(container) if retain => self.exits(&container, None, 0, rng, out),
                    Some(container) => self.remove(&container, rng, out),
                    None => {}
                }
                // Create and start are separate calls. An abandoned create may still be executed, but an abandoned
                // start needs the container, which is now gone.
                for job in self.jobs.values_mut().filter(|job| job.answered) {
                    job.create_only |=
                        matches!(&job.action, RuntimeAction::Start(it) if it.task == *task);
                }
                ActionResult::Stopped
            }
            RuntimeAction::Refresh { .. } => {
                if !job.answered {
                    self.write_files(&job.action);
                }
                ActionResult::Refreshed
            }
            RuntimeAction::Check { container, .. } => {
                let target = self.containers.get(container);
                let outcome = target.map(|target| target.check(self.behavior.image_faults));
                ActionResult::Checked(outcome.unwrap_or(Outcome::Skipped).into())
            }
            RuntimeAction::Networks { desired } => self.reconcile_networks(desired.as_deref()),
            RuntimeAction::List => {
                ActionResult::Listed(self.containers.values().map(Container::inspect).collect())
            }
        };
        if !job.answered {
            self.monitor.heartbeat.on_response();
            if let (RuntimeAction::Start(start), ActionResult::StartFailed { .. }) =
                (&job.action, &result)
            {
                let slot_id = SlotId { service: start.service, slot: start.slot };
                out.changes.push(Change {
                    task: start.task,
                    slot_id,
                    transition: Transition::NotStarted,
                });
            }
            out.inputs.push((job.boot, Input::Done { id: job.action_id, result }));
        }
        self.begin_waiting(rng, out);
    }

    fn exits(
        &mut self,
        container: &str,
        generation: Option<u64>,
        code: i32,
        rng: &mut SimRng,
        out: &mut EngineOutput,
    ) {
        let Some(target) = self.containers.get_mut(container) else { return };
        if generation.is_some_and(|desired| desired != target.generation) || !target.is_running() {
            return;
        }
        if generation.is_some() {
            out.changes.push(target.change(Transition::Failed));
            if target.application.as_mut().is_some_and(|pod| pod.exit_main(code)) {
                target.state = ContainerState::Running { health: ContainerHealth::Unready };
                target.has_exit_drawn = false;
                target.report_changes(out);
                return self.report_application(container, rng, out);
            }
        }
        target.state =
            ContainerState::Exited { code, out_of_memory: code == 137 && rng.per_mille(100) };
        target.report_changes(out);
        let event = RuntimeEvent::Container(Box::new(target.inspect()));
        self.emit_event(event, rng, out);
    }

    fn health(
        &mut self,
        container: &str,
        generation: u64,
        health: ContainerHealth,
        rng: &mut SimRng,
        out: &mut EngineOutput,
    ) {
        if health == ContainerHealth::Unhealthy && !self.behavior.image_faults {
            return;
        }
        let Some(target) = self.containers.get_mut(container) else { return };
        if target.generation != generation || !target.is_running() {
            return;
        }
        if health == ContainerHealth::Unhealthy {
            out.changes.push(target.change(Transition::Failed));
        }
        target.state = ContainerState::Running { health };
        target.report_changes(out);
        let event = RuntimeEvent::Container(Box::new(target.inspect()));
        self.emit_event(event, rng, out);
    }

    fn remove(&mut self, container: &str, rng: &mut SimRng, out: &mut EngineOutput) {
        let Some(mut gone) = self.containers.remove(container) else { return };
        if gone.is_running() {
            gone.state = ContainerState::Exited { code: 143, out_of_memory: false };
            let event = RuntimeEvent::Container(Box::new(gone.inspect()));
            self.emit_event(event, rng, out);
        }
        gone.report_changes(out);
        out.changes.push(gone.change(Transition::Gone));
        self.emit_event(RuntimeEvent::Removed { task: gone.task, container: gone.id }, rng, out);
    }

    /// Removes a container without shoal's involvement.
    pub fn remove_externally(&mut self, container: &str, rng: &mut SimRng, out: &mut EngineOutput) {
        if self.state == EngineState::Responsive {
            self.remove(container, rng, out);
        }
    }

    /// Kills the container's process.
    pub fn kill(&mut self, container: &str, rng: &mut SimRng, out: &mut EngineOutput) {
        self.exits(container, None, 137, rng, out);
    }

    /// The number of containers of a service that run here and are not being stopped.
    pub fn running_of(&self, service: ServiceId) -> usize {
        self.containers
            .values()
            .filter(|c| c.service == service && c.is_running() && !c.stopping)
            .count()
    }
}

/// Returns the template's image if it is neither local nor available from a registry.
fn missing_image(
    behavior: EngineBehavior,
    here: &BTreeSet<String>,
    template: &TaskTemplate,
) -> Option<String> {
    let image = &template.container_spec.as_ref()?.image;
    let built =
        !matches!(ImageBehavior::of(template), ImageBehavior::Missing | ImageBehavior::SlowPull);
    (!behavior.registry && built && !here.contains(image)).then(|| image.to_owned())
}

fn no_such_image() -> (StartFailure, Reason) {
    (StartFailure::NoSuchImage, Fault::NoSuchImage { detail: String::new() }.into())
}

const VERSION: &str = "28.0.0-simulated";

#[cfg(test)]
mod tests;
