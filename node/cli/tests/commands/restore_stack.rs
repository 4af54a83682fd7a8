//! `shoal restore --stack` against in-memory cores. Their hosts have no volumes, so a proxy stands in for the imports.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::{Arc, Mutex};
use std::{fs, thread};

use join_token::Token;
use membership::time::Wall;
use nix::sys::signal::Signal;
use nix::sys::socket::getsockopt;
use nix::sys::socket::sockopt::PeerCredentials;
use nix::unistd::Pid;
use serde_json::{Value, json};
use shoal_api::backend::Backend;
use shoal_backups::state::ClusterState;
use shoal_backups::{CLUSTER_SERIES, Identity, Location, Repository, StreamKind, Target};
use shoal_model::io::answers::JobState;
use shoal_model::io::command::{Command, Reply};
use shoal_model::io::operations::{Ending, Operation, OperationChange};
use shoal_model::spec::files::AssetKind;
use shoal_secrets::secret_key::SecretKey;
use shoal_secrets::vault::Vault;

use crate::harness::{ALPHA, BETA, Cluster, TestNode};
use crate::interruptions::signals;
use crate::interruptions::stand_ins::serve_engine;
use crate::run::{Output, Server, output, words};

const STACK: &str = "com.docker.stack.namespace";
/// 2100-01-01T00:00:00Z. A backup is dated by its tick if that is in the future.
const FUTURE: u64 = 4_102_444_800_000;

#[derive(Default)]
struct Imports {
    /// Each as `VOLUME=DATA`.
    done: Vec<String>,
    /// The import of this volume fails.
    failing: &'static str,
    /// The restore is suspended, and loses its lease, during the import of this volume.
    displacing: &'static str,
    /// The services that had replicas during an import, and the jobs that ran.
    active: Vec<String>,
    /// How often the client has asked for the states of jobs.
    job_polls: usize,
}

struct Fixture {
    server: Server,
    repository: Repository,
    imports: Arc<Mutex<Imports>>,
}

impl Drop for Fixture {
    fn drop(&mut self) {
        for socket in ["engine.sock", "proxy.sock"] {
            let stream = UnixStream::connect(self.server.dir().join(socket));
            let _ = stream.and_then(|mut stream| stream.write_all(b"STOP"));
        }
    }
}

fn identity() -> Identity {
    Identity { cluster: "c".into(), members: ["m".into()].into(), ..Identity::default() }
}

fn token() -> Token {
    Token::from_secret(std::array::from_fn(|_| 7))
}

fn create_shop(cluster: &mut Cluster) {
    let mut create = |command| match cluster.execute(ALPHA, command).unwrap() {
        Reply::NetworkCreated { id, .. } => id.to_string(),
        Reply::AssetCreated { id } => id.to_string(),
        _ => String::new(),
    };
    let [own, shared] = ["shop_default", "proxy"].map(|name| {
        create(Command::CreateNetwork { spec: json!({"Name": name, "Driver": "overlay"}) })
    });
    let content = Vault::new(&token().secrets_key()).encrypt("shop_key", b"hunter2").unwrap();
    let spec = json!({"Name": "shop_key"});
    let key = create(Command::CreateAsset { kind: AssetKind::Secret, spec, content });
    let file = json!({"Name": "key", "UID": "0", "GID": "0", "Mode": 292});
    let volume = |name| json!({"Type": "volume", "Source": name, "Target": "/data"});
    let db = json!({
        "Name": "shop_db",
        "Labels": {"shoal.copies.shop_rows": "1", "shoal.after": "seed", "shoal.predeploy": "migrate"},
        "TaskTemplate": {
            "ContainerSpec": {
                "Mounts": [volume("shop_rows")],
                "Secrets": [{"SecretID": key, "SecretName": "shop_key", "File": file}],
            },
            "Networks": [{"Target": own, "Aliases": ["db"]}],
        },
    });
    let web = json!({
        "Name": "shop_web",
        "Labels": {"shoal.copies.uploads": "1"},
        "TaskTemplate": {
            "ContainerSpec": {"Mounts": [volume("uploads")]},
            "Networks": [{"Target": own}, {"Target": shared, "Aliases": ["web"]}],
        },
        "EndpointSpec": {"Ports": [{"TargetPort": 80, "PublishedPort": 8080}]},
    });
    let seed = json!({"Name": "shop_seed", "Mode": {"ReplicatedJob": {}}});
    let mail = json!({"Name": "shop_mail", "Mode": {"ReplicatedJob": {}}, "Labels": {"shoal.schedule": "@yearly"}});
    for mut spec in [seed, db, web, mail] {
        spec["Labels"][STACK] = json!("shop");
        spec["TaskTemplate"]["ContainerSpec"]["Image"] = json!("x:1");
        if spec["Mode"].is_null() {
            spec["Mode"] = json!({"Replicated": {"Replicas": 1}});
            spec["UpdateConfig"] = json!({"Monitor": 10_000_000});
        }
        create(Command::CreateService { spec, auth: None });
    }
}

