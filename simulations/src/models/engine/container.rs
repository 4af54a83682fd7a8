//! A simulated container and the behaviour of its image.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use membership::id::{AssetId, NetworkId, ServiceId, TaskId};
use membership::time::Wall;
use shoal_model::io::pod::ContainerStatus;
use shoal_model::io::runtime::{ContainerHealth, ContainerState, ObservedContainer, StartTask};
use shoal_model::lifecycle::probing::Outcome;
use shoal_model::reason::Reason;
use shoal_model::slot::{Epoch, PortStatus, Slot, SlotId, TemplateId};
use shoal_model::spec::files::RedactedBytes;
use shoal_model::spec::schema::TaskTemplate;

use super::{Application, Change, EngineEvent, EngineOutput, Transition};
use crate::kernel::rng::SimRng;
use crate::kernel::time::Span;
use crate::models::volumes::mounted;

/// A service's behaviour, selected by its image: `sim/web`, `sim/crash`, `sim/flaky`, `sim/job`,
/// `sim/flaky-job`, `sim/failing-job`, `sim/missing`, `sim/slow`, `sim/sick`, `sim/unready`, `sim/stuck`,
/// `sim/fading`, `sim/breaking`. Any other name is a well-behaved server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ImageBehavior {
    Web,
    /// Dies within seconds of every start.
    Crash,
    /// Three starts in ten die within 20 s.
    Flaky,
    /// Does its work and exits with 0.
    Job,
    /// As `Job`, but three attempts in ten fail.
    FlakyJob,
    /// A job whose attempts all fail within seconds.
    CrashingJob,
    Missing,
    SlowPull,
    /// Sometimes turns unhealthy, if it has a health check.
    Sick,
    /// Passes its health check only once image faults have ended.
    Unready,
    /// Never passes its health check, even after healing.
    Stuck,
    /// Passes its health check, and loses its readiness within seconds, without exiting. It recovers once image faults have ended.
    Fading,
    /// Passes its health check, and breaks within eight seconds. With the tag `exit` it then exits. Otherwise it fails each further
    /// check, which its engine notices only much later.
    Breaking,
}

impl ImageBehavior {
    pub fn of(template: &TaskTemplate) -> Self {
        // The command of a predeploy job names its behaviour in the same way.
        let container = template.container();
        let command = container.command.first().filter(|program| program.starts_with("sim/"));
        let image = command.unwrap_or(&container.image);
        match image.split(':').next().unwrap_or_default() {
            "sim/crash" => Self::Crash,
            "sim/flaky" => Self::Flaky,
            "sim/job" => Self::Job,
            "sim/flaky-job" => Self::FlakyJob,
            "sim/failing-job" => Self::CrashingJob,
            "sim/unready" => Self::Unready,
            "sim/stuck" => Self::Stuck,
            "sim/fading" => Self::Fading,
            "sim/breaking" => Self::Breaking,
            "sim/missing" => Self::Missing,
            "sim/slow" => Self::SlowPull,
            "sim/sick" => Self::Sick,
            _ => Self::Web,
        }
    }

    /// Returns the equivalent behaviour on an engine where every container dies within seconds.
    pub(super) fn crashing(self) -> Self {
        match self {
            Self::Job | Self::FlakyJob | Self::CrashingJob => Self::CrashingJob,
            _ => Self::Crash,
        }
    }
}

/// The image and the environment of a template, which a service shares with its canary and its predeploy job.
pub fn version_of(template: &TaskTemplate) -> String {
    format!("{:?} {:?}", template.container().image, template.container().env)
}

fn has_health_check(template: &TaskTemplate) -> bool {
    let check = template.container().healthcheck.as_ref();
    check.and_then(|check| check.test.first()).is_some_and(|kind| kind != "NONE")
}

