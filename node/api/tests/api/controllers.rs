//! Jobs, CronJobs, pod deletions and disruption budgets behave as with Kubernetes' controllers.

use std::collections::BTreeSet;

use membership::time::Millis;
use serde_json::{Value, json};
use shoal_model::io::command::{Command, DocumentChange};
use shoal_model::io::problem::texts;
use shoal_model::io::runtime::ContainerHealth;

use crate::harness::{ALPHA, START};
use crate::server::{HttpResponse, Server};

const JOBS: &str = "/kubernetes/apis/batch/v1/namespaces/default/jobs";
const CRON_JOBS: &str = "/kubernetes/apis/batch/v1/namespaces/default/cronjobs";
pub(crate) const SETS: &str = "/kubernetes/apis/apps/v1/namespaces/default/statefulsets";
pub(crate) const DEPLOYMENTS: &str = "/kubernetes/apis/apps/v1/namespaces/default/deployments";
const BUDGETS: &str = "/kubernetes/apis/policy/v1/namespaces/default/poddisruptionbudgets";
pub(crate) const PODS: &str = "/kubernetes/api/v1/namespaces/default/pods";

/// Every object is named `a`.
pub(crate) async fn create(server: &Server, collection: &str, spec: Value) -> HttpResponse {
    server.post(collection, &json!({"metadata": {"name": "a"}, "spec": spec})).await
}

pub(crate) async fn change(server: &Server, collection: &str, spec: Value) -> HttpResponse {
    let (header, body) = ("Content-Type: application/merge-patch+json\r\n", json!({"spec": spec}));
    server.send_with_headers("PATCH", &format!("{collection}/a"), header, &body.to_string()).await
}

pub(crate) async fn status(server: &Server, collection: &str) -> Value {
    server.get(&format!("{collection}/a")).await.expect(200).json()["status"].take()
}

pub(crate) async fn list(server: &Server, path: &str) -> Vec<Value> {
    server.get(path).await.expect(200).json()["items"].as_array().unwrap().clone()
}

/// The names of the ready pods.
pub(crate) async fn ready(server: &Server) -> Vec<String> {
    let pods = list(server, PODS).await.into_iter().filter(shoal_kubernetes::deletion::is_healthy);
    pods.map(|pod| pod["metadata"]["name"].as_str().unwrap().to_owned()).collect()
}

pub(crate) async fn evict(server: &Server, pod: &str) -> HttpResponse {
    server.post(&format!("{PODS}/{pod}/eviction"), &json!({"metadata": {"name": pod}})).await
}

pub(crate) fn pass(server: &Server, seconds: u64) {
    server.cluster().advance(Millis::from_secs(seconds));
}

pub(crate) fn template(image: &str) -> Value {
    json!({"metadata": {"labels": {"app": "a"}}, "spec": {"containers": [{"name": "app", "image": image}]}})
}

pub(crate) fn replicas(count: u64) -> Value {
    json!({"replicas": count, "selector": {"matchLabels": {"app": "a"}}, "template": template("app:1")})
}

fn job(mut spec: Value) -> Value {
    spec["template"] = template("app:1");
    spec["template"]["spec"]["restartPolicy"] = "Never".into();
    spec
}

/// One node, on which a job runs until the test ends its container.
pub(crate) async fn with_object(collection: &str, spec: Value) -> Server {
    let server = Server::alone().await;
    server.cluster().runtime.completes_jobs = false;
    create(&server, collection, spec).await.expect(201);
    server
}

/// Returns 10 s after the first run has begun.
async fn with_cron_job(mut spec: Value) -> Server {
    spec["schedule"] = "@every 1m".into();
    spec["jobTemplate"] = json!({"spec": job(json!({}))});
    let server = with_object(CRON_JOBS, spec).await;
    pass(&server, 68);
    server
}