fn list_running_jobs(node: &TestNode) -> Vec<String> {
    let mut services = node.cluster().core().services();
    services.retain(|service| service.job.is_some_and(|job| job.state == JobState::Running));
    services.into_iter().map(|service| service.name).collect()
}

/// The jobs finish only for a client that has seen them run, and asks again.
fn finish_awaited_jobs(node: &TestNode, log: &mut Imports) {
    log.job_polls += 1;
    if log.job_polls > 1 {
        for job in list_running_jobs(node) {
            node.cluster().exit(&format!("{job}.0"), 0, None);
        }
    }
}

fn answer_import(
    volume: &str,
    mut client: BufReader<UnixStream>,
    node: &TestNode,
    log: &mut Imports,
) {
    let mut request = String::new();
    while !request.ends_with("\r\n0\r\n\r\n") && client.read_line(&mut request).unwrap() > 0 {}
    let services = node.cluster().core().services().into_iter();
    let active = services.filter(|service| service.job.is_none() && service.desired > 0);
    log.active.extend(active.map(|service| service.name));
    log.active.extend(list_running_jobs(node));
    if log.displacing == volume {
        let (mut cluster, name) = (node.cluster(), Operation::stack_restore_name("shop"));
        let run = cluster.core().operation(&name).unwrap().run.unwrap();
        let end = OperationChange::End { name, run, ending: Ending::Unfinished };
        cluster.execute(ALPHA, Command::Operation(end)).unwrap();
        let command = getsockopt(client.get_ref(), PeerCredentials).unwrap().pid();
        signals::deliver(Pid::from_raw(command), Signal::SIGCONT);
    }
    let (status, body) = if log.failing == volume {
        ("409 Conflict", r#"{"message":"the disk is full"}"#)
    } else {
        log.done.push(format!("{volume}={}", request.split('|').nth(1).unwrap()));
        ("200 OK", r#"{"host":"alpha"}"#)
    };
    let length = body.len();
    write!(client.get_mut(), "HTTP/1.1 {status}\r\ncontent-length: {length}\r\n\r\n{body}")
        .unwrap();
}

/// The client opens a connection for each request.
fn serve_proxy(server: &Server, imports: Arc<Mutex<Imports>>) {
    let listener = UnixListener::bind(server.dir().join("proxy.sock")).unwrap();
    let (socket, node) = (server.socket.clone(), Arc::clone(&server.node));
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let (mut to_client, mut line) = (client.try_clone().unwrap(), String::new());
            let mut client = BufReader::new(client);
            client.read_line(&mut line).unwrap();
            if line == "STOP" {
                return;
            } else if let Some((start, _)) = line.split_once("/import") {
                let volume = start.rsplit('/').next().unwrap();
                answer_import(volume, client, &node, &mut imports.lock().unwrap());
                continue;
            } else if line.contains("/shoal/v1/jobs") {
                finish_awaited_jobs(&node, &mut imports.lock().unwrap());
            }
            let mut to_node = UnixStream::connect(&socket).unwrap();
            let mut from_node = to_node.try_clone().unwrap();
            // An error ends the connection, which the client reports.
            thread::spawn(move || {
                let _ = io::copy(&mut line.as_bytes().chain(client), &mut to_node);
                let _ = to_node.shutdown(Shutdown::Write);
            });
            thread::spawn(move || {
                let _ = io::copy(&mut from_node, &mut to_client);
                let _ = to_client.shutdown(Shutdown::Both);
            });
        }
    });
}

