//! A watched update keeps its last old task, and does not complete, until the new version has shown that it works.

use membership::message::Message;
use serde_json::{Value, json};
use shoal_model::io::Input;
use shoal_model::io::runtime::{
    ActionResult, ContainerHealth, ContainerState, ObservedContainer, RuntimeEvent,
};
use shoal_model::lifecycle::probing::Outcome;
use shoal_model::slot::{TaskState, TemplateId};
use shoal_model::spec::update::WATCH_LABEL;

use crate::harness::{SERVICE, id};
use crate::host::Host;

/// A host on which a watched update began two seconds ago. New tasks are ready at once.
struct Update {
    host: Host,
    old_template: TemplateId,
}

impl Update {
    fn begin(replicas: u32, config: Value) -> Self {
        let mut host = Host::new(&json!({
            "Name": "web",
            "Labels": {WATCH_LABEL: "true"},
            "TaskTemplate": {"ContainerSpec": {"Image": "old"}},
            "Mode": {"Replicated": {"Replicas": replicas}},
            "UpdateConfig": config,
        }));
        let old_template = host.node.progress(SERVICE).expect("the service exists").template;
        host.update(|spec| spec["TaskTemplate"]["ContainerSpec"]["Image"] = json!("new"));
        Self { host, old_template }
    }

    fn start_first(replicas: u32) -> Self {
        Self::begin(replicas, json!({"Order": "start-first"}))
    }

    fn pass(&mut self, seconds: u64) {
        self.host.advance(seconds * 1_000);
    }

    fn running(&self, is_old: bool) -> Vec<ObservedContainer> {
        let mut containers = Vec::from_iter(self.host.engine.values().cloned());
        containers.retain(|one| (one.template == self.old_template) == is_old);
        containers.sort_by_key(|one| one.slot);
        containers
    }

    /// The state of the update, the number of old containers, and the number of slots that the old version serves.
    fn summary(&self) -> (String, usize, usize) {
        let state = self.status().state;
        let mut tasks = self.host.node.tasks();
        tasks.retain(|task| task.state() == TaskState::Running && !task.up_to_date);
        (state, self.running(true).len(), tasks.len())
    }

    fn status(&self) -> shoal_model::io::answers::UpdateStatus {
        self.host.view().update_status.expect("an update has begun")
    }

    fn set_checks(&mut self, outcome: &Outcome) {
        for found in self.running(false) {
            self.host.check_outcomes.insert(found.container, outcome.clone());
        }
    }

    fn set_first_health(&mut self, health: ContainerHealth) {
        let mut found = self.running(false).remove(0);
        found.state = ContainerState::Running { health };
        found.detail = Some("its readiness probe fails".to_owned().into());
        self.host.engine.insert(found.container.clone(), found.clone());
        self.host.feed(Input::Runtime(RuntimeEvent::Container(Box::new(found))));
    }
}

fn failure() -> Outcome {
    Outcome::Failed("exit code 1".to_owned())
}

fn summary(state: &str, kept: usize, serving: usize) -> (String, usize, usize) {
    (state.to_owned(), kept, serving)
}

#[test]
fn the_last_old_task_is_kept_for_one_period_however_many_replicas_there_are() {
    for replicas in [1, 10] {
        let mut update = Update::start_first(replicas);
        update.pass(7);
        assert_eq!(update.summary(), summary("updating", 1, 0));
        update.pass(3);
        assert_eq!(update.summary(), summary("completed", 0, 0));
    }
}

#[test]
fn the_watch_ends_only_with_a_check_that_has_passed_after_the_period() {
    let mut update =
        Update::begin(1, json!({"Order": "start-first", "Monitor": 30_000_000_000_u64}));
    update.pass(27);
    update.set_checks(&Outcome::Skipped);
    update.pass(60);
    assert_eq!(update.summary(), summary("updating", 1, 0));
    update.set_checks(&Outcome::Passed);
    update.pass(4);
    assert_eq!(update.summary(), summary("completed", 0, 0));
}

