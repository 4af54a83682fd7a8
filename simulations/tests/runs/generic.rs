//! Generic resources and device requests: replicas are placed where GPUs are free, and no two tasks share a GPU.

use placement::generic::RESOURCES;
use placement::host::HARDWARE;
use serde_json::{Value, json};
use simulations::checks::mutants::Mutation;
use simulations::models::node_core::CoreFactory;
use simulations::run::operators::service;
use simulations::run::{Run, RunSpec};
use simulations::workloads::script::{Script, h};

use crate::harness::{mutated, real};

/// Three hosts with zero, one and three GPUs.
fn hosts(maker: CoreFactory) -> Script {
    let mut spec = RunSpec::plain(91, 3);
    for (host, has) in [(1, "gpu=a"), (2, "gpu=a gpu=b gpu=c")] {
        spec.hosts[host].labels.insert(RESOURCES.to_owned(), has.to_owned());
    }
    let mut script = Script { run: Run::new(&spec, maker) };
    script.pass(10);
    script
}

fn reserve(spec: &mut Value, gpus: u64) {
    let each = json!([{"DiscreteResourceSpec": {"Kind": "gpu", "Value": gpus}}]);
    spec["TaskTemplate"]["Resources"] = json!({"Reservations": {"GenericResources": each}});
}

fn with_gpus(name: &str, replicas: u64, gpus: u64) -> Value {
    let mut spec = service(name, "sim/web", replicas);
    reserve(&mut spec, gpus);
    spec
}

#[test]
fn replicas_wait_for_free_gpus() {
    let mut script = hosts(real());
    let large = script.create(h(0), with_gpus("large", 1, 2));
    script.pass(10);
    let small = script.create(h(0), with_gpus("small", 4, 1));
    script.pass(30);
    assert_eq!((script.counts(large), script.counts(small)), (vec![0, 0, 1], vec![0, 1, 1]));
    let tasks = format!("{:?}", script.tasks(h(0)));
    assert!(tasks.contains("less than 1 gpu is free on 3 nodes"), "{tasks}");
    script.remove(h(0), large).unwrap();
    script.wait("all four run", 30, |script| script.counts(small) == [0, 1, 3]);
    // No GPU is free to start a new task alongside the old one.
    let old = script.running(h(2));
    let first = |spec: &mut Value| {
        spec["UpdateConfig"] = json!({"Order": "start-first", "Parallelism": 2});
        spec["TaskTemplate"]["ForceUpdate"] = json!(1);
    };
    script.update(h(0), small, first).unwrap();
    script.wait("all tasks updated", 120, |script| {
        script.counts(small) == [0, 1, 3] && script.running(h(2)).is_disjoint(&old)
    });
    script.done();
}

#[test]
fn update_that_requests_a_gpu_moves_replicas_off_hosts_without_one() {
    let mut script = hosts(real());
    let web = script.create_web(3);
    script.wait_converged(30);
    script.update(h(0), web, |spec| reserve(spec, 1)).unwrap();
    script.wait("a GPU for every replica", 120, |script| script.counts(web) == [0, 1, 2]);
    script.done();
}

#[test]
fn a_device_request_moves_replicas_to_the_host_that_has_and_grants_the_device() {
    let mut run = RunSpec::plain(92, 3);
    for (host, has) in run.hosts.iter_mut().zip(["allow_privileged", "gpu", "gpu allow_privileged"])
    {
        host.labels.insert(HARDWARE.to_owned(), has.to_owned());
    }
    let mut script = Script { run: Run::new(&run, real()) };
    script.pass(10);
    let web = script.create_web(3);
    script.wait_converged(30);
    let request_gpu = |spec: &mut Value| {
        spec["TaskTemplate"]["ContainerSpec"]["Labels"]["shoal.devices"] =
            json!("count=all capability=gpu");
    };
    script.update(h(0), web, request_gpu).unwrap();
    script.wait("a GPU for every replica", 120, |script| script.counts(web) == [0, 0, 3]);
    script.crash(h(2));
    script.wait("the reason why they are pending", 120, |script| {
        let tasks = format!("{:?}", script.tasks(h(0)));
        tasks.contains("allow_privileged is missing on 1 node, gpu is missing on 1 node")
    });
    assert_eq!(script.counts(web)[..2], [0, 0]);
}

#[test]
fn checker_detects_gpu_assignments_lost_in_a_restart() {
    let violated = |maker| {
        let mut script = hosts(maker);
        script.create(h(0), with_gpus("first", 2, 1));
        script.pass(20);
        script.restart_shoal(h(2));
        script.pass(20);
        script.create(h(0), with_gpus("second", 2, 1));
        script.pass(20);
        assert_eq!(script.running(h(2)).len(), 3);
        format!("{:?}", script.run.finish().violations)
    };
    assert_eq!(violated(real()), "[]");
    assert!(violated(mutated(Mutation::IgnoresAdoptedGpus)).contains("two tasks with gpu=a"));
}
