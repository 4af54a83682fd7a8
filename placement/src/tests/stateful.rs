//! Replicas with replicated volumes are spread over the hosts across services.

use std::collections::BTreeMap;

use proptest::collection::vec;
use proptest::prelude::*;

use crate::tests::worlds::{equal_hosts, host, request};
use crate::*;

fn database(service: u128) -> Request {
    Request { volume: Some("data".to_owned()), ..request(service) }
}

fn counts(cluster: &Cluster) -> Vec<u32> {
    cluster.hosts().map(|host| cluster.stateful(host.id)).collect()
}

#[test]
fn single_databases_go_to_different_hosts_whatever_their_zones_and_other_load() {
    let mut cluster = Cluster::new([host(0, "a", 4, 8), host(1, "b", 16, 32), host(2, "c", 4, 8)]);
    let busy = host(0, "a", 4, 8).id;
    (0..20).for_each(|_| _ = cluster.add_load(busy, &request(99)));
    for service in 1..=3 {
        let request = database(service);
        let to = plan(&cluster, &request, &BTreeMap::new(), &[1]).owners().next().unwrap();
        cluster.add_load(to, &request);
    }
    assert_eq!(counts(&cluster), [1, 1, 1]);
}

proptest! {
    #[test]
    fn rebalancing_databases_terminates_evenly(
        hosts in 2..6u32,
        homes in vec(0..6usize, 1..10),
        others in vec(0..6usize, 0..30),
    ) {
        let hosts = equal_hosts(hosts);
        let node = |home: &usize| hosts[home % hosts.len()].id;
        let mut cluster = Cluster::new(hosts.clone());
        others.iter().for_each(|home| _ = cluster.add_load(node(home), &request(99)));
        let mut services = BTreeMap::new();
        for (service, home) in (1..).zip(&homes) {
            let request = database(service);
            cluster.add_load(node(home), &request);
            let held = [(1, vec![Holder { node: node(home), settled: true }])].into();
            let seats = ReplicaClaims::Slots { wanted: [1].into(), held };
            let layout = ServiceLayout { request, seats, may_start: true, may_pull: true, breaks_first: true };
            services.insert(layout.request.service, layout);
        }
        prop_assert!(plan_rebalance(&mut cluster, &mut services, 100).len() < 100);
        let counts = counts(&cluster);
        prop_assert!(counts.iter().max().unwrap() - counts.iter().min().unwrap() <= 1, "{counts:?}");
    }
}