#[test]
fn the_kept_task_serves_again_after_one_failed_check_and_for_good_after_three() {
    let mut update = Update::start_first(1);
    update.pass(2);
    update.set_checks(&failure());
    update.host.advance(1_200);
    assert_eq!(update.summary(), summary("updating", 1, 1));
    update.set_checks(&Outcome::Passed);
    update.pass(2);
    assert_eq!(update.summary(), summary("updating", 1, 0));
    update.set_checks(&failure());
    update.pass(60);
    assert_eq!(update.summary(), summary("paused", 1, 1));
    assert!(update.status().message.ends_with("3 checks in a row have failed: exit code 1"));
}

#[test]
fn a_short_loss_of_readiness_in_a_replaced_slot_fails_the_update() {
    for order in ["start-first", "stop-first"] {
        let mut update = Update::begin(3, json!({"Order": order}));
        update.pass(6);
        update.set_first_health(ContainerHealth::Unready);
        update.host.advance(200);
        update.set_first_health(ContainerHealth::Healthy);
        update.pass(60);
        assert_eq!(update.summary(), summary("paused", 1, 1), "{order}");
        assert!(update.status().message.ends_with("its readiness probe fails"));

        update.host.update(|_| {});
        update.pass(20);
        assert_eq!(update.summary(), summary("completed", 0, 0), "{order}");
    }
}

#[test]
fn the_only_task_of_a_stop_first_service_fails_its_update_but_keeps_running() {
    let mut update = Update::begin(1, json!({}));
    update.pass(7);
    let before = update.running(false);
    update.set_checks(&failure());
    update.pass(60);
    assert_eq!((update.status().state.as_str(), update.running(false)), ("paused", before));
    for (outcome, state) in [(failure(), "paused"), (Outcome::Passed, "completed")] {
        update.set_checks(&outcome);
        update.host.update(|_| {});
        update.pass(20);
        assert_eq!(update.status().state, state, "after the update is repeated");
    }
}

#[test]
fn a_loss_of_readiness_under_a_slow_engine_only_begins_the_watch_again() {
    let mut update = Update::start_first(1);
    update.pass(6);
    update.host.feed(Input::Runtime(RuntimeEvent::EngineSlow(true)));
    update.set_first_health(ContainerHealth::Unready);
    update.pass(30);
    assert_eq!(update.summary(), summary("updating", 1, 1));
    update.host.feed(Input::Runtime(RuntimeEvent::EngineSlow(false)));
    update.pass(2);
    update.set_first_health(ContainerHealth::Healthy);
    update.pass(8);
    assert_eq!(update.summary(), summary("updating", 1, 0));
    update.pass(4);
    assert_eq!(update.summary(), summary("completed", 0, 0));
}

#[test]
fn a_restart_of_the_node_keeps_the_old_task_and_begins_the_watch_again() {
    let mut update =
        Update::begin(1, json!({"Order": "start-first", "Monitor": 60_000_000_000_u64}));
    update.pass(50);
    update.host = update.host.restart();
    assert_eq!(update.summary(), summary("updating", 1, 0));
    update.pass(70);
    assert_eq!(update.summary(), summary("completed", 0, 0));
}

#[test]
fn a_rollback_during_the_watch_returns_to_the_kept_task() {
    let mut update = Update::begin(1, json!({"Order": "start-first", "FailureAction": "rollback"}));
    update.pass(3);
    let old = update.running(true);
    update.set_checks(&failure());
    update.pass(60);
    assert_eq!((update.status().state.as_str(), update.running(true)), ("rollback_completed", old));
}