impl Fixture {
    /// The volumes of the stack `shop` are backed up separately at 00:01 and 00:02, and together at 00:04.
    async fn start() -> Self {
        let mut cluster = Cluster::of_one();
        create_shop(&mut cluster);
        let server = Server::start_with(cluster, |dir| Some(dir.join("engine.sock"))).await;
        serve_engine(&server.dir().join("engine.sock"), &server.node);
        let (directory, key_file) = (server.dir().join("target"), server.dir().join("key"));
        fs::create_dir(&directory).unwrap();
        fs::write(&key_file, "k".repeat(32)).unwrap();
        let key = SecretKey::read(&key_file).unwrap();
        let target = Target { location: Location::Directory(directory), key };
        let repository = Repository::create(&target, &identity()).await.unwrap();
        let fixture = Self { server, repository, imports: Arc::default() };
        serve_proxy(&fixture.server, Arc::clone(&fixture.imports));
        fixture.back_up(1, &["shop_rows"]).await;
        fixture.back_up(2, &["uploads"]).await;
        fixture.back_up(3, &[]).await;
        fixture.back_up(4, &["blog_posts", "shop_rows", "uploads"]).await;
        fixture.back_up(5, &[]).await;
        fixture
    }

    /// Without volumes, it backs up the cluster state.
    async fn back_up(&self, minute: i64, volumes: &[&str]) {
        let series = format!("volume/{}", volumes.join(","));
        let series = if volumes.is_empty() { CLUSTER_SERIES } else { &series };
        let tick = Wall(FUTURE.strict_add_signed(minute * 60_000));
        let mut upload = self.repository.begin(&identity(), series, tick).await.unwrap();
        for volume in volumes {
            upload.start_stream(StreamKind::Volume, volume).await.unwrap();
            upload.write(format!("|{volume}@{minute}|").as_bytes()).await.unwrap();
        }
        if volumes.is_empty() {
            let records = self.server.cluster().core().live_records();
            upload.start_stream(StreamKind::State, "cluster").await.unwrap();
            upload
                .write(&ClusterState { token: token(), records }.encode().unwrap())
                .await
                .unwrap();
        }
        upload.finish().await.unwrap();
    }

    #[track_caller]
    fn check(output: Output, code: i32, text: &str) -> Output {
        assert!(output.code == code && output.err.contains(text), "{text}: {output:#?}");
        output
    }

    async fn restore(&self, flags: &str) -> Output {
        let dir = self.server.dir().display();
        let line = format!(
            "--host unix://{dir}/proxy.sock restore --from {dir}/target --key-file {dir}/key --stack {flags}"
        );
        output(env!("CARGO_BIN_EXE_shoal"), &words(&line)).await
    }

    fn take_imports(&self) -> Imports {
        std::mem::take(&mut self.imports.lock().unwrap())
    }

    /// The services of a stack, with the replica counts of those that are not jobs.
    fn list(&self, stack: &str) -> String {
        let mut services = self.server.cluster().core().services();
        services.retain(|service| service.spec.fields().stack() == Some(stack));
        let mut names = Vec::from_iter(services.iter().map(|service| match service.job {
            Some(_) => service.name.clone(),
            None => format!("{}={}", service.name, service.desired),
        }));
        names.sort();
        names.join(" ")
    }

