//! The engine's networks that stand for those of the cluster, while orders about them cross. No packet is sent on any.

use std::net::Ipv4Addr;

use daemon::runtime::Runtime;
use membership::id::NetworkId;
use node::io::network::engine::{EngineNetwork, TaskNetwork};
use node::io::runtime::{ActionResult, RuntimeAction, StartTask};

use crate::bench::{Bench, random, task};

/// A task on a new network of this /24 in the range for benchmarks, 198.18.0.0/15.
fn on_a_new_network(third: u8) -> StartTask {
    let (id, at) = (NetworkId(random()), |last| Ipv4Addr::new(198, 19, third, last));
    let network = EngineNetwork {
        id,
        name: format!("test-{id}"),
        subnet: format!("{}/24", at(0)).parse().unwrap(),
        gateway: at(17),
        plain: format!("{}/29", at(16)).parse().unwrap(),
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
async fn a_start_keeps_its_network_from_older_orders_and_waits_for_its_range() {
    let (mut bench, third) = (Bench::new(), rand::random());
    let first = on_a_new_network(third);
    let start = bench.act(RuntimeAction::Start(Box::new(first.clone())));
    for _ in 0..200 {
        bench.act(RuntimeAction::Networks { wanted: Some(Vec::new()) });
    }
    let started = bench.done(start).await;
    // The listing comes after those orders.
    let running = bench.list().await;

    // Another network has the range now, and the container of the first one is about to go.
    let second = on_a_new_network(third);
    let start = bench.act(RuntimeAction::Start(Box::new(second.clone())));
    bench.stop(first.task, "", 1_000).await;
    let next = bench.done(start).await;
    bench.stop(second.task, "", 0).await;
    assert_eq!(bench.runtime.leave_networks().await, Vec::<String>::new());
    assert!(matches!(started, ActionResult::Started(_)) && running.len() == 1, "{started:?}");
    assert!(matches!(next, ActionResult::Started(_)), "{next:?}");
}
