//! Data directories written by earlier releases open without loss.
//!
//! `tests/released` is the data directory of a version 0.1.0 node (commit 8a4a8ba): a single node with the process
//! runtime, services, a job, a removed service, a secret, a config and a node label.
//! `tests/released-8` has a plugin secret, a /28 network and a service with an SCTP port. `tests/released-16`
//! (commit efc0cce) is encrypted. It has users, a namespace, Kubernetes objects, a completed migration and a waiting canary, and
//! comes with a backup of that state. `tests/released-17` (commit d70ccf1e) is of one of two hosts, with a sized volume, a backup
//! target, a notification target and events. `tests/released-20-first` (commit cc5e69db) is of a standby's host, with two releases
//! and a restic target. `tests/released-20` (commit 462f6af7) has a stack with a good and a failed release, an unfinished operation, a
//! floating address and a backup. `tests/released-21` (commit b16f4395) is of one of three hosts, with a group whose members have a
//! volume each. `tests/released-22` (0.7.0) also has volumes and backups, which its README describes. These fixtures are never
//! regenerated.

use std::collections::{BTreeMap, BTreeSet};

use gossip::{NodeKey, Token};
use membership::fact::SignedFact;
use membership::id::NodeId;
use membership::member::{Profile, Resources};
use membership::time::{Instant, Now};
use shoal_core::{Node, NodeInit, Sign};
use shoal_model::io::event::Event;
use shoal_model::io::releases::ReleaseOutcome;
use shoal_model::spec::files::AssetKind;
use shoal_secrets::vault::Vault;

use super::*;

struct Unsigned;

impl Sign for Unsigned {
    fn sign(&self, _: &mut SignedFact) {}
}

fn profile(name: &str) -> Profile {
    Profile {
        name: name.to_owned(),
        addr: "127.0.0.1:7946".parse().unwrap(),
        zone: String::new(),
        labels: BTreeMap::new(),
        capacity: Resources::default(),
        os: "linux".to_owned(),
        arch: "x86_64".to_owned(),
        runtime: "process".to_owned(),
        engine_version: String::new(),
        shoal_version: "0.1.0".to_owned(),
        protocol_version: membership::wire::PROTOCOL_VERSION,
        placement_version: placement::PLACEMENT_VERSION,
        started: Wall(0),
    }
}

fn copy_of(fixture_dir: &str) -> tempfile::TempDir {
    let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join(fixture_dir);
    let dir = tempfile::tempdir().unwrap();
    for name in ["store.redb", "node.key", "cluster.token"] {
        std::fs::copy(fixture.join(name), dir.path().join(name)).unwrap();
    }
    dir
}

async fn start(store: &Store, me: NodeId, token: &Token, wall: Wall) -> Node {
    let (records, damaged) = store.load_records().await.unwrap();
    assert_eq!(damaged, []);
    let start = NodeInit {
        me,
        cluster: token.cluster(),
        cell: CellId(0),
        incarnation: store.next_incarnation(Wall(0)).await.unwrap(),
        profile: profile("host-a"),
        wireguard: None,
        settings: shoal_core::Settings::local(),
        records,
        seed: 1,
        now: Now { at: Instant(0), wall },
    };
    Node::new(start, Box::new(Unsigned)).0
}

#[tokio::test]
async fn data_directory_of_the_first_release_opens() {
    let dir = copy_of("tests/released");
    let me = NodeKey::load_or_create(dir.path()).unwrap().id();
    assert_eq!(me.to_string(), "c7ws4kxj0hh9xj34f7m7r8meb");
    let token = Token::load(dir.path()).unwrap().unwrap();
    assert_eq!(token.cluster().to_string(), "0z8vtsyt1ybfnbgne5h8x8vxs");

    let store = Store::open(dir.path()).unwrap();
    let (records, _) = store.load_records().await.unwrap();
    let kinds: BTreeSet<Kind> = records.iter().map(|record| record.key.kind).collect();
    for kind in [
        Kind::Service,
        Kind::Scale,
        Kind::NodeSettings,
        Kind::Admission,
        Kind::Secret,
        Kind::Config,
        Kind::Completions,
    ] {
        assert!(kinds.contains(&kind), "{kind:?} is not in {kinds:?}");
    }
    // The stored incarnation was derived from the wall clock when the fixture was written.
    let incarnation = store.next_incarnation(Wall(0)).await.unwrap();
    assert!(incarnation.0 > 1_797_000_000_000, "{incarnation:?}");

    let node = start(&store, me, &token, Wall(1_797_800_000_000)).await;
    let mut services = node.services();
    services.sort_by(|a, b| a.name.cmp(&b.name));
    let names: Vec<&str> = services.iter().map(|service| service.name.as_str()).collect();
    assert_eq!(names, ["once", "web"], "the removed service stays removed");
    assert_eq!((services[0].completed, services[1].desired), (2, 3));
    let spec = &services[1].spec;
    assert_eq!(spec["Labels"]["team"], "a");
    assert_eq!(spec["TaskTemplate"]["ContainerSpec"]["Env"][0], "GREETING=grüße");
    assert_eq!(spec["TaskTemplate"]["ContainerSpec"]["Args"][0], "86401");

    let secret = &node.assets(AssetKind::Secret)[0];
    let decrypted =
        Vault::new(&token.secrets_key()).decrypt(&secret.name, &secret.content).unwrap();
    assert_eq!((secret.name.as_str(), decrypted.as_slice()), ("password", &b"hunter2"[..]));
    let config = &node.assets(AssetKind::Config)[0];
    assert_eq!((config.name.as_str(), config.content.bytes()), ("site", &b"listen 80"[..]));
    let members = node.members();
    assert_eq!(members[0].labels["disk"], "ssd");
}

