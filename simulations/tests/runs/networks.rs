//! Cluster networks under faults: addresses stay unique, and every host's network config lists the running tasks.

use membership::id::NetworkId;
use serde_json::{Value, json};
use shoal_model::io::command::{Command, Reply};
use shoal_model::io::network::config::Subnet;
use shoal_model::io::network::subnets::HostSubnets;
use shoal_model::spec::schema::{STACK_LABEL, SubmittedSpec};
use shoal_model::spec::update::WATCH_LABEL;
use simulations::checks::mutants::Mutation;
use simulations::kernel::time::Span;
use simulations::models::links::HostIx;
use simulations::models::node_core::CoreFactory;
use simulations::models::volumes::mount;
use simulations::run::operators::{OperatorAction, ServiceParams, service};
use simulations::run::{Run, RunSpec};
use simulations::workloads::schedule::{Profile, Schedule, Workload};
use simulations::workloads::script::{Script, h};

use crate::harness::{NONE, check_names, force_update, heal_and_check, mutated, real};

pub(crate) fn network(
    script: &mut Script,
    on: HostIx,
    name: &str,
    subnet: Option<&str>,
) -> NetworkId {
    let config: Vec<Value> = subnet.iter().map(|subnet| json!({ "Subnet": subnet })).collect();
    let spec = json!({ "Name": name, "Driver": "overlay", "IPAM": { "Config": config } });
    match script.command(on, Command::CreateNetwork { spec }) {
        Ok(Reply::NetworkCreated { id, .. }) => id,
        other => panic!("unexpected reply to CreateNetwork: {other:?}"),
    }
}

pub(crate) fn on(mut spec: Value, networks: &[NetworkId]) -> Value {
    let targets = networks.iter().map(|id| json!({ "Target": id.to_string() }));
    spec["TaskTemplate"]["Networks"] = json!(targets.collect::<Vec<_>>());
    spec
}

fn published(mut spec: Value, port: u16) -> Value {
    spec["EndpointSpec"] = json!({ "Ports": [{ "TargetPort": 80, "PublishedPort": port }] });
    spec
}

fn wait_consistent(script: &mut Script, secs: u64) {
    script.wait_converged(secs);
    let reason = |script: &Script| script.run.check_networks();
    let took = script.run.run_until(Span::secs(secs), |run| run.check_networks().is_ok());
    assert!(took.is_some(), "at {}: {:?}", script.now(), reason(script));
}

#[test]
fn network_config_stays_correct_through_crashes_partitions_updates_and_restarts() {
    for seed in [4_101, 4_102, 4_103] {
        let mut script = Script::of(seed, 4);
        let back = network(&mut script, h(0), "back", None);
        let small = network(&mut script, h(1), "small", Some("10.77.5.0/24"));
        // The node that receives the next command may not know the other node's network yet.
        script.pass(3);
        let web = published(on(service("web", "sim/web", 8), &[back, small]), 8080);
        let web = script.create(h(2), web);
        script.create(h(3), on(service("db", "sim/web", 3), &[back]));
        wait_consistent(&mut script, 120);
        script.crash(h(1));
        script.pass(30);
        script.boot(h(1));
        script.kill_shoal(h(2));
        script.pass(5);
        script.start_shoal(h(2));
        wait_consistent(&mut script, 200);
        let partition = script.isolate(&[h(0)]);
        script.pass(40);
        script.heal_partition(partition);
        wait_consistent(&mut script, 200);
        script.update(h(3), web, force_update(1)).expect("changed");
        script.pass(60);
        wait_consistent(&mut script, 300);
        script.scale(h(0), web, 2).expect("scaled");
        script.remove(h(0), web).expect("removed");
        wait_consistent(&mut script, 100);
        script.done();
    }
}

