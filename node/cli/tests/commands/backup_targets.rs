//! Backup targets on a real node: who sees their secrets, how a failing one is reported, and what a change deletes.

use std::fs;

use membership::time::Wall;
use shoal_api::backup_repository::identity_of;
use shoal_backups::state::{self as backup, ClusterState};
use shoal_backups::{CLUSTER_SERIES, Identity, Location, Repository, StreamKind, Target};
use shoal_secrets::secret_key::SecretKey;

use crate::real_node::{RealNode, wait_for};

#[test]
fn a_failing_target_is_reported_and_only_admins_see_its_details() {
    let node = RealNode::new("alpha", "");
    let (share, unmounted) = (node.path("share"), node.path("unmounted"));
    let add = |name| format!("backup target add {name} {}", share.display());
    node.refuses(&add("nas"), "the target was not added");
    fs::create_dir(&share).unwrap();
    let key = node.ok(&add("nas"));
    node.refuses(&add("nas"), "`shoal backup target update nas`");
    node.refuses(&add("other"), "nas already uses");
    fs::write(node.path("key"), &key).unwrap();
    std::os::unix::fs::symlink(&share, node.path("link")).unwrap();
    let alias = format!("backup target add other {} --key-file key", node.path("link").display());
    node.refuses(&alias, "nas already uses");
    assert_eq!(node.ok("backup target key nas"), key);
    node.ok("backup run");

    fs::rename(&share, &unmounted).unwrap();
    fs::create_dir(&share).unwrap();
    node.refuses("backup run", "not all backups have succeeded");
    assert!(node.ok("status").contains("backup of cluster to nas: failed on alpha"));
    let unshared = "backup target nas: this host finds no repository";
    wait_for("the host's own warning", || node.ok("status").contains(unshared));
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
    wait_for("the warning to end", || !node.ok("status").contains(unshared));
}

/// Stores large backups of the cluster state for five past years, as a node without a retention state would have.
async fn store_old_backups(node: &RealNode) {
    let key = SecretKey::read(&node.path("key")).unwrap();
    let mut identity = Identity::default();
    wait_for("the node's admission", || {
        node.ok("backup state --key-file key");
        let state = backup::decrypt(&fs::read(node.path("state")).unwrap(), &key).unwrap();
        identity = identity_of(&ClusterState::decode(&state).unwrap());
        !identity.members.is_empty()
    });
    let target = Target { location: Location::Directory(node.path("share")), key };
    let repository = Repository::create(&target, &identity).await.unwrap();
    for year in 1..=5 {
        let tick = Wall(year * 366 * 86_400_000);
        let mut upload = repository.begin(&identity, CLUSTER_SERIES, tick).await.unwrap();
        upload.start_stream(StreamKind::State, "cluster").await.unwrap();
        upload.write(&vec![0; 1 << 20]).await.unwrap();
        upload.finish().await.unwrap();
    }
}

#[tokio::test]
async fn a_history_is_shortened_only_after_the_number_is_confirmed() {
    let node = RealNode::new("alpha", "");
    fs::create_dir(node.path("share")).unwrap();
    fs::write(node.path("key"), "k".repeat(32)).unwrap();
    let add = format!("backup target add nas {} --key-file key", node.path("share").display());
    store_old_backups(&node).await;
    let count_old = || node.ok("backup ls").matches(" 1 MiB ").count();

    node.ok(&format!("{add} --schedule @yearly --keep 3"));
    node.refuses("backup run", "needs attention");
    assert!(node.ok("status").contains("is much smaller than before"));
    node.refuses("backup target update nas", "name what to change");
    node.refuses("backup target update nas --region a", "takes no S3 options");
    node.ok("backup target update nas --keep 1");
    assert!(node.ok("backup target ls").contains("@yearly (UTC)  1 "));
    node.refuses("backup run", "needs attention");
    assert!(
        node.ok("backup status").contains("cluster to nas: 4; `shoal backup prune nas cluster`")
    );
    node.refuses("backup prune nas", "add --confirm 4");
    node.refuses("backup prune nas --confirm 3", "is 4, not 3");
    assert_eq!(count_old(), 5);

    node.ok("backup prune nas --confirm 4");
    assert!(count_old() == 1 && node.ok("status").contains("--accept-size"));
    node.ok("backup prune nas cluster --accept-size --confirm 1");
    assert!(count_old() == 0 && !node.ok("status").contains("backup of"));
    wait_for("the events", || node.ok("events").matches("was deleted from nas").count() == 5);
    node.ok("backup run");
}
