//! Rollouts against a scripted cluster.

use std::collections::BTreeMap;

use membership::time::{Instant, Millis, Wall};
use serde_json::json;
use shoal_model::io::progress::{ProgressState, ServiceProgress, TaskFailure};
use shoal_model::slot::TemplateId;
use shoal_model::spec::schema::SubmittedSpec;

use crate::{
    Action, CRASH_LOOP_LIMIT, Change, DeployFailure, DeployStep, Options, Rollout, STABLE_TIME,
    StartPeriod, Timeout, Verdict, Work, WriteError, wait_for_migrations,
};

mod completion;

const TIMEOUT: Millis = Millis::from_secs(600);

fn step(name: &str, change: Change, work: Work, after: &[&str]) -> DeployStep {
    let after = after.iter().map(|name| (*name).to_owned()).collect();
    let has_data = work == Work::OpensData;
    let starts_tasks = matches!(change, Change::Create | Change::Update);
    DeployStep {
        name: name.to_owned(),
        change,
        work,
        starts_tasks,
        has_data,
        after,
        ..DeployStep::default()
    }
}

fn stateless(name: &str, after: &[&str]) -> DeployStep {
    step(name, Change::Update, Work::None, after)
}

/// Every service has one replica, which is replaced start-first.
struct Cluster {
    rollout: Rollout,
    services: BTreeMap<String, ServiceProgress>,
    now: Instant,
    refusal: Option<WriteError>,
}

impl Cluster {
    fn new(steps: Vec<DeployStep>) -> Self {
        Self::with(steps, |_| {})
    }

    fn with(steps: Vec<DeployStep>, edit: impl Fn(&mut ServiceProgress)) -> Self {
        Self::with_timeout(steps, Timeout::WithoutProgress(TIMEOUT), edit)
    }

    fn with_timeout(
        steps: Vec<DeployStep>,
        timeout: Timeout,
        edit: impl Fn(&mut ServiceProgress),
    ) -> Self {
        let mut services = BTreeMap::new();
        for DeployStep { name, .. } in steps.iter().filter(|step| step.change != Change::Create) {
            let (name, state) = (name.clone(), ProgressState::Ready);
            let mut service =
                ServiceProgress { name, state, desired: 1, ready: 1, ..Default::default() };
            edit(&mut service);
            services.insert(service.name.clone(), service);
        }
        let options = Options { timeout, detach: false, is_rollback: false, may_go_back: true };
        let rollout =
            Rollout::new(steps, options, Instant(0), services.values().cloned().collect());
        Self { rollout, services, now: Instant(0), refusal: None }
    }

    /// Lets time pass, and returns the writes to services that follow.
    fn pass(&mut self, time: Millis) -> String {
        self.now += time;
        self.rollout.observe(self.now, self.services.values().cloned().collect());
        let mut writes = Vec::new();
        while let Some(action) = self.rollout.next_action() {
            let result = self.refusal.take().map_or(Ok(()), Err);
            match &action {
                Action::Submit(name) => {
                    writes.push(format!("submit {name}"));
                    let service = self.services.entry(name.clone()).or_default();
                    (service.name, service.template) = (name.clone(), TemplateId(1));
                    (service.state, service.outdated) = (ProgressState::Converging, service.ready);
                    (service.ready, service.desired) = (0, 1);
                }
                Action::Restore(name) | Action::Revert(name) => {
                    let verb = if let Action::Revert(_) = action { "revert" } else { "restore" };
                    writes.push(format!("{verb} {name}"));
                    self.set(name, ProgressState::Ready);
                    let service = self.services.get_mut(name).unwrap();
                    (service.template, service.rolled_back) = (TemplateId(0), Some(Wall(1)));
                }
                Action::Remove(name) => writes.push(format!("remove {name}")),
                Action::RecordFailure(_) => {}
            }
            self.rollout.report(self.now, &action, result);
        }
        writes.join(", ")
    }

    fn set(&mut self, name: &str, state: ProgressState) {
        let service = self.services.get_mut(name).unwrap();
        (service.state, service.is_migrating) = (state, false);
        if service.is_converged() {
            (service.ready, service.outdated, service.ready_since) = (1, 0, Wall(self.now.0 + 1));
        }
    }

