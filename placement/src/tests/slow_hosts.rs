//! Hosts with a slow engine rank last, but remain candidates.

use std::collections::BTreeMap;

use crate::host::ENGINE_SLOW;
use crate::tests::worlds::{equal_hosts, request};
use crate::*;

fn slow(mut host: Host) -> Host {
    host.engine_labels.insert(ENGINE_SLOW.to_owned(), "true".to_owned());
    host
}

#[test]
fn a_slow_host_gets_only_the_replicas_that_fit_nowhere_else() {
    let hosts = equal_hosts(3);
    let mut cluster = Cluster::new(hosts.clone());
    let count_on_first = |cluster: &Cluster, request: &Request| {
        let plan = plan(cluster, request, &BTreeMap::new(), &[1, 2, 3]);
        assert_eq!(plan.choices.len(), 3);
        plan.owners().filter(|owner| *owner == hosts[0].id).count()
    };
    cluster.put([slow(hosts[0].clone())]);
    assert_eq!(count_on_first(&cluster, &request(1)), 0);
    let one_each = Request { max_per_node: Some(MaxPerNode::Hard(1)), ..request(1) };
    assert_eq!(count_on_first(&cluster, &one_each), 1);
    cluster.put([hosts[0].clone()]);
    assert_eq!(count_on_first(&cluster, &request(1)), 1);
}

#[test]
fn each_node_computes_its_share_of_the_same_plan() {
    let hosts = equal_hosts(200).into_iter().enumerate();
    let cluster =
        Cluster::new(hosts.map(|(index, host)| if index % 3 == 0 { slow(host) } else { host }));
    let (request, held, orphans) = (request(1), BTreeMap::new(), Vec::from_iter(1..=20));
    let whole = plan(&cluster, &request, &held, &orphans).choices;
    for host in cluster.hosts() {
        let mut share = whole.clone();
        share.retain(|_, candidates| candidates.contains(&host.id));
        assert_eq!(plan_mine(&cluster, &request, &held, &orphans, host.id), share);
    }
}