#[tokio::test]
async fn a_job_doubles_its_backoff_up_to_six_minutes_until_its_limit() {
    let server = with_object(JOBS, job(json!({"backoffLimit": 7}))).await;
    for seconds in [10, 20, 40, 80, 160, 320, 360] {
        let failed_at = server.cluster().now.wall;
        server.cluster().exit("default_a_job.0", 1, None);
        // A long attempt does not reset the backoff.
        pass(&server, seconds + 70);
        let retry = server.cluster().task("default_a_job.0");
        assert_eq!(retry.status.created.since(failed_at).0 / 1_000, seconds);
    }
    server.cluster().exit("default_a_job.0", 1, None);
    let status = status(&server, JOBS).await;
    assert_eq!(status["conditions"][0]["reason"], "BackoffLimitExceeded");
    assert_eq!(status["failed"], 8);
}

#[tokio::test]
async fn the_failures_of_all_pods_count_together_unless_the_limit_is_per_index() {
    for (field, remaining) in [("backoffLimit", 0), ("backoffLimitPerIndex", 3)] {
        let spec =
            json!({field: 1, "parallelism": 3, "completions": 4, "completionMode": "Indexed"});
        let server = with_object(JOBS, job(spec)).await;
        server.cluster().exit("default_a_job.0", 1, None);
        server.cluster().exit("default_a_job.1", 1, None);
        pass(&server, 20);
        assert_eq!(ready(&server).await.len(), remaining);
        assert_eq!(
            status(&server, JOBS).await["conditions"][0]["type"] == "Failed",
            remaining == 0
        );
    }
}

#[tokio::test]
async fn restarts_on_all_hosts_count_towards_the_backoff_limit() {
    let server = Server::start().await;
    server.cluster().runtime.completes_jobs = false;
    let mut spec = job(json!({"backoffLimit": 3, "parallelism": 2, "completions": 2}));
    spec["template"]["spec"]["restartPolicy"] = "OnFailure".into();
    create(&server, JOBS, spec).await.expect(201);
    server.cluster().restart_in_place("default_a_job.0", 2);
    assert_eq!(status(&server, JOBS).await["active"], 2);
    server.cluster().restart_in_place("default_a_job.1", 2);
    pass(&server, 2);
    assert_eq!(status(&server, JOBS).await["conditions"][0]["reason"], "BackoffLimitExceeded");
}

#[tokio::test]
async fn neither_a_sidecar_nor_a_change_of_parallelism_ends_a_job() {
    let server = with_object(JOBS, job(json!({"backoffLimit": 0, "parallelism": 2}))).await;
    server.cluster().restart_in_place("default_a_job.0", 1);
    change(&server, JOBS, json!({"parallelism": 0})).await.expect_error(422, "suspend it");
    assert_eq!(status(&server, JOBS).await["active"], 2);
}

#[tokio::test]
async fn a_deadline_fails_a_running_or_pending_job_and_its_time_to_live_removes_it() {
    for node in ["alpha", "absent"] {
        let mut spec = job(json!({"activeDeadlineSeconds": 60, "ttlSecondsAfterFinished": 30}));
        spec["template"]["spec"]["nodeName"] = node.into();
        let server = with_object(JOBS, spec).await;
        pass(&server, 50);
        assert_eq!(status(&server, JOBS).await["active"], 1);
        pass(&server, 30);
        assert_eq!(status(&server, JOBS).await["conditions"][0]["reason"], "DeadlineExceeded");
        assert!(server.running_images("default_a_job").await.is_empty());
        pass(&server, 25);
        assert!(list(&server, JOBS).await.is_empty());
    }
}

#[tokio::test]
async fn a_suspended_job_keeps_its_completions_and_restarts_its_deadline() {
    let spec = json!({"completions": 3, "activeDeadlineSeconds": 60, "ttlSecondsAfterFinished": 0});
    let server = with_object(JOBS, job(spec)).await;
    server.cluster().exit("default_a_job.0", 0, None);
    change(&server, JOBS, json!({"suspend": true})).await.expect(200);
    pass(&server, 100);
    assert!(ready(&server).await.is_empty());
    assert_eq!(status(&server, JOBS).await["conditions"][0]["type"], "Suspended");
    change(&server, JOBS, json!({"template": template("app:2")}))
        .await
        .expect_error(422, "cannot change");
    change(&server, JOBS, json!({"suspend": false, "parallelism": 3})).await.expect(200);
    pass(&server, 40);
    let status = status(&server, JOBS).await;
    assert_eq!([&status["succeeded"], &status["active"]], [1, 2]);
}

