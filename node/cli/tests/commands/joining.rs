//! A node that was told to join, and has not reached its cluster.

use crate::real_node::{RealNode, wait_for};

const FENCED: &str = "service create --detach --name lock --replicas 0 --partition fenced sleep";
const DATABASE: &str = "service create --detach --name db --replicas 0 \
    --mount type=volume,source=db,target=/db,volume-label=shoal.copies=1 sleep";

/// Stops the node, and returns the flags for joining through it.
fn stop_seed(node: &mut RealNode) -> String {
    std::fs::write(node.path("join.token"), node.ok("token")).unwrap();
    node.kill();
    format!("--join {} --token-file {}", node.gossip, node.path("join.token").display())
}

#[test]
fn services_that_must_not_run_twice_are_refused_until_the_node_has_joined() {
    let mut alpha = RealNode::new("alpha", "");
    let beta = RealNode::new("beta", &stop_seed(&mut alpha));
    beta.refuses(FENCED, "has not joined its cluster yet");
    beta.refuses(DATABASE, "has not joined its cluster yet");
    beta.ok("service create --detach --name web --replicas 0 sleep");
    alpha.start("");
    wait_for("the service to be accepted", || beta.run(DATABASE).code == 0);
}

#[test]
fn a_node_whose_only_seed_is_itself_is_a_whole_cluster() {
    let mut alpha = RealNode::new("alpha", "");
    let flags = stop_seed(&mut alpha);
    alpha.start(&flags);
    wait_for("the service to be accepted", || alpha.run(FENCED).code == 0);
    assert!(!alpha.ok("status").contains("cannot join"));
}