#[test]
fn address_collisions_are_resolved_after_a_partition() {
    let mut collided = 0;
    for seed in [4_201, 4_202, 4_203] {
        let mut script = Script::of(seed, 4);
        // With so few blocks, some seeds make two hosts choose the same one.
        let small = network(&mut script, h(0), "small", Some("10.77.5.0/24"));
        script.pass(3);
        let partition = script.isolate(&[h(0), h(1)]);
        script.pass(20);
        script.create(h(0), on(service("left", "sim/web", 50), &[small]));
        script.create(h(2), on(service("right", "sim/web", 50), &[small]));
        script.pass(60);
        script.heal_partition(partition);
        script.run.pass(Span::ms(1));
        collided += script.run.shared_addresses().len();
        wait_consistent(&mut script, 200);
        script.done();
    }
    assert!(collided > 0, "no address collision occurred");
}

/// Hosts that join on opposite sides of a partition may choose the same first block, and thus the same gateway address.
/// One of them must then recreate the network.
#[test]
fn hosts_that_join_during_a_partition_end_up_with_distinct_blocks() {
    let mut collided = 0;
    for seed in 4_251..4_257 {
        let mut spec = RunSpec::plain(seed, 4);
        spec.absent.extend([h(2), h(3)]);
        let mut run = Run::new(&spec, real());
        run.pass(Span::secs(15));
        let mut script = Script { run };
        let small = network(&mut script, h(0), "small", Some("10.77.5.0/25"));
        script.pass(3);
        let partition = script.isolate(&[h(0), h(2)]);
        script.pass(20);
        (2..4).for_each(|host| script.boot(h(host)));
        script.pass(20);
        script.create(h(0), on(service("left", "sim/web", 4), &[small]));
        script.create(h(1), on(service("right", "sim/web", 4), &[small]));
        script.pass(40);
        let own = |script: &Script, host: usize| {
            let config = script.run.world.hosts[host].core().map(|core| core.network_config());
            config.and_then(|all| all.networks.get(&small).map(|one| one.gateway))
        };
        collided += usize::from(own(&script, 2).is_some() && own(&script, 2) == own(&script, 3));
        script.heal_partition(partition);
        wait_consistent(&mut script, 200);
        script.done();
    }
    assert!(collided > 0, "no address collision occurred");
}

/// Seed 2749344035: the other side of a partition removes a running service's network. A host that claims two of its
/// slots and waits for the network must still take over other replicas to rebalance.
#[test]
fn slots_waiting_for_a_network_do_not_block_rebalancing() {
    // The order in which a host considers services depends on their IDs.
    for seed in 4_291..4_301 {
        let mut script = Script::of(seed, 3);
        let back = network(&mut script, h(0), "back", None);
        for host in [0, 2] {
            script.availability(h(0), h(host), "pause");
        }
        let waiting = ["site", "shop"]
            .map(|name| script.create(h(0), on(service(name, "sim/web", 4), &[back])));
        let on_one = |script: &Script| waiting.iter().all(|id| script.counts(*id) == [0, 4, 0]);
        script.wait("all replicas on one host", 60, |script| on_one(script));
        // One side removes everything and the other updates the services later, so the services survive without their
        // network.
        let partition = script.isolate(&[h(2)]);
        script.pass(10);
        for id in waiting {
            script.remove(h(2), id).expect("accepted in isolation");
        }
        script.command(h(2), Command::RemoveNetwork { id: back }).expect("not in use");
        script.pass(5);
        for id in waiting {
            script.update(h(0), id, |spec| spec["Labels"] = json!({ "a": "b" })).expect("accepted");
        }
        script.heal_partition(partition);
        script.pass(30);
        let web = script.create(h(0), service("web", "sim/web", 6));
        script.wait("all on the active host", 60, |script| script.counts(web) == [0, 6, 0]);
        for host in [0, 2] {
            script.availability(h(0), h(host), "active");
        }
        script.wait("rebalancing", 300, |script| script.counts(web) == [2, 2, 2]);
        assert!(on_one(&script), "running replicas are untouched");
        script.done();
    }
}

