//! Backup targets on a real node: who sees their secrets, and how a failing one is reported.

use std::fs;

use crate::real_node::{RealNode, wait_for};

#[test]
fn a_failing_target_is_reported_and_only_admins_see_its_details() {
    let node = RealNode::new("alpha", "");
    let (share, unmounted) = (node.path("share"), node.path("unmounted"));
    let add = |name| format!("backup target add {name} {}", share.display());
    node.refuses(&add("nas"), "the target was not added");
    fs::create_dir(&share).unwrap();
    let key = node.ok(&add("nas"));
    node.refuses(&add("nas"), "`shoal backup target key nas`");
    node.refuses(&add("other"), "nas already uses");
    assert_eq!(node.ok("backup target key nas"), key);
    node.ok("backup run");

    fs::rename(&share, &unmounted).unwrap();
    fs::create_dir(&share).unwrap();
    node.refuses("backup run", "not all backups have succeeded");
    assert!(node.ok("status").contains("backup of cluster to nas: failed on alpha"));
    let viewer = node.add_user("ann", "viewer");
    let metrics = node.request(&viewer, "GET /metrics", "").1;
    assert!(metrics.contains("shoal_backup_outages 1"), "{metrics}");
    assert!(metrics.contains(r#"shoal_backup_problem{target="nas",series="cluster"} 1"#));
    wait_for("the event", || node.ok("events").contains("to nas needs attention; failed on alpha"));
    for request in ["GET /shoal/v1/status", "GET /shoal/v1/events", "GET /shoal/v1/backup-series"] {
        let response = node.request(&viewer, request, "").1;
        assert!(response.contains("needs attention") && !response.contains("/share"), "{response}");
    }
    assert_eq!(node.request(&viewer, "POST /shoal/v1/backup-credentials", "").0, 403);
    for command in ["backup target ls --format json", "audit --format json"] {
        let output = node.ok(command);
        assert!(output.contains("nas") && !output.contains(&key), "{output}");
    }

    fs::rename(&unmounted, &share).unwrap();
    node.ok("backup run");
    assert!(!node.ok("status").contains("backup of"));
}
