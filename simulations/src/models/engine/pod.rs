//! The containers and the application of a task that is a pod or has probes. The product's own state machines decide; this file
//! plays the processes.

use std::collections::BTreeSet;
use std::sync::Arc;

use membership::time::{Instant, Now, Wall};
use shoal_model::io::pod::{Exit, ExitKind};
use shoal_model::io::runtime::{ContainerHealth, ContainerState, ObservedContainer, StartTask};
use shoal_model::lifecycle::pod::{Observation, PodStep, Supervisor};
use shoal_model::lifecycle::primary::PrimaryProber;
use shoal_model::lifecycle::probing::{Check, Outcome, Prober, Progress};
use shoal_model::spec::RestartCondition;
use shoal_model::spec::lifecycle::{self, Lifecycle};
use shoal_model::spec::pod::{self, PodLayout, Role, Rules, SandboxStart};

use super::lifecycle::STEP;
use crate::kernel::rng::{SimRng, Stream};

/// While there are faults, a prune hits each task at this age.
const PRUNE_AT: Instant = Instant(2_000);

#[derive(Clone, Debug)]
pub struct Application {
    lifecycle: Arc<Lifecycle>,
    supervisor: Supervisor,
    /// The layout in the template of a Kubernetes pod, which the checks compare its behaviour with.
    pub declared: Option<PodLayout>,
    containers: Vec<Observation>,
    sandbox: Observation,
    /// For the main container.
    prober: Option<Prober>,
    primary_prober: Option<PrimaryProber>,
    /// A Kubernetes pod does not draw from its engine's stream.
    own_rng: Option<SimRng>,
    created: Wall,
    /// The time since the task's start.
    age: Instant,
    /// Makes the start times of all runs differ.
    starts: u64,
    restart_at: Instant,
    /// The keys of the init containers that have succeeded, and of the others that have been started.
    passed: BTreeSet<String>,
    /// A container has started before an earlier one had passed, or an init container has run again after its success.
    pub is_out_of_order: bool,
    /// It accepts requests at the moment.
    pub is_serving: bool,
    pub has_served: bool,
    /// An init container had succeeded when the main container started.
    pub was_initialized: bool,
    /// It will fail every probe until it is restarted.
    is_deadlocked: bool,
    /// It answers its primary probe with a success.
    pub(super) is_elected: bool,
}

impl Application {
    pub(super) fn of(start: &StartTask) -> Option<Self> {
        let parse = |text: &String| serde_json::from_str::<PodLayout>(text).ok();
        let layout = start.labels.get(&pod::stored_label(start.task)).and_then(parse);
        let stored = start.labels.get(&lifecycle::stored_label(start.task));
        let lifecycle = stored.and_then(|text| Lifecycle::from_stored(text));
        let layout = layout.or(lifecycle.as_ref().map(PodLayout::without_sandbox))?;
        let first = if layout.sandbox == SandboxStart::First {
            PodStep::StartSandbox
        } else {
            PodStep::Start(0)
        };
        let seed = (start.task.0 >> 64) as u64;
        let mut application = Self {
            lifecycle: Arc::new(lifecycle.unwrap_or_default()),
            declared: start.labels.get(pod::LABEL).and_then(parse),
            containers: vec![Observation::Absent; layout.containers.len()],
            sandbox: Observation::Absent,
            prober: None,
            primary_prober: None,
            own_rng: (layout.rules == Rules::Kubelet).then(|| SimRng::new(seed, Stream::Engines)),
            supervisor: Supervisor::new(layout),
            created: start.created,
            age: Instant(0),
            starts: 0,
            restart_at: Instant(0),
            passed: BTreeSet::new(),
            is_out_of_order: false,
            is_serving: false,
            has_served: false,
            was_initialized: false,
            is_deadlocked: false,
            is_elected: false,
        };
        application.execute(first);
        Some(application)
    }

    fn now(&self) -> Now {
        Now { at: self.age, wall: Wall(self.created.0 + self.age.0 + self.starts) }
    }

    fn main(&self) -> usize {
        self.supervisor.layout().main()
    }

    fn is_running(&self, index: usize) -> bool {
        matches!(self.containers[index], Observation::Running { .. })
    }

    fn new_run(&mut self) -> Observation {
        self.starts += 1;
        Observation::Running { since: self.now().wall, progress: Progress::Ready, problem: None }
    }

    fn execute(&mut self, step: PodStep) {
        match step {
            PodStep::StartSandbox => self.sandbox = self.new_run(),
            PodStep::Start(index) => self.start(index),
            PodStep::Stop(index) => self.exit(index, 143),
            PodStep::StopAll => {
                (0..self.containers.len()).for_each(|index| self.exit(index, 143));
                self.sandbox = Observation::Absent;
            }
            PodStep::Wake(at) => self.restart_at = at,
        }
    }

