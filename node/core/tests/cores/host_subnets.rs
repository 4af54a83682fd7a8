//! New networks suit the members' routes and links, and the status names those that contain a route.

use membership::fact::FactKey;
use membership::member::Profile;
use membership::record::{Kind, Record};
use serde_json::{Value, json};
use shoal_core::{Effect, Input, Settings};
use shoal_model::io::CommandId;
use shoal_model::io::command::Command;
use shoal_model::io::network::config::Subnet;
use shoal_model::io::network::subnets::HostSubnets;
use shoal_model::io::problem::texts;
use shoal_model::io::runtime::RuntimeEvent;

use crate::harness::{core, fact, now, profile, record, records};
use crate::host::Host;

fn subnet(text: &str) -> Subnet {
    text.parse().expect("it is a subnet")
}

fn report(routes: &[&str], mtu: u32) -> HostSubnets {
    HostSubnets::new(routes.iter().copied().map(subnet), Some(mtu))
}

fn own(routes: &[&str], mtu: u32) -> Input {
    Input::Runtime(RuntimeEvent::Subnets(report(routes, mtu)))
}

fn of_peer(seq: u64, routes: &[&str], mtu: u32) -> Input {
    Input::Fact(fact(seq, FactKey::Subnets, &report(routes, mtu)))
}

fn create(options: &Value) -> Command {
    Command::CreateNetwork { spec: json!({ "Name": "back", "Options": options }) }
}

fn publish() -> Command {
    let task = json!({ "ContainerSpec": { "Image": "x" } });
    let ports = json!({ "Ports": [{ "TargetPort": 80, "PublishedPort": 8080 }] });
    let spec = json!({ "Name": "site", "TaskTemplate": task, "EndpointSpec": ports });
    Command::CreateService { spec, auth: None }
}

/// Returns the body of the network record that a command writes on one of two members, or null if it writes none.
fn written(mut inputs: Vec<Input>, command: Command) -> Value {
    let (mut node, _) = core(0, 1, records(2, 0), &Settings::lan(), 0);
    inputs.push(Input::Command { id: CommandId(1), command });
    let records = node.handle_all(now(1), inputs).into_iter().find_map(|effect| match effect {
        Effect::Persist { records, .. } => Some(records),
        _ => None,
    });
    let mut records = records.expect("the command is accepted").into_iter();
    let network = records.find(|record| record.key.kind == Kind::Network);
    let body = network.and_then(|record| record.body);
    body.map_or(Value::Null, |body| serde_json::from_slice(&body).expect("the body is JSON"))
}

fn range_of(body: &Value) -> Subnet {
    subnet(body["subnet"].as_str().expect("the network has a subnet"))
}

fn stored_network(id: u128, spec: &Value, range: &str) -> Record {
    let body =
        json!({ "v": 1, "created_ms": 1, "created_counter": 0, "spec": spec, "subnet": range });
    record(Kind::Network, id, &body)
}

/// These routes leave only 10.248.0.0/14 of the default pool.
const NEARLY_ALL: [&str; 6] = [
    "10.0.0.0/9",
    "10.128.0.0/10",
    "10.192.0.0/11",
    "10.224.0.0/12",
    "10.240.0.0/13",
    "10.252.0.0/14",
];

#[test]
fn new_ranges_avoid_the_routes_of_all_members_and_else_overlap_the_widest() {
    let free = subnet("10.248.0.0/14");
    for vpn in ["0.0.0.0/1", "10.0.0.0/8"] {
        let routes = || {
            vec![
                own(&NEARLY_ALL[..3], 1500),
                of_peer(1, &[&NEARLY_ALL[3..], &[vpn]].concat(), 1500),
            ]
        };
        let range = range_of(&written(routes(), create(&json!({}))));
        assert!(free.contains(range.first), "{range} with {vpn}");
        assert_eq!(range_of(&written(routes(), publish())), free, "{vpn}");
    }
}

#[test]
fn the_ingress_network_is_widened_only_into_addresses_that_are_as_free() {
    let ingress = |route: &str| written(vec![of_peer(1, &[route], 1500)], publish());
    assert_eq!(ingress("10.253.7.0/24"), Value::Null);
    assert_eq!(ingress("10.0.0.0/8")["subnet"], "10.252.0.0/14");
}

#[test]
fn a_route_for_the_whole_pool_draws_one_warning_unless_the_operator_chose_the_range() {
    let mut host =
        Host::new(&json!({ "Name": "web", "TaskTemplate": { "ContainerSpec": { "Image": "x" } } }));
    host.feed(own(&["10.0.0.0/8"], 1500));
    let spec = json!({ "Name": "chosen", "IPAM": { "Config": [{ "Subnet": "10.77.0.0/16" }] } });
    host.command(Command::CreateNetwork { spec });
    assert!(host.warnings.is_empty(), "{:?}", host.warnings);
    host.command(create(&json!({})));
    let reply = host.warnings.join("\n");
    assert!(reply.contains("overlaps 10.0.0.0/8, a subnet or route of host-0"), "{reply}");
}

#[test]
fn the_status_names_a_route_within_a_network_but_no_wider_route_or_small_link() {
    let spec = json!({ "Name": "back", "Options": { "encrypted": "" } });
    let plain = stored_network(8, &json!({ "Name": "plain" }), "10.78.0.0/16");
    let stored = [records(2, 0), vec![stored_network(7, &spec, "10.77.0.0/16"), plain]].concat();
    let (mut node, _) = core(0, 1, stored, &Settings::lan(), 0);
    let mut status_after = |input| {
        node.handle(now(1), input);
        texts(&node.active_warnings()).join("\n")
    };
    for (seq, route) in [(1, "10.77.3.0/24"), (2, "10.77.0.0/16")] {
        let status = status_after(of_peer(seq, &["10.0.0.0/8", route], 1500));
        let expected =
            format!("{route}, a subnet or route of host-1, overlaps network back (10.77.0.0/16):");
        assert!(status.contains(&expected) && !status.contains("network plain"), "{status}");
    }
    // A provider's private network must not make `status --check` fail after an upgrade.
    let status = status_after(of_peer(3, &["10.0.0.0/8", "10.64.0.0/10"], 1450));
    assert!(!status.contains("network back"), "{status}");
}

#[test]
fn an_encrypted_network_stores_the_mtu_that_fits_the_smallest_link() {
    let encrypted = || create(&json!({ "encrypted": "" }));
    let links = |mtu| vec![own(&[], 9000), of_peer(2, &[], mtu)];
    assert_eq!(written(links(1450), encrypted())["mtu"], 1280);
    assert_eq!(written(links(1500), encrypted())["mtu"], Value::Null);
    assert_eq!(written(links(1450), create(&json!({})))["mtu"], Value::Null);

    let public = Profile { addr: ([203, 0, 113, 1], 7946).into(), ..profile(1) };
    let mut inputs = links(1450);
    inputs.push(Input::Fact(fact(1, FactKey::Profile, &public)));
    assert_eq!(written(inputs, publish())["mtu"], 1280);
}

#[test]
fn the_subnets_are_published() {
    let disk = records(2, 0).into_iter().map(|record| (record.key, record)).collect();
    let mut host = Host::boot(0, disk, Default::default(), 0, 1);
    let mut publishes = |input| {
        let effects = host.node.handle_all(now(host.at), [input, Input::Tick]);
        effects
            .iter()
            .any(|effect| matches!(effect, Effect::Publish(sent) if sent.key == FactKey::Subnets))
    };
    assert!(publishes(own(&["10.5.0.0/16"], 1500)));
}
