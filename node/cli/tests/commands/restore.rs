//! Reading and restoring from a backup target, with nodes that have no volumes.

use std::collections::BTreeSet;
use std::fs;

use membership::time::Wall;
use serde_json::Value;
use shoal_backups::{Identity, Location, Repository, StreamKind, Target};
use shoal_secrets::secret_key::SecretKey;

use crate::real_node::{RealNode, wait_for};

/// Creates a directory and a key, and returns the arguments that name them.
fn create_location(node: &RealNode) -> String {
    fs::create_dir(node.path("target")).unwrap();
    fs::write(node.path("key"), "k".repeat(32)).unwrap();
    format!("{} --key-file {}", node.path("target").display(), node.path("key").display())
}

#[test]
fn a_restore_resumes_schedules_unless_it_is_a_drill() {
    let old = RealNode::new("old", "");
    old.ok("service create --detach --name nightly --mode replicated-job --label shoal.schedule=@yearly a");
    old.ok("address add a.example --method dns --detach");
    let location = create_location(&old);
    let restore = format!("restore --from {location}");
    old.refuses(&restore, "holds no backup repository");
    wait_for("the node to accept the target", || {
        old.run(&format!("backup target add nas {location}")).code == 0
    });
    old.ok("backup run");
    old.refuses(&restore, "running cluster");
    old.refuses("backup ls --from other", "with --from: nas");
    for (flag, is_held) in [("", false), ("--hold", true)] {
        let new = RealNode::new("new", "");
        new.refuses(&format!("{restore} --at 1d"), "no backup of cluster state taken by");
        let restored = new.run(&format!("{restore} {flag}"));
        assert!(restored.code == 0 && restored.out.contains("services: 1"), "{}", restored.err);
        assert!(restored.err.contains("floating address a.example is paused"), "{}", restored.err);
        wait_for("the event", || new.ok("events").contains("(state from backup "));
        assert!(!new.ok("status").contains("the restore of the cluster"));
        new.refuses(&restore, "already been restored");
        assert_eq!(new.ok("status").contains("nightly: held"), is_held);
    }
}

#[test]
fn a_drill_does_not_take_over_a_target_in_use_and_its_backups_are_not_mistaken() {
    let (old, drill) = (RealNode::new("old", ""), RealNode::new("drill", ""));
    let location = create_location(&old);
    wait_for("the node to accept the target", || {
        old.run(&format!("backup target add nas {location} --schedule @yearly")).code == 0
    });
    old.ok("cluster name production");
    old.ok("backup run");
    drill.ok(&format!("restore --from {location}"));
    let [original, restored] = [&old, &drill].map(|node| {
        serde_json::from_str::<Value>(&node.ok("whoami --format json")).unwrap()["cluster"].take()
    });
    assert!(original["name"] == "production" && restored["name"].is_null(), "{restored}");
    assert_eq!(restored["restored_from"], "production");
    assert_ne!(restored["lineage"], original["lineage"]);
    drill.ok("cluster name drill");
    assert!(drill.ok("status").contains("Cluster   drill ("));
    old.ok("backup run");
    drill.refuses("backup target resume nas", "is using this target");
    drill.refuses("backup prune nas", "is paused");
    drill.refuses("backup target rm nas", "add --yes");
    drill.ok("backup target rm nas --yes");
    drill.refuses(&format!("backup target add nas {location}"), "is using this target");
    drill.ok(&format!("backup target add nas {location} --force"));
    drill.ok("backup run");

    old.refuses("backup run", "needs attention");
    assert!(old.ok("status").contains("shares its target with another cluster"));
    old.refuses("backup fetch db -o db.tar", "backups of other clusters are ignored");
    let listed: Vec<Value> = serde_json::from_str(&old.ok("backup ls --format json")).unwrap();
    let clusters = BTreeSet::from_iter(listed.iter().map(|backup| backup["cluster"].to_string()));
    assert_eq!(clusters.len(), 2);

    let (new, original) = (RealNode::new("new", ""), listed[0]["cluster"].as_str().unwrap());
    new.refuses(&format!("restore --from {location}"), "Choose one with --cluster");
    new.ok(&format!("restore --from {location} --cluster {original}"));
    let begin = r#"{"run":"a","operation":{"name":"restore","description":"d","remedy":"r"}}"#;
    new.request_locally("POST /shoal/v1/operations", begin);
    let end = r#"{"run":"a","ending":"unfinished"}"#;
    new.request_locally("POST /shoal/v1/operations/restore/end", end);
    new.refuses("backup target resume nas --force", "`shoal status --dismiss restore`");
    new.ok("status --dismiss restore");
    new.ok("backup target resume nas");
    new.ok("backup run");
}

