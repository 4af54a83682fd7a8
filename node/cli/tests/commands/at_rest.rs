//! Secrets at rest: locked nodes, and backups of the cluster state.

use serde_json::Value;

use crate::real_node::{RealNode, wait_for};

const LOCKED: &str = "needs to be unlocked";

/// Turns autolock on or off as the docker CLI does, and returns the unlock key.
fn set_autolock(node: &RealNode, token: &str, is_on: bool, query: &str) -> String {
    let get = |request| {
        let (_, response) = node.request(token, request, "");
        serde_json::from_str::<Value>(response.split_once("\r\n\r\n").unwrap().1).unwrap()
    };
    let mut swarm = get("GET /swarm");
    swarm["Spec"]["EncryptionConfig"]["AutoLockManagers"] = is_on.into();
    let update = format!("POST /swarm/update?version={}{query}", swarm["Version"]["Index"]);
    let (status, response) = node.request(token, &update, &swarm["Spec"].to_string());
    assert_eq!(status, 200, "{response}");
    get("GET /swarm/unlockkey")["UnlockKey"].as_str().unwrap().to_owned()
}

fn has_plain_key(node: &RealNode) -> bool {
    node.path("data/node.key").exists()
}

#[test]
fn autolock_needs_the_key_after_a_reboot_but_not_after_a_restart() {
    let alpha = RealNode::new("alpha", "");
    let mut beta = alpha.add_member("beta");
    let admin = alpha.add_user("root", "admin");
    alpha.ok("service create --detach --replicas 0 --name web --env A=hunter2 a");
    let token = alpha.ok("token");
    let old_key = set_autolock(&alpha, &admin, true, "");
    wait_for("both keys to be locked", || !has_plain_key(&alpha) && !has_plain_key(&beta));
    let locked = || std::fs::read(beta.path("data/node.key.locked")).unwrap();
    let before = locked();
    let key = set_autolock(&alpha, &admin, true, "&rotateManagerUnlockKey=true");
    wait_for("the rotation", || locked() != before);

    beta.kill();
    for file in std::fs::read_dir(beta.path("data")).unwrap().flatten() {
        let content = std::fs::read(file.path()).unwrap_or_default();
        let text = String::from_utf8_lossy(&content);
        assert!([&*token, &key, "hunter2"].iter().all(|secret| !text.contains(secret)), "{file:?}");
    }
    beta.start("");
    beta.ok("service inspect web");

    beta.reboot();
    beta.start("");
    beta.refuses("service ls", LOCKED);
    std::fs::write(beta.path("key"), old_key).unwrap();
    beta.refuses("unlock --key-file key", "invalid key");
    std::fs::write(beta.path("key"), key).unwrap();
    beta.ok("unlock --key-file key");
    assert!(beta.ok("service inspect web").contains("hunter2"));
    let attempts = beta.audit("--since 1h").into_iter().filter(|entry| entry["action"] == "unlock");
    assert_eq!(Vec::from_iter(attempts.map(|entry| entry["status"].clone())), [400, 200]);

    assert_eq!(set_autolock(&alpha, &admin, false, ""), "");
    wait_for("the lock to be removed", || !beta.path("data/node.key.locked").exists());
    beta.reboot();
    beta.start("");
    assert_eq!(beta.ok("token"), token);
}

#[test]
fn a_key_file_unlocks_its_host_at_boot() {
    let mut node = RealNode::new("alpha", "");
    node.ok("service create --detach --replicas 0 --name web a");
    std::fs::write(node.path("key"), "k".repeat(44)).unwrap();
    for _ in 0..2 {
        node.reboot();
        node.start("--unlock-key-file key");
        wait_for("the key to be locked", || !has_plain_key(&node));
        node.ok("service inspect web");
    }
    node.reboot();
    node.start("");
    node.refuses("service ls", LOCKED);
}

#[test]
fn a_backup_restores_services_secrets_and_users_on_a_new_node() {
    let old = RealNode::new("old", "");
    old.add_asset("secret", "key");
    old.ok("service create --detach --replicas 0 --name web --env A=hunter2 --secret key a");
    old.ok("namespace add shop --ports 80");
    let [ann, eve] = ["ann", "eve"].map(|name| old.add_user(name, "viewer"));
    old.ok("user rm eve");
    set_autolock(&old, &old.add_user("root", "admin"), true, "");
    let key = old.ok("backup file");
    for (content, command) in
        [(&key, "backup key"), (&"k".repeat(44), "backup key --key-file ./key")]
    {
        std::fs::write(old.path("key"), content).unwrap();
        old.refuses(command, "name another file");
    }
    let (file, token, ca) =
        (std::fs::read(old.path("file")).unwrap(), old.ok("token"), old.ok("trust ca"));
    assert!(!String::from_utf8_lossy(&file).contains("hunter2"));
    drop(old);

    let mut new = RealNode::new("new", "");
    let restore = "restore file --key-file key";
    let write = |file: &[u8], key: &str| {
        std::fs::write(new.path("file"), file).and(std::fs::write(new.path("key"), key)).unwrap();
    };
    write(&file, &format!("{key}x"));
    new.refuses(restore, "the key is wrong");
    write(&file[..file.len() - 1], &key);
    new.refuses(restore, "truncated");
    write(b"services:\n  web:\n", &key);
    new.refuses(restore, "not a backup");
    write(&file, &key);
    new.ok("service create --detach --replicas 0 --name other a");
    new.refuses(restore, "remove them first");
    new.ok("service rm other");
    let restored = new.run(restore);
    assert!(restored.code == 0 && restored.err.contains("Autolock is on"), "{restored:?}");

    new.kill();
    new.start("");
    assert!(new.ok("service inspect web").contains("hunter2"));
    assert!(new.request_locally("GET /secrets", "").contains("\"key\""));
    assert!(new.ok("namespace ls").contains("ports=80"));
    assert!(new.ok("token") != token && new.ok("trust ca") == ca);
    assert_eq!([ann, eve].map(|token| new.open(&token, "GET /services", "").0), [200, 401]);
    let second = new.add_member("second");
    wait_for("the service to reach a new member", || second.run("service inspect web").code == 0);
}

