//! Restricted hosts: joining, the secrets that they receive, and the commands that they refuse.

use std::os::unix::fs::PermissionsExt;

use crate::real_node::{RealNode, wait_for};

/// Adds a secret, and a job that copies it to the file `NAME.out` on the member's directory.
fn copy_secret(member: &RealNode, name: &str, flags: &str) {
    let (script, out) = (member.path(&format!("{name}.sh")), member.path(&format!("{name}.out")));
    let text = format!("#!/bin/sh\ncat $SHOAL_FILES/run/secrets/{name} >>{}\n", out.display());
    std::fs::write(&script, text).unwrap();
    std::fs::set_permissions(&script, std::fs::Permissions::from_mode(0o755)).unwrap();
    member.add_asset("secret", name);
    member.ok(&format!(
        "service create --name {name} --mode replicated-job --secret {name} {flags} process {}",
        script.display()
    ));
    assert_eq!(std::fs::read_to_string(out).unwrap(), "hunter2");
}

fn pool_token(member: &RealNode, pool: &str) -> String {
    let file = member.path(&format!("{pool}.token"));
    std::fs::write(&file, member.ok(&format!("token --pool {pool}"))).unwrap();
    format!("--token-file {}", file.display())
}

#[test]
fn a_restricted_host_gets_only_its_pools_secrets_and_changes_nothing() {
    let member = RealNode::new("alpha", "");
    member.ok("token rotate");
    let flags = format!("--join {} {}", member.gossip, pool_token(&member, "edge"));
    let mut host = RealNode::new("kiosk", &flags);
    wait_for("the host to join", || {
        member.ok("status").contains("1 of 1 members alive, 1 of 1 restricted hosts")
    });
    assert!(member.ok("node ls").contains("edge"));
    wait_for("the join to be logged", || member.ok("audit").contains("node join"));

    copy_secret(&member, "inside", "");
    copy_secret(&member, "outside", "--label shoal.pool=edge");
    assert!(member.ok("service ps inside").contains("alpha"));
    assert!(member.ok("service ps outside").contains("kiosk"));
    assert!(host.ok("status").contains("a restricted host knows no users"));
    let secrets = host.request_locally("GET /secrets", "");
    assert!(secrets.contains("outside") && !secrets.contains("inside"), "{secrets}");
    assert!(!host.ok("service ls").contains("inside"));

    for command in
        ["service rm outside", "node rm --force alpha", "token", "user add eve", "user ls"]
    {
        host.refuses(command, "restricted host");
    }
    let token = std::fs::read_to_string(host.path("data/cluster.token")).unwrap();
    assert_ne!(token, std::fs::read_to_string(member.path("data/cluster.token")).unwrap());
    member.ok("node update --label-add site=shop kiosk");
    member.refuses("node update --role manager kiosk", "cannot be promoted");
    member.refuses("service update --label-rm shoal.pool outside", "cannot be changed");
    member.refuses(
        "service create --name db --label shoal.pool=edge --label shoal.partition=fenced db",
        "restricted hosts have no vote",
    );

    host.kill();
    member.ok("token rotate");
    host.start(&flags);
    copy_secret(&member, "later", "--label shoal.pool=edge");
}

#[test]
fn a_running_node_joins_a_pool_and_is_locked_out_by_its_removal() {
    let (member, host) = (RealNode::new("alpha", ""), RealNode::new("kiosk", ""));
    host.ok(&format!("join {} {}", pool_token(&member, "edge"), member.gossip));
    copy_secret(&member, "first", "--label shoal.pool=edge");
    wait_for("the cluster's switch for IPv6", || host.ok("network ipv6") == "on");
    member.ok("node rm --force kiosk");
    wait_for("the host to learn of its removal", || host.ok("node ls").contains("removed"));
    member.refuses("token --pool Edge!", "not a pool name");
}
