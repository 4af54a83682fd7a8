//! The autoscaler on real cores, with the load of each replica under the test's control.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::TaskId;
use serde_json::{Value, json};
use shoal_core::{Input, Settings};
use shoal_model::io::Measured;
use shoal_model::io::runtime::ContainerState;
use shoal_model::slot::{Epoch, Slot};

use crate::harness::{Links, TestCluster, container, now};
use crate::host::Host;

const MIB: u64 = 1_024;

struct Service {
    host: Host,
    cpu_us: BTreeMap<TaskId, u64>,
}

impl Service {
    fn new(replicas: u32, labels: Value) -> Self {
        let limits = json!({ "Limits": { "MemoryBytes": 100 << 20 } });
        let task = json!({ "ContainerSpec": { "Image": "x" }, "Resources": limits });
        let mut host = Host::new(&json!({ "Name": "web", "TaskTemplate": task }));
        host.update(|spec| spec["Mode"] = json!({ "Replicated": { "Replicas": 0 } }));
        host.update(|spec| {
            spec["Labels"] = json!({ "shoal.scale": "1..8", "shoal.scale.down-delay": "1m" });
            spec["Labels"]
                .as_object_mut()
                .expect("labels")
                .extend(labels.as_object().cloned().expect("labels"));
            spec["Mode"] = json!({ "Replicated": { "Replicas": replicas } });
        });
        assert_eq!(host.replies, ["done", "done"]);
        Self { host, cpu_us: BTreeMap::new() }
    }

    /// `load` maps a slot and its task's age in seconds to thousandths of a core and a gauge. Returns the highest count seen.
    fn run(&mut self, seconds: u64, load: impl Fn(u32, u64) -> (u64, u64)) -> u64 {
        let mut highest = 0;
        for _ in 0..seconds / 2 {
            self.host.advance(2_000);
            let mut measured = Measured::default();
            for found in self.host.engine.values() {
                let (Slot::Index(slot), ContainerState::Running { .. }) =
                    (found.slot, &found.state)
                else {
                    continue;
                };
                let (cpu, gauge) =
                    load(slot, now(self.host.at).wall.since(found.created).0 / 1_000);
                let total = self.cpu_us.entry(found.task).or_default();
                *total += cpu * 2_000;
                measured.used.insert(found.task, *total);
                measured.gauges.insert(found.task, gauge);
            }
            self.host.feed(Input::Measured(measured));
            highest = highest.max(self.count());
        }
        highest
    }

    fn count(&self) -> u64 {
        self.host.view().desired
    }

    fn scale(&mut self, replicas: u32) {
        self.host.update(|spec| spec["Mode"]["Replicated"]["Replicas"] = json!(replicas));
    }
}

fn busy_for(seconds: u64) -> impl Fn(u32, u64) -> (u64, u64) {
    move |_, age| (if age < seconds { 1_000 } else { 0 }, 0)
}

#[test]
fn startup_load_does_not_trigger_a_scale_up() {
    assert_eq!(Service::new(1, json!({})).run(300, busy_for(90)), 1);
    assert!(
        Service::new(1, json!({})).run(300, busy_for(200)) > 1,
        "sustained load triggers a scale-up"
    );
    let patient = json!({ "shoal.scale.warmup": "4m" });
    assert_eq!(Service::new(1, patient).run(300, busy_for(200)), 1);
    let eager = json!({ "shoal.scale.warmup": "10s" });
    assert!(Service::new(1, eager).run(40, busy_for(90)) > 1);
}

#[test]
fn load_counts_immediately_once_a_replica_has_been_idle() {
    let mut web = Service::new(1, json!({}));
    assert_eq!(web.run(40, busy_for(0)), 1);
    assert!(web.run(14, busy_for(u64::MAX)) > 1);
}

#[test]
fn a_crash_loop_is_not_scaled_up_until_it_is_over() {
    let mut web = Service::new(1, json!({ "shoal.scale.warmup": "10s" }));
    web.host.exit_task(1, 1);
    for _ in 0..4 {
        web.host.advance(4_000);
        web.host.exit_task(1, 1);
        assert_eq!(web.run(44, busy_for(u64::MAX)), 1);
    }
    assert!(web.run(660, busy_for(u64::MAX)) > 1);
}

#[test]
fn zero_stops_the_service_until_it_is_scaled_up() {
    let mut web = Service::new(3, json!({ "shoal.scale": "2..8" }));
    web.scale(0);
    web.host.update(|spec| spec["TaskTemplate"]["ContainerSpec"]["Env"] = json!(["V=2"]));
    assert_eq!(web.run(120, busy_for(0)), 0);
    assert!(web.host.running().is_empty());
    web.scale(1);
    assert_eq!(web.count(), 2);
}

#[test]
fn a_deploy_keeps_a_marked_range_until_it_is_removed_or_replaced() {
    let marked = || Service::new(3, json!({ "shoal.scale.keep": "true" }));
    let deploy = |web: &mut Service, labels: Value| {
        web.host.update(|spec| {
            spec["Labels"] = labels;
            spec["Mode"]["Replicated"]["Replicas"] = json!(1);
        });
        (web.host.view().spec["Labels"].clone(), web.count())
    };
    let mut web = marked();
    let before = web.host.view().spec["Labels"].clone();
    assert_eq!(deploy(&mut web, json!({})), (before, 3));
    assert_eq!(deploy(&mut web, json!({ "shoal.scale.keep": "true" })), (json!({}), 1));
    let own = json!({ "shoal.scale": "1..2" });
    assert_eq!(deploy(&mut marked(), own.clone()), (own, 2));
    assert_eq!(deploy(&mut Service::new(3, json!({})), json!({})), (json!({}), 1));
}

