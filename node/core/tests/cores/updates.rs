//! An update stops an old task that serves only while it is going well.

use membership::time::Millis;
use serde_json::{Value, json};
use shoal_model::io::Input;
use shoal_model::io::command::Command;
use shoal_model::io::notifications::{MessageFormat, NotificationChange, NotificationSettings};
use shoal_model::io::runtime::ContainerHealth::{self, Healthy, Starting, Unhealthy, Unready};
use shoal_model::io::runtime::{
    ActionResult, ContainerState, ObservedContainer, RuntimeAction, RuntimeEvent,
};
use shoal_model::reason::{Reason, Remark};
use shoal_model::slot::{Slot, TemplateId};

use crate::harness::{SERVICE, now, started_container};
use crate::host::Host;

const OUTPUT: &str = "exit code 127: curl: not found";

/// A host on which an update of three replicas has begun. New containers are not healthy until the test says so.
struct Update {
    host: Host,
    old_template: TemplateId,
    /// While set, the engine answers no request for an image. Otherwise it answers one per second.
    is_pull_slow: bool,
}

impl Update {
    fn begin(config: Value) -> Self {
        let mut host = Host::new(&json!({
            "Name": "web",
            "TaskTemplate": {"ContainerSpec": {"Image": "old"}},
            "Mode": {"Replicated": {"Replicas": 3}},
            "UpdateConfig": config,
        }));
        let old_template = host.node.progress(SERVICE).expect("the service exists").template;
        (host.slow_engine, host.slow_pulls) = (Some(Vec::new()), Some(Vec::new()));
        host.update(|spec| spec["TaskTemplate"]["ContainerSpec"]["Image"] = json!("new"));
        let mut update = Self { host, old_template, is_pull_slow: false };
        update.pass(5);
        update
    }

    /// Slot 1 is replaced, and the new task of slot 2 is starting.
    fn at_second_slot(config: Value) -> Self {
        let mut update = Self::begin(config);
        update.set_new(1, Healthy);
        assert_eq!(update.old_slots(), [2, 3]);
        update
    }

    fn pass(&mut self, seconds: u64) {
        for step in 0..seconds * 10 {
            if !self.is_pull_slow
                && step.is_multiple_of(10)
                && let Some(id) = self.host.slow_pulls.as_mut().and_then(Vec::pop)
            {
                self.host.feed(Input::Done { id, result: ActionResult::Prepared });
            }
            for (id, action) in self.host.slow_engine.replace(Vec::new()).unwrap_or_default() {
                let result = match action {
                    RuntimeAction::Start(request) => {
                        let state = ContainerState::Running { health: Starting };
                        let found = ObservedContainer { state, ..started_container(&request) };
                        self.host.starts.push(request.slot);
                        self.host.engine.insert(found.container.clone(), found.clone());
                        ActionResult::Started(Box::new(found))
                    }
                    RuntimeAction::Stop { container, .. } => {
                        self.host.engine.remove(&container);
                        ActionResult::Stopped
                    }
                    other => panic!("{other:?}"),
                };
                self.host.feed(Input::Done { id, result });
            }
            self.host.advance(100);
        }
    }

    fn set_health(&mut self, slot: u32, is_old: bool, health: ContainerHealth) {
        let old_template = self.old_template;
        let mut containers = self.host.engine.values_mut();
        let found = containers
            .find(|one| one.slot == Slot::Index(slot) && (one.template == old_template) == is_old)
            .expect("the slot has such a container");
        found.state = ContainerState::Running { health };
        found.check_output = (health != Healthy).then(|| OUTPUT.to_owned());
        let event = RuntimeEvent::Container(Box::new(found.clone()));
        self.host.feed(Input::Runtime(event));
        self.pass(5);
    }

    fn set_new(&mut self, slot: u32, health: ContainerHealth) {
        self.set_health(slot, false, health);
    }

