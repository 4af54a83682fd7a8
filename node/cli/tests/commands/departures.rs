//! Access ends with membership: the disk of a host that was removed or has left admits nobody.

use crate::real_node::{RealNode, wait_for};

/// The settings with which a host joins through `member`. They stay in its configuration afterwards.
fn join_flags(member: &RealNode, file: &str) -> String {
    std::fs::write(member.path(file), member.ok("token")).unwrap();
    format!("--join {} --token-file {}", member.gossip, member.path(file).display())
}

fn wait_members(node: &RealNode, alive: usize, of: usize) {
    let text = format!("{alive} of {of} members alive");
    wait_for(&text, || node.run("status").out.contains(&text));
}

fn cluster_of(node: &RealNode) -> serde_json::Value {
    let status: serde_json::Value = serde_json::from_str(&node.ok("status --format json")).unwrap();
    status["cluster"]["id"].clone()
}

#[test]
fn the_token_of_a_removed_host_admits_nobody_and_a_member_that_was_down_returns() {
    let alpha = RealNode::new("alpha", "");
    let old_flags = join_flags(&alpha, "first.token");
    let [mut removed, mut late] = ["beta", "gamma"].map(|name| RealNode::new(name, &old_flags));
    wait_members(&alpha, 3, 3);
    wait_members(&late, 3, 3);
    late.stop();
    removed.leave();
    wait_for("the departure", || alpha.ok("node ls").contains("left"));
    // Docker's client sends no parameter. The change may be reported as stored on one disk only.
    let old_token = alpha.ok("token");
    alpha.request_locally("DELETE /nodes/beta", "");
    assert_ne!(alpha.ok("token"), old_token);

    let stranger = RealNode::new("delta", "");
    let join = format!("join --token {old_token} {}", alpha.gossip);
    stranger.refuses(&join, "has been rotated");
    late.start(&old_flags);
    wait_members(&alpha, 2, 2);
    wait_for("the new token", || late.ok("token") == alpha.ok("token"));
}

#[test]
fn a_host_that_has_left_returns_only_on_request() {
    let alpha = RealNode::new("alpha", "");
    let flags = join_flags(&alpha, "first.token");
    let mut beta = RealNode::new("beta", &flags);
    wait_members(&alpha, 2, 2);
    beta.add_asset("secret", "key");
    beta.leave();
    for file in ["cluster.token", "node.key", "store.redb"] {
        assert!(!beta.path("data").join(file).exists(), "{file}");
    }
    assert!(alpha.request_locally("GET /secrets", "").contains("key"));
    for _ in 0..2 {
        beta.start(&flags);
        assert_ne!(cluster_of(&beta), cluster_of(&alpha));
        assert!(!beta.request_locally("GET /secrets", "").contains("key"));
        beta.kill();
    }

    beta.start(&flags);
    let kept = alpha.path("first.token");
    beta.refuses(&format!("join --token-file {} {}", kept.display(), alpha.gossip), "rotated");
    beta.ok(&format!("join --token {} {}", alpha.ok("token"), alpha.gossip));
    wait_members(&beta, 2, 2);
    beta.kill();
    beta.start(&flags);
    assert_eq!(cluster_of(&beta), cluster_of(&alpha));
}

#[test]
fn a_configured_token_does_not_undo_a_swarm_leave() {
    let alpha = RealNode::new("alpha", "");
    alpha.ok("token rotate");
    let flags = join_flags(&alpha, "rotated.token");
    let mut beta = RealNode::new("beta", &flags);
    wait_members(&beta, 2, 2);
    assert!(beta.request_locally("POST /swarm/leave?force=1", "").contains("200 OK"));
    assert_ne!(cluster_of(&beta), cluster_of(&alpha));
    beta.kill();
    beta.start(&flags);
    assert_ne!(cluster_of(&beta), cluster_of(&alpha));
}

#[test]
fn one_of_the_members_that_all_leave_keeps_the_state() {
    let alpha = RealNode::new("alpha", "");
    let beta = alpha.add_member("beta");
    alpha.add_asset("secret", "key");
    let mut nodes = [alpha, beta];
    std::thread::scope(|scope| {
        for node in &mut nodes {
            scope.spawn(|| node.leave());
        }
    });
    let last = nodes.iter_mut().find(|node| node.path("data/store.redb").exists()).unwrap();
    last.start("");
    assert!(last.request_locally("GET /secrets", "").contains("key"));
}
