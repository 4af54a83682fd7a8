//! Networks of the cluster under faults: addresses stay apart, and every host is told of what runs.

use membership::id::NetworkId;
use node::io::command::{Command, Reply};
use serde_json::{Value, json};
use simulations::cores;
use simulations::links::HostIx;
use simulations::mutants::{Mutation, mutant};
use simulations::operators::{Act, Draft, service};
use simulations::run::{Outcome, Run, RunSpec};
use simulations::schedule::Schedule;
use simulations::script::{Script, h};
use simulations::time::Span;
use simulations::world::Maker;

fn network(script: &mut Script, on: HostIx, name: &str, subnet: Option<&str>) -> NetworkId {
    let config: Vec<Value> = subnet.iter().map(|subnet| json!({ "Subnet": subnet })).collect();
    let spec = json!({ "Name": name, "Driver": "overlay", "IPAM": { "Config": config } });
    match script.command(on, Command::CreateNetwork { spec }) {
        Ok(Reply::NetworkCreated { id, .. }) => id,
        other => panic!("the network was answered {other:?}"),
    }
}

fn on(mut spec: Value, networks: &[NetworkId]) -> Value {
    let targets = networks.iter().map(|id| json!({ "Target": id.to_string() }));
    spec["TaskTemplate"]["Networks"] = json!(targets.collect::<Vec<_>>());
    spec
}

fn published(mut spec: Value, port: u16) -> Value {
    spec["EndpointSpec"] = json!({ "Ports": [{ "TargetPort": 80, "PublishedPort": port }] });
    spec
}

fn wait_true(script: &mut Script, secs: u64) {
    script.wait_whole(secs);
    let why = |script: &Script| script.run.networks_are_true();
    let took = script.run.until_true(Span::secs(secs), |run| run.networks_are_true().is_ok());
    assert!(took.is_some(), "at {}: {:?}", script.now(), why(script));
}

#[test]
fn every_host_is_told_of_what_runs_through_crashes_cuts_updates_and_restarts() {
    for seed in [4_101, 4_102, 4_103] {
        let mut script = Script::of(seed, 4);
        let back = network(&mut script, h(0), "back", None);
        let small = network(&mut script, h(1), "small", Some("10.77.5.0/24"));
        // The node that is asked may not have heard of the other's network yet.
        script.pass(3);
        let web = published(on(service("web", "sim/web", 8), &[back, small]), 8080);
        let web = script.create(h(2), web);
        script.create(h(3), on(service("db", "sim/web", 3), &[back]));
        wait_true(&mut script, 120);
        script.crash(h(1));
        script.pass(30);
        script.boot(h(1));
        script.kill_shoal(h(2));
        script.pass(5);
        script.start_shoal(h(2));
        wait_true(&mut script, 200);
        let cut = script.cut_off(&[h(0)]);
        script.pass(40);
        script.mend(cut);
        wait_true(&mut script, 200);
        let changed = script.update(h(3), web, |spec| {
            spec["TaskTemplate"]["ForceUpdate"] = json!(1);
        });
        assert!(changed.is_ok(), "{changed:?}");
        script.pass(60);
        wait_true(&mut script, 300);
        script.scale(h(0), web, 2).expect("it is scaled");
        script.remove(h(0), web).expect("it is removed");
        wait_true(&mut script, 100);
        script.done();
    }
}

#[test]
fn both_sides_of_a_cut_use_a_network_and_their_addresses_stay_apart() {
    let mut collided = 0;
    for seed in [4_201, 4_202, 4_203] {
        let mut script = Script::of(seed, 4);
        // So few blocks that some bring two hosts to the same.
        let small = network(&mut script, h(0), "small", Some("10.77.5.0/24"));
        script.pass(3);
        let cut = script.cut_off(&[h(0), h(1)]);
        script.pass(20);
        script.create(h(0), on(service("left", "sim/web", 50), &[small]));
        script.create(h(2), on(service("right", "sim/web", 50), &[small]));
        script.pass(60);
        script.mend(cut);
        script.run.pass(Span::ms(1));
        collided += script.run.shared_addresses().len();
        wait_true(&mut script, 200);
        script.done();
    }
    assert!(collided > 0, "nothing was to be mended");
}

