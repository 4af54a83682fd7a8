//! Replacements start while a silent host is only suspected, and a wrong suspicion stops nothing that serves.

use membership::id::ServiceId;
use membership::member::MemberState;
use serde_json::json;
use shoal_core::Settings;
use simulations::kernel::time::Span;
use simulations::models::node_factory;
use simulations::run::RunSpec;
use simulations::run::operators::service;
use simulations::workloads::script::{Script, h};

use crate::harness::reserve_cpu;

/// Creates `services` and lets the cluster become idle.
fn cluster(seed: u64, hosts: usize, settings: Settings, services: u32) -> (Script, Vec<ServiceId>) {
    let mut script = Script::with_settings(&RunSpec::plain(seed, hosts), settings);
    let create = |n| script.create(h(0), service(&format!("s{n}"), "sim/web", 2 * hosts as u64));
    let ids = (0..services).map(create).collect();
    script.wait_converged(60);
    script.pass(90);
    (script, ids)
}

/// Returns the time until the first start is requested.
fn time_to_first_start(script: &mut Script) -> Span {
    let (began, starts) = (script.now(), script.actions().0);
    while script.actions().0 == starts {
        assert!(script.now().since(began) < Span::secs(10), "nothing starts");
        script.run.pass(Span::ms(10));
    }
    script.now().since(began)
}

#[test]
fn first_replacement_starts_before_the_verdict_and_each_slot_starts_once() {
    for (seed, hosts) in [(7_101, 2), (7_102, 3), (7_103, 5), (7_104, 20)] {
        let (mut script, _) = cluster(seed, hosts, node_factory::settings(), 3);
        let (lost, starts) = (script.running(h(1)).len() as u64, script.actions().0);
        script.crash(h(1));
        let first = time_to_first_start(&mut script);
        assert!(first < Span::ms(900), "{first} with {hosts} hosts");
        assert_ne!(script.state_of(h(0), h(1)), Some(MemberState::Down));
        script.pass(30);
        assert_eq!(script.actions().0 - starts, lost, "{hosts} hosts");
        script.done();
    }
}

#[test]
fn early_starts_do_not_change_the_placement() {
    let placement = |early_failover| {
        let settings = Settings { early_failover, ..node_factory::settings() };
        let (mut script, ids) = cluster(7_105, 5, settings, 4);
        script.crash(h(3));
        script.pass(15);
        let of = |id: &ServiceId| (0..5).map(|n| script.slots(*id, &[h(n)])).collect::<Vec<_>>();
        ids.iter().map(of).collect::<Vec<_>>()
    };
    assert_eq!(placement(true), placement(false));
}

#[test]
fn wrong_suspicion_keeps_the_original_replicas_and_is_not_repeated() {
    let (mut script, _) = cluster(7_106, 3, node_factory::settings(), 2);
    let before = script.running_by_host();
    let mut starts_during_blackout = || {
        let starts = script.actions().0;
        let partition = script.isolate(&[h(1)]);
        script.run.pass(Span::ms(1_000));
        script.heal_partition(partition);
        script.pass(60);
        assert_eq!(script.running_by_host(), before);
        script.actions().0 - starts
    };
    assert!(starts_during_blackout() > 0);
    assert_eq!(starts_during_blackout(), 0);
    script.done();
}

#[test]
fn pause_of_a_whole_host_for_a_second_moves_nothing() {
    let (mut script, _) = cluster(7_111, 5, node_factory::settings(), 1);
    let before = script.running_by_host();
    script.freeze(h(1), true);
    script.pass(1);
    script.freeze(h(1), false);
    script.pass(20);
    assert_eq!(script.running_by_host(), before);
    script.done();
}

