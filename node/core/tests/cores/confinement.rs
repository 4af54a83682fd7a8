//! Which namespaces and tasks are confined, and the warnings about those that are not.

use membership::record::Kind;
use serde_json::json;
use shoal_model::access::AccessChange;
use shoal_model::access::namespace::Namespace;
use shoal_model::io::command::Command;
use shoal_model::io::floating::AddressChange;
use shoal_model::io::problem::texts;
use shoal_model::spec::floating::Address;

use crate::harness::{now, record};
use crate::host::Host;
use crate::start_requests::second_start;

fn add(name: &str, allow: &[&str]) -> Command {
    let allow = allow.iter().map(|text| text.parse().expect("an allowance")).collect();
    Command::Access(AccessChange::AddNamespace { name: name.into(), allow })
}

#[test]
fn only_a_task_of_a_namespace_leaves_the_default_bridge() {
    let mut template = json!({ "ContainerSpec": { "Image": "x" } });
    let (of_team, of_admin) = (second_start("shop_web", &template), second_start("web", &template));
    assert_eq!(of_team.confined_in.as_deref(), Some("shop"));
    assert_eq!(of_team.local_networks[0].name, "shoal-namespace-shop");
    assert!(of_admin.confined_in.is_none() && of_admin.local_networks.is_empty());
    template["Networks"] = json!([{ "Target": "none" }]);
    assert!(second_start("shop_web", &template).local_networks.is_empty());
}

#[test]
fn a_namespace_of_an_earlier_version_is_unconfined_until_an_admin_confines_it() {
    let template = json!({ "ContainerSpec": { "Image": "x" } });
    let mut host = Host::new(&json!({ "Name": "shop_web", "TaskTemplate": template }));
    let (key, body) = (Namespace::key("shop"), json!({ "v": 1, "name": "shop", "allow": [] }));
    host.disk.insert(key, record(Kind::Cluster, key.id, &body));
    let mut host = host.restart();
    for (deny, is_confined) in [(None, false), (Some("unconfined"), true)] {
        host.command(Command::Access(AccessChange::UpdateNamespace {
            name: "shop".into(),
            allow: ["ports=80".parse().unwrap()].into(),
            deny: deny.iter().map(|text| text.parse().unwrap()).collect(),
        }));
        host.advance(1_000);
        assert_eq!(host.node.network_config().needs_rules(), is_confined, "{:?}", host.replies);
        let warnings = texts(&host.node.spec_warnings(now(host.at).wall)).concat();
        assert_eq!(warnings.contains("namespace shop is unconfined"), !is_confined, "{warnings}");
    }
    assert!(host.starts.is_empty(), "a task was replaced");
}

#[test]
fn a_floating_address_is_protected_like_a_host() {
    let template = json!({ "ContainerSpec": { "Image": "x" } });
    let mut host = Host::new(&json!({ "Name": "web", "TaskTemplate": template }));
    host.command(add("shop", &[]));
    host.advance(1_000);
    let ip = [192, 0, 2, 7].into();
    host.command(Command::Address(AddressChange::Put {
        address: Address::Arp(ip),
        constraints: Vec::new(),
    }));
    host.advance(1_000);
    assert!(host.node.network_config().confinement.hosts[&ip].is_empty());
}
