//! Engine networks under concurrent start and network actions. No packets are sent.

use std::net::Ipv4Addr;
use std::time::Duration;

use membership::id::NetworkId;
use shoal_model::io::network::engine::{EngineNetwork, TaskNetwork};
use shoal_model::io::runtime::{ActionResult, RuntimeAction, StartTask};
use shoal_runtime::Runtime;

use crate::harness::{Harness, docker, random, task};
use crate::relay::Relay;

/// Builds a task on a new /24 network in the benchmarking range, 198.18.0.0/15. Tests run in parallel, so each draws
/// `third` from its own set.
fn on_a_new_network(third: u8) -> StartTask {
    let (id, at) = (NetworkId(random()), |last| Ipv4Addr::new(198, 19, third, last));
    let network = EngineNetwork {
        id,
        name: format!("test-{id}"),
        subnet: format!("{}/24", at(0)).parse().unwrap(),
        gateway: at(17),
        standalone_range: format!("{}/29", at(16)).parse().unwrap(),
        internal: true,
        attachable: false,
        ingress: false,
        encrypted: false,
        mtu: None,
    };
    StartTask {
        networks: vec![TaskNetwork { network, address: at(24) }],
        ..task(&["sleep", "1000"])
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_network_is_pinned_by_a_start_waits_for_its_subnet_and_survives_a_prune() {
    let (mut harness, third) = (Harness::new(), rand::random::<u8>() & !1);
    let first = on_a_new_network(third);
    let start = harness.act(RuntimeAction::Start(Box::new(first.clone())));
    for _ in 0..200 {
        harness.act(RuntimeAction::Networks { desired: Some(Vec::new()) });
    }
    let started = harness.done(start).await;
    // The listing runs after those actions.
    let running = harness.list().await;

    // A second network reuses the subnet while the first network's container is about to stop.
    let second = on_a_new_network(third);
    let start = harness.act(RuntimeAction::Start(Box::new(second.clone())));
    harness.stop(first.task, "", 1_000).await;
    let next = harness.done(start).await;
    harness.stop(second.task, "", 0).await;

    // A prune removes the unused network. No action follows, so only the engine's event can bring it back.
    let name = &second.networks[0].network.name;
    docker(&["network", "rm", name]);
    let restored = tokio::time::timeout(Duration::from_secs(60), async {
        while !docker(&["network", "ls"]).contains(name) {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    });
    restored.await.expect("the network is created again");
    assert_eq!(harness.runtime.leave_networks().await, Vec::<String>::new());
    assert!(matches!(started, ActionResult::Started(_)) && running.len() == 1, "{started:?}");
    assert!(matches!(next, ActionResult::Started(_)), "{next:?}");
}

/// While a container is being detached, an inspection omits it but the engine still refuses to remove the network.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn network_with_an_unlisted_endpoint_counts_as_used() {
    let relay = Relay::new();
    let mut harness = relay.harness().await;
    let task = on_a_new_network(rand::random::<u8>() | 1);
    let name = &task.networks[0].network.name;
    harness.start(&task).await;
    let inspected = docker(&["network", "inspect", "-f", "{{json .}}", name]);
    let mut inspected: serde_json::Value = serde_json::from_str(&inspected).unwrap();
    inspected["Containers"] = serde_json::json!({});
    relay.overrides.lock().unwrap().insert(format!("GET /networks/{name}"), inspected.to_string());

    let removal = harness.act(RuntimeAction::Networks { desired: Some(Vec::new()) });
    let result = harness.done(removal).await;
    relay.overrides.lock().unwrap().clear();
    harness.stop(task.task, "", 0).await;
    assert_eq!(harness.runtime.leave_networks().await, Vec::<String>::new());
    let ActionResult::Networks { found, failed } = result else { panic!("{result:?}") };
    assert_eq!((found.len(), failed), (1, Vec::new()));
}