#[test]
fn singletons_and_services_that_must_not_run_twice_wait_for_the_verdict() {
    let mut script = Script::of(7_107, 3);
    for n in 0..6 {
        script.create(h(0), service(&format!("single{n}"), "sim/web", 1));
    }
    let mut quorum = service("quorum", "sim/web", 3);
    quorum["Labels"] = json!({ "shoal.partition": "majority" });
    let mut once = service("once", "sim/web", 3);
    once["TaskTemplate"]["RestartPolicy"] = json!({ "Condition": "none" });
    let mut stateful = service("stateful", "sim/web", 3);
    stateful["TaskTemplate"]["ContainerSpec"]["Mounts"] =
        json!([{ "Type": "volume", "Source": "data", "Target": "/data" }]);
    let mut on_nfs = service("on-nfs", "sim/web", 3);
    let options = json!({ "DriverConfig": { "Name": "local", "Options": { "type": "nfs", "o": "addr=nas", "device": ":/a" } } });
    on_nfs["TaskTemplate"]["ContainerSpec"]["Mounts"] =
        json!([{ "Type": "volume", "Source": "nfs", "Target": "/data", "VolumeOptions": options }]);
    for spec in [quorum, once, stateful, on_nfs] {
        script.create(h(0), spec);
    }
    script.pass(90);
    script.crash(h(1));
    let first = time_to_first_start(&mut script);
    assert!(first > Span::ms(1_200), "{first}");
    script.done();
}

#[test]
fn early_replica_stops_if_its_service_no_longer_tolerates_a_duplicate() {
    let (mut script, ids) = cluster(7_109, 3, node_factory::settings(), 1);
    script.crash(h(1));
    time_to_first_start(&mut script);
    let stops = script.actions().1;
    let labels = json!({ "shoal.partition": "majority" });
    script.update(h(0), ids[0], |spec| spec["Labels"] = labels).expect("valid");
    script.run.pass(Span::ms(600));
    assert_ne!(script.state_of(h(0), h(1)), Some(MemberState::Down));
    assert!(script.actions().1 > stops, "the early replica still runs");
    script.done();
}

#[test]
fn two_silent_hosts_wait_for_the_verdict() {
    let (mut script, _) = cluster(7_108, 5, node_factory::settings(), 2);
    script.isolate(&[h(1), h(2)]);
    let first = time_to_first_start(&mut script);
    assert!(first > Span::ms(1_200), "{first}");
    script.done();
}

#[test]
fn traffic_avoids_a_suspected_host() {
    let mut script = Script::of(7_109, 3);
    let mut web = service("web", "sim/web", 3);
    web["EndpointSpec"] = json!({ "Ports": [{ "TargetPort": 80, "PublishedPort": 8080 }] });
    script.create(h(0), web);
    script.wait_converged(60);
    script.pass(90);
    let is_used = |script: &Script| {
        let config = script.run.core(h(0)).network_config();
        config.ingress[0]
            .backends
            .iter()
            .any(|backend| backend.ready && backend.node == script.id(h(1)))
    };
    assert!(is_used(&script));
    script.crash(h(1));
    script.run.pass(Span::ms(900));
    assert!(!is_used(&script));
    assert_ne!(script.state_of(h(0), h(1)), Some(MemberState::Down));
    script.done();
}

#[test]
fn freed_capacity_starts_a_pending_replica_at_once_and_only_once() {
    let mut script = Script::of(7_110, 5);
    let whole_host = script.run.world.hosts[0].spec.capacity.cpu_milli * 1_000_000;
    let large = |name: &str, replicas| {
        let mut spec = service(name, "sim/web", replicas);
        reserve_cpu(&mut spec, whole_host);
        spec
    };
    let filler = script.create(h(0), large("filler", 5));
    script.wait_converged(60);
    let pending = script.create(h(0), large("pending", 1));
    script.pass(40);
    let starts = script.actions().0;
    script.remove(h(0), filler).unwrap();
    script.wait("the filler is gone", 10, |script| {
        let containers = script.run.world.containers();
        containers.filter(|container| container.service == filler).count() == 0
    });
    script.wait("the pending replica starts", 1, |script| script.actions().0 > starts);
    script.pass(20);
    assert_eq!((script.actions().0 - starts, script.counts(pending).iter().sum()), (1, 1_usize));
    script.done();
}