/// Starts a node from a copy of a fixture directory. Also returns its token.
async fn started_from(fixture_dir: &str, wall: Wall) -> (Node, Token) {
    let dir = copy_of(fixture_dir);
    let token = Token::load(dir.path()).unwrap().unwrap();
    let key = NodeKey::load_or_create(dir.path()).unwrap();
    let store =
        Store::open_in(DataDirectory::lock(dir.path()).unwrap(), &key.derive("store")).unwrap();
    (start(&store, key.id(), &token, wall).await, token)
}

#[tokio::test]
async fn data_directory_of_protocol_8_opens() {
    let (node, _) = started_from("tests/released-8", Wall(1_798_200_000_000)).await;
    let secret = &node.assets(AssetKind::Secret)[0];
    assert_eq!(secret.spec["Driver"]["Name"], "vault");
    assert_eq!(secret.spec["Labels"]["path"], "shop/db");
    assert_eq!(node.services()[0].spec["EndpointSpec"]["Ports"][0]["Protocol"], "sctp");
    let few = node.networks().into_iter().find(|network| network.name == "few").unwrap();
    assert_eq!(few.subnet.to_string(), "10.77.0.16/28");
    assert_eq!(
        node.services()[0].spec["TaskTemplate"]["Networks"][0]["Target"],
        few.id.to_string()
    );
}

#[tokio::test]
async fn data_directory_of_protocol_16_opens() {
    let (node, token) = started_from("tests/released-16", Wall(1_798_677_700_000)).await;
    let mut services = node.services();
    services.sort_by(|one, other| one.name.cmp(&other.name));
    let names: Vec<&str> = services.iter().map(|service| service.name.as_str()).collect();
    assert_eq!(
        names,
        [
            "default_api",
            "default_pg_statefulset",
            "default_report_cronjob",
            "web",
            "web.canary",
            "wiki",
            "wiki.predeploy"
        ]
    );
    assert_eq!(services[1].desired, 2);
    assert_eq!(services[6].completed, 1, "the migration does not run again");

    let users: BTreeSet<&str> =
        node.access().users.iter().map(|(_, user)| user.name.as_str()).collect();
    assert_eq!(users, ["ann", "root"].into(), "the removed user stays removed");
    assert_eq!(node.access().namespaces.get("shop").unwrap().share.max_cpu_milli, 2_000);

    let documents = node.documents("", |_| true);
    assert_eq!(documents.len(), 7);
    assert_eq!(documents.iter().filter(|info| info.document.definition.is_some()).count(), 3);
    let vault = Vault::new(&token.secrets_key());
    let secret =
        &documents.iter().find(|info| info.document.content.is_encrypted).unwrap().document;
    assert_eq!(vault.open(&secret.name, &secret.content).unwrap().keys["password"], b"hunter2");
}

