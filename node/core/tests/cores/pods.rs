//! The supervisor of a pod's containers, against an engine that executes each step at once.

use membership::id::TaskId;
use membership::time::{Instant, Now, Wall};
use serde_json::json;
use shoal_model::io::pod::{Exit, ExitKind};
use shoal_model::io::runtime::{ContainerHealth, ContainerState, ObservedContainer};
use shoal_model::lifecycle::Problem;
use shoal_model::lifecycle::pod::PodStep::{Start, StartSandbox, Stop, StopAll, Wake};
use shoal_model::lifecycle::pod::{Observation, PodStep, Supervisor};
use shoal_model::lifecycle::probing::Progress;
use shoal_model::slot::Epoch;
use shoal_model::spec::RestartCondition::{self, Any, Never, OnFailure};
use shoal_model::spec::pod::Role::{self, Init, Regular, Sidecar};
use shoal_model::spec::pod::{PodContainer, PodLayout, Rules, SandboxStart};
use shoal_model::spec::schema::TaskTemplate;

use crate::harness::container;

const READY: ContainerState = ContainerState::Running { health: ContainerHealth::None };

struct Pod {
    supervisor: Supervisor,
    containers: Vec<Observation>,
    sandbox: Observation,
    found: ObservedContainer,
    time: u64,
}

fn layout(roles: &[Role], restart: RestartCondition) -> PodLayout {
    let main = roles.iter().position(|role| *role == Regular);
    let containers = roles.iter().enumerate().map(|(index, role)| PodContainer {
        key: if Some(index) == main { String::new() } else { index.to_string() },
        name: index.to_string(),
        role: *role,
        cpu_request: None,
    });
    let sandbox = if roles.len() == 1 { SandboxStart::BeforeRestart } else { SandboxStart::First };
    PodLayout {
        containers: containers.collect(),
        restart,
        rules: Rules::Kubelet,
        memory_volumes: [].into(),
        sandbox,
    }
}

impl Pod {
    fn start(layout: PodLayout) -> Self {
        let first = if layout.sandbox == SandboxStart::First { StartSandbox } else { Start(0) };
        let mut pod = Self {
            containers: vec![Observation::Absent; layout.containers.len()],
            supervisor: Supervisor::new(layout),
            sandbox: Observation::Absent,
            found: container(1, Epoch(1), TaskId(1)),
            time: 0,
        };
        assert_eq!((pod.step(), pod.found.state), (Vec::new(), ContainerState::Created));
        pod.execute(first);
        pod
    }

    fn execute(&mut self, step: PodStep) {
        self.time += 1;
        let running = Observation::Running {
            since: Wall(self.time),
            progress: Progress::Ready,
            problem: None,
        };
        match step {
            StartSandbox => self.sandbox = running,
            Start(index) => self.containers[index] = running,
            Stop(index) => self.end(index, 0, ExitKind::Interrupted),
            StopAll => {
                (0..self.containers.len()).for_each(|index| self.execute(Stop(index)));
                self.sandbox = Observation::Absent;
            }
            Wake(at) => self.time = at.0,
        }
    }

    fn step(&mut self) -> Vec<PodStep> {
        self.found.state = READY;
        let now = Now { at: Instant(self.time), wall: Wall(self.time) };
        let steps =
            self.supervisor.supervise(&self.containers, &self.sandbox, &mut self.found, now);
        steps.iter().for_each(|step| self.execute(*step));
        steps
    }

    /// Returns all steps up to a stable state, except for the waits.
    fn settle(&mut self) -> Vec<PodStep> {
        let rounds = (0..20).flat_map(|_| self.step());
        rounds.filter(|step| !matches!(step, Wake(_))).collect()
    }

    fn end(&mut self, index: usize, code: i32, kind: ExitKind) {
        if let Observation::Running { since: started, .. } = self.containers[index] {
            let exit =
                Exit { code, kind, started, finished: Wall(self.time), message: String::new() };
            self.containers[index] = Observation::Exited(exit);
        }
    }

    fn exit(&mut self, index: usize, code: i32) -> Vec<PodStep> {
        self.end(index, code, ExitKind::Exited);
        self.settle()
    }

    fn probe(&mut self, index: usize, progress: Progress, problem: Option<Problem>) {
        let Observation::Running { since, .. } = self.containers[index] else {
            panic!("not running")
        };
        self.containers[index] = Observation::Running { since, progress, problem };
    }

    fn result(&self) -> Option<(i32, bool)> {
        let ContainerState::Exited { code, .. } = self.found.state else { return None };
        Some((code, self.found.interrupted))
    }
}

/// Turns a report into that of a stack's task whose sidecar has exited after five restarts.
pub(crate) fn crash_sidecar(found: &mut ObservedContainer) {
    let mut pod =
        Pod::start(PodLayout { rules: Rules::Stack, ..layout(&[Regular, Sidecar], Never) });
    pod.settle();
    (0..5).for_each(|_| assert_eq!(pod.exit(1, 1), [Start(1)]));
    pod.end(1, 1, ExitKind::Exited);
    pod.step();
    (found.state, found.detail) = (pod.found.state, pod.found.detail);
}