/// Hosts that join while they cannot hear of each other may take the same first block, and with it the same address
/// of their own: one of them has to make the network anew.
#[test]
fn hosts_that_joined_on_both_sides_of_a_cut_end_up_with_blocks_of_their_own() {
    let mut collided = 0;
    for seed in 4_251..4_257 {
        let mut spec = RunSpec::plain(seed, 4);
        spec.absent.extend([h(2), h(3)]);
        let mut run = Run::new(&spec, cores::real(cores::settings()));
        run.pass(Span::secs(15));
        let mut script = Script { run };
        let small = network(&mut script, h(0), "small", Some("10.77.5.0/25"));
        script.pass(3);
        let cut = script.cut_off(&[h(0), h(2)]);
        script.pass(20);
        (2..4).for_each(|host| script.boot(h(host)));
        script.pass(20);
        script.create(h(0), on(service("left", "sim/web", 4), &[small]));
        script.create(h(1), on(service("right", "sim/web", 4), &[small]));
        script.pass(40);
        let own = |script: &Script, host: usize| {
            let process = script.run.world.hosts[host].process.as_ref();
            let picture = process.map(|process| process.core.network_picture());
            picture.and_then(|all| all.networks.get(&small).map(|one| one.gateway))
        };
        collided += usize::from(own(&script, 2).is_some() && own(&script, 2) == own(&script, 3));
        script.mend(cut);
        wait_true(&mut script, 200);
        script.done();
    }
    assert!(collided > 0, "nothing was to be mended");
}

/// Seed 2749344035: a service had come to a host while the other side of a cut removed the network that it is on. The next
/// host claimed two of its slots, waited for the network, and took over nothing else to even load out.
#[test]
fn what_waits_for_a_network_does_not_keep_its_host_from_evening_out() {
    // Which of the services a host comes to first goes by their ids.
    for seed in 4_291..4_301 {
        let mut script = Script::of(seed, 3);
        let back = network(&mut script, h(0), "back", None);
        for host in [0, 2] {
            script.availability(h(0), h(host), "pause");
        }
        let waiting = ["site", "shop"]
            .map(|name| script.create(h(0), on(service(name, "sim/web", 4), &[back])));
        let on_one = |script: &Script| waiting.iter().all(|id| script.counts(*id) == [0, 4, 0]);
        script.wait("all on one", 60, |script| on_one(script));
        // The one side removes all, the other one changes the services later: they stay, and their network is gone.
        let cut = script.cut_off(&[h(2)]);
        script.pass(10);
        for id in waiting {
            script.remove(h(2), id).expect("nobody else is there");
        }
        script.command(h(2), Command::RemoveNetwork { id: back }).expect("not in use");
        script.pass(5);
        for id in waiting {
            script.update(h(0), id, |spec| spec["Labels"] = json!({ "a": "b" })).expect("taken");
        }
        script.mend(cut);
        script.pass(30);
        let web = script.create(h(0), service("web", "sim/web", 6));
        script.wait("all on the only one", 60, |script| script.counts(web) == [0, 6, 0]);
        for host in [0, 2] {
            script.availability(h(0), h(host), "active");
        }
        script.wait("the others take what they can", 300, |script| script.counts(web) == [2, 2, 2]);
        assert!(on_one(&script), "what runs goes on");
        script.done();
    }
}

/// Seed 931001005: all replicas of a service wait on one host for a network that is gone. They are kept room for, so that
/// the host takes over one of another service and then has its share.
#[test]
fn who_holds_much_that_waits_for_a_network_has_its_share() {
    let mut script = Script::of(4_331, 2);
    let back = network(&mut script, h(0), "back", None);
    script.availability(h(0), h(1), "pause");
    // The one side removes the network while the other one puts a service on it.
    let cut = script.cut_off(&[h(1)]);
    script.pass(10);
    script.command(h(1), Command::RemoveNetwork { id: back }).expect("not in use");
    let shop = script.create(h(0), on(service("shop", "sim/web", 6), &[back]));
    script.wait("all on one", 60, |script| script.counts(shop) == [6, 0]);
    script.mend(cut);
    script.pass(30);
    script.crash(h(0));
    script.pass(5);
    script.boot(h(0));
    script.pass(60);
    assert_eq!(script.counts(shop), [0, 0], "there is no network to start them on");
    script.availability(h(0), h(0), "pause");
    script.availability(h(0), h(1), "active");
    let web = script.create(h(0), service("web", "sim/web", 5));
    script.wait("all on the other", 60, |script| script.counts(web) == [0, 5]);
    script.availability(h(0), h(0), "active");
    script.wait("it takes over what it can", 300, |script| script.counts(web) == [1, 4]);
    script.pass(300);
    assert_eq!(script.counts(web), [1, 4]);
    assert_eq!(script.run.even(), Ok(()));
    script.done();
}

