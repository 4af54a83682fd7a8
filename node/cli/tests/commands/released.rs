//! Nodes start on the data directories of earlier releases, and restore their backups. The fixtures are in `node/store/tests`.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use gossip::{NodeKey, Token};
use shoal_backups::state::{self, ClusterState};
use shoal_secrets::secret_key::SecretKey;
use shoal_store::{DataDirectory, Store};

use crate::real_node::{RealNode, free_address, wait_for};

const NAMES: [&str; 3] = ["alpha", "beta", "gamma"];
const PASSWORD_JOB: &str =
    "service create --detach --name new --mode replicated-job --secret password none sh -c";

fn fixture(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../store/tests").join(path)
}

fn unpack(archive: &str, directory: &Path) {
    let mut tar = Command::new("tar");
    assert!(
        tar.arg("-xf").arg(fixture(archive)).current_dir(directory).status().unwrap().success()
    );
}

fn copy_files(release: &str, names: &[&str], directory: &Path) {
    fs::create_dir_all(directory).unwrap();
    for name in names {
        fs::copy(fixture(release).join(name), directory.join(name)).unwrap();
    }
}

/// Removes these services when it is dropped, because the tasks of the process runtime outlive their nodes.
struct Cleanup<'a>(&'a [RealNode], &'a [&'a str]);

impl Drop for Cleanup<'_> {
    fn drop(&mut self) {
        let Self(nodes, services) = *self;
        for service in services {
            nodes[0].run(&format!("service rm {service}"));
        }
        let has_tasks = |node: &RealNode| {
            fs::read_dir(node.path("data/process")).is_ok_and(|mut tasks| tasks.next().is_some())
        };
        let deadline = Instant::now() + Duration::from_secs(15);
        while nodes.iter().any(has_tasks) && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(50));
        }
    }
}

/// Starts nodes whose records have the secret `password`, three replicas of `web` and the completed job `once`. No node is told
/// where the others are.
fn start_and_check(nodes: &mut [RealNode; 3], check_more: impl FnOnce(&[RealNode; 3])) {
    nodes.iter_mut().for_each(|node| node.start(""));
    let _cleanup = Cleanup(&nodes[..], &["web", "once", "new"]);
    for node in &*nodes {
        wait_for("all members", || node.ok("status").contains("3 of 3 members alive"));
        wait_for("all replicas", || node.ok("service ls").contains(" 3/3 "));
        let services = node.ok("service ls");
        assert!(services.contains("(2/2 completed)"), "{services}");
        assert_eq!(services.lines().skip(1).count(), 2, "a removed service is back: {services}");
    }
    let mut create = nodes[2].command(PASSWORD_JOB);
    let created = create.arg("cat $SHOAL_FILES/run/secrets/password").output().unwrap();
    assert!(created.status.success(), "{created:?}");
    wait_for("the new job to read the secret", || {
        nodes[0].run("service logs new").out.contains("hunter2")
    });
    check_more(nodes);
}

/// The fixture is of a single node. Every member has all records, and that release did not encrypt them, so two more nodes start
/// from copies of its store, with keys of their own.
#[test]
fn nodes_on_the_store_of_the_first_release_form_a_cluster() {
    let stored: SocketAddr = "127.0.0.1:17946".parse().unwrap();
    let addresses = [stored, free_address(), free_address()];
    let mut nodes = [0, 1, 2].map(|index| RealNode::stopped(NAMES[index], addresses[index]));
    for node in &nodes {
        copy_files("released", &["store.redb", "cluster.token"], &node.path("data"));
    }
    copy_files("released", &["node.key"], &nodes[0].path("data"));
    start_and_check(&mut nodes, |[_, beta, _]| {
        assert!(beta.ok("service inspect web").contains("GREETING=grüße"));
        assert!(beta.ok("service ps once").contains("1s0snjm95si2"), "the job has run again");
    });
}

#[test]
fn a_stopped_cluster_of_protocol_22_starts_again() {
    let mut nodes = [1, 2, 3].map(|number: u8| {
        let name = NAMES[usize::from(number) - 1];
        let node = RealNode::stopped(name, SocketAddr::from(([127, 22, 0, number], 17946)));
        unpack("released-22/stopped-cluster.tar.gz", &node.path(""));
        fs::rename(node.path(name), node.path("data")).unwrap();
        node
    });
    start_and_check(&mut nodes, |[alpha, beta, _]| {
        let token = fs::read_to_string(alpha.path("ann.token")).unwrap();
        assert_eq!(beta.request(token.trim(), "GET /services", "").0, 200);
        for (command, text) in [
            ("service ps once", "4ylo0eeowzin"),
            ("service ps web", "5xau8hhcncbo"),
            ("events", "web was created from none:latest"),
            ("audit", "secret create"),
        ] {
            wait_for(text, || beta.run(command).out.contains(text));
        }
    });
}