/// Seed 931001005: all replicas of a service wait on one host for a removed network. They reserve capacity, so the host
/// reaches its share after taking over one replica of another service.
#[test]
fn slots_waiting_for_a_network_count_towards_the_host_share() {
    let mut script = Script::of(4_331, 2);
    let back = network(&mut script, h(0), "back", None);
    script.availability(h(0), h(1), "pause");
    // One side removes the network while the other attaches a service to it.
    let partition = script.isolate(&[h(1)]);
    script.pass(10);
    script.command(h(1), Command::RemoveNetwork { id: back }).expect("not in use");
    let shop = script.create(h(0), on(service("shop", "sim/web", 6), &[back]));
    script.wait("all replicas on one host", 60, |script| script.counts(shop) == [6, 0]);
    script.heal_partition(partition);
    script.pass(30);
    script.crash(h(0));
    script.pass(5);
    script.boot(h(0));
    script.pass(60);
    assert_eq!(script.counts(shop), [0, 0], "there is no network to start them on");
    script.availability(h(0), h(0), "pause");
    script.availability(h(0), h(1), "active");
    let web = script.create(h(0), service("web", "sim/web", 5));
    script.wait("all replicas on the other host", 60, |script| script.counts(web) == [0, 5]);
    script.availability(h(0), h(0), "active");
    script.wait("rebalancing", 300, |script| script.counts(web) == [1, 4]);
    script.pass(300);
    assert_eq!(script.counts(web), [1, 4]);
    assert_eq!(script.run.check_balanced(), Ok(()));
    script.done();
}

/// Three hosts own all blocks of a small network. The fourth cannot take over replicas on that network, and must take
/// over others instead of waiting.
#[test]
fn slots_waiting_for_an_address_do_not_block_rebalancing() {
    for seed in 4_321..4_327 {
        let mut script = Script::of(seed, 4);
        let small = network(&mut script, h(0), "small", Some("10.77.5.0/26"));
        script.availability(h(0), h(3), "pause");
        let full = ["site", "shop"]
            .map(|name| script.create(h(0), on(service(name, "sim/web", 6), &[small])));
        let all_served = |script: &Script| full.iter().all(|id| script.counts(*id) == [2, 2, 2, 0]);
        script.wait("three have all addresses", 60, |script| all_served(script));
        let web = script.create(h(0), service("web", "sim/web", 8));
        script.wait("web runs", 60, |script| script.ready(web) == 8);
        script.availability(h(0), h(3), "active");
        script.wait("rebalancing to the fourth host", 300, |script| {
            script.counts(web) == [2, 2, 2, 2]
        });
        assert!(all_served(&script), "running replicas are untouched");
        script.done();
    }
}

/// Seed 115849371: an image pull takes over a minute, so the start is retried. The service has unpublished its port
/// meanwhile, but the address must stay allocated because the engine completes the first request.
#[test]
fn retried_start_keeps_its_address() {
    for seed in 4_311..4_317 {
        let mut script = Script::of(seed, 2);
        let slow = script.create(h(0), published(service("slow", "sim/slow", 10), 8080));
        script.pass(2);
        script.update(h(0), slow, |spec| spec["EndpointSpec"] = json!({})).expect("accepted");
        script.pass(71);
        script.create(h(0), published(service("web", "sim/web", 12), 8081));
        script.pass(30);
        script.done();
    }
}

#[test]
fn port_and_network_conflicts_are_rejected() {
    let mut script = Script::of(4_301, 3);
    let back = network(&mut script, h(0), "back", None);
    script.create(h(0), published(on(service("web", "sim/web", 2), &[back]), 8080));
    let again = script.try_create(h(0), published(service("other", "sim/web", 1), 8080));
    let reason = again.expect_err("the port is in use").message;
    assert!(reason.contains("port '8080' is already in use by service 'web'"), "{reason}");
    let removed = script.command(h(0), Command::RemoveNetwork { id: back });
    let reason = removed.expect_err("the network is in use").message;
    assert!(reason.contains("network back is in use by service"), "{reason}");
    let spec = json!({ "Name": "back", "Driver": "overlay" });
    let named = script.command(h(0), Command::CreateNetwork { spec });
    assert!(named.expect_err("the name is in use").message.contains("already exists"));
    script.done();
}