#[tokio::test]
async fn the_concurrency_policy_decides_what_a_tick_does_to_an_active_run() {
    for (policy, count, keeps_first) in
        [("Allow", 3, true), ("Forbid", 1, true), ("Replace", 1, false)]
    {
        let server = with_cron_job(json!({"concurrencyPolicy": policy})).await;
        let first = ready(&server).await.remove(0);
        pass(&server, 120);
        let pods = ready(&server).await;
        assert_eq!((pods.len(), pods.contains(&first)), (count, keeps_first), "{policy}");
        server.get(&format!("{PODS}/{}", pods[count - 1])).await.expect(200);
        assert_eq!(list(&server, JOBS).await.len(), count);
        assert_eq!(status(&server, CRON_JOBS).await["active"].as_array().unwrap().len(), count);
        server.delete(&format!("{CRON_JOBS}/a")).await.expect(200);
        assert_eq!(server.get("/tasks").await.json(), json!([]));
    }
}

#[tokio::test]
async fn a_run_that_hangs_blocks_no_later_one_and_at_most_ten_overlap() {
    let server = with_cron_job(json!({})).await;
    for _ in 0..2 {
        pass(&server, 60);
        server.cluster().exit("default_a_cronjob.run1.0", 0, None);
        assert_eq!(ready(&server).await.len(), 1);
    }
    assert!(status(&server, CRON_JOBS).await["lastSuccessfulTime"].is_string());
    pass(&server, 330);
    pass(&server, 330);
    assert_eq!(ready(&server).await.len(), 10);
}

#[tokio::test]
async fn a_missed_run_starts_late_only_within_its_starting_deadline() {
    for (deadline, count) in [(None, 1), (Some(15), 0)] {
        for is_suspended in [false, true] {
            let spec = json!({"concurrencyPolicy": "Forbid", "startingDeadlineSeconds": deadline});
            let server = with_cron_job(spec).await;
            change(&server, CRON_JOBS, json!({"suspend": is_suspended})).await.expect(200);
            pass(&server, 70);
            server.cluster().exit("default_a_cronjob.0", 0, None);
            change(&server, CRON_JOBS, json!({"suspend": false})).await.expect(200);
            pass(&server, 12);
            assert_eq!(ready(&server).await.len(), count, "{deadline:?}, {is_suspended}");
        }
    }
}

#[tokio::test]
async fn an_old_pod_stays_until_its_replacement_is_available() {
    let server = with_object(DEPLOYMENTS, replicas(1)).await;
    let spec = json!({"minReadySeconds": 60, "template": template("app:2")});
    change(&server, DEPLOYMENTS, spec).await.expect(200);
    pass(&server, 40);
    let counts = status(&server, DEPLOYMENTS).await;
    assert_eq!([&counts["readyReplicas"], &counts["availableReplicas"]], [2, 1]);
    assert_eq!(server.running_images("default_a").await, ["app:1"]);
    pass(&server, 20);
    assert_eq!(server.running_images("default_a").await, ["app:2"]);
}

#[tokio::test]
async fn a_stateful_set_waits_for_its_lower_pods_in_both_directions() {
    let mut spec = replicas(2);
    spec["minReadySeconds"] = 30.into();
    let server = with_object(SETS, spec).await;
    pass(&server, 20);
    assert_eq!(ready(&server).await, ["a-0"]);
    pass(&server, 15);
    server.cluster().runtime.initial_health = ContainerHealth::Unready;
    server.delete(&format!("{PODS}/a-0")).await.expect(200);
    change(&server, SETS, json!({"replicas": 1})).await.expect(200);
    pass(&server, 60);
    assert_eq!(ready(&server).await, ["a-1"]);
    server.cluster().make_healthy("default_a_statefulset.1");
    pass(&server, 35);
    assert_eq!(ready(&server).await, ["a-0"]);
}