    fn spec_of(&self, name: &str) -> Value {
        Value::clone(&self.server.cluster().core().find_service(name).unwrap().spec)
    }
}

#[tokio::test]
async fn a_stack_is_stopped_until_all_its_volumes_are_restored_also_after_a_failure() {
    let shop = Fixture::start().await;
    Fixture::check(shop.restore("shop").await, 1, "add --yes");
    Fixture::check(shop.restore("shpo --yes").await, 1, "has no stack shpo");
    shop.imports.lock().unwrap().failing = "shop_rows";
    Fixture::check(shop.restore("shop --yes").await, 1, "The services are starting again");
    assert_eq!(shop.list("shop"), "shop_db=1 shop_mail shop_seed shop_web=1");

    shop.imports.lock().unwrap().failing = "uploads";
    let remedy = "`shoal restore --stack shop --at 2100-01-01T00:04:00Z --yes`";
    Fixture::check(shop.restore("shop --yes").await, 1, remedy);
    assert_eq!(shop.list("shop"), "shop_db=0 shop_mail shop_seed shop_web=0");
    assert!(shop.server.run(&["status"]).await.out.contains(remedy));
    assert_eq!(shop.take_imports().done, ["shop_rows=shop_rows@4"]);

    let repeated = Fixture::check(shop.restore("shop --yes").await, 0, "restored volume uploads");
    assert!(!repeated.err.contains("different moments"), "{repeated:#?}");
    let imports = shop.take_imports();
    assert_eq!(imports.done, ["shop_rows=shop_rows@4", "uploads=uploads@4"]);
    assert!(imports.active.is_empty(), "{:?}", imports.active);
    assert_eq!(shop.list("shop"), "shop_db=1 shop_mail shop_seed shop_web=1");
    assert!(!shop.server.run(&["status"]).await.out.contains("the restore of"));

    let before_join = shop.restore("shop --yes --at 2100-01-01T00:03:00Z").await;
    Fixture::check(before_join, 0, "from different moments");
    assert_eq!(shop.take_imports().done, ["shop_rows=shop_rows@1", "uploads=uploads@2"]);

    let other =
        "service create -d --name reader --mount type=volume,source=uploads,target=/a,readonly x:1";
    shop.server.ok(&words(other)).await;
    Fixture::check(shop.restore("shop --yes").await, 1, "reader mounts volume uploads too");
    assert!(shop.take_imports().done.is_empty());
}

#[tokio::test]
async fn a_restore_waits_for_the_running_jobs_of_its_stack() {
    let shop = Fixture::start().await;
    shop.server.cluster().runtime.completes_jobs = false;
    let job = format!(
        "service create -d --name shop_export --mode replicated-job --label {STACK}=shop x:1"
    );
    shop.server.ok(&words(&job)).await;
    shop.server.cluster().settle();
    shop.server.cluster().runtime.completes_jobs = true;
    Fixture::check(shop.restore("shop --yes").await, 0, "jobs to finish: shop_export");
    let imports = shop.take_imports();
    assert!(imports.done.len() == 2 && imports.active.is_empty(), "{:?}", imports.active);
}

#[tokio::test]
async fn a_restore_that_has_lost_its_lease_imports_and_starts_nothing_more() {
    let shop = Fixture::start().await;
    for (volume, imported) in [("shop_rows", 1), ("uploads", 2)] {
        shop.imports.lock().unwrap().displacing = volume;
        Fixture::check(shop.restore("shop --yes").await, 1, "taken over by another command, so");
        assert_eq!(shop.take_imports().done.len(), imported);
        assert_eq!(shop.list("shop"), "shop_db=0 shop_mail shop_seed shop_web=0");
    }
}