#[tokio::test]
async fn data_directory_of_protocol_17_opens() {
    let wall = Wall(1_798_905_040_000);
    let (node, _) = started_from("tests/released-17", wall).await;
    assert_eq!(node.volume_size("rows"), Some(1 << 30));
    let volume = &node.replicated_volumes()[0];
    assert_eq!((volume.writer.as_str(), volume.in_sync.len()), ("h2", 1));

    let settings = &node.backup_targets()[0].settings;
    assert_eq!((settings.schedule.as_str(), settings.keep), ("@hourly", 48));
    let series = node.backup_series(wall).into_iter().filter(|series| series.last.is_some());
    let series = BTreeSet::from_iter(series.map(|series| series.series));
    assert_eq!(series, ["cluster".to_owned(), "volume/rows".to_owned()].into());
    assert!(node.lineage().restores.is_empty());
    assert!(node.notification_targets()[0].0.is_paused);
    assert_eq!(node.silences(wall)[0].subject, "db");

    let lines = include_str!("../../tests/released-17/events.jsonl").lines();
    let events = Vec::from_iter(lines.map(|line| serde_json::from_str::<Event>(line).unwrap()));
    assert_eq!(events[2].text, "db was created from busybox:test");
}

#[tokio::test]
async fn first_data_directory_of_protocol_20_opens() {
    let wall = Wall(1_799_511_400_000);
    let (node, _) = started_from("tests/released-20-first", wall).await;
    let history = node.release_history("shop");
    let [first, second] = &history.releases[..] else { panic!("{:?}", history.releases) };
    assert_eq!(history.rollback_target(), Some(first));
    assert_eq!(second.digest(), Some(history.digest), "the same specs have the same digest");
    let specs = node.release_specs("shop", first.id).unwrap();
    assert_eq!(specs[0]["TaskTemplate"]["ContainerSpec"]["Env"][0], "VERSION=1");

    let volume = &node.replicated_volumes()[0];
    assert_eq!((volume.writer.as_str(), volume.in_sync.len()), ("h1", 1));
    assert_eq!(node.backup_targets()[0].settings.schedule, "@yearly");
    let series = node.backup_series(wall).into_iter().filter(|series| series.last.is_some());
    let series = BTreeSet::from_iter(series.map(|series| series.series));
    assert_eq!(series, ["cluster".to_owned(), "volume/shop_data".to_owned()].into());
}

#[tokio::test]
async fn data_directory_of_protocol_20_opens() {
    let wall = Wall(1_799_200_000_000);
    let (node, _) = started_from("tests/released-20", wall).await;
    let history = node.release_history("shop");
    let [good, failed] = &history.releases[..] else { panic!("{:?}", history.releases) };
    assert_eq!((good.outcome, good.origin.as_str()), (Some(ReleaseOutcome::Succeeded), "v1"));
    assert_eq!(
        (failed.outcome, failed.reason.as_str()),
        (Some(ReleaseOutcome::Failed), "it crashed")
    );
    assert_eq!(history.rollback_target(), Some(good));
    assert_eq!(failed.digest(), Some(history.digest), "the same specs have the same digest");
    let specs = node.release_specs("shop", good.id).unwrap();
    assert_eq!(specs[0]["TaskTemplate"]["ContainerSpec"]["Env"][0], "VERSION=1");

    let unfinished = node.operation("restore:db").unwrap();
    assert_eq!((unfinished.run, unfinished.operation.stopped["shop_web"]), (None, 2));
    assert_eq!(node.floating_addresses()[0].address, "shop.example");
    assert_eq!(node.backup_targets()[0].settings.schedule, "@yearly");
    let series = node.backup_series(wall);
    assert!(series.iter().any(|series| series.series == "cluster" && series.last.is_some()));
}

#[tokio::test]
async fn data_directory_of_protocol_21_opens() {
    let (node, _) = started_from("tests/released-21", Wall(1_799_102_700_000)).await;
    let [group] = &node.services()[..] else { panic!("not one service") };
    assert_eq!((group.name.as_str(), group.desired), ("shop_db", 3));
    let volumes = node.replicated_volumes();
    let writers = volumes.iter().map(|term| (term.volume.as_str(), term.writer.as_str()));
    assert_eq!(Vec::from_iter(writers)[..2], [("shop_rows-1", "h2"), ("shop_rows-2", "h3")]);
    assert_eq!(volumes.len(), 3);
    assert_eq!(node.release_history("shop").releases[0].outcome, Some(ReleaseOutcome::Succeeded));
}

/// Shortly after the last write to `tests/released-22`.
const WALL_22: Wall = Wall(1_799_580_500_000);