    fn service(&mut self, name: &str) -> &mut ServiceProgress {
        self.services.get_mut(name).unwrap()
    }

    fn then(&mut self, name: &str, state: ProgressState) -> String {
        self.set(name, state);
        self.pass(Millis(100))
    }

    fn failure(&mut self) -> DeployFailure {
        assert_eq!(self.pass(Millis(100)), "");
        match self.rollout.verdict() {
            Some(Verdict::Failed(failure)) => failure,
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn independent_services_roll_out_together_and_others_after_their_dependencies() {
    let mut cluster = Cluster::new(vec![
        step("old", Change::Remove, Work::None, &[]),
        step("db", Change::Keep, Work::None, &[]),
        step("migrate", Change::Update, Work::Migration, &["db"]),
        stateless("proxy", &[]),
        stateless("web", &["db", "migrate"]),
    ]);
    assert_eq!(cluster.pass(Millis(0)), "submit migrate, submit proxy");
    assert_eq!(cluster.then("proxy", ProgressState::Ready), "");
    assert_eq!(cluster.then("migrate", ProgressState::Completed), "submit web");
    assert_eq!(cluster.rollout.verdict(), None);
    assert_eq!(cluster.then("web", ProgressState::Ready), "remove old");
    assert_eq!(cluster.rollout.verdict(), Some(Verdict::Succeeded));
}

#[test]
fn a_failure_takes_the_updated_stateless_services_back() {
    let labelled = DeployStep { has_data: true, ..stateless("db", &[]) };
    let steps = vec![
        labelled,
        stateless("api", &[]),
        stateless("web", &["api"]),
        stateless("last", &["web"]),
    ];
    let mut cluster = Cluster::new(steps);
    cluster.pass(Millis(0));
    cluster.set("db", ProgressState::Ready);
    cluster.then("api", ProgressState::Ready);
    assert_eq!(cluster.then("web", ProgressState::Failed), "restore web, restore api");
    let failure = cluster.failure();
    assert_eq!((failure.service.as_deref(), failure.no_return), (Some("web"), None));
    assert_eq!(failure.went_back, ["api", "web"]);
    assert_eq!(
        (failure.updated, failure.not_deployed),
        (vec!["db".to_owned()], vec!["last".to_owned()])
    );
}

#[test]
fn after_a_migration_or_a_new_database_only_an_update_that_still_has_old_tasks_is_cancelled() {
    for (work, done) in
        [(Work::Migration, ProgressState::Completed), (Work::OpensData, ProgressState::Ready)]
    {
        let first = step("first", Change::Update, work, &[]);
        let mut cluster = Cluster::new(vec![
            first,
            stateless("api", &["first"]),
            stateless("web", &["first"]),
            stateless("worker", &["first"]),
        ]);
        cluster.pass(Millis(0));
        cluster.then("first", done);
        assert_eq!(cluster.then("web", ProgressState::Failed), "restore web");
        cluster.services.get_mut("worker").unwrap().outdated = 0;
        assert_eq!(cluster.then("worker", ProgressState::Failed), "");
        assert_eq!(cluster.rollout.verdict(), None, "api is still being updated");
        assert_eq!(cluster.then("api", ProgressState::Ready), "");
        let failure = cluster.failure();
        assert!(failure.no_return.unwrap().contains("first"));
        assert_eq!(failure.updated, ["first", "api", "worker"]);
    }
}

#[test]
fn a_service_does_not_return_to_a_spec_whose_update_had_paused() {
    let mut cluster = Cluster::with(vec![stateless("web", &[])], |web| {
        (web.state, web.outdated) = (ProgressState::Failed, 1);
    });
    cluster.pass(Millis(0));
    assert_eq!(cluster.then("web", ProgressState::Failed), "revert web");
}

#[test]
fn a_running_migration_is_not_replaced() {
    let steps = || vec![step("migrate", Change::Update, Work::Migration, &[])];
    let mut cluster = Cluster::with(steps(), |job| job.is_migrating = true);
    assert_eq!(cluster.pass(Millis::from_secs(60)), "");
    assert_eq!(cluster.then("migrate", ProgressState::Completed), "submit migrate");

    let mut cluster = Cluster::with(steps(), |job| job.is_migrating = true);
    assert_eq!(cluster.pass(TIMEOUT), "");
    assert_eq!(cluster.failure().not_deployed, ["migrate"]);
}

#[test]
fn another_change_of_a_service_is_neither_a_success_nor_undone() {
    let mut cluster = Cluster::new(vec![stateless("web", &[])]);
    cluster.pass(Millis(0));
    cluster.pass(Millis(0));
    cluster.services.get_mut("web").unwrap().template = TemplateId(2);
    assert_eq!(cluster.then("web", ProgressState::Ready), "");
    assert_eq!(cluster.failure().reason, "someone else has changed it");
}

#[test]
fn a_write_without_a_reply_is_not_rolled_back() {
    let mut cluster = Cluster::new(vec![stateless("api", &[]), stateless("web", &["api"])]);
    cluster.pass(Millis(0));
    cluster.refusal = Some(WriteError { message: "timeout".to_owned(), may_be_stored: true });
    assert_eq!(cluster.then("api", ProgressState::Ready), "submit web, restore api");
    assert_eq!(cluster.failure().summary(), "web: timeout");
}

#[test]
fn an_interruption_goes_back_unless_a_migration_has_started() {
    let mut cluster = Cluster::new(vec![stateless("web", &[])]);
    cluster.pass(Millis(0));
    cluster.rollout.interrupt();
    assert_eq!(cluster.pass(Millis(0)), "restore web");
    assert_eq!(cluster.failure().went_back, ["web"]);

    let mut cluster = Cluster::new(vec![step("migrate", Change::Update, Work::Migration, &[])]);
    cluster.pass(Millis(0));
    cluster.services.get_mut("migrate").unwrap().is_migrating = true;
    cluster.rollout.interrupt();
    assert_eq!(cluster.failure().in_progress, ["migrate"]);
}

#[test]
fn an_interrupted_update_is_cancelled_when_its_predeploy_job_has_ended() {
    let mut cluster = Cluster::new(vec![step("web", Change::Update, Work::Predeploy, &[])]);
    cluster.pass(Millis(0));
    cluster.services.get_mut("web").unwrap().is_migrating = true;
    cluster.pass(Millis(0));
    cluster.rollout.interrupt();
    assert_eq!((cluster.pass(Millis(0)).as_str(), cluster.rollout.verdict()), ("", None));
    assert!(cluster.rollout.describe()[0].1.contains("waiting for its migration"));
    assert_eq!(cluster.then("web", ProgressState::Converging), "restore web");
    cluster.pass(Millis(100));
    assert_eq!(cluster.rollout.verdict(), None, "the old task may be stopping");
    cluster.then("web", ProgressState::Converging);
    cluster.pass(Millis::from_secs(10));
    assert_eq!(cluster.rollout.verdict(), None);
    cluster.then("web", ProgressState::Ready);
    cluster.pass(STABLE_TIME);
    assert_eq!(cluster.failure().went_back, ["web"]);
}

#[test]
fn an_unchanged_service_that_stays_down_is_given_up_before_the_timeout() {
    let steps = vec![step("lost", Change::Keep, Work::None, &[]), stateless("web", &[])];
    let mut cluster = Cluster::with(steps, |service| {
        if service.name == "lost" {
            (service.state, service.ready) = (ProgressState::Converging, 0);
        }
    });
    cluster.pass(Millis(0));
    cluster.then("web", ProgressState::Ready);
    assert_eq!(cluster.pass(CRASH_LOOP_LIMIT), "");
    assert_eq!(cluster.failure().service.as_deref(), Some("lost"));
}

#[test]
fn a_service_that_was_broken_before_fails_the_release_but_keeps_its_changes() {
    let steps = vec![step("broken", Change::Keep, Work::None, &[]), stateless("web", &["broken"])];
    let mut cluster = Cluster::with(steps, |service| {
        if service.name == "broken" {
            service.state = ProgressState::Failed;
        }
    });
    assert_eq!(cluster.pass(Millis(0)), "submit web");
    assert_eq!(cluster.then("web", ProgressState::Ready), "");
    assert_eq!(cluster.failure().updated, ["web"]);
}

#[test]
fn an_unchanged_service_that_holds_up_a_migration_fails_the_rollout() {
    let worker =
        DeployStep { migrations: ["web".to_owned()].into(), ..stateless("worker", &["db"]) };
    let mut cluster = Cluster::new(vec![
        step("db", Change::Keep, Work::None, &[]),
        step("web", Change::Create, Work::Predeploy, &["db"]),
        worker,
    ]);
    assert_eq!(cluster.pass(Millis(0)), "submit web");
    cluster.then("db", ProgressState::Failed);
    assert_eq!(cluster.failure().service.as_deref(), Some("db"));
}

#[test]
fn an_unchecked_task_must_stay_up_and_a_crash_loop_fails() {
    let new = DeployStep { watch: STABLE_TIME, ..step("worker", Change::Create, Work::None, &[]) };
    let mut cluster = Cluster::new(vec![new.clone()]);
    cluster.pass(Millis(0));
    cluster.then("worker", ProgressState::Ready);
    assert!(cluster.rollout.describe()[0].1.contains("watched for 5"));
    cluster.pass(Millis(STABLE_TIME.0 - 1));
    assert_eq!(cluster.rollout.verdict(), None);
    cluster.pass(Millis(1));
    assert_eq!(cluster.rollout.verdict(), Some(Verdict::Succeeded));

    let mut cluster = Cluster::new(vec![new]);
    cluster.pass(Millis(0));
    for attempt in 0..16 {
        assert_eq!(cluster.rollout.verdict(), None);
        let failure = TaskFailure { task: attempt.to_string(), ..TaskFailure::default() };
        cluster.services.get_mut("worker").unwrap().last_failure = Some(failure);
        cluster.then("worker", ProgressState::Ready);
        cluster.pass(Millis::from_secs(4));
    }
    assert_eq!(cluster.failure().reason, "its tasks keep exiting");
}

#[test]
fn only_a_task_without_a_check_is_watched_after_it_is_ready() {
    let watch = |container, update| {
        let spec = json!({"Name": "a", "TaskTemplate": {"ContainerSpec": container}, "UpdateConfig": update});
        DeployStep::new(&SubmittedSpec::of(&spec), Change::Update, true, false).watch
    };
    let checked = json!({"Healthcheck": {"Test": ["CMD", "true"]}});
    assert_eq!(watch(json!({}), json!({})), STABLE_TIME);
    assert_eq!(watch(json!({"Healthcheck": {"Test": ["NONE"]}}), json!({})), STABLE_TIME);
    assert_eq!(
        watch(json!({"Labels": {"shoal.probe.start": "tcp://:80"}}), json!({})),
        STABLE_TIME
    );
    assert_eq!(watch(checked.clone(), json!({})), Millis::ZERO);
    assert_eq!(watch(checked, json!({"Monitor": 9_000_000_000_u64})), Millis::from_secs(9));
}

fn spec_with(container: serde_json::Value) -> SubmittedSpec {
    SubmittedSpec::of(&json!({"Name": "db", "TaskTemplate": {"ContainerSpec": container}}))
}

fn checked_every(seconds: u64) -> DeployStep {
    let check = json!({"Test": ["CMD", "true"], "Interval": seconds * 1_000_000_000});
    DeployStep::new(&spec_with(json!({"Healthcheck": check})), Change::Create, true, false)
}

#[test]
fn an_early_pass_counts_only_from_the_time_of_the_engines_first_check() {
    // The interval, the time until the check passes, and the time until the deploy succeeds.
    for (interval, passes_at, succeeds_at) in [(2, 0, 2), (30, 1, 5), (5, 4, 5), (5, 9, 9)] {
        let mut cluster = Cluster::new(vec![checked_every(interval)]);
        cluster.pass(Millis(0));
        cluster.pass(Millis::from_secs(60));
        (cluster.service("db").is_starting, cluster.service("db").start_steps) = (true, 3);
        cluster.pass(Millis(0));
        let mut seconds = 0;
        while cluster.rollout.verdict().is_none() {
            seconds += 1;
            if seconds >= passes_at {
                cluster.set("db", ProgressState::Ready);
            }
            cluster.pass(Millis::from_secs(1));
        }
        assert_eq!((cluster.rollout.verdict(), seconds), (Some(Verdict::Succeeded), succeeds_at));
    }
}

#[test]
fn the_age_is_required_only_of_a_new_service_and_follows_the_engines_intervals() {
    let min_age = |start_period: u64, change| {
        let check = json!({"Test": ["CMD", "true"], "StartInterval": 1_000_000_000, "StartPeriod": start_period});
        DeployStep::new(&spec_with(json!({"Healthcheck": check})), change, true, false).min_age
    };
    assert_eq!(min_age(0, Change::Create), STABLE_TIME);
    assert_eq!(min_age(60_000_000_000, Change::Create), Millis::from_secs(1));
    assert_eq!(min_age(0, Change::Update), Millis::ZERO);
}

/// A database whose crash recovery may take an hour.
fn slow_starter(change: Change) -> DeployStep {
    let check = json!({"Test": ["CMD", "true"], "StartPeriod": 3_600_000_000_000_u64});
    DeployStep::new(
        &spec_with(json!({"Healthcheck": check})),
        change,
        change != Change::Keep,
        false,
    )
}

#[test]
fn a_task_gets_its_start_period_unless_the_timeout_is_explicit() {
    let mut cluster = Cluster::new(vec![slow_starter(Change::Create)]);
    cluster.pass(Millis(0));
    cluster.pass(Millis(0));
    cluster.pass(Millis::from_secs(3_599));
    let (_, text) = &cluster.rollout.describe()[0];
    assert!(
        text.ends_with("(waiting for its health check, in its start period of 3600 s)"),
        "{text}"
    );
    cluster.pass(TIMEOUT);
    assert!(cluster.rollout.describe()[0].1.ends_with("(waiting for its health check)"));
    assert_eq!(cluster.rollout.verdict(), None);
    cluster.pass(TIMEOUT);
    assert!(cluster.failure().reason.contains("without progress"));

    let steps = vec![slow_starter(Change::Create)];
    let mut cluster = Cluster::with_timeout(steps, Timeout::Total(TIMEOUT), |_| {});
    cluster.pass(Millis(0));
    cluster.pass(TIMEOUT);
    assert!(cluster.failure().reason.starts_with("it is not ready after 600 s: "));
}

#[test]
fn a_task_without_a_host_gets_no_start_period() {
    let mut cluster = Cluster::new(vec![slow_starter(Change::Create)]);
    cluster.pass(Millis(0));
    cluster.service("db").detail = "no suitable node".to_owned();
    cluster.pass(Millis(0));
    cluster.pass(TIMEOUT);
    assert!(cluster.failure().reason.ends_with("600 s without progress: no suitable node"));
}

#[test]
fn an_unchanged_service_and_its_dependants_get_its_start_period() {
    let steps = vec![slow_starter(Change::Keep), step("web", Change::Create, Work::None, &["db"])];
    let mut cluster =
        Cluster::with(steps, |db| (db.state, db.ready) = (ProgressState::Converging, 0));
    assert_eq!(cluster.pass(Millis(0)), "submit web");
    for _ in 0..5 {
        cluster.pass(TIMEOUT);
    }
    cluster.then("db", ProgressState::Ready);
    cluster.then("web", ProgressState::Ready);
    assert_eq!(cluster.rollout.verdict(), Some(Verdict::Succeeded));
}

#[test]
fn a_startup_probe_is_a_start_period_if_it_has_a_limit() {
    let length = |failures: &str| {
        let labels =
            json!({"shoal.probe.start": "tcp://:80", "shoal.probe.start.failures": failures});
        StartPeriod::of(&spec_with(json!({"Labels": labels}))).length
    };
    assert_eq!(length("200"), Millis::from_secs(200 * (5 + 2)));
    assert_eq!(length("100000"), Millis::ZERO);
}

#[test]
fn only_the_time_without_progress_is_limited() {
    let mut cluster = Cluster::new(vec![step("web", Change::Create, Work::None, &[])]);
    cluster.pass(Millis(0));
    for megabytes in 0..3 {
        cluster.service("web").downloads = vec![format!("web from h1: {megabytes} of 3 MB")];
        cluster.pass(TIMEOUT);
    }
    for steps in 1..=3 {
        cluster.service("web").start_steps = steps;
        cluster.pass(TIMEOUT);
    }
    assert_eq!(cluster.rollout.verdict(), None);
    // A second attempt repeats the steps of the first.
    cluster.service("web").start_steps = 1;
    cluster.pass(TIMEOUT);
    assert_eq!(cluster.failure().reason, "it is not ready after 600 s without progress");
}

#[test]
fn a_renamed_service_is_removed_only_when_its_successor_can_start() {
    let start = || {
        let successors = ["app".to_owned()].into();
        let mut cluster = Cluster::new(vec![
            step("migrate", Change::Create, Work::Migration, &[]),
            step("app", Change::Create, Work::None, &["migrate"]),
            DeployStep { successors, ..step("web", Change::RemoveFirst, Work::None, &[]) },
        ]);
        assert_eq!(cluster.pass(Millis(0)), "submit migrate");
        cluster
    };
    assert_eq!(start().then("migrate", ProgressState::Completed), "remove web, submit app");
    let mut cluster = start();
    assert_eq!(cluster.then("migrate", ProgressState::Failed), "");
    assert_eq!(cluster.failure().not_deployed, ["app"]);
}

#[test]
fn a_service_waits_for_the_migration_in_its_image_unless_that_waits_for_it() {
    let start = || {
        let mut steps = vec![
            stateless("cache", &[]),
            stateless("api", &["cache"]),
            step("web", Change::Update, Work::Predeploy, &["api"]),
            stateless("worker", &[]),
            stateless("other", &[]),
        ];
        wait_for_migrations(&mut steps, |one, _| one != "other");
        let mut cluster = Cluster::new(steps);
        assert_eq!(cluster.pass(Millis(0)), "submit cache, submit other");
        cluster.set("other", ProgressState::Ready);
        assert_eq!(cluster.then("cache", ProgressState::Ready), "submit api");
        assert_eq!(cluster.then("api", ProgressState::Ready), "submit web");
        assert_eq!(cluster.pass(Millis(100)), "");
        cluster
    };
    let mut cluster = start();
    assert!(
        cluster.rollout.describe().contains(&("worker", "after the migration of web".to_owned()))
    );
    cluster.service("web").has_migrated = true;
    assert_eq!(cluster.pass(Millis(100)), "submit worker");

    let mut cluster = start();
    assert_eq!(cluster.then("web", ProgressState::Failed), "restore web");
    cluster.then("web", ProgressState::Ready);
    cluster.pass(STABLE_TIME);
    assert_eq!(cluster.failure().not_deployed, ["worker"]);
}

#[test]
fn migrations_in_one_image_do_not_wait_for_each_other_in_a_cycle() {
    let mut steps = vec![
        step("admin", Change::Update, Work::Predeploy, &[]),
        step("web", Change::Update, Work::Predeploy, &[]),
        step("schema", Change::Update, Work::Migration, &[]),
        step("seed", Change::Update, Work::Migration, &[]),
    ];
    wait_for_migrations(&mut steps, |_, _| true);
    let mut cluster = Cluster::new(steps);
    assert_eq!(cluster.pass(Millis(0)), "submit schema, submit seed");
    assert_eq!(cluster.then("schema", ProgressState::Completed), "");
    assert_eq!(cluster.then("seed", ProgressState::Completed), "submit admin");
    assert_eq!(cluster.then("admin", ProgressState::Ready), "submit web");
}

#[test]
fn a_service_waits_for_a_migration_that_an_earlier_release_has_left_running() {
    let start = || {
        let mut steps =
            vec![step("web", Change::Keep, Work::Predeploy, &[]), stateless("worker", &[])];
        wait_for_migrations(&mut steps, |_, _| true);
        let mut cluster = Cluster::with(steps, |service| {
            if service.name == "web" {
                (service.state, service.ready) = (ProgressState::Converging, 0);
                service.is_migrating = true;
            }
        });
        assert_eq!(cluster.pass(Millis(0)), "");
        assert_eq!(cluster.pass(CRASH_LOOP_LIMIT * 2), "");
        assert_eq!(cluster.rollout.verdict(), None);
        cluster.service("web").is_migrating = false;
        cluster
    };
    let mut cluster = start();
    cluster.service("web").has_migrated = true;
    assert_eq!(cluster.pass(Millis(100)), "submit worker");

    let mut cluster = start();
    assert_eq!(cluster.then("web", ProgressState::Failed), "");
    assert_eq!(cluster.failure().not_deployed, ["worker"]);
}
