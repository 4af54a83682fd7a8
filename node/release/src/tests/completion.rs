//! A rollout's verdict is the cluster's, and rests only on the rollout's own tasks.

use super::*;

const MONITOR: Millis = Millis::from_secs(5);

fn pruning() -> Cluster {
    let removal = step("old", Change::Remove, Work::None, &[]);
    let mut cluster = Cluster::new(vec![removal, stateless("web", &[])]);
    assert_eq!(cluster.pass(Millis(0)), "submit web");
    cluster.service("web").update_monitor = Some(MONITOR);
    cluster
}

#[test]
fn success_and_pruning_wait_for_the_cluster_to_complete_the_update() {
    let mut cluster = pruning();
    assert_eq!(cluster.then("web", ProgressState::Ready), "");
    assert_eq!((cluster.pass(MONITOR * 3).as_str(), cluster.rollout.verdict()), ("", None));
    assert!(cluster.rollout.describe()[0].1.contains("watched for 5 s"));
    cluster.service("web").update_monitor = None;
    assert_eq!(cluster.pass(Millis(100)), "remove old");
    assert_eq!(cluster.rollout.verdict(), Some(Verdict::Succeeded));
}

#[test]
fn a_rollback_by_the_cluster_after_all_replicas_were_ready_is_a_failure() {
    let mut cluster = pruning();
    cluster.then("web", ProgressState::Ready);
    cluster.service("web").rolled_back = Some(Wall(7));
    assert!(cluster.failure().reason.starts_with("its update was undone"));
}

#[test]
fn an_update_that_the_cluster_never_completes_goes_back_at_the_timeout() {
    let mut cluster = pruning();
    cluster.then("web", ProgressState::Ready);
    assert_eq!(cluster.pass(TIMEOUT + MONITOR), "");
    assert_eq!(cluster.pass(Millis(1)), "restore web");
    assert!(cluster.failure().reason.starts_with("its update has not completed after 600 s"));
}

#[test]
fn a_dependent_service_does_not_wait_for_the_monitor_period() {
    let mut cluster = Cluster::new(vec![stateless("api", &[]), stateless("web", &["api"])]);
    cluster.pass(Millis(0));
    cluster.service("api").update_monitor = Some(MONITOR);
    assert_eq!(cluster.then("api", ProgressState::Ready), "submit web");
}

#[test]
fn nothing_is_pruned_before_a_canary_is_promoted() {
    let mut cluster = pruning();
    assert_eq!(cluster.then("web", ProgressState::AwaitsPromotion), "");
    assert_eq!(cluster.rollout.verdict(), Some(Verdict::Unverified));
    assert!(cluster.rollout.describe()[0].1.starts_with("not removed"));
}

#[test]
fn a_task_that_failed_before_the_change_is_not_blamed() {
    let steps = vec![step("db", Change::Update, Work::OpensData, &[])];
    let mut cluster = Cluster::with(steps, |db| db.last_failure = Some(TaskFailure::default()));
    cluster.pass(Millis(0));
    cluster.pass(Millis(0));
    cluster.pass(TIMEOUT * 2);
    assert!(cluster.failure().reason.starts_with("it is not ready"));
    assert_eq!(cluster.rollout.failed_task(), None);
}

#[test]
fn the_command_watches_the_tasks_itself_only_if_the_cluster_has_tolerated_a_failure() {
    for has_failed in [false, true] {
        let mut cluster =
            Cluster::new(vec![DeployStep { watch: MONITOR, ..stateless("web", &[]) }]);
        cluster.pass(Millis(0));
        let failure = TaskFailure {
            task: "a".into(),
            reason: "it exited".into(),
            has_started: true,
            ..TaskFailure::default()
        };
        cluster.service("web").last_failure = has_failed.then_some(failure);
        cluster.service("web").update_monitor = Some(MONITOR);
        cluster.then("web", ProgressState::Ready);
        cluster.service("web").update_monitor = None;
        cluster.pass(Millis(100));
        assert_eq!(cluster.rollout.verdict().is_none(), has_failed);
    }
}

#[test]
fn a_service_whose_volume_a_job_prepares_is_stored_with_that_job() {
    let job = step("prepare", Change::Create, Work::Migration, &[]);
    let web = step("web", Change::Create, Work::OpensData, &["prepare"]);
    let mut cluster =
        Cluster::new(vec![job, DeployStep { left_to_cluster: web.after.clone(), ..web }]);
    assert!(cluster.pass(Millis(0)).ends_with("submit web"));
}