#[test]
fn containers_start_in_order_and_restart_alone() {
    let mut pod = Pod::start(layout(&[Sidecar, Init, Regular, Regular], Any));
    assert_eq!(pod.step(), [Start(0)]);
    pod.probe(0, Progress::Startup, None);
    assert_eq!(pod.settle(), []);
    pod.probe(0, Progress::NeverReady, None);
    assert_eq!(pod.settle(), [Start(1)]);
    assert_eq!(pod.exit(1, 1), [Start(1)]);
    pod.end(1, 0, ExitKind::Exited);
    assert_eq!(pod.step(), [Start(2)]);
    pod.probe(2, Progress::Hook, None);
    assert_eq!(pod.settle(), []);
    pod.probe(2, Progress::Ready, Some(Problem::failed("dead".to_owned())));
    assert_eq!(pod.settle(), [Stop(2), Start(3), Start(2)]);
    for index in [0, 2, 3] {
        assert_eq!(pod.exit(index, 0), [Start(index)]);
    }
    let counts = pod.found.containers.iter().map(|status| (status.restarts, status.failures));
    assert_eq!(Vec::from_iter(counts), [(1, 0), (1, 1), (2, 1), (1, 0)]);
    assert_eq!(pod.found.state, READY);
}

#[test]
fn the_backoff_is_that_of_the_kubelet() {
    let mut pod = Pod::start(layout(&[Regular], Any));
    assert_eq!((pod.settle(), pod.found.state), (Vec::new(), READY));
    assert_eq!(pod.exit(0, 1), [StartSandbox, Start(0)]);
    let delays = [0, 0, 0, 0, 0, 0, 599, 600, 0].map(|uptime| {
        pod.time += uptime * 1_000;
        let before = pod.time;
        pod.exit(0, 1);
        (pod.time - before) / 1_000
    });
    assert_eq!(delays, [10, 20, 40, 80, 160, 300, 300, 0, 10]);
}

#[test]
fn a_job_ends_with_all_its_regular_containers() {
    for (restart, code, result) in [(Never, 0, 0), (Never, 3, 3), (OnFailure, 3, 0)] {
        let mut pod = Pod::start(layout(&[Sidecar, Regular, Regular], restart));
        pod.settle();
        assert_eq!(pod.exit(1, code).len(), usize::from(restart == OnFailure));
        assert_eq!((pod.exit(1, 0), pod.result()), (Vec::new(), None));
        pod.end(2, 0, ExitKind::Exited);
        assert_eq!((pod.step(), pod.result()), (vec![StopAll], None));
        assert_eq!((pod.settle(), pod.result()), (Vec::new(), Some((result, false))));
    }
    let mut pod = Pod::start(layout(&[Init, Regular], Never));
    pod.settle();
    assert_eq!((pod.exit(0, 2), pod.result()), (vec![StopAll], Some((2, false))));
}

#[test]
fn a_prune_and_a_new_process_lose_no_result() {
    let mut pod = Pod::start(layout(&[Init, Regular, Regular], OnFailure));
    pod.settle();
    for (index, code) in [(0, 0), (1, 0), (2, 1)] {
        pod.exit(index, code);
    }
    pod.end(2, 7, ExitKind::Exited);
    assert!(matches!(pod.step()[..], [Wake(_)]));
    pod.containers.fill(Observation::Absent);
    pod.supervisor = serde_json::from_value(json!(pod.supervisor)).unwrap();
    assert_eq!(pod.settle(), [Start(2)]);
    let (exit, number) = pod.found.containers[2].last_restart().unwrap();
    assert_eq!((exit.code, number), (7, 2));
}

#[test]
fn nothing_restarts_after_an_interruption_or_during_a_stop() {
    let mut single = Pod::start(layout(&[Regular], Any));
    single.end(0, 0, ExitKind::Interrupted);
    assert_eq!((single.settle(), single.result()), (Vec::new(), Some((137, true))));
    let mut pod = Pod::start(layout(&[Sidecar, Regular], Any));
    pod.settle();
    pod.sandbox = Observation::Absent;
    assert_eq!((pod.exit(1, 1), pod.result()), (vec![StopAll], Some((137, true))));
    let mut stopping = Pod::start(layout(&[Sidecar, Regular], Any));
    stopping.settle();
    stopping.found.stopping = true;
    assert_eq!((stopping.exit(1, 1), stopping.result()), (Vec::new(), None));
}

#[test]
fn a_stacks_sidecars_with_a_startup_probe_start_first_and_stop_last() {
    let labels = json!({
        "shoal.init.z.command": "true", "shoal.sidecar.a.command": "log", "shoal.sidecar.b.command": "log",
        "shoal.sidecar.c.command": "proxy", "shoal.sidecar.c.probe.start": "tcp://:1",
    });
    let template = TaskTemplate::of(&json!({ "ContainerSpec": { "Labels": labels } }));
    let layout = PodLayout::of(&template, Any).unwrap().unwrap();
    let name = |index: usize| layout.containers[index].name.as_str();
    let awaited = |index| {
        Vec::from_iter((1..5).filter(|other| layout.stops_after(index, *other)).map(name)).join(" ")
    };
    assert_eq!([0, 1, 2, 3, 4].map(name), ["z", "c", "main", "a", "b"]);
    assert_eq!([1, 2, 3, 4].map(awaited), ["main a b", "", "main", "main"]);
}