#[tokio::test]
async fn a_host_that_reaches_no_majority_replaces_no_data() {
    let shop = Fixture::start().await;
    shop.server.cluster().join(BETA);
    Fixture::check(shop.restore("shop --yes").await, 1, "`shoal node rm beta`");
    assert!(shop.take_imports().done.is_empty());
    assert_eq!(shop.list("shop"), "shop_db=1 shop_mail shop_seed shop_web=1");
}

#[tokio::test]
async fn a_restore_on_an_unknown_host_stops_nothing() {
    let shop = Fixture::start().await;
    Fixture::check(shop.restore("shop --node omega").await, 1, "omega, which is not a member");
    Fixture::check(shop.restore("shop --node alpha --yes").await, 0, "restored volume uploads");
}

#[tokio::test]
async fn a_removed_service_without_a_backup_of_its_volume_returns_without_replicas() {
    let shop = Fixture::start().await;
    shop.server.ok(&words("service update -d --label-add shoal.backup=none shop_db")).await;
    shop.back_up(6, &["uploads"]).await;
    shop.back_up(7, &[]).await;
    shop.server.ok(&words("service rm shop_db shop_web shop_mail shop_seed")).await;
    shop.server.cluster().settle();
    let removal =
        Command::RemoveVolume { name: "shop_rows".into(), idle_users: Vec::new(), is_move: false };
    shop.server.cluster().execute(ALPHA, removal).unwrap();
    Fixture::check(shop.restore("shop --yes").await, 3, "in part, without volume shop_rows");
    assert_eq!(shop.take_imports().done, ["uploads=uploads@6"]);
    assert_eq!(shop.list("shop"), "shop_db=0 shop_mail shop_web=1");
}

#[tokio::test]
async fn a_removed_stack_returns_without_the_jobs_that_would_run_again() {
    let shop = Fixture::start().await;
    shop.server.ok(&words("service rm shop_db shop_web shop_mail shop_seed")).await;
    shop.server.ok(&words("secret rm shop_key")).await;
    shop.back_up(100, &[]).await;
    shop.imports.lock().unwrap().failing = "shop_rows";
    Fixture::check(shop.restore("shop --yes").await, 1, "the disk is full");
    assert_eq!(shop.list("shop"), "shop_db=0 shop_web=0");
    shop.take_imports();
    Fixture::check(shop.restore("shop --yes").await, 0, "job shop_seed is left out");
    assert!(shop.take_imports().active.is_empty());
    assert_eq!(shop.list("shop"), "shop_db=1 shop_mail shop_web=1");
    assert!(shop.server.cluster().core().find_service("shop_db.predeploy").is_none());
    assert_eq!(shop.spec_of("shop_web")["EndpointSpec"]["Ports"][0]["PublishedPort"], 8080);
}

#[tokio::test]
async fn a_restore_warns_if_its_services_are_from_a_much_later_backup() {
    let shop = Fixture::start().await;
    let warning = "no cluster state was saved with the data";
    let usual = Fixture::check(shop.restore("shop --as one -y").await, 0, "create service");
    assert!(!usual.err.contains(warning), "{usual:#?}");
    shop.back_up(-120, &["shop_rows", "uploads"]).await;
    Fixture::check(shop.restore("shop --as two -y --at 2099-12-31T22:30:00Z").await, 0, warning);
}

