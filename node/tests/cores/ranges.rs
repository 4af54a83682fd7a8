//! Automatically chosen subnets do not shadow a name server.

use std::net::Ipv4Addr;

use membership::record::Kind;
use node::io::CommandId;
use node::io::command::Command;
use node::io::network::config::Subnet;
use node::{Effect, Input, Settings};
use serde_json::{Value, json};

use crate::harness::{core, now, records};

/// Returns the subnet in the network record that a command writes on a host with these name servers.
fn range_after(command: Command, name_servers: Vec<Ipv4Addr>) -> Option<Subnet> {
    let (mut node, _) = core(0, 1, records(1, 0), &Settings { name_servers, ..Settings::lan() }, 0);
    let effects = node.handle(now(1), Input::Command { id: CommandId(1), command });
    let written = effects.into_iter().find_map(|effect| match effect {
        Effect::Persist { records, .. } => Some(records),
        _ => None,
    });
    let network = written
        .expect("the command is accepted")
        .into_iter()
        .find(|it| it.key.kind == Kind::Network)?;
    let body: Value = serde_json::from_slice(&network.body?).ok()?;
    body["subnet"].as_str()?.parse().ok()
}

#[test]
fn the_ingress_network_moves_away_from_a_name_server_at_its_first_use() {
    let publish = || {
        let task = json!({ "ContainerSpec": { "Image": "x" } });
        let ports = json!({ "Ports": [{ "TargetPort": 80, "PublishedPort": 8080 }] });
        let spec = json!({ "Name": "site", "TaskTemplate": task, "EndpointSpec": ports });
        Command::CreateService { spec, auth: None }
    };
    assert_eq!(range_after(publish(), vec![Ipv4Addr::new(192, 168, 1, 1)]), None);
    let server = Ipv4Addr::new(10, 255, 3, 53);
    let moved = range_after(publish(), vec![server]).expect("the ingress network moves");
    assert!(!moved.contains(server), "{moved}");
}

#[test]
fn a_new_network_avoids_name_servers() {
    let create = || Command::CreateNetwork { spec: json!({ "Name": "back" }) };
    let usual = range_after(create(), Vec::new()).expect("the network has a subnet");
    let other = range_after(create(), vec![usual.first]).expect("the network has a subnet");
    assert_ne!(other, usual);
}