#[test]
fn the_cluster_backup_of_protocol_22_restores() {
    let nodes = [RealNode::new("new", "")];
    let node = &nodes[0];
    copy_files("released-22", &["cluster.backup", "backup.key"], &node.path(""));
    let _cleanup = Cleanup(&nodes, &["api", "worker"]);
    let restored = node.ok("restore cluster.backup --key-file backup.key");
    assert!(restored.contains("(services: 13, secrets: 4, configs: 5)"), "{restored}");
    for (command, text) in [
        ("service ls", "api.canary"),
        ("service ls", "(2/2 completed)"),
        ("jobs", "30 3 1 1 *"),
        ("user ls", "deployer:team"),
        ("namespace ls", "ports=9000-9010"),
        ("backup target ls", "restic:/srv/restic"),
        ("volume ls", "blog_dir-data"),
    ] {
        let output = node.ok(command);
        assert!(output.contains(text), "{command}: {output}");
    }
    for (group, object, text) in [
        ("api/v1", "secrets/login", r#""password":"aHVudGVyMg==""#),
        ("api/v1", "configmaps/settings", r#""colour":"blue""#),
        ("apis/apps/v1", "deployments/site", r#""fieldPath":"spec.nodeName""#),
        ("apis/batch/v1", "cronjobs/report", r#""schedule":"0 4 * * *""#),
        ("apis/batch/v1", "cronjobs/report", r#""suspend":true"#),
        ("apis/batch/v1", "jobs/later", r#""suspend":true"#),
        ("apis/networking.k8s.io/v1", "networkpolicies/closed", r#""policyTypes":["Ingress"]"#),
    ] {
        let response =
            node.request_locally(&format!("GET /{group}/namespaces/default/{object}"), "");
        assert!(response.contains(text), "{response}");
    }
}

#[test]
fn the_backup_target_and_the_export_of_protocol_22_have_their_data() {
    let node = RealNode::new("new", "");
    unpack("released-22/backups.tar.gz", &node.path(""));
    copy_files("released-22", &["backup.key"], &node.path(""));
    let from = format!("--from {} --key-file backup.key", node.path("backups").display());
    let verified = node.run(&format!("backup verify --all {from}"));
    let intact = format!("{}{}", verified.out, verified.err).matches(": intact").count();
    assert_eq!((verified.code, intact), (0, 11), "{verified:?}");
    node.ok(&format!("backup fetch --dump shop_db.1 {from} -o dump"));
    assert_eq!(fs::read_to_string(node.path("dump")).unwrap(), "sent\napplied\n");

    let import = |archive: PathBuf, name: &str| {
        let data = node.path(name);
        fs::create_dir(&data).unwrap();
        shoal_volume_sync::import(&mut File::open(archive).unwrap(), &data, &mut |_| {}).unwrap();
        data
    };
    for (volume, rows) in [
        ("blog_dir-data", "post\n"),
        ("blog_pages", "page\n"),
        ("ledger", "sent\napplied\n"),
        ("shop_rows", "sent\napplied\n"),
        ("shop_uploads", "sent\napplied\n"),
    ] {
        node.ok(&format!("backup fetch {volume} {from} -o {volume}.tar"));
        let data = import(node.path(&format!("{volume}.tar")), volume);
        assert_eq!(fs::read_to_string(data.join("rows")).unwrap(), rows, "{volume}");
    }
    let exported = import(fixture("released-22/export.tar.gz"), "exported");
    for data in [node.path("ledger"), node.path("shop_uploads"), exported] {
        let photo = fs::metadata(data.join("dir/photo")).unwrap();
        assert_eq!((photo.mode(), photo.mtime(), photo.nlink()), (0o100640, 1_000_000, 2));
        assert_eq!(fs::read(data.join("symlink")).unwrap(), b"photo\n");
        assert!(fs::read(data.join("sparse")).unwrap() == [&[0; 1 << 20][..], b"end"].concat());
        assert!(data.join("empty").is_dir());
    }
}

/// No backup of these releases was kept. A backup holds the records as they are stored, so this makes one from each store.
#[tokio::test]
async fn the_records_of_protocols_17_to_21_restore() {
    for (release, service, volume) in [
        ("released-17", "db", Some("rows")),
        ("released-20-first", "shop_db", Some("shop_data")),
        ("released-20", "shop_web", None),
        ("released-21", "shop_db", Some("shop_rows-3")),
    ] {
        let node = RealNode::new("new", "");
        let old = node.path("old");
        copy_files(release, &["store.redb", "node.key", "cluster.token"], &old);
        let store_key = NodeKey::load_or_create(&old).unwrap().derive("store");
        let store = Store::open_in(DataDirectory::lock(&old).unwrap(), &store_key).unwrap();
        let (mut records, _) = store.load_records().await.unwrap();
        records.retain(|record| !record.is_tombstone());
        let cluster = ClusterState { token: Token::load(&old).unwrap().unwrap(), records };
        fs::write(node.path("key"), "k".repeat(32)).unwrap();
        let key = SecretKey::read(&node.path("key")).unwrap();
        let backup = state::encrypt(&cluster.encode().unwrap(), &cluster.origin(), &key);
        fs::write(node.path("file"), backup.unwrap()).unwrap();

        assert!(node.ok("restore file --key-file key").contains("(services: 1, "), "{release}");
        assert!(node.ok("service ls").contains(&format!(" {service} ")), "{release}");
        assert!(volume.is_none_or(|volume| node.ok("volume ls").contains(volume)), "{release}");
    }
}