    fn start(&mut self, index: usize) {
        self.containers[index] = self.new_run();
        let container = &self.supervisor.layout().containers[index];
        let declared = self.declared.iter().flat_map(|layout| &layout.containers);
        let mut earlier = declared.take_while(|other| other.key != container.key);
        self.is_out_of_order |= earlier.any(|other| !self.passed.contains(&other.key));
        if container.role == Role::Init {
            self.is_out_of_order |= self.passed.contains(&container.key);
        } else {
            self.passed.insert(container.key.clone());
        }
        if container.is_main() {
            self.was_initialized =
                self.lifecycle.init.last().is_some_and(|init| self.passed.contains(&init.name));
            self.prober = Prober::new(&self.lifecycle, Progress::default(), self.age);
            self.primary_prober = PrimaryProber::new(&self.lifecycle, None, self.age);
            (self.is_deadlocked, self.is_serving) = (false, false);
        }
    }

    fn exit(&mut self, index: usize, code: i32) {
        let Observation::Running { since: started, .. } = self.containers[index] else { return };
        let (kind, finished) = (ExitKind::Exited, self.now().wall);
        self.containers[index] =
            Observation::Exited(Exit { code, kind, started, finished, message: String::new() });
        if code == 0 {
            self.passed.insert(self.supervisor.layout().containers[index].key.clone());
        }
    }

    /// Ends the process of the main container. Returns whether the pod's restart policy covers that.
    pub(super) fn exit_main(&mut self, code: i32) -> bool {
        self.exit(self.main(), code);
        match self.supervisor.layout().restart {
            RestartCondition::Any => true,
            RestartCondition::OnFailure => code != 0,
            RestartCondition::Never => false,
        }
    }

    /// Removes the containers whose exit shoal has seen.
    pub(super) fn prune(&mut self) {
        for (index, container) in self.containers.iter_mut().enumerate() {
            if matches!(container, Observation::Exited(exit) if self.supervisor.knows_exit(index, exit.started))
            {
                *container = Observation::Absent;
            }
        }
    }

    /// Lets one step pass for the processes. Returns whether one has crashed.
    pub(super) fn advance(&mut self, has_faults: bool, rng: &mut SimRng) -> bool {
        self.age = Instant(self.age.0 + STEP.as_ms());
        if !has_faults {
            // A backoff of up to five minutes would only lengthen the runs.
            self.age = self.age.max(self.restart_at);
        } else if self.age == PRUNE_AT {
            self.prune();
        }
        let mut own_rng = self.own_rng.take();
        let rng = own_rng.as_mut().unwrap_or(rng);
        let mut has_crashed = false;
        for index in 0..self.containers.len() {
            let (chance, failure) = match self.supervisor.layout().containers[index].role {
                Role::Init => (400, 50),
                Role::Sidecar | Role::Regular => (if has_faults { 3 } else { 0 }, 1_000),
            };
            if index != self.main() && self.is_running(index) && rng.per_mille(chance) {
                let fails = has_faults && rng.per_mille(failure);
                self.exit(index, fails.into());
                has_crashed |= fails;
            }
        }
        self.is_deadlocked =
            has_faults && self.has_served && (self.is_deadlocked || rng.per_mille(1));
        self.is_serving = self.is_running(self.main())
            && !self.is_deadlocked
            && if self.is_serving { !(has_faults && rng.per_mille(5)) } else { rng.per_mille(150) };
        self.has_served |= self.is_serving;
        self.own_rng = own_rng;
        has_crashed
    }

    fn probe(&mut self) {
        let main = self.main();
        let (Some(prober), Observation::Running { progress, problem, .. }) =
            (&mut self.prober, &mut self.containers[main])
        else {
            return;
        };
        while let Some((_, check)) = prober.next().filter(|(due, _)| *due <= self.age) {
            let passes = match check {
                Check::PostStart | Check::Liveness => !self.is_deadlocked,
                Check::Startup | Check::Readiness => self.is_serving,
            };
            let outcome = if passes {
                Outcome::Passed
            } else {
                Outcome::Failed("connection refused".to_owned())
            };
            prober.record(check, outcome, self.age);
        }
        (*progress, *problem) = (prober.progress(), prober.problem().cloned());
        if let Some(primary) = &mut self.primary_prober
            && progress.has_started()
            && primary.due() <= self.age
        {
            let outcome = if self.is_elected {
                Outcome::Passed
            } else {
                Outcome::Failed("status 503".to_owned())
            };
            primary.record(&outcome, self.age);
        }
    }

    pub(super) fn is_primary(&self) -> bool {
        self.is_running(self.main())
            && self.primary_prober.as_ref().is_some_and(PrimaryProber::is_primary)
    }

    /// Derives the task's state, and executes the next steps. Returns whether the main container was started.
    pub(super) fn supervise(&mut self, found: &mut ObservedContainer) -> bool {
        self.probe();
        found.state = ContainerState::Running { health: ContainerHealth::None };
        let now = self.now();
        let steps = self.supervisor.supervise(&self.containers, &self.sandbox, found, now);
        // A task that only has probes is not a pod.
        if self.supervisor.layout().sandbox == SandboxStart::Never {
            found.containers.clear();
        }
        steps.iter().for_each(|step| self.execute(*step));
        steps.contains(&PodStep::Start(self.main()))
    }
}
