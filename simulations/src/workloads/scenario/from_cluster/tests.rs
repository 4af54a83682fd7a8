use super::*;
use crate::models::node_factory;
use crate::workloads::scenario::play::play;
use crate::workloads::scenario::{Scenario, library};

fn node(n: u64, labels: &Value, set: &Value) -> Value {
    json!({
        "ID": format!("{n:025}"),
        "Version": { "Index": 7 },
        "Spec": { "Labels": set, "Role": "manager", "Availability": if n == 2 { "drain" } else { "active" } },
        "Description": {
            "Hostname": format!("box{n}"),
            "Platform": { "Architecture": "x86_64", "OS": "linux" },
            "Resources": { "NanoCPUs": 4_000_000_000u64, "MemoryBytes": 8_589_934_592u64 },
            "Engine": { "EngineVersion": "28.0.0", "Labels": labels },
        },
        "Status": { "State": if n == 5 { "down" } else { "ready" }, "Addr": "10.0.0.1" },
    })
}

fn responses() -> ClusterResponses {
    let service = |name: &str, replicas: u64| {
        json!({ "ID": name, "Version": { "Index": 1 }, "Spec": {
            "Name": name,
            "TaskTemplate": {
                "ContainerSpec": { "Image": "nginx:1.27" },
                "Resources": { "Reservations": { "NanoCPUs": 100_000_000u64 } },
                "Placement": { "Constraints": if name == "db" { json!(["node.labels.disk==ssd"]) } else { json!([]) } },
            },
            "Mode": { "Replicated": { "Replicas": replicas } },
        }})
    };
    let nothing = json!({});
    ClusterResponses {
        nodes: json!([
            node(0, &json!({ "rack": "r1" }), &json!({ "disk": "ssd" })),
            node(1, &json!({ "rack": "r1" }), &nothing),
            node(2, &json!({ "rack": "r2" }), &nothing),
            node(3, &json!({ "rack": "r2" }), &nothing),
            node(5, &nothing, &nothing),
        ]),
        services: json!([
            service("web", 8),
            service("db", 1),
            json!({ "ID": "x", "Spec": { "Name": "odd" } })
        ]),
        tasks: json!([
            { "Status": { "State": "running" } },
            { "Status": { "State": "failed" } },
            { "NodeID": format!("{:025}", 5), "Status": { "State": "running" } },
        ]),
        status: json!({ "members": [{ "id": format!("{:025}", 0), "zone": "east" }, { "id": "?", "zone": "west" }] }),
    }
}

#[test]
fn nodes_and_services_are_imported_unchanged() {
    let cluster = ImportedCluster::read(&responses()).unwrap();
    let hosts = &cluster.layout.hosts;
    assert_eq!(hosts.len(), 4, "the down node is skipped");
    assert_eq!((hosts[0].name.as_str(), hosts[0].zone.as_str()), ("box0", "east"));
    assert_eq!(hosts[1].capacity, Resources { cpu_milli: 4_000, memory_bytes: 8 << 30 });
    assert_eq!(cluster.layout.racks(), ["r1", "r2"]);
    assert_eq!(cluster.layout.node_specs[&HostIx(0)]["Labels"], json!({ "disk": "ssd" }));
    assert_eq!(cluster.layout.node_specs[&HostIx(2)]["Availability"], "drain");
    assert!(!cluster.layout.node_specs.contains_key(&HostIx(1)));
    assert_eq!(cluster.services.len(), 2);
    assert_eq!(cluster.largest(), Some(("web".to_owned(), 8)));
    let notes = cluster.notes.join("\n");
    assert!(notes.contains("box5 is down") && notes.contains("odd was skipped"), "{notes}");
    assert!(notes.contains("4 nodes, 2 services; 1 replica runs there now"), "{notes}");
}

#[test]
fn invalid_cluster_is_rejected_with_a_message() {
    let one = ClusterResponses { nodes: json!([node(0, &json!({}), &json!({}))]), ..responses() };
    assert!(ImportedCluster::read(&one).unwrap_err().contains("at least two"));
    let odd = ClusterResponses { nodes: json!({ "message": "x" }), ..responses() };
    assert!(ImportedCluster::read(&odd).unwrap_err().contains("GET /nodes"));
    // Arbitrary responses must not cause a panic.
    for value in [json!([null]), json!([[]]), json!([{ "Description": 3 }]), json!("x")] {
        let garbage = ClusterResponses {
            nodes: value.clone(),
            services: value.clone(),
            tasks: value.clone(),
            status: value,
        };
        let _ = ImportedCluster::read(&garbage);
    }
}

#[test]
fn unknown_scenario_names_are_mapped_to_cluster_hosts() {
    let mut cluster = ImportedCluster::read(&responses()).unwrap();
    let file = library::file("zone-loss").unwrap();
    let written = Scenario::on("zone-loss", &file, None).unwrap().layout;
    cluster.map_names(&written);
    assert_eq!(
        cluster.layout.group("zone-2").map(<[HostIx]>::len),
        Some(1),
        "maps to the only zone"
    );
    assert_eq!(cluster.layout.group("host-1"), Some(&[HostIx(0)][..]));
    assert_eq!(cluster.layout.group("host-12"), Some(&[HostIx(3)][..]));
    let notes = cluster.notes.join("\n");
    assert!(notes.contains("'zone-2' in the scenario maps to box0"), "{notes}");
}

#[test]
fn every_built_in_scenario_loads_on_an_imported_cluster() {
    for (name, _) in library::LIBRARY {
        let file = library::file(name).unwrap();
        let cluster = ImportedCluster::read(&responses()).unwrap();
        let scenario = Scenario::on(name, &file, Some(cluster)).unwrap_or_else(|e| panic!("{e}"));
        assert_eq!(scenario.layout.hosts.len(), 4, "{name}");
    }
}

#[test]
fn imported_cluster_recovers_from_rack_loss() {
    let file = library::file("rack-loss").unwrap();
    let cluster = ImportedCluster::read(&responses()).unwrap();
    let scenario = Scenario::on("rack-loss", &file, Some(cluster)).unwrap();
    let result = play(&scenario, 1, false, None, node_factory::real(node_factory::settings()));
    assert_eq!(result.outcome.count, 0, "{:#?}", result.outcome.violations);
    assert_eq!(result.sheet.desired, 9);
    assert!(result.sheet.moves.lost > 0);
}

/// References to objects missing from the simulated cluster would keep the service's tasks from starting.
#[test]
fn services_are_imported_without_secrets_configs_and_networks() {
    let mut responses = responses();
    let spec = &mut responses.services[0]["Spec"];
    spec["TaskTemplate"]["ContainerSpec"]["Secrets"] = json!([{ "SecretID": format!("{:025}", 9), "SecretName": "key", "File": { "Name": "key" } }]);
    spec["TaskTemplate"]["Networks"] = json!([{ "Target": format!("{:025}", 8) }]);
    let cluster = ImportedCluster::read(&responses).unwrap();
    let notes = cluster.notes.join("\n");
    assert!(notes.contains("web is simulated without its networks, secrets"), "{notes}");
    let file = library::file("rack-loss").unwrap();
    let scenario = Scenario::on("rack-loss", &file, Some(cluster)).unwrap();
    let result = play(&scenario, 1, false, None, node_factory::real(node_factory::settings()));
    assert_eq!((result.outcome.count, result.sheet.desired), (0, 9));
}