#[derive(Clone, Debug)]
pub struct Container {
    pub id: String,
    pub name: String,
    pub task: TaskId,
    pub service: ServiceId,
    pub service_name: String,
    pub slot: Slot,
    pub epoch: Epoch,
    pub template: TemplateId,
    pub created: Wall,
    pub state: ContainerState,
    pub ports: Vec<PortStatus>,
    /// Addresses on cluster networks.
    pub addresses: Vec<(NetworkId, Ipv4Addr)>,
    pub named_resources: String,
    /// The configs mounted as files.
    pub configs: BTreeMap<AssetId, RedactedBytes>,
    /// The replicated volumes that it writes.
    pub volumes: Vec<String>,
    /// All named volumes that it mounts.
    pub named_volumes: Vec<String>,
    /// A requested stop is in progress, so the container no longer counts as running.
    pub stopping: bool,
    /// A stop was started at some point. The mark is stored on the container, so it outlives both the stop and the
    /// engine's process.
    pub marked: bool,
    /// It was started before its engine last went down with its containers.
    pub predates_engine: bool,
    /// Unique within an engine, to recognise late events from an earlier container.
    pub generation: u64,
    /// Identifies the version that it runs; see [`version_of`].
    pub version: String,
    pub application: Option<Application>,
    pub(super) detail: Option<Reason>,
    pub(super) statuses: Vec<ContainerStatus>,
    /// Whether the fate of the current run of its main container has been decided.
    pub(super) has_exit_drawn: bool,
    /// It fails every check for as long as there are image faults, whatever its state says.
    pub(super) is_broken: bool,
    behavior: ImageBehavior,
    health_check: bool,
    was_counted: bool,
    was_ready: bool,
}

impl Container {
    pub(super) fn new(
        id: String,
        start: &StartTask,
        behavior: ImageBehavior,
        generation: u64,
    ) -> Self {
        let mut next_port = 32_768 + (generation % 20_000) as u16;
        let ports = start.ports.iter().map(|port| {
            next_port += 1;
            PortStatus {
                published: if port.published == 0 { next_port } else { port.published },
                ..port.clone()
            }
        });
        Self {
            id,
            name: start.name.clone(),
            task: start.task,
            service: start.service,
            service_name: start.service_name.clone(),
            slot: start.slot,
            epoch: start.epoch,
            template: start.template,
            created: start.created,
            state: ContainerState::Created,
            ports: ports.collect(),
            named_resources: start.generic_resources(),
            addresses: start.networks.iter().map(|on| (on.network.id, on.address)).collect(),
            configs: start.files.files.iter().map(|f| (f.id, f.content.clone())).collect(),
            volumes: mounted(&start.task_template),
            named_volumes: start.task_template.volume_names().map(str::to_owned).collect(),
            stopping: false,
            marked: false,
            predates_engine: false,
            generation,
            behavior,
            version: version_of(&start.task_template),
            application: Application::of(start),
            detail: None,
            statuses: Vec::new(),
            has_exit_drawn: false,
            is_broken: false,
            health_check: has_health_check(&start.task_template),
            was_counted: false,
            was_ready: false,
        }
    }

    pub fn is_running(&self) -> bool {
        matches!(self.state, ContainerState::Running { .. })
    }

    /// Whether the container is running, not stopping, and healthy if it has a health check.
    pub fn is_ready(&self) -> bool {
        use ContainerHealth::{Healthy, None};
        !self.stopping && matches!(self.state, ContainerState::Running { health: None | Healthy })
    }

    /// Whether its primary probe has passed.
    pub(super) fn is_primary(&self) -> bool {
        self.is_running() && self.application.as_ref().is_some_and(Application::is_primary)
    }

    /// Whether the container runs to completion.
    pub(super) fn is_job(&self) -> bool {
        matches!(
            self.behavior,
            ImageBehavior::Job | ImageBehavior::FlakyJob | ImageBehavior::CrashingJob
        )
    }

    pub(super) fn is_held_unready(&self, image_faults: bool) -> bool {
        let has_faded = self.behavior == ImageBehavior::Fading
            && self.state == ContainerState::Running { health: ContainerHealth::Unready };
        image_faults && (has_faded || self.behavior == ImageBehavior::Unready && self.is_running())
    }

    pub fn slot_id(&self) -> SlotId {
        SlotId { service: self.service, slot: self.slot }
    }

    pub(super) fn run(&mut self, image_faults: bool, rng: &mut SimRng, out: &mut EngineOutput) {
        let health =
            if self.health_check { ContainerHealth::Starting } else { ContainerHealth::None };
        self.state = ContainerState::Running { health };
        let (container, generation) = (self.id.clone(), self.generation);
        if self.application.is_some() {
            self.supervise();
            out.later.push((
                super::lifecycle::STEP,
                EngineEvent::Application { container: container.clone() },
            ));
        }
        if self.health_check && self.behavior != ImageBehavior::Stuck {
            let health = ContainerHealth::Healthy;
            let after = rng.long_tailed(Span::ms(500), Span::secs(8));
            out.later.push((
                after,
                EngineEvent::Health { container: container.clone(), generation, health },
            ));
            if image_faults && self.behavior == ImageBehavior::Fading {
                let fades = after + rng.long_tailed(Span::ms(50), Span::secs(10));
                for (after, health) in
                    [(fades, ContainerHealth::Unready), (fades + Span::secs(1), health)]
                {
                    let container = container.clone();
                    out.later.push((after, EngineEvent::Health { container, generation, health }));
                }
            }
            if image_faults && self.behavior == ImageBehavior::Breaking {
                self.draw_breakage(after, rng, out);
            }
        }
        self.draw_exit(image_faults, rng, out);
    }