    fn slots(&self, is_old: bool) -> Vec<u32> {
        let containers = self.host.engine.values();
        let selected = containers.filter(|one| (one.template == self.old_template) == is_old);
        let mut slots = Vec::from_iter(selected.map(|one| one.slot.index() + 1));
        slots.sort_unstable();
        slots
    }

    fn old_slots(&self) -> Vec<u32> {
        self.slots(true)
    }

    fn state(&self) -> String {
        self.host.view().update_status.expect("an update has begun").state
    }

    fn shows_waiting(&self) -> bool {
        let tasks = self.host.node.tasks();
        let mut errors = tasks.iter().filter_map(|task| task.status.error.as_ref());
        errors.any(|error| matches!(error, Reason::Remark(Remark::UpdateFailing)))
    }
}

fn start_first() -> Value {
    json!({"Order": "start-first", "Parallelism": 1})
}

#[test]
fn an_old_task_is_kept_while_a_replaced_slot_is_not_ready_even_across_a_restart() {
    let mut update = Update::at_second_slot(start_first());
    update.set_new(1, Unready);
    update.set_new(2, Healthy);
    update.pass(60);
    assert_eq!(update.old_slots(), [2, 3]);
    assert!(update.shows_waiting());

    update.host = update.host.restart();
    assert_eq!(update.old_slots(), [2, 3]);
    update.set_new(1, Healthy);
    assert_eq!(update.old_slots(), [3]);
    assert!(!update.shows_waiting());
    update.set_new(3, Healthy);
    update.pass(5);
    assert_eq!(update.state(), "completed");
}

#[test]
fn a_rollback_returns_to_the_kept_task() {
    let mut update = Update::at_second_slot(start_first());
    update.set_new(1, Unready);
    update.set_new(2, Healthy);
    let starts = update.host.starts.len();
    update.host.update(|spec| spec["TaskTemplate"]["ContainerSpec"]["Image"] = json!("old"));
    update.pass(5);
    update.set_health(1, true, Healthy);
    assert_eq!((update.old_slots(), update.slots(false)), (vec![1, 2, 3], vec![]));
    assert_eq!(update.host.starts[starts..], [Slot::Index(1)]);
    assert!(!update.shows_waiting());
}

#[test]
fn a_stop_first_update_looks_again_when_the_image_has_arrived() {
    let mut update = Update::begin(json!({"Parallelism": 1}));
    update.is_pull_slow = true;
    update.set_new(1, Healthy);
    update.set_new(1, Unready);
    update.is_pull_slow = false;
    update.pass(60);
    assert_eq!(update.old_slots(), [2, 3]);
    update.set_new(1, Healthy);
    assert_eq!(update.old_slots(), [3]);
}

#[test]
fn slots_that_stop_first_in_parallel_do_not_wait_for_each_other() {
    for (parallelism, remaining) in [(0, vec![]), (2, vec![3])] {
        // Each image arrives when the slot before is already down.
        let update = Update::begin(json!({"Parallelism": parallelism}));
        assert_eq!(update.old_slots(), remaining, "{parallelism}");
    }
}

#[test]
fn a_pause_ends_the_attempts_beside_an_old_task_until_the_update_is_repeated() {
    let mut update = Update::begin(start_first());
    update.set_new(1, Unhealthy);
    update.pass(60);
    assert_eq!(update.state(), "paused");
    assert_eq!((update.old_slots(), update.slots(false)), (vec![1, 2, 3], vec![]));

    update.host.update(|_| {});
    update.pass(60);
    update.set_new(1, Healthy);
    assert_eq!(update.old_slots(), [2, 3]);
}

#[test]
fn a_tolerated_failure_does_not_keep_the_old_tasks() {
    for (key, value) in [("FailureAction", json!("continue")), ("MaxFailureRatio", json!(0.5))] {
        let mut config = start_first();
        config[key] = value;
        let mut update = Update::at_second_slot(config);
        update.set_new(1, Unhealthy);
        update.set_new(2, Healthy);
        assert_eq!(update.old_slots(), [3], "{key}");
    }
}