/// Three hosts have all blocks of a small network. The fourth cannot take over what is on that, and does not wait for it
/// instead of taking over what it can.
#[test]
fn what_waits_for_an_address_does_not_keep_its_host_from_evening_out() {
    for seed in 4_321..4_327 {
        let mut script = Script::of(seed, 4);
        let small = network(&mut script, h(0), "small", Some("10.77.5.0/26"));
        script.availability(h(0), h(3), "pause");
        let full = ["site", "shop"]
            .map(|name| script.create(h(0), on(service(name, "sim/web", 6), &[small])));
        let all_served = |script: &Script| full.iter().all(|id| script.counts(*id) == [2, 2, 2, 0]);
        script.wait("three have all addresses", 60, |script| all_served(script));
        let web = script.create(h(0), service("web", "sim/web", 8));
        script.wait("web runs", 60, |script| script.counts(web).iter().sum::<usize>() == 8);
        script.availability(h(0), h(3), "active");
        script
            .wait("the fourth takes what it can", 300, |script| script.counts(web) == [2, 2, 2, 2]);
        assert!(all_served(&script), "what runs goes on");
        script.done();
    }
}

/// Seed 115849371: an engine took more than a minute to fetch an image, and the start was ordered again. The service had
/// ceased to publish its port since, so that the second order had no address any more; the engine carried out the first.
#[test]
fn a_start_that_is_ordered_again_keeps_its_address() {
    for seed in 4_311..4_317 {
        let mut script = Script::of(seed, 2);
        let slow = script.create(h(0), published(service("slow", "sim/slow", 10), 8080));
        script.pass(2);
        script.update(h(0), slow, |spec| spec["EndpointSpec"] = json!({})).expect("taken");
        script.pass(71);
        script.create(h(0), published(service("web", "sim/web", 12), 8081));
        script.pass(30);
        script.done();
    }
}

#[test]
fn a_port_and_a_network_are_given_once() {
    let mut script = Script::of(4_301, 3);
    let back = network(&mut script, h(0), "back", None);
    script.create(h(0), published(on(service("web", "sim/web", 2), &[back]), 8080));
    let again = script.try_create(h(0), published(service("other", "sim/web", 1), 8080));
    let why = again.expect_err("the port was given twice").message;
    assert!(why.contains("port '8080' is already in use by service 'web'"), "{why}");
    let removed = script.command(h(0), Command::RemoveNetwork { id: back });
    let why = removed.expect_err("it was removed").message;
    assert!(why.contains("network back is in use by service"), "{why}");
    let spec = json!({ "Name": "back", "Driver": "overlay" });
    let named = script.command(h(0), Command::CreateNetwork { spec });
    assert!(named.expect_err("a second one").message.contains("already exists"));
    script.done();
}

#[test]
fn networks_that_are_removed_with_their_services_leave_nothing_in_the_engines() {
    for seed in [4_351, 4_352, 4_353] {
        let mut script = Script::of(seed, 3);
        let back = network(&mut script, h(0), "back", None);
        script.pass(3);
        let web = script.create(h(0), on(service("web", "sim/web", 6), &[back]));
        wait_true(&mut script, 60);
        // Its containers are still being stopped when the network is removed, and nothing else is on one.
        script.remove(h(0), web).expect("it is removed");
        let removed = script.command(h(0), Command::RemoveNetwork { id: back });
        assert!(removed.is_ok(), "{removed:?}");
        script.wait("the engines' networks to be gone", 100, |script| {
            script.run.world.hosts.iter().all(|host| host.engine.networks().next().is_none())
        });
        // Made while a host was away, and removed before it was back: its engine still has it.
        let front = network(&mut script, h(0), "front", None);
        script.pass(3);
        let web = script.create(h(0), on(service("web", "sim/web", 6), &[front]));
        wait_true(&mut script, 60);
        script.crash(h(2));
        script.pass(20);
        script.remove(h(0), web).expect("it is removed");
        let removed = script.command(h(0), Command::RemoveNetwork { id: front });
        assert!(removed.is_ok(), "{removed:?}");
        script.boot(h(2));
        script.wait("the network of the host that was away to be gone", 200, |script| {
            script.run.world.hosts.iter().all(|host| host.engine.networks().next().is_none())
        });
        script.done();
    }
}

