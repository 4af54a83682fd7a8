//! `shoal network ipv6` on real nodes.

use crate::real_node::{RealNode, wait_for};

fn wait_setting(node: &RealNode, setting: &str) {
    wait_for(&format!("IPv6 to be {setting}"), || node.run("network ipv6").out.trim() == setting);
}

#[test]
fn a_new_cluster_accepts_ipv6_and_a_host_follows_the_cluster_that_it_joins() {
    let (alpha, beta) = (RealNode::new("alpha", ""), RealNode::new("beta", ""));
    let response = alpha.request_locally("POST /swarm/init", "{}");
    assert!(response.contains("200 OK"), "{response}");
    assert_eq!([alpha.ok("network ipv6"), beta.ok("network ipv6")], ["on", "on"]);
    assert_eq!(alpha.ok("network ipv6 off"), "off");

    std::fs::write(beta.path("join.token"), alpha.ok("token")).unwrap();
    beta.ok(&format!("join --token-file join.token {}", alpha.gossip));
    for node in [&alpha, &beta] {
        wait_for("both members", || node.run("status").out.contains("2 of 2 members alive"));
        assert_eq!(node.ok("network ipv6"), "off");
    }
    for setting in ["on", "off"] {
        assert_eq!(alpha.ok(&format!("network ipv6 {setting}")), setting);
        wait_setting(&beta, setting);
    }

    let response = beta.request_locally("POST /swarm/leave?force=1", "");
    assert!(response.contains("200 OK"), "{response}");
    wait_setting(&beta, "on");
    assert_eq!(alpha.ok("network ipv6"), "off");
}

/// The other members of such a host's cluster may still run, and never have accepted IPv6.
#[test]
fn neither_a_reinstalled_first_host_nor_a_restore_switches_ipv6_on() {
    let first = RealNode::new("first", "");
    std::fs::write(first.path("join.token"), first.ok("token")).unwrap();
    let flags = format!("--token-file {}", first.path("join.token").display());
    let reinstalled = RealNode::new("reinstalled", &flags);
    assert_eq!(reinstalled.ok("network ipv6"), "off");

    reinstalled.ok("service create --detach --replicas 0 --name web a");
    let key = reinstalled.ok("backup file");
    let new = RealNode::new("new", "");
    assert_eq!(new.ok("network ipv6"), "on");
    std::fs::write(new.path("key"), key).unwrap();
    std::fs::copy(reinstalled.path("file"), new.path("file")).unwrap();
    new.ok("restore file --key-file key");
    wait_for("the restored service", || new.run("service ls").out.contains("web"));
    assert_eq!(new.ok("network ipv6"), "off");
}