#[tokio::test]
async fn services_of_protocol_22_keep_their_templates_and_rollouts() {
    let (node, _) = started_from("tests/released-22", WALL_22).await;
    assert_eq!(node.services().len(), 14);
    assert!(node.find_service("removed").is_none());
    let service = |name: &str| node.find_service(name).unwrap();
    let templates = include_str!("../../tests/released-22/templates.json");
    for (name, template) in serde_json::from_str::<BTreeMap<String, String>>(templates).unwrap() {
        let current = node.progress(service(&name).id).unwrap().template;
        assert_eq!(current.to_string(), template, "the tasks of {name} would restart");
    }
    let states =
        ["api", "worker", "shop_front"].map(|name| service(name).update_status.unwrap().state);
    assert_eq!(states, ["updating", "paused", "rollback_completed"]);
    assert_eq!((service("once").completed, service("api.canary").desired), (2, 1));
    assert_eq!(service("nightly").spec["Labels"]["shoal.schedule.zone"], "Europe/Berlin");

    let history = node.release_history("shop");
    let [_, good, failed] = &history.releases[..] else { panic!("{:?}", history.releases) };
    assert_eq!(good.outcome, Some(ReleaseOutcome::Succeeded));
    assert_eq!(failed.outcome, Some(ReleaseOutcome::Failed));
    assert_eq!(
        failed.reason.as_str(),
        "shop_front: a new task has failed: task: non-zero exit (1)"
    );
    assert_eq!(good.digest(), Some(history.digest), "the same specs have the same digest");
    assert_eq!(node.release_specs("shop", good.id).unwrap().len(), 3);
    assert_eq!(node.release_history("blog").releases[0].origin.as_str(), "h1:/srv/blog");
}

#[tokio::test]
async fn data_directory_of_protocol_22_opens() {
    let (node, token) = started_from("tests/released-22", WALL_22).await;
    let volumes = node.replicated_volumes();
    let writers = volumes.iter().map(|term| (term.volume.as_str(), term.writer.as_str()));
    let writers = BTreeMap::from_iter(writers);
    assert_eq!((writers.len(), writers["ledger"], writers["shop_rows"]), (6, "h2", "h2"));
    assert!(volumes.iter().all(|term| term.in_sync.len() == 1));
    assert_eq!(node.bundled_volumes("shop_rows"), ["shop_rows", "shop_uploads"]);
    assert_eq!(node.bundled_volumes("blog_pages"), ["blog_dir-data", "blog_pages"]);
    assert_eq!(node.volume_size("ledger"), Some(1 << 30));
    assert_eq!(node.backup_targets().len(), 2);
    let series = node.backup_series(WALL_22).into_iter().filter(|series| series.last.is_some());
    let series = BTreeSet::from_iter(series.map(|series| series.series));
    for name in ["cluster", "volume/ledger", "volume/shop_rows,shop_uploads"] {
        assert!(series.contains(name), "{name} is not in {series:?}");
    }

    let vault = Vault::new(&token.secrets_key());
    let secrets = node.assets(AssetKind::Secret);
    for name in ["api-key", "shop_password"] {
        let secret = secrets.iter().find(|secret| secret.name == name).unwrap();
        assert_eq!(vault.decrypt(name, &secret.content).unwrap().as_slice(), b"hunter2");
    }
    let configs = node.assets(AssetKind::Config);
    let site = configs.iter().find(|config| config.name == "site").unwrap();
    assert_eq!(site.content.bytes(), b"listen 80");
    let users = BTreeSet::from_iter(node.access().users.iter().map(|(_, user)| user.name.as_str()));
    assert_eq!(users, ["ann", "ops"].into(), "the removed user stays removed");
    let documents = node.documents("", |_| true);
    let login =
        &documents.iter().find(|info| info.document.name.contains("login")).unwrap().document;
    assert_eq!(vault.open(&login.name, &login.content).unwrap().keys["password"], b"hunter2");

    let lines = include_str!("../../tests/released-22/events.jsonl").lines();
    let events = Vec::from_iter(lines.map(|line| serde_json::from_str::<Event>(line).unwrap()));
    assert_eq!((events.len(), events[1].text.as_str()), (128, "h2 joined the cluster"));
}

#[tokio::test]
async fn migrated_store_is_unreadable_without_its_key() {
    let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released/store.redb");
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join(STORE_FILE);
    std::fs::copy(fixture, &path).unwrap();
    let shows_environment =
        || std::fs::read(&path).unwrap().windows(8).any(|window| window == b"GREETING");
    assert!(shows_environment());
    let migrated = Store::open(dir.path()).unwrap().load_records().await.unwrap();
    assert!(!shows_environment());

    let directory = DataDirectory::lock(dir.path()).unwrap();
    assert!(matches!(directory.check_needs_no_key(), Err(OpenError::OtherKey { .. })));
    assert!(matches!(Store::open_in(directory, &[8; 32]), Err(OpenError::OtherKey { .. })));
    assert_eq!(Store::open(dir.path()).unwrap().load_records().await.unwrap(), migrated);
}