fn only(busy: u32) -> impl Fn(u32, u64) -> (u64, u64) {
    move |slot, _| (if slot == busy { 500 } else { 0 }, 0)
}

#[test]
fn scaling_down_removes_idle_replicas_and_scaling_up_fills_their_slots() {
    let mut web = Service::new(4, json!({}));
    let starts = web.host.starts.len();
    web.run(320, only(4));
    assert_eq!(web.host.running(), [Slot::Index(4)].into());
    assert_eq!(web.host.starts.len(), starts, "the busy replica was restarted");
    web.host = web.host.restart();
    web.host.update(|spec| spec["TaskTemplate"]["ContainerSpec"]["Env"] = json!(["V=2"]));
    web.host.advance(10_000);
    let listed: BTreeSet<Slot> = web.host.node.tasks().iter().map(|task| task.slot()).collect();
    assert_eq!((web.host.view().running, listed), (1, [Slot::Index(4)].into()));
    web.scale(3);
    assert_eq!(web.host.running(), [1, 2, 4].map(Slot::Index).into());
    web.scale(5);
    assert_eq!(web.host.running(), [1, 2, 3, 4, 5].map(Slot::Index).into());
}

#[test]
fn a_replica_at_a_small_cpu_limit_is_busy() {
    let mut web = Service::new(4, json!({}));
    web.host
        .update(|spec| spec["TaskTemplate"]["Resources"]["Limits"]["NanoCPUs"] = json!(30_000_000));
    web.run(200, |slot, age| (if slot == 4 && age > 40 { 30 } else { 0 }, 0));
    assert_eq!(web.host.running(), [1, 4].map(Slot::Index).into());
}

#[test]
fn with_a_local_volume_scaling_down_waits_for_a_busy_replica_but_not_for_ever() {
    let mut web = Service::new(4, json!({}));
    let mounts = json!([{ "Type": "volume", "Source": "data-{{.Task.Slot}}", "Target": "/data" }]);
    web.host.update(|spec| spec["TaskTemplate"]["ContainerSpec"]["Mounts"] = mounts);
    web.run(600, only(3));
    assert_eq!(web.count(), 3);
    web.run(200, only(1));
    assert_eq!(web.count(), 1);
    web.scale(2);
    web.run(3_000, only(2));
    assert_eq!(web.count(), 2);
    web.run(900, only(2));
    assert_eq!(web.count(), 1);
}

#[test]
fn other_metrics_replace_cpu() {
    let settles_at = |labels: Value, gauge: &dyn Fn(u64) -> u64| {
        let mut web = Service::new(1, labels);
        for _ in 0..300 {
            let gauge = gauge(web.count());
            web.run(2, |_, _| (1_000, gauge));
        }
        web.count()
    };
    // 170 MiB in all, and each replica should use 60% of its 100.
    assert_eq!(settles_at(json!({ "shoal.scale.metric": "memory" }), &|n| 170 * MIB / n), 3);
    let by = |metric| json!({ "shoal.scale.metric": metric, "shoal.scale.per-replica": "10" });
    assert_eq!(settles_at(by("reported"), &|n| 38_000 / n), 4);
    assert_eq!(settles_at(by("queue"), &|_| 47_000), 5);
}

#[test]
fn rebalancing_moves_only_idle_replicas() {
    let by_cpu = json!({ "shoal.scale": "4..4" });
    let by_queue = json!({ "shoal.scale": "4..4", "shoal.scale.metric": "queue", "shoal.scale.per-replica": "9" });
    let cases = [(&by_cpu, &[1, 2, 4][..], &[3][..]), (&by_queue, &[1, 2, 3, 4], &[])];
    // The empty host is the service's coordinator in one of the two runs.
    for ((labels, busy, moved), empty) in cases.into_iter().flat_map(|case| [(case, 0), (case, 1)])
    {
        let mut engines = vec![Vec::new(), Vec::new()];
        engines[1 - empty] = (1..=4).map(|n| container(n, Epoch(1), TaskId(n.into()))).collect();
        let links = Links { partitions: vec![0, 0], delay: (1, 5), duplicated: 0 };
        let mut cluster = TestCluster::new(engines, &[0, 0], links, Settings::lan(), 4, 1);
        cluster.busy = busy.iter().copied().map(Slot::Index).collect();
        cluster.advance(10_000);
        cluster.set_labels(labels.clone());
        let on_empty_host = |cluster: &TestCluster| {
            Vec::from_iter((1..=4).filter(|slot| cluster.ready(*slot) == [empty]))
        };
        cluster.advance(90_000);
        assert_eq!(on_empty_host(&cluster), moved);
        cluster.busy.clear();
        cluster.advance(30_000);
        assert_eq!(on_empty_host(&cluster).len(), 2);
    }
}