#[test]
fn removed_networks_are_deleted_from_the_engines() {
    for seed in [4_351, 4_352, 4_353] {
        let mut script = Script::of(seed, 3);
        let back = network(&mut script, h(0), "back", None);
        script.pass(3);
        let web = script.create(h(0), on(service("web", "sim/web", 6), &[back]));
        wait_consistent(&mut script, 60);
        // The network is removed while its containers are still stopping, and no other service uses a network.
        script.remove(h(0), web).expect("removed");
        script.command(h(0), Command::RemoveNetwork { id: back }).expect("removed");
        script.wait("the engines' networks to be gone", 100, |script| {
            script.run.world.hosts.iter().all(|host| host.engine.networks().next().is_none())
        });
        // A network is removed while a host is down, so that host's engine still has it at boot.
        let front = network(&mut script, h(0), "front", None);
        script.pass(3);
        let web = script.create(h(0), on(service("web", "sim/web", 6), &[front]));
        wait_consistent(&mut script, 60);
        script.crash(h(2));
        script.pass(20);
        script.remove(h(0), web).expect("removed");
        script.command(h(0), Command::RemoveNetwork { id: front }).expect("removed");
        script.boot(h(2));
        script.wait("the rebooted host to delete the network", 200, |script| {
            script.run.world.hosts.iter().all(|host| host.engine.networks().next().is_none())
        });
        script.done();
    }
}

#[test]
fn task_without_an_address_block_is_pending_with_a_reason() {
    // Three blocks for hosts, and four hosts.
    let mut script = Script::of(4_401, 4);
    let tiny = network(&mut script, h(0), "tiny", Some("10.77.5.0/26"));
    let mut all = on(service("all", "sim/web", 1), &[tiny]);
    all["Mode"] = json!({ "Global": {} });
    let id = script.create(h(0), all);
    script.wait("three run and one waits", 60, |script| {
        let tasks = script.tasks(h(0));
        let waits = tasks.iter().filter(|task| {
            let reason = task.status.error.clone().unwrap_or_default().to_string();
            task.service == id && reason.contains("network tiny has no more addresses")
        });
        script.ready(id) == 3 && waits.count() == 1
    });
    script.remove(h(0), id).expect("removed");
    script.wait_converged(60);
    script.done();
}

#[test]
fn tasks_without_an_address_are_pending_with_a_reason() {
    let mut script = Script::of(4_402, 3);
    let tiny = network(&mut script, h(0), "tiny", Some("10.77.5.0/26"));
    let id = script.create(h(1), on(service("many", "sim/web", 60), &[tiny]));
    script.wait("each replica running or pending with a reason", 120, |script| {
        let running = script.ready(id);
        let all = script.tasks(h(2)).into_iter().filter(|task| task.service == id);
        let reason = all.filter_map(|task| Some(task.status.error?.to_string()));
        let full = reason.filter(|reason| {
            reason.contains(
                "has no more addresses for this node: all blocks of 10.77.5.0/26 are taken",
            )
        });
        running > 20 && running + full.count() == 60
    });
    script.remove(h(0), id).expect("removed");
    script.wait_converged(60);
    script.done();
}

#[test]
fn tiny_subnet_survives_an_update_and_a_crash() {
    let subnets = [("10.77.5.32/27", 6), ("10.77.5.16/28", 4), ("10.77.5.8/29", 1)];
    for (seed, (subnet, replicas)) in (4_411..4_423).zip(subnets.into_iter().cycle()) {
        let mut script = Script::of(seed, 3);
        let few = network(&mut script, h(0), "few", Some(subnet));
        let id = script.create(h(0), on(service("web", "sim/web", replicas), &[few]));
        script.wait_converged(120);
        script.update(h(0), id, force_update(1)).expect("accepted");
        script.pass(120);
        script.wait_converged(120);
        // A host that is down keeps its block, and a /29 has no second one.
        if replicas > 1 {
            script.run.world.power_off(h(2));
            script.wait("the others run all", 300, |script| {
                script.counts(id)[..2].iter().sum::<usize>() == replicas as usize
            });
        }
        script.done();
    }
}