#[test]
fn what_no_block_is_left_for_waits_and_says_why() {
    // Three blocks for hosts, and four hosts.
    let mut script = Script::of(4_401, 4);
    let tiny = network(&mut script, h(0), "tiny", Some("10.77.5.0/26"));
    let mut all = on(service("all", "sim/web", 1), &[tiny]);
    all["Mode"] = json!({ "Global": {} });
    let id = script.create(h(0), all);
    script.wait("three run and one waits", 60, |script| {
        let tasks = script.tasks(h(0));
        let waits = tasks.iter().filter(|task| {
            let why = task.status.error.as_deref().unwrap_or_default();
            task.service == id && why.contains("network tiny has no more addresses")
        });
        script.counts(id).iter().sum::<usize>() == 3 && waits.count() == 1
    });
    script.remove(h(0), id).expect("it is removed");
    script.wait_whole(60);
    script.done();
}

#[test]
fn what_the_blocks_have_no_address_for_waits_and_says_why() {
    let mut script = Script::of(4_402, 3);
    let tiny = network(&mut script, h(0), "tiny", Some("10.77.5.0/26"));
    let id = script.create(h(1), on(service("many", "sim/web", 60), &[tiny]));
    script.wait("some run, and the rest says why not", 120, |script| {
        let running = script.counts(id).iter().sum::<usize>();
        let all = script.tasks(h(2)).into_iter().filter(|task| task.service == id);
        let why = all.filter_map(|task| task.status.error);
        let full = why.filter(|why| {
            why.contains(
                "has no more addresses for this node: all blocks of 10.77.5.0/26 are taken",
            )
        });
        running > 20 && running + full.count() == 60
    });
    script.remove(h(0), id).expect("it is removed");
    script.wait_whole(60);
    script.done();
}

#[test]
fn a_subnet_of_a_few_addresses_carries_its_replicas_through_an_update_and_a_crash() {
    let subnets = [("10.77.5.32/27", 6), ("10.77.5.16/28", 4), ("10.77.5.8/29", 1)];
    for (seed, (subnet, replicas)) in (4_411..4_423).zip(subnets.into_iter().cycle()) {
        let mut script = Script::of(seed, 3);
        let few = network(&mut script, h(0), "few", Some(subnet));
        let id = script.create(h(0), on(service("web", "sim/web", replicas), &[few]));
        script.wait_whole(120);
        let renewed = |spec: &mut Value| spec["TaskTemplate"]["ForceUpdate"] = json!(1);
        script.update(h(0), id, renewed).expect("taken");
        script.pass(120);
        script.wait_whole(120);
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
fn every_host_is_told_of_many_replicas_on_many_networks() {
    let mut script = Script::of(4_431, 2);
    let all: Vec<NetworkId> =
        (0..100).map(|n| network(&mut script, h(0), &format!("n{n}"), None)).collect();
    let proxy = script.create(h(0), on(service("proxy", "sim/web", 22), &all));
    wait_true(&mut script, 120);
    let fewer = |spec: &mut Value| spec["Mode"]["Replicated"]["Replicas"] = json!(4);
    script.update(h(0), proxy, fewer).expect("taken");
    wait_true(&mut script, 120);
    script.done();
}

/// The comparison can fail.
#[test]
fn a_host_that_is_told_an_old_picture_is_found_out() {
    let run = |how: Option<Mutation>| {
        let sound = how.is_none();
        let maker = match how {
            Some(how) => mutant(how, cores::settings()),
            None => cores::real(cores::settings()),
        };
        let mut run = Run::new(&RunSpec::plain(4_501, 3), maker);
        run.pass(Span::secs(15));
        let web = published(service("web", "sim/web", 4), 8080);
        run.operators.create(&mut run.world, h(0), web);
        run.pass(Span::secs(60));
        // A broken one keeps the first that it drew, from before there was anything to tell.
        assert_eq!(run.networks_are_true().is_ok(), sound);
        run.world.power_off(h(2));
        run.pass(Span::secs(60));
        run.networks_are_true()
    };
    assert_eq!(run(None), Ok(()));
    assert!(run(Some(Mutation::KeepsItsPicture)).is_err());
}

/// A service with more replicas than a block has addresses, which is reached at a port, and rest.
fn with_networks(maker: Maker) -> Vec<&'static str> {
    let mut run = Run::new(&RunSpec::plain(4_601, 3), maker);
    run.pass(Span::secs(15));
    let subnet = Some("10.77.0.0/24".to_owned());
    let create = Act::CreateNetwork { network: 1, subnet };
    assert!(run.operators.act(&mut run.world, 0, &create));
    run.pass(Span::secs(3));
    let draft = Draft { networks: vec![1], port: Some(8_000), ..Draft::web(90) };
    assert!(run.operators.act(&mut run.world, 1, &Act::Create { service: 1, draft }));
    run.pass(Span::secs(60));
    run.heal();
    run.demand_liveness();
    found(run.finish())
}

fn found(outcome: Outcome) -> Vec<&'static str> {
    let mut checks: Vec<&'static str> =
        outcome.violations.into_iter().map(|violation| violation.check).collect();
    checks.sort();
    checks.dedup();
    checks
}