    fn draw_breakage(&self, healthy_after: Span, rng: &mut SimRng, out: &mut EngineOutput) {
        let (container, generation) = (self.id.clone(), self.generation);
        let after = healthy_after + rng.span(Span::ms(50), Span::secs(8));
        if self.version.contains("sim/breaking:exit") {
            out.later.push((after, EngineEvent::Exits { container, generation, code: 1 }));
            return;
        }
        out.later.push((after, EngineEvent::Breaks { container: container.clone() }));
        let health = ContainerHealth::Unhealthy;
        let noticed = after + rng.span(Span::secs(10), Span::secs(90));
        out.later.push((noticed, EngineEvent::Health { container, generation, health }));
    }

    /// The result of a check that the core has asked for.
    pub(super) fn check(&self, image_faults: bool) -> Outcome {
        let works = match &self.application {
            Some(application) => application.is_serving,
            None => !(self.is_broken && image_faults || self.is_held_unready(image_faults)),
        };
        match (self.is_running(), works) {
            (false, _) => Outcome::Skipped,
            (true, true) => Outcome::Passed,
            (true, false) => Outcome::Failed("exit code 1".to_owned()),
        }
    }

    pub(super) fn draw_exit(
        &mut self,
        image_faults: bool,
        rng: &mut SimRng,
        out: &mut EngineOutput,
    ) {
        self.has_exit_drawn = true;
        let (container, generation) = (self.id.clone(), self.generation);
        let exits = |after, code| {
            (after, EngineEvent::Exits { container: container.clone(), generation, code })
        };
        if image_faults && self.behavior == ImageBehavior::CrashingJob {
            out.later.push(exits(rng.long_tailed(Span::ms(50), Span::secs(5)), 1));
            return;
        }
        // A job exits by design, even after all faults are healed.
        if self.is_job() {
            let fails =
                image_faults && self.behavior == ImageBehavior::FlakyJob && rng.per_mille(300);
            let after = rng.span(Span::secs(1), Span::secs(20));
            out.later.push(exits(after, i32::from(fails)));
            return;
        }
        if !image_faults {
            return;
        }
        match self.behavior {
            ImageBehavior::Crash => {
                out.later.push(exits(rng.long_tailed(Span::ms(50), Span::secs(5)), 1))
            }
            ImageBehavior::Flaky if rng.per_mille(300) => {
                out.later.push(exits(rng.long_tailed(Span::ms(50), Span::secs(20)), 1));
            }
            ImageBehavior::Sick if rng.per_mille(500) => {
                let health = ContainerHealth::Unhealthy;
                let after = rng.span(Span::secs(10), Span::secs(60));
                out.later.push((after, EngineEvent::Health { container, generation, health }));
            }
            _ => {}
        }
    }

    pub(super) fn change(&self, transition: Transition) -> Change {
        Change { task: self.task, slot_id: self.slot_id(), transition }
    }

    /// Reports changes in the container's running and ready states to the checks.
    pub(super) fn report_changes(&mut self, out: &mut EngineOutput) {
        let counted = self.is_running() && !self.stopping;
        if counted && !self.was_counted {
            out.changes.push(self.change(Transition::Started));
        }
        let ready = self.is_ready();
        if ready != self.was_ready {
            self.was_ready = ready;
            out.changes.push(self.change(if ready {
                Transition::Ready
            } else {
                Transition::NotReady
            }));
        }
        if !counted && self.was_counted {
            out.changes.push(self.change(Transition::Ended));
        }
        self.was_counted = counted;
    }

    pub(super) fn inspect(&self) -> ObservedContainer {
        ObservedContainer {
            container: self.id.clone(),
            task: self.task,
            service: self.service,
            service_name: self.service_name.clone(),
            slot: self.slot,
            epoch: self.epoch,
            template: self.template,
            created: self.created,
            state: self.state,
            started: None,
            stopping: self.marked,
            interrupted: self.predates_engine,
            health_allowance: membership::time::Millis::ZERO,
            check_output: None,
            stop_grace: None,
            volumes: self.volumes.clone(),
            pid: None,
            ports: self.ports.clone(),
            generic_resources: self.named_resources.clone(),
            addresses: self.addresses.clone(),
            detail: self.detail.clone(),
            is_primary: self.is_primary(),
            containers: self.statuses.clone(),
        }
    }
}