#[tokio::test]
async fn a_dump_is_fetched_without_a_node_and_damage_is_never_skipped_silently() {
    let mut node = RealNode::new("lost", "");
    node.kill();
    let from = format!("--from {}", create_location(&node));
    let key = SecretKey::read(&node.path("key")).unwrap();
    let target = Target { location: Location::Directory(node.path("target")), key };
    let identity =
        Identity { cluster: "c".into(), members: ["m".into()].into(), ..Identity::default() };
    let repository = Repository::create(&target, &identity).await.unwrap();
    node.refuses(&format!("backup verify {from}"), "no backups");
    for dump in ["first", "second"] {
        let mut upload = repository.begin(&identity, "dump", Wall(1)).await.unwrap();
        upload.start_stream(StreamKind::Dump, "db.1").await.unwrap();
        upload.write(dump.as_bytes()).await.unwrap();
        upload.finish().await.unwrap();
    }
    let fetch = format!("backup fetch --dump db.1 {from}");
    node.ok(&format!("{fetch} -o dump"));
    for directory in ["target/data", "target/manifests"] {
        let files = fs::read_dir(node.path(directory)).unwrap().map(|file| file.unwrap().path());
        fs::write(files.max().unwrap(), "").unwrap();
        node.refuses(&format!("{fetch} -o dump"), "is damaged");
        node.refuses(&format!("backup verify --all {from}"), "1 of 2 backups");
    }
    assert_eq!(fs::read_to_string(node.path("dump")).unwrap(), "second");
    assert_eq!(node.ok(&format!("{fetch} --at 0s")), "first");
    assert_eq!(node.run(&format!("{fetch} --at 2999-01-01T00:00:00")).code, 2, "it has no zone");
}

#[tokio::test]
async fn an_empty_backup_is_refused_and_a_failed_restore_is_listed_on_every_node() {
    let node = RealNode::new("one", "");
    let other = node.add_member("two");
    let restore = format!("volume restore db --from {}", create_location(&node));
    let key = SecretKey::read(&node.path("key")).unwrap();
    let target = Target { location: Location::Directory(node.path("target")), key };
    let identity =
        Identity { cluster: "c".into(), members: ["m".into()].into(), ..Identity::default() };
    let repository = Repository::create(&target, &identity).await.unwrap();
    for (bytes, refusal) in [
        (2 << 20, None),
        (100, Some("much smaller than an earlier one")),
        (0, Some("To restore the latest backup with data, use --at")),
    ] {
        let mut upload = repository.begin(&identity, "volume/db", Wall(1)).await.unwrap();
        upload.start_stream(StreamKind::Volume, "db").await.unwrap();
        upload.write(&vec![0; bytes + 1]).await.unwrap();
        if bytes == 0 {
            upload.mark_empty();
        }
        upload.finish().await.unwrap();
        if let Some(refusal) = refusal {
            node.refuses(&restore, refusal);
        }
    }
    assert!(!node.ok("status").contains("restore"));

    // Without volumes, the node fails the import with a server error, after which the data is unknown.
    node.refuses(&format!("{restore} --allow-empty"), "has no volumes");
    let unfinished = || other.ok("status").contains("--allow-empty` with the same --from");
    wait_for("the other node to list the restore", unfinished);
    assert_eq!(other.run("status --check").code, 3);
    other.ok("status --dismiss restore:db");
    other.refuses("status --dismiss restore:db", "no unfinished operation");
    wait_for("the dismissal to spread", || !node.ok("status").contains("restore"));
    wait_for("the event", || node.ok("events").contains("the restore of volume db from backup"));
}