#[test]
fn a_backup_replaces_only_one_of_its_own_cluster_and_a_restore_holds_schedules() {
    let old = RealNode::new("old", "");
    old.ok("service create --detach --name nightly --mode replicated-job --label shoal.schedule=@yearly a");
    let read = |node: &RealNode| std::fs::read(node.path("file")).unwrap();
    let mut key = String::new();
    wait_for("a backup with the node's admission", || {
        key = old.ok("backup file");
        String::from_utf8_lossy(&read(&old)).contains(r#""member":""#)
    });
    std::fs::write(old.path("token"), old.ok("token")).unwrap();
    let with_old_token =
        RealNode::new("old", &format!("--token-file {}", old.path("token").display()));
    let new = RealNode::new("new", "");
    for node in [&with_old_token, &new] {
        std::fs::write(node.path("file"), read(&old)).unwrap();
        std::fs::write(node.path("key"), &key).unwrap();
        node.refuses("backup file --key-file key", "holds a backup of cluster");
        node.refuses("backup file", "holds a backup of cluster");
        assert_eq!(read(node), read(&old));
    }

    assert!(new.run("restore file --key-file key").err.contains("`shoal service resume nightly`"));
    assert_eq!([new.run("status").code, new.run("status --check --format json").code], [0, 1]);
    new.ok("service resume nightly");
    assert!(!new.ok("status").contains("held"));
    new.ok("backup file --key-file key");
    new.ok("backup file");
}

#[test]
fn a_backup_destroys_neither_other_files_nor_the_last_backup_with_services() {
    let node = RealNode::new("alpha", "");
    let read = |name| std::fs::read(node.path(name)).unwrap();
    for name in ["db.tar", "file.new"] {
        std::fs::write(node.path(name), "rows").unwrap();
    }
    node.refuses("backup db.tar", "is not a backup");
    node.ok("service create --detach --replicas 0 --name web a");
    std::fs::write(node.path("key"), node.ok("backup file")).unwrap();
    assert_eq!([read("db.tar"), read("file.new")], [b"rows"; 2]);

    let with_service = read("file");
    node.ok("service rm web");
    for _ in 0..2 {
        node.ok("backup file --key-file key");
    }
    assert_eq!(read("file.old"), with_service);
    assert!(!node.path("file.old.old").exists());
}

#[test]
fn status_shows_the_audit_gap_of_another_member_and_says_when_it_is_silent() {
    let alpha = RealNode::new("alpha", "");
    let mut beta = alpha.add_member("beta");
    beta.kill();
    assert!(alpha.ok("status").contains("beta:"));
    wait_for("a warning about the backup", || {
        alpha.run("backup file").err.contains("may lack changes")
    });
    let audit = beta.path("data/audit");
    let _ = std::fs::remove_dir_all(&audit);
    std::fs::write(audit, "not a directory").unwrap();
    beta.start("");
    wait_for("the gap", || {
        beta.ok("token");
        alpha.ok("status").contains("on beta: this host's audit log lacks")
    });
}

#[test]
fn a_backup_of_protocol_16_is_protected_and_restores() {
    let node = RealNode::new("new", "");
    let backup = include_bytes!("../../../store/tests/released-16/cluster.backup");
    std::fs::write(node.path("file"), backup).unwrap();
    std::fs::write(node.path("key"), include_bytes!("../../../store/tests/released-16/backup.key"))
        .unwrap();
    node.refuses("backup file --key-file key", "holds a backup of cluster");
    // Without its key, the cluster of this format is unknown.
    node.ok("backup file");
    let restored = node.run("restore file.old --key-file key");
    let held: Vec<&str> = restored.err.lines().filter(|line| line.contains("held after")).collect();
    let reasons = ["volume default_pvc.data-pg-0", "its schedule is suspended", "volume pages"];
    assert_eq!(held.len(), reasons.len(), "{restored:?}");
    assert!(held.iter().zip(reasons).all(|(line, reason)| line.contains(reason)), "{held:?}");
    // Its migration would be refused today, but does not run for this change.
    node.ok("service update --detach --label-add team=a wiki");
    assert!(node.ok("service ls").contains("(1/1 completed)"));
}