fn two_with_claims() -> Value {
    let mut spec = replicas(2);
    spec["volumeClaimTemplates"] = json!([{"metadata": {"name": "v"}}]);
    spec["template"]["spec"]["containers"][0]["volumeMounts"] =
        json!([{"name": "v", "mountPath": "/v"}]);
    spec
}

#[tokio::test]
async fn the_volume_of_a_pod_that_waits_for_its_turn_needs_no_standby() {
    let server = Server::start().await;
    server.cluster().runtime.initial_health = ContainerHealth::Unready;
    create(&server, SETS, two_with_claims()).await.expect(201);
    pass(&server, 20);
    let volumes = server.cluster().core().replicated_volumes();
    assert_eq!(Vec::from_iter(volumes.iter().map(|volume| volume.desired_copies)), [1, 0]);
}

#[tokio::test]
async fn a_surplus_pod_does_not_outlive_its_claim() {
    let server = with_object(SETS, two_with_claims()).await;
    pass(&server, 20);
    server.cluster().restart_in_place("default_a_statefulset.1", 1);
    change(&server, SETS, json!({"replicas": 1})).await.expect(200);
    assert_eq!(ready(&server).await, ["a-1"]);
    server.delete(&PODS.replace("pods", "persistentvolumeclaims/v-a-1")).await.expect(200);
    pass(&server, 5);
    assert!(ready(&server).await.is_empty());
}

/// kubectl waits until the pod's uid differs from the one in the response.
#[tokio::test]
async fn a_deletion_always_changes_the_uid_and_a_crash_never_does() {
    let server = with_object(SETS, replicas(1)).await;
    let pod = format!("{PODS}/a-0");
    let uid = |response: HttpResponse| response.expect(200).json()["metadata"]["uid"].to_string();
    let mut seen = BTreeSet::new();
    // Seven crashes are more than the history keeps, and leave the pod in backoff.
    for crashes in [0, 7, 7, 0] {
        let before = uid(server.get(&pod).await);
        assert!(seen.insert(before.clone()));
        for attempt in 0..crashes {
            pass(&server, (1 << attempt) / 4);
            server.cluster().exit("default_a_statefulset.1", 1, None);
        }
        assert_eq!(ready(&server).await.is_empty(), crashes > 0);
        assert_eq!(uid(server.delete(&pod).await), before);
    }
    for pending in [
        json!({"volumes": [{"name": "v", "secret": {"secretName": "absent"}}], "containers": [{"name": "app", "image": "app:1", "volumeMounts": [{"name": "v", "mountPath": "/v"}]}]}),
        json!({"nodeName": "absent"}),
    ] {
        change(&server, SETS, json!({"replicas": 0, "template": {"spec": pending}}))
            .await
            .expect(200);
        change(&server, SETS, json!({"replicas": 1})).await.expect(200);
        assert_eq!(server.get(&pod).await.json()["status"]["phase"], "Pending");
        assert_ne!(uid(server.delete(&pod).await), uid(server.get(&pod).await));
    }
}

#[tokio::test]
async fn a_budget_admits_one_of_two_concurrent_evictions() {
    let server = with_object(SETS, replicas(3)).await;
    create(&server, BUDGETS, json!({"minAvailable": 1, "maxUnavailable": 1})).await.expect(422);
    let budget = json!({"minAvailable": "51%", "selector": {"matchLabels": {"app": "a"}}});
    create(&server, BUDGETS, budget).await.expect(201);
    let counts = async || {
        let status = status(&server, BUDGETS).await;
        ["expectedPods", "currentHealthy", "desiredHealthy", "disruptionsAllowed"]
            .map(|field| status[field].clone())
    };
    assert_eq!(counts().await, [3, 3, 2, 1]);
    server.cluster().runtime.initial_health = ContainerHealth::Unready;
    let (one, other) = tokio::join!(evict(&server, "a-1"), evict(&server, "a-2"));
    assert_eq!(BTreeSet::from([one.status, other.status]), [201, 429].into());
    assert_eq!(counts().await, [3, 2, 2, 0]);
    // A deletion ignores the budget.
    server.delete(&format!("{PODS}/a-0")).await.expect(200);
    evict(&server, "a-0").await.expect_error(429, "default/a needs 2 ready pods, and has 1");
    change(&server, BUDGETS, json!({"unhealthyPodEvictionPolicy": "AlwaysAllow"}))
        .await
        .expect(200);
    evict(&server, "a-0").await.expect(201);
}

