use std::collections::BTreeMap;
use std::sync::Arc;

use membership::time::{Millis, Wall};
use shoal_model::io::runtime::{StartFailure, StartTask};
use shoal_model::slot::{Epoch, Slot, TemplateId};
use shoal_model::spec::schema::TaskTemplate;

use super::*;
use crate::kernel::queue::Queue;
use crate::kernel::rng::Stream;
use crate::kernel::time::At;

/// An engine with its own event queue, so that a test reads like a script.
struct Bench {
    engine: Engine,
    queue: Queue<EngineEvent>,
    now: At,
    rng: SimRng,
    inputs: Vec<Input>,
    changes: Vec<Change>,
}

const BOOT: Boot = Boot(1);

impl Bench {
    fn new() -> Self {
        let mut bench = Self {
            engine: Engine::new(EngineBehavior::default()),
            queue: Queue::default(),
            now: At::ZERO,
            rng: SimRng::new(1, Stream::Engines),
            inputs: Vec::new(),
            changes: Vec::new(),
        };
        bench.with(|engine, _, out| engine.attach(BOOT, out));
        bench
    }

    fn with(&mut self, f: impl FnOnce(&mut Engine, &mut SimRng, &mut EngineOutput)) {
        let mut out = EngineOutput::default();
        f(&mut self.engine, &mut self.rng, &mut out);
        for (after, event) in out.later {
            self.queue.push(self.now + after, event);
        }
        self.inputs.extend(out.inputs.into_iter().map(|(_, input)| input));
        self.changes.extend(out.changes);
    }

    fn start(&mut self, n: u64, image: &str) {
        let task = StartTask {
            task: TaskId(u128::from(n)),
            service: ServiceId(1),
            service_name: "web".to_owned(),
            slot: Slot::Index(n as u32),
            epoch: Epoch(1),
            template: TemplateId(1),
            created: Wall(0),
            name: format!("web.{n}"),
            labels: BTreeMap::new(),
            task_template: Arc::new(TaskTemplate::of(
                &serde_json::json!({ "ContainerSpec": { "Image": image } }),
            )),
            registry_auth: None,
            ports: Vec::new(),
            files: Arc::default(),
            networks: Vec::new(),
            local_networks: Vec::new(),
            name_servers: Vec::new(),
            confined_in: None,
            awaits_policies: false,
            awaits_closed_ports: false,
            is_new_version: false,
            priority: 0,
        };
        let action = RuntimeAction::Start(Box::new(task));
        self.with(|engine, rng, out| engine.act(BOOT, ActionId(n), action, rng, out));
    }

    fn run_for(&mut self, span: Span) {
        let until = self.now + span;
        while self.queue.next_at().is_some_and(|at| at <= until) {
            let (at, event) = self.queue.pop().unwrap();
            self.now = at;
            self.with(|engine, rng, out| engine.on(event, rng, out));
        }
        self.now = until;
    }

    fn started(&self) -> usize {
        self.inputs
            .iter()
            .filter(|i| matches!(i, Input::Done { result: ActionResult::Started(_), .. }))
            .count()
    }
}

#[test]
fn starts_have_limited_concurrency_and_all_finish() {
    let mut bench = Bench::new();
    (0..40).for_each(|n| bench.start(n, "sim/web"));
    bench.run_for(Span::ms(100));
    assert_eq!(bench.started(), 0);
    bench.run_for(Span::secs(10));
    assert_eq!(bench.started(), 40);
    assert_eq!(bench.changes.iter().filter(|c| c.transition == Transition::Ready).count(), 40);
}

#[test]
fn hung_engine_is_reported_and_may_execute_a_timed_out_call() {
    let mut bench = Bench::new();
    bench.start(1, "sim/web");
    bench.with(|engine, _, out| engine.hang(out));
    bench.run_for(Span::secs(70));
    assert!(
        bench.inputs.iter().any(|i| matches!(i, Input::Runtime(RuntimeEvent::EngineLost { .. })))
    );
    assert!(bench.inputs.iter().any(|i| matches!(
        i,
        Input::Done {
            result: ActionResult::StartFailed { reason: StartFailure::EngineUnavailable, .. },
            ..
        }
    )));
    bench.with(|engine, rng, out| engine.recover(rng, out));
    assert_eq!(bench.started(), 0, "the call gets no second response");
    assert_eq!(bench.engine.running_of(ServiceId(1)), 1, "but it runs");
    assert!(matches!(bench.inputs.last(), Some(Input::Runtime(RuntimeEvent::EngineBack { .. }))));
}

#[test]
fn interrupted_start_runs_only_a_container_that_was_listed() {
    let mut bench = Bench::new();
    (0..8).for_each(|n| bench.start(n, "sim/web"));
    bench.with(|engine, rng, _| engine.detach(rng));
    let listed: Vec<String> =
        bench.engine.containers().map(|container| container.id.clone()).collect();
    assert!(listed.len() > 1 && bench.engine.running_of(ServiceId(1)) == 0);
    bench.with(|engine, rng, out| engine.remove_externally(&listed[0], rng, out));
    bench.run_for(Span::secs(5));
    let running = bench.engine.running();
    assert!(running.map(|container| &container.id).eq(&listed[1..]));
}

#[test]
fn containers_survive_the_process_and_die_with_the_host() {
    let mut bench = Bench::new();
    bench.start(1, "sim/web");
    bench.run_for(Span::secs(5));
    bench.with(|engine, rng, _| engine.detach(rng));
    assert_eq!(bench.engine.running_of(ServiceId(1)), 1);
    bench.with(|engine, rng, out| engine.power_lost(rng, out));
    assert_eq!(bench.engine.running_of(ServiceId(1)), 0);
    assert_eq!(bench.engine.containers().count(), 1, "it is found exited at the next boot");
    assert_eq!(bench.changes.last().map(|c| c.transition), Some(Transition::Ended));
}

#[test]
fn names_are_exclusive_and_stopping_a_missing_container_succeeds() {
    let mut bench = Bench::new();
    bench.start(1, "sim/web");
    bench.start(1, "sim/web");
    bench.run_for(Span::secs(5));
    assert_eq!((bench.started(), bench.engine.containers().count()), (2, 1));
    let stop = RuntimeAction::Stop {
        task: TaskId(9),
        container: "nothing".to_owned(),
        grace: Millis(1000),
        retain: false,
    };
    bench.with(|engine, rng, out| engine.act(BOOT, ActionId(9), stop, rng, out));
    bench.run_for(Span::secs(5));
    assert!(matches!(bench.inputs.last(), Some(Input::Done { result: ActionResult::Stopped, .. })));
}

#[test]
fn crashing_image_exits_until_image_faults_are_disabled() {
    let mut bench = Bench::new();
    bench.start(1, "sim/crash");
    bench.run_for(Span::secs(10));
    assert_eq!(bench.engine.running_of(ServiceId(1)), 0);
    bench.engine.behavior.image_faults = false;
    bench.start(2, "sim/crash");
    bench.run_for(Span::secs(60));
    assert_eq!(bench.engine.running_of(ServiceId(1)), 1);
}
