use std::cell::{Cell, RefCell};
use std::future::ready;

use serde_json::{Value, json};

use super::*;

const SECOND: i64 = 1_000_000_000;

fn plan_of(config: Value, start_interval: Option<i64>) -> Option<Plan> {
    Plan::of(&serde_json::from_value(config).unwrap(), start_interval)
}

fn plan(interval_secs: i64, start_interval: Option<i64>) -> Plan {
    let check = json!({ "Test": ["CMD", "true"], "Interval": interval_secs * SECOND });
    plan_of(json!({ "Healthcheck": check }), start_interval).unwrap()
}

/// The times of the checks, in milliseconds, if each fails at once and claims to have taken `cost`.
async fn failing_checks(plan: &Plan, cost: Duration) -> Vec<u128> {
    let (began, times) = (Instant::now(), RefCell::new(Vec::new()));
    let verdict = Arc::new(Mutex::new(Verdict::Pending));
    let check = || {
        times.borrow_mut().push(began.elapsed().as_millis());
        ready(Attempt::Failed(cost))
    };
    let reports = Cell::new(0);
    let report = || {
        reports.set(reports.get() + 1);
        ready(())
    };
    let weak = Arc::downgrade(&verdict);
    let _ = tokio::time::timeout(Duration::from_secs(600), run(plan, &weak, check, report)).await;
    assert_eq!((*locked(&verdict), reports.get()), (Verdict::Pending, 0), "a failure has counted");
    times.into_inner()
}

#[test]
fn the_command_is_the_one_that_the_engine_runs() {
    let argv = |test: Value, shell: Value| {
        let config = json!({ "Healthcheck": { "Test": test }, "Shell": shell });
        plan_of(config, None).map(|plan| plan.argv.join("|"))
    };
    assert_eq!(argv(json!(["CMD", "a", "b"]), json!(["bash", "-c"])).unwrap(), "a|b");
    assert_eq!(argv(json!(["CMD-SHELL", "a b"]), Value::Null).unwrap(), "/bin/sh|-c|a b");
    assert_eq!(argv(json!(["CMD-SHELL", "a b"]), json!(["bash", "-c"])).unwrap(), "bash|-c|a b");
    for test in [json!([]), json!(["NONE"]), json!(["CMD"]), json!(["CMD-SHELL"])] {
        assert_eq!(argv(test, Value::Null), None);
    }
}

#[test]
fn a_start_interval_that_the_engine_applies_is_left_to_it() {
    let with_period = |period: i64| {
        let check = json!({ "Test": ["CMD", "a"], "StartInterval": SECOND, "StartPeriod": period });
        plan_of(json!({ "Healthcheck": check }), Some(SECOND))
    };
    assert_eq!(with_period(60 * SECOND), None);
    assert_eq!(with_period(0).unwrap().start_interval, Some(Duration::from_secs(1)));
}

#[tokio::test(start_paused = true)]
async fn failing_checks_back_off_until_the_engine_checks_as_often() {
    let times = failing_checks(&plan(5, None), Duration::ZERO).await;
    assert_eq!(times[..3], [0, 200, 400]);
    assert!(times.len() < 40 && (40_000..46_000).contains(times.last().unwrap()), "{times:?}");
}

#[tokio::test(start_paused = true)]
async fn an_expensive_check_is_repeated_less_often() {
    let cost = Duration::from_secs(1);
    assert_eq!(failing_checks(&plan(5, None), cost).await[..3], [0, 2_000, 4_000]);
    assert_eq!(failing_checks(&plan(2, None), cost).await, [0]);
}

#[tokio::test(start_paused = true)]
async fn a_start_interval_that_the_engine_has_dropped_sets_the_pace() {
    let times = failing_checks(&plan(30, Some(3 * SECOND)), Duration::ZERO).await;
    assert_eq!(times[..3], [3_000, 6_000, 9_000]);
}

#[tokio::test(start_paused = true)]
async fn a_new_version_is_first_checked_late_unless_the_user_has_set_the_pace() {
    let times = failing_checks(&plan(30, None).for_new_version(), Duration::ZERO).await;
    assert_eq!(times[..2], [4_000, 4_500]);
    let times = failing_checks(&plan(30, Some(SECOND)).for_new_version(), Duration::ZERO).await;
    assert_eq!(times[..2], [1_000, 2_000]);
}

#[tokio::test(start_paused = true)]
async fn a_failure_withdraws_a_pass_and_the_checks_end_with_the_verdict_of_the_engine() {
    let verdict = Arc::new(Mutex::new(Verdict::Pending));
    let weak = Arc::downgrade(&verdict);
    let (owner, began) = (RefCell::new(Some(verdict)), Instant::now());
    let (failed, passed) = (Attempt::Failed(Duration::ZERO), |at| Attempt::Passed(Wall(at)));
    let attempts =
        RefCell::new([passed(1), Attempt::NotRun, failed, failed, passed(2)].into_iter());
    let check =
        || ready(attempts.borrow_mut().next().expect("no check after the engine's verdict"));
    let reports = RefCell::new(Vec::new());
    let report = || {
        let verdict = *locked(&weak.upgrade().unwrap());
        reports.borrow_mut().push((began.elapsed().as_secs(), verdict));
        if verdict == Verdict::Passed(Wall(2)) {
            *owner.borrow_mut() = None;
        }
        ready(())
    };
    run(&plan(5, None), &weak, check, report).await;
    let [first, second] = [1, 2].map(|at| Verdict::Passed(Wall(at)));
    assert_eq!(
        reports.into_inner(),
        [(0, first), (1, first), (2, Verdict::Withdrawn), (2, second)]
    );
}