#[tokio::test]
async fn a_twin_has_its_own_objects_and_leaves_the_original_alone() {
    let shop = Fixture::start().await;
    let versions = || {
        let mut services = shop.server.cluster().core().services();
        services.retain(|service| service.name.starts_with("shop_"));
        Vec::from_iter(services.iter().map(|service| service.version))
    };
    let before = versions();
    shop.imports.lock().unwrap().failing = "drill_rows";
    Fixture::check(shop.restore("shop --as drill").await, 1, "add --yes");
    assert_eq!(shop.list("drill"), "");
    Fixture::check(shop.restore("shop --as drill -y").await, 1, "--yes --as drill`");
    assert_eq!(shop.list("drill"), "drill_db=0 drill_web=0");
    shop.take_imports();
    Fixture::check(shop.restore("shop --as drill -y").await, 0, "shoal deploy -p drill");
    assert_eq!(shop.take_imports().done, ["drill_rows=shop_rows@4", "drill_uploads=uploads@4"]);
    assert_eq!((shop.list("drill").as_str(), versions()), ("drill_db=1 drill_web=1", before));
    Fixture::check(shop.restore("shop --as drill").await, 1, "add --yes");
    assert!(shop.take_imports().done.is_empty());

    let twin = format!("{}{}", shop.spec_of("drill_db"), shop.spec_of("drill_web"));
    let (networks, secrets) = {
        let cluster = shop.server.cluster();
        (cluster.core().networks(), cluster.core().assets(AssetKind::Secret))
    };
    let objects = networks.iter().map(|network| (&network.name, network.id.to_string()));
    for (name, id) in objects.chain(secrets.iter().map(|key| (&key.name, key.id.to_string()))) {
        assert_eq!(twin.contains(&id), name.starts_with("drill_"), "{name} in {twin}");
    }
    let key = secrets.iter().find(|secret| secret.name == "drill_key").unwrap();
    let vault = shop.server.node.handles().vault;
    assert_eq!(&vault.decrypt("drill_key", &key.content).unwrap()[..], b"hunter2");

    shop.server
        .ok(&words(&format!("service create -d --name live_a --label {STACK}=live x:1")))
        .await;
    Fixture::check(shop.restore("shop --as live").await, 1, "is not part of a twin of shop");
    Fixture::check(shop.restore("shop --as shop").await, 2, "needs another name");
    shop.server.ok(&words("namespace add team")).await;
    Fixture::check(shop.restore("shop --as team-shop").await, 1, "would belong to namespace team");
    assert!(shop.take_imports().done.is_empty());
}

#[tokio::test]
async fn a_held_twin_starts_no_task_until_it_is_resumed() {
    let shop = Fixture::start().await;
    let list_running = || {
        let mut cluster = shop.server.cluster();
        cluster.settle();
        let (mut services, tasks) = (cluster.core().services(), cluster.core().tasks());
        services.retain(|service| {
            service.name.starts_with("old_")
                && tasks.iter().any(|task| {
                    task.service == service.id && task.node.is_some() && !task.state().is_terminal()
                })
        });
        Vec::from_iter(services.into_iter().map(|service| service.name))
    };
    Fixture::check(shop.restore("shop --hold").await, 2, "needs --as");
    Fixture::check(shop.restore("shop --as old --hold").await, 0, "shoal service resume");
    assert_eq!((shop.list("old").as_str(), list_running()), ("old_db=1 old_web=1", Vec::new()));
    shop.server.ok(&words("service resume old_web")).await;
    assert_eq!(list_running(), ["old_web"]);
    Fixture::check(shop.restore("shop --as old --hold --yes").await, 0, "shoal service resume");
    assert_eq!(list_running(), Vec::<String>::new());
}

#[tokio::test]
async fn only_a_damaged_backup_that_may_be_of_the_stack_blocks_its_restore() {
    let shop = Fixture::start().await;
    let damage = async |volume: &str| {
        let list = || {
            let files = fs::read_dir(shop.server.dir().join("target/manifests")).unwrap();
            Vec::from_iter(files.map(|file| file.unwrap().path()))
        };
        let before = list();
        shop.back_up(6, &[volume]).await;
        fs::write(list().into_iter().find(|path| !before.contains(path)).unwrap(), "").unwrap();
    };
    damage("wiki_pages").await;
    Fixture::check(shop.restore("shop --yes").await, 0, "cannot be read");
    damage("uploads").await;
    Fixture::check(shop.restore("shop --yes").await, 1, "of volume/uploads has newer data");
}
