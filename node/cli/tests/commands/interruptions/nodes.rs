//! The nodes that the commands of the table run against, with the objects that they name.

use std::fs;
use std::io::Write;
use std::os::unix::net::UnixStream;
use std::path::Path;

use membership::time::Wall;
use serde_json::{Value, json};
use shoal_backups::{Identity, Location, Repository, StreamKind, Target};
use shoal_model::io::command::Command;
use shoal_secrets::secret_key::SecretKey;

use super::stand_ins;
use crate::deploy;
use crate::harness::{ALPHA, Cluster};
use crate::real_node::{RealNode, wait_for};
use crate::run::{Server, output_of};

pub(super) fn project(name: &str, version: u32) -> Value {
    let deploy =
        json!({"update_config": {"monitor": "10ms"}, "rollback_config": {"monitor": "10ms"}});
    let service =
        json!({"image": "x:1", "environment": {"VERSION": version.to_string()}, "deploy": deploy});
    json!({"name": name, "services": {"web": service, "api": service, format!("only{version}"): service}})
}

/// Three cores, whose engine ends with them.
pub(super) struct Cores(pub(super) Server);

impl Cores {
    /// Returns the commands that create the objects. Replaying them is much faster than running the CLI for each run.
    pub(super) async fn prepare() -> Vec<Command> {
        let cores = Self::start(&[]).await;
        for (line, project) in [
            ("service create -d --name a --constraint node.hostname==alpha x:1", Value::Null),
            ("service create -d --name b x:1", Value::Null),
            ("service update -d --env-add A=1 a", Value::Null),
            ("secret create key input", Value::Null),
            ("secret create token input", Value::Null),
            ("config create site compose", Value::Null),
            ("config create page compose", Value::Null),
            ("network create front", Value::Null),
            ("network create back", Value::Null),
            ("deploy -yd", project("blog", 1)),
            ("deploy -yd", project("shop", 1)),
            ("deploy -yd --prune", project("shop", 2)),
        ] {
            let output = output_of(&mut deploy::command(&cores.0, line, &project)).await;
            assert_eq!(output.code, 0, "{line}: {output:?}");
        }
        cores.0.cluster().commands.clone()
    }

    pub(super) async fn start(commands: &[Command]) -> Self {
        let mut cluster = Cluster::of_three();
        cluster.runtime.completes_jobs = false;
        for command in commands {
            cluster.execute(ALPHA, command.clone()).unwrap();
        }
        let server = Server::start_with(cluster, |dir| Some(dir.join("engine.sock"))).await;
        stand_ins::serve_engine(&server.dir().join("engine.sock"), &server.node);
        fs::write(server.dir().join("input"), "data").unwrap();
        Self(server)
    }
}

impl Drop for Cores {
    fn drop(&mut self) {
        let engine = UnixStream::connect(self.0.dir().join("engine.sock"));
        let _ = engine.and_then(|mut engine| engine.write_all(b"STOP"));
    }
}

/// A node with the backup target `nas`. The repository `volumes` has the backup of a volume.
pub(super) async fn start_real() -> RealNode {
    let node = RealNode::new("real", "");
    fs::write(node.path("key"), "k".repeat(32)).unwrap();
    fs::write(node.path("url"), format!("http://{}/", crate::real_node::free_address())).unwrap();
    for directory in ["target", "volumes"] {
        fs::create_dir(node.path(directory)).unwrap();
    }
    let add = format!("backup target add nas {} --key-file key", node.path("target").display());
    wait_for("the node to accept the target", || node.run(&add).code == 0);
    node.ok("backup run");
    back_up_volume(&node.path("volumes"), &node.path("key")).await;
    node.add_user("ann", "viewer");
    node.ok("namespace add team");
    node.ok("notify add chat --url-file url --type json");
    node.ok("address add a.example --method dns --detach");
    node
}

async fn back_up_volume(directory: &Path, key: &Path) {
    let key = SecretKey::read(key).unwrap();
    let target = Target { location: Location::Directory(directory.to_owned()), key };
    let identity =
        Identity { cluster: "c".into(), members: ["m".into()].into(), ..Identity::default() };
    let repository = Repository::create(&target, &identity).await.unwrap();
    let mut upload = repository.begin(&identity, "volume/db", Wall(1)).await.unwrap();
    upload.start_stream(StreamKind::Volume, "db").await.unwrap();
    upload.write(b"archive").await.unwrap();
    upload.finish().await.unwrap();
}
