//! Engine networks under concurrent start and network actions. No packets are sent.

use std::net::Ipv4Addr;

use daemon::runtime::Runtime;
use membership::id::NetworkId;
use node::io::network::engine::{EngineNetwork, TaskNetwork};
use node::io::runtime::{ActionResult, RuntimeAction, StartTask};

use crate::harness::{Harness, random, task};

/// Builds a task on a new /24 network in the benchmarking range, 198.18.0.0/15.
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
async fn start_pins_its_network_and_waits_for_its_subnet() {
    let (mut harness, third) = (Harness::new(), rand::random());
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
    assert_eq!(harness.runtime.leave_networks().await, Vec::<String>::new());
    assert!(matches!(started, ActionResult::Started(_)) && running.len() == 1, "{started:?}");
    assert!(matches!(next, ActionResult::Started(_)), "{next:?}");
}