/// Their addresses fill several facts.
#[test]
fn network_config_is_complete_with_many_replicas_and_networks() {
    let mut script = Script::of(4_431, 2);
    let all: Vec<NetworkId> =
        (0..100).map(|n| network(&mut script, h(0), &format!("n{n}"), None)).collect();
    let proxy = script.create(h(0), on(service("proxy", "sim/web", 22), &all));
    wait_consistent(&mut script, 120);
    let fewer = |spec: &mut Value| spec["Mode"]["Replicated"]["Replicas"] = json!(4);
    script.update(h(0), proxy, fewer).expect("accepted");
    wait_consistent(&mut script, 120);
    script.done();
}

/// The consistency check is able to fail.
#[test]
fn stale_network_config_is_detected() {
    let run = |mutation: Option<Mutation>| {
        let unmodified = mutation.is_none();
        let maker = mutation.map_or_else(real, mutated);
        let mut run = Run::new(&RunSpec::plain(4_501, 3), maker);
        run.pass(Span::secs(15));
        let web = published(service("web", "sim/web", 4), 8080);
        run.operators.create(&mut run.world, h(0), web);
        run.pass(Span::secs(60));
        // The mutant keeps its first config, computed before any task existed.
        assert_eq!(run.check_networks().is_ok(), unmodified);
        run.world.power_off(h(2));
        run.pass(Span::secs(60));
        run.check_networks()
    };
    assert_eq!(run(None), Ok(()));
    assert!(run(Some(Mutation::KeepsStaleNetworkConfig)).is_err());
}

/// Runs a service with a private port and more replicas than one block has addresses, until the cluster is idle.
fn with_networks(maker: CoreFactory) -> Vec<&'static str> {
    let mut run = Run::new(&RunSpec::plain(4_601, 3), maker);
    run.pass(Span::secs(15));
    let subnet = Some("10.77.0.0/24".to_owned());
    let create = OperatorAction::CreateNetwork { network: 1, subnet };
    assert!(run.operators.act(&mut run.world, 0, &create));
    run.pass(Span::secs(3));
    let draft = ServiceParams { networks: vec![1], port: Some(8_001), ..ServiceParams::web(90) };
    assert!(run.operators.act(&mut run.world, 1, &OperatorAction::Create { service: 1, draft }));
    run.pass(Span::secs(60));
    heal_and_check(run)
}

#[test]
fn checker_detects_network_mutants() {
    assert_eq!(with_networks(real()), NONE);
    for mutation in [
        Mutation::OmitsAddresses,
        Mutation::DropsAddressBlocks,
        Mutation::KeepsStaleNetworkConfig,
        Mutation::ExposesPrivatePorts,
    ] {
        let checks = with_networks(mutated(mutation));
        assert!(checks.contains(&"networks"), "{mutation:?}: {checks:?}");
    }
}

/// Deploys a project on two hosts, and adds a third. Returns the hosts that have its port open before and after a confirmation.
fn with_a_later_host(maker: CoreFactory) -> [[bool; 3]; 2] {
    let mut script =
        Script { run: Run::new(&RunSpec { spare: 1, ..RunSpec::plain(4_602, 3) }, maker) };
    script.pass(30);
    let mut spec = service("shop_web", "sim/web", 3);
    spec["Labels"] = json!({ STACK_LABEL: "shop", WATCH_LABEL: "true" });
    spec["EndpointSpec"] = json!({ "Ports": [{ "TargetPort": 80, "PublishedPort": 8_000 }] });
    let ports = SubmittedSpec::of(&spec).public_ports();
    script.create(h(0), spec);
    script.run.world.join(h(2));
    let open_hosts = |script: &mut Script| {
        script.pass(60);
        [0, 1, 2].map(|host| !script.run.core(h(host)).network_config().ingress[0].is_private())
    };
    let before = open_hosts(&mut script);
    let hosts = [script.id(h(2))].into();
    script
        .command(h(1), Command::ConfirmPorts { stack: "shop".into(), ports, hosts })
        .expect("it is stored");
    [before, open_hosts(&mut script)]
}