#[tokio::test]
async fn a_budget_of_an_earlier_version_is_listed_as_inactive_until_it_is_written_again() {
    let server = with_object(SETS, replicas(1)).await;
    create(&server, BUDGETS, json!({"minAvailable": 1, "selector": {}})).await.expect(201);
    let stored = server
        .cluster()
        .core()
        .documents("default_poddisruptionbudgets/", |_| true)
        .remove(0)
        .document;
    let put = Box::new(DocumentChange::Put {
        name: stored.name.clone(),
        version: Some(stored.version()),
        content: stored.content.clone(),
        definition: None,
    });
    server.cluster().execute(ALPHA, Command::Document { change: put, is_dry_run: false }).unwrap();
    let is_listed = || {
        texts(&server.cluster().core().spec_warnings(START))
            .concat()
            .contains("eviction: default/a")
    };
    assert!(is_listed());
    evict(&server, "a-0").await.expect(201);
    change(&server, BUDGETS, json!({})).await.expect(200);
    assert!(!is_listed());
    evict(&server, "a-0").await.expect(429);
}

async fn count_on_beta(server: &Server) -> usize {
    list(server, &format!("{PODS}?fieldSelector=spec.nodeName%3Dbeta")).await.len()
}

#[tokio::test]
async fn an_exhausted_budget_holds_up_drains_and_rebalancing() {
    for collection in [SETS, DEPLOYMENTS] {
        let server = Server::start().await;
        create(&server, collection, replicas(3)).await.expect(201);
        create(&server, BUDGETS, json!({"maxUnavailable": 0, "selector": {}})).await.expect(201);
        server.set_availability("beta", "drain").await;
        pass(&server, 20);
        assert_eq!(count_on_beta(&server).await, 1);
        let now = server.cluster().now.wall;
        let warnings = texts(&server.cluster().core().spec_warnings(now)).join("\n");
        assert!(warnings.contains("stays on the drained host beta"), "{warnings}");
        change(&server, BUDGETS, json!({"maxUnavailable": 1})).await.expect(200);
        pass(&server, 20);
        assert_eq!((count_on_beta(&server).await, ready(&server).await.len()), (0, 3));
        if collection == DEPLOYMENTS {
            server.set_availability("beta", "active").await;
            for allowed in [0, 1] {
                change(&server, BUDGETS, json!({"maxUnavailable": allowed})).await.expect(200);
                pass(&server, 60);
                assert_eq!(count_on_beta(&server).await, allowed);
            }
        }
    }
}

#[tokio::test]
async fn a_pod_that_is_not_ready_does_not_hold_up_a_drain() {
    let server = Server::start().await;
    server.cluster().runtime.initial_health = ContainerHealth::Unready;
    let mut spec = replicas(3);
    spec["podManagementPolicy"] = "Parallel".into();
    create(&server, SETS, spec).await.expect(201);
    create(&server, BUDGETS, json!({"maxUnavailable": 1, "selector": {}})).await.expect(201);
    server.set_availability("beta", "pause").await;
    let pod = list(&server, &format!("{PODS}?fieldSelector=spec.nodeName%3Dbeta")).await.remove(0);
    evict(&server, pod["metadata"]["name"].as_str().unwrap()).await.expect(201);
    assert_eq!(count_on_beta(&server).await, 0);
}
