//! The preference for replicas in the client's zone.

use membership::id::NetworkId;
use serde_json::json;
use shoal_model::io::network::names::addresses;
use simulations::checks::mutants::Mutation;
use simulations::run::RunSpec;
use simulations::run::operators::service;
use simulations::workloads::schedule::{Profile, Schedule, Workload};
use simulations::workloads::script::{Script, h};

use crate::harness::assert_mutants_detected;
use crate::networks::{network, on};

/// Returns the hosts of the replicas to which a name resolves on the host `client`.
fn resolve(script: &Script, network: NetworkId, client: u32, name: &str) -> Vec<u32> {
    let config = script.run.core(h(client)).network_config();
    let found = addresses(&config, network, config.networks[&network].gateway, name, 0)
        .expect("a known name");
    let is_listed = |host: &u32| {
        let mut backends = config.balanced_backends();
        backends
            .any(|backend| backend.node == script.id(h(*host)) && found.contains(&backend.address))
    };
    (0..6).filter(is_listed).collect()
}

#[test]
fn names_resolve_within_the_zone_for_as_long_as_it_has_a_replica() {
    let mut spec = RunSpec::plain(4_901, 6);
    for (host, zone) in spec.hosts.iter_mut().zip(["home", "Home", "cloud", "cloud"]) {
        host.zone = zone.to_owned();
    }
    spec.hosts[0].labels.insert("role".to_owned(), "client".to_owned());
    let mut script = Script::with(&spec);
    let back = network(&mut script, h(0), "back", None);
    let [mut web, mut client] =
        ["web", "client"].map(|name| on(service(name, "sim/web", 1), &[back]));
    web["Mode"] = json!({ "Global": {} });
    web["EndpointSpec"] = json!({ "Mode": "dnsrr" });
    web["TaskTemplate"]["Placement"] = json!({ "Constraints": ["engine.labels.role!=client"] });
    web["Labels"] = json!({
        "tier": "web", "shoal.network.prefer": "zone",
        "shoal.endpoint.near.selector": "tier=web", "shoal.endpoint.near.mode": "dnsrr",
    });
    client["Mode"] = json!({ "Global": {} });
    client["Labels"] =
        json!({ "shoal.endpoint.all.selector": "tier=web", "shoal.endpoint.all.mode": "dnsrr" });
    script.create(h(0), web);
    script.create(h(0), client);
    script.pass(30);
    for name in ["web", "near"] {
        assert_eq!(resolve(&script, back, 0, name), [1], "{name}");
        assert_eq!(resolve(&script, back, 2, name), [2, 3], "{name}");
        assert_eq!(resolve(&script, back, 4, name), [1, 2, 3, 4, 5], "{name} without a zone");
    }
    for name in ["tasks.web", "tasks.near", "all"] {
        assert_eq!(resolve(&script, back, 0, name), [1, 2, 3, 4, 5], "{name}");
    }
    script.crash(h(1));
    script.pass(10);
    assert_eq!(resolve(&script, back, 0, "web"), [2, 3, 4, 5]);
    script.boot(h(1));
    script.pass(60);
    assert_eq!(resolve(&script, back, 0, "web"), [1]);
    script.run.require_zone_preference();
    script.done();
}

#[test]
fn checker_detects_connections_that_leave_the_zone() {
    let drawn = Schedule::generate(4_902, &Profile::only(Workload::ZonePreference, 4, 10));
    let schedule = Schedule { zones: 3, local_images: false, ..drawn };
    assert_mutants_detected(&schedule, &[(Mutation::IgnoresZonePreference, "in zone 'z")]);
}