#[test]
fn a_later_host_opens_the_port_of_a_project_only_once_it_is_confirmed() {
    assert_eq!(with_a_later_host(real()), [[true, true, false], [true; 3]]);
    assert_eq!(with_a_later_host(mutated(Mutation::ExposesPrivatePorts))[0], [true; 3]);
}

#[test]
fn a_project_listens_on_the_network_of_a_later_host_only_once_that_is_confirmed() {
    let mut script =
        Script { run: Run::new(&RunSpec { spare: 1, ..RunSpec::plain(4_603, 3) }, real()) };
    script.pass(30);
    let mut spec = service("shop_dns", "sim/web", 1);
    spec["Mode"] = json!({ "Global": {} });
    spec["Labels"] = json!({ STACK_LABEL: "shop", WATCH_LABEL: "true" });
    spec["TaskTemplate"]["Networks"] = json!([{ "Target": "host" }]);
    let ports = SubmittedSpec::of(&spec).public_ports();
    let dns = script.create(h(0), spec.clone());
    (spec["Name"], spec["Mode"]) = (json!("shop_db"), json!({ "Replicated": { "Replicas": 1 } }));
    mount(&mut spec, 2);
    script.create(h(0), spec);
    script.pass(10);
    script.run.world.join(h(2));
    script.pass(120);
    assert!(!script.run.world.hosts[2].volumes.local.is_empty(), "a copy needs no confirmation");
    assert_eq!(script.counts(dns), [1, 1, 0]);
    assert!(script.run.core(h(0)).node().closed_ports()[0].ports.is_superset(&ports));

    let hosts = [script.id(h(2))].into();
    script.command(h(1), Command::ConfirmPorts { stack: "shop".into(), ports, hosts }).unwrap();
    script.wait("a task on each host", 60, |script| script.counts(dns) == [1, 1, 1]);
}

/// Creates networks on h0 while the routes of a restarted host and of a crashed one cover 10.0.0.0 to 10.223.255.255, and
/// then adds a route that overlaps one. Returns whether the ranges avoided the first routes, and the failed checks.
fn with_host_subnets(maker: CoreFactory) -> (bool, Vec<&'static str>) {
    let routes = |texts: &[&str]| {
        HostSubnets::new(texts.iter().map(|text| text.parse().expect("it is a subnet")), None)
    };
    let mut run = Run::new(&RunSpec::plain(4_701, 3), maker);
    run.pass(Span::secs(15));
    run.world.set_subnets(h(1), routes(&["10.0.0.0/9"]));
    run.world.set_subnets(h(2), routes(&["10.128.0.0/10", "10.192.0.0/11"]));
    run.operators.create(&mut run.world, h(0), service("web", "sim/web", 3));
    run.pass(Span::secs(20));
    run.crash(h(1));
    run.pass(Span::secs(20));
    run.boot(h(1));
    run.pass(Span::secs(60));
    run.crash(h(2));
    run.pass(Span::secs(20));
    for network in 1..=6 {
        let create = OperatorAction::CreateNetwork { network, subnet: None };
        assert!(run.operators.act(&mut run.world, 0, &create));
        run.pass(Span::secs(3));
    }
    let networks = run.world.hosts[0].core().expect("h0 runs").networks();
    let created = networks.iter().filter(|network| network.name != "ingress");
    let ranges: Vec<Subnet> = created.map(|network| network.subnet).collect();
    assert_eq!(ranges.len(), 6);
    run.world.set_subnets(h(1), HostSubnets::new([ranges[0]], None));
    run.boot(h(2));
    run.pass(Span::secs(60));
    (ranges.iter().all(|range| range.first.octets()[1] >= 224), heal_and_check(run))
}