#[test]
fn a_member_grants_a_turn_only_after_a_new_check_even_if_that_outlasts_the_round() {
    let mut host = Host::new(&json!({
        "Name": "db",
        "Labels": {"shoal.group": "true"},
        "TaskTemplate": {"ContainerSpec": {"Image": "db", "Mounts": [
            {"Type": "volume", "Source": "data-{{.Task.Slot}}", "Target": "/data"},
        ]}},
    }));
    host.slow_checks = Some(Vec::new());
    let ask = |host: &mut Host, round| {
        let message = Message::RequestTurn { service: SERVICE, slot: 2, round };
        host.feed(Input::Message { from: id(0), message });
        host.advance(2_500);
    };
    let finish_check = |host: &mut Host, outcome: Outcome| {
        let checks = host.slow_checks.replace(Vec::new()).unwrap();
        assert_eq!(checks.len(), 1);
        host.feed(Input::Done { id: checks[0], result: ActionResult::Checked(outcome.into()) });
        host.advance(100);
    };
    ask(&mut host, 1);
    finish_check(&mut host, failure());
    (2..5).for_each(|round| ask(&mut host, round));
    assert!(host.grants.is_empty());
    finish_check(&mut host, Outcome::Passed);
    ask(&mut host, 5);
    assert_eq!(host.grants, [4, 5]);

    host.advance(5_000);
    ask(&mut host, 6);
    assert_eq!(host.grants, [4, 5]);
    finish_check(&mut host, Outcome::Passed);
    assert_eq!(host.grants, [4, 5, 6]);
}

#[test]
fn a_replacement_that_exits_with_zero_fails_the_update() {
    let mut update = Update::start_first(1);
    let found = update.running(false).remove(0);
    update.host.engine.remove(&found.container);
    let state = ContainerState::Exited { code: 0, out_of_memory: false };
    let event = RuntimeEvent::Container(Box::new(ObservedContainer { state, ..found }));
    update.host.feed(Input::Runtime(event));
    update.pass(60);
    assert_eq!(update.summary(), summary("paused", 1, 1));
}

#[test]
fn a_task_that_recovers_from_a_tolerated_failure_is_watched_again() {
    let mut update =
        Update::begin(1, json!({"FailureAction": "wait", "Monitor": 30_000_000_000_u64}));
    update.pass(20);
    update.set_checks(&failure());
    update.pass(60);
    update.set_checks(&Outcome::Passed);
    update.pass(20);
    assert_eq!(update.status().state, "updating");
    update.pass(20);
    assert_eq!(update.status().state, "completed");
}

#[test]
fn a_listing_from_before_the_first_readiness_is_no_loss_of_it() {
    let mut update = Update::start_first(1);
    update.pass(30);
    update.set_first_health(ContainerHealth::Unready);
    let stale = update.running(false);
    update.host.slow_lists = Some(Vec::new());
    while update.host.slow_lists.as_ref().is_some_and(Vec::is_empty) {
        update.pass(1);
    }
    update.set_first_health(ContainerHealth::Healthy);
    let id = update.host.slow_lists.take().unwrap()[0];
    update.host.feed(Input::Done { id, result: ActionResult::Listed(stale) });
    update.pass(1);
    assert_eq!(update.host.node.progress(SERVICE).unwrap().ready, 1);
}

#[test]
fn a_version_is_no_target_of_a_rollback_before_its_watch_is_over() {
    let mut update = Update::start_first(1);
    let old = update.running(true);
    update.host.update(|spec| {
        spec["TaskTemplate"]["ContainerSpec"]["Image"] = json!("newer");
        spec["UpdateConfig"]["FailureAction"] = json!("rollback");
    });
    update.set_checks(&failure());
    update.pass(60);
    assert_eq!((update.status().state.as_str(), update.running(true)), ("rollback_completed", old));
}

#[test]
fn a_check_that_hangs_gives_the_traffic_back_and_then_fails_the_update() {
    let mut update = Update::start_first(1);
    update.host.slow_checks = Some(Vec::new());
    update.pass(7);
    assert_eq!(update.summary(), summary("updating", 1, 1));
    update.pass(10);
    assert_eq!(update.summary(), summary("paused", 1, 1));
}