#[test]
fn one_that_overlooks_networks_or_what_others_have_of_them_is_seen() {
    assert_eq!(with_networks(cores::real(cores::settings())), Vec::<&str>::new());
    for how in [Mutation::OverlooksNetworks, Mutation::DeafToBlocks, Mutation::KeepsItsPicture] {
        let checks = with_networks(mutant(how, cores::settings()));
        assert!(checks.contains(&"networks"), "{how:?}: {checks:?}");
    }
}

/// In random runs, too.
#[test]
fn a_random_run_sees_them_as_well() {
    let run = |how: Option<Mutation>| {
        let schedule = Schedule::draw_for(5, Some(60));
        let settings = cores::settings();
        let maker =
            how.map_or_else(|| cores::real(settings.clone()), |how| mutant(how, settings.clone()));
        found(schedule.run(false, maker))
    };
    assert_eq!(run(None), Vec::<&str>::new());
    for how in [Mutation::OverlooksNetworks, Mutation::KeepsItsPicture] {
        let checks = run(Some(how));
        assert!(checks.contains(&"networks"), "{how:?}: {checks:?}");
    }
}

fn range_of(script: &Script, name: &str) -> String {
    let networks = script.run.world.hosts[0].process.iter().flat_map(|it| it.core.networks());
    networks.filter(|it| it.name == name).map(|it| it.subnet.to_string()).collect()
}

#[test]
fn the_ingress_network_makes_way_while_it_is_unused_and_a_stack_gets_another_range_else() {
    let mut script = Script::of(4_120, 3);
    let first = script.create(h(0), published(service("first", "sim/web", 3), 8080));
    wait_true(&mut script, 120);
    let asking = |name: &str, subnet: &str, labels: Value| Command::CreateNetwork {
        spec: json!({ "Name": name, "Labels": labels, "IPAM": { "Config": [{ "Subnet": subnet }] } }),
    };
    assert!(script.command(h(0), asking("hand", "10.255.3.0/24", Value::Null)).is_err());
    let mut of_stack = Vec::new();
    for (name, subnet) in
        [("used", "10.255.3.0/24"), ("small", "10.9.0.0/30"), ("all", "10.0.0.0/8")]
    {
        let labels = json!({ "com.docker.stack.namespace": "shop" });
        let reply = script.command(h(0), asking(name, subnet, labels));
        let Ok(Reply::NetworkCreated { id, warnings }) = reply else { panic!("{reply:?}") };
        let said = format!("it has the range {} in place of {subnet}", range_of(&script, name));
        assert!(warnings.len() == 1 && warnings[0].starts_with(&said), "{warnings:?}");
        of_stack.push(id);
    }
    assert_eq!(range_of(&script, "ingress"), "10.255.0.0/16");

    // Its containers are still there when the ingress network moves.
    script.remove(h(0), first).expect("it is removed");
    of_stack.push(network(&mut script, h(0), "back", Some("10.255.3.0/24")));
    script.create(h(0), published(on(service("web", "sim/web", 3), &of_stack), 8080));
    wait_true(&mut script, 120);
    assert_eq!(range_of(&script, "back"), "10.255.3.0/24");
    assert!(!range_of(&script, "ingress").starts_with("10.255."));
    script.done();
}