#[test]
fn ranges_avoid_the_subnets_of_all_hosts_and_a_later_overlap_is_reported() {
    assert_eq!(with_host_subnets(real()), (true, Vec::new()));
    let (has_avoided, checks) = with_host_subnets(mutated(Mutation::DropsHostSubnets));
    assert!(!has_avoided && checks.contains(&"networks"), "{has_avoided}: {checks:?}");
}

#[test]
fn random_run_detects_network_mutants() {
    let run = |seed, mutation: Option<Mutation>| {
        let mut profile = Profile::only(Workload::Networks, 3, 60);
        profile.workloads.insert(Workload::Services);
        let schedule = Schedule::generate(seed, &profile);
        let maker = mutation.map_or_else(real, mutated);
        check_names(&schedule.run(false, maker).violations)
    };
    assert_eq!(run(5, None), NONE);
    for mutation in [Mutation::OmitsAddresses, Mutation::KeepsStaleNetworkConfig] {
        let checks = run(5, Some(mutation));
        assert!(checks.contains(&"networks"), "{mutation:?}: {checks:?}");
    }
    // Not every seed ends with a private port.
    assert!(
        (6..16).any(|seed| run(seed, Some(Mutation::ExposesPrivatePorts)).contains(&"networks"))
    );
}

fn subnet_of(script: &Script, name: &str) -> String {
    let networks =
        script.run.world.hosts[0].process.iter().flat_map(|process| process.core.networks());
    networks
        .filter(|network| network.name == name)
        .map(|network| network.subnet.to_string())
        .collect()
}

#[test]
fn subnet_overlap_moves_an_unused_ingress_network_or_reassigns_the_stack_subnet() {
    let mut script = Script::of(4_120, 3);
    let first = script.create(h(0), published(service("first", "sim/web", 3), 8080));
    wait_consistent(&mut script, 120);
    let create = |name: &str, subnet: &str, labels: Value| Command::CreateNetwork {
        spec: json!({ "Name": name, "Labels": labels, "IPAM": { "Config": [{ "Subnet": subnet }] } }),
    };
    assert!(script.command(h(0), create("hand", "10.255.3.0/24", Value::Null)).is_err());
    let mut of_stack = Vec::new();
    for (name, subnet) in
        [("used", "10.255.3.0/24"), ("small", "10.9.0.0/30"), ("all", "10.0.0.0/8")]
    {
        let labels = json!({ "com.docker.stack.namespace": "shop" });
        let reply = script.command(h(0), create(name, subnet, labels));
        let Ok(Reply::NetworkCreated { id, warnings }) = reply else { panic!("{reply:?}") };
        let expected =
            format!("it uses the subnet {} instead of {subnet}", subnet_of(&script, name));
        assert!(warnings.len() == 1 && warnings[0].starts_with(&expected), "{warnings:?}");
        of_stack.push(id);
    }
    assert_eq!(subnet_of(&script, "ingress"), "10.252.0.0/14");

    // The service's containers still exist when the ingress network moves.
    script.remove(h(0), first).expect("removed");
    of_stack.push(network(&mut script, h(0), "back", Some("10.255.3.0/24")));
    script.create(h(0), published(on(service("web", "sim/web", 3), &of_stack), 8080));
    wait_consistent(&mut script, 120);
    assert_eq!(subnet_of(&script, "back"), "10.255.3.0/24");
    assert!(!subnet_of(&script, "ingress").starts_with("10.252."));
    script.done();
}

#[test]
fn ingress_network_is_recreated_if_a_partition_gave_it_two_subnets() {
    let mut script = Script::of(4_121, 3);
    let partition = script.isolate(&[h(0)]);
    script.pass(40);
    // This moves the ingress network on one side, and the first port on the other side widens it.
    network(&mut script, h(1), "back", Some("10.255.3.0/24"));
    script.create(h(0), published(service("web", "sim/web", 2), 8080));
    script.pass(20);
    script.create(h(1), published(service("api", "sim/web", 2), 8081));
    script.pass(20);
    script.heal_partition(partition);
    script.pass(30);
    wait_consistent(&mut script, 200);
    script.done();
}