#[test]
fn an_old_task_that_does_not_serve_is_replaced_regardless() {
    let mut update = Update::at_second_slot(start_first());
    update.set_new(1, Unready);
    update.set_new(2, Healthy);
    update.set_health(2, true, Unready);
    assert_eq!(update.old_slots(), [3]);
}

#[test]
fn the_progress_shows_an_update_until_it_has_completed() {
    let mut update = Update::at_second_slot(
        json!({"Order": "start-first", "Parallelism": 1, "Monitor": 20_000_000_000_u64}),
    );
    update.set_new(2, Healthy);
    update.set_new(3, Healthy);
    let progress = update.host.node.progress(SERVICE).unwrap();
    assert!(progress.is_converged());
    assert_eq!(progress.update_monitor, Some(Millis::from_secs(20)));
    update.pass(20);
    assert_eq!(update.host.node.progress(SERVICE).unwrap().update_monitor, None);
}

#[test]
fn the_progress_omits_the_failures_of_an_earlier_update_to_the_same_version() {
    let mut update = Update::begin(start_first());
    update.set_new(1, Unhealthy);
    assert!(update.host.node.progress(SERVICE).unwrap().last_failure.is_some());
    for image in ["old", "new"] {
        update.host.update(|spec| spec["TaskTemplate"]["ContainerSpec"]["Image"] = json!(image));
    }
    assert_eq!(update.host.node.progress(SERVICE).unwrap().last_failure, None);
}

#[test]
fn the_output_of_a_check_is_in_the_status_but_not_in_alerts_or_in_the_service() {
    let mut update = Update::begin(start_first());
    let settings = NotificationSettings {
        name: "ops".into(),
        format: MessageFormat::Slack,
        ..NotificationSettings::default()
    };
    let (origin, url) = (String::new(), Default::default());
    let add = NotificationChange::Add { settings, origin, url, deploys: false };
    update.host.command(Command::Notification(add));
    update.set_new(1, Starting);
    assert_eq!(update.host.node.progress(SERVICE).unwrap().check_output.as_deref(), Some(OUTPUT));
    update.set_new(1, Unhealthy);
    let (node, now) = (&update.host.node, now(update.host.at));
    assert!(node.outages(now.wall).iter().any(|outage| outage.to_string().contains(OUTPUT)));
    let statuses = Vec::from_iter(node.tasks().into_iter().map(|task| task.status));
    let public =
        format!("{:?} {:?} {statuses:?}", node.alert_snapshot(now).unwrap(), update.host.view());
    assert!(public.contains("paused") && !public.contains(OUTPUT), "{public}");
}

#[test]
fn a_repeated_update_does_not_go_on_past_the_slot_that_has_paused_it() {
    let mut update = Update::begin(json!({"Parallelism": 1}));
    update.set_new(1, Unhealthy);
    update.pass(60);
    assert_eq!((update.state().as_str(), update.old_slots()), ("paused", vec![2, 3]));
    update.host.update(|_| {});
    update.pass(60);
    assert_eq!(update.old_slots(), [2, 3]);
    update.set_new(1, Healthy);
    assert_eq!(update.old_slots(), [3]);
}

#[test]
fn a_service_that_was_scaled_to_zero_starts_only_its_new_version() {
    let mut update = Update::begin(json!({"Parallelism": 1}));
    let scale =
        |spec: &mut Value, count: u32| spec["Mode"]["Replicated"]["Replicas"] = json!(count);
    update.host.update(|spec| {
        spec["TaskTemplate"]["ContainerSpec"]["Image"] = json!("old");
        scale(spec, 0);
    });
    update.pass(30);
    update.host.starts.clear();
    update.host.update(|spec| {
        spec["TaskTemplate"]["ContainerSpec"]["Image"] = json!("newer");
        scale(spec, 3);
    });
    update.pass(5);
    assert_eq!((update.host.starts.len(), update.slots(false)), (3, vec![1, 2, 3]));
}
