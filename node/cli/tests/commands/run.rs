//! Test harness: serves the API of a test node and runs `shoal` against it.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use serde_json::Value;
use shoal_api::listen::ApiSocket;
use tokio::process::Command;
use tokio_util::sync::CancellationToken;

use crate::harness::{Cluster, TestNode};

/// Longer than any command takes on a busy machine.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) struct Server {
    pub(crate) node: Arc<TestNode>,
    pub(crate) socket: PathBuf,
    stop: CancellationToken,
    dir: tempfile::TempDir,
}

impl Drop for Server {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

#[derive(Debug)]
pub(crate) struct Output {
    pub(crate) code: i32,
    pub(crate) out: String,
    pub(crate) err: String,
}

impl Output {
    pub(crate) fn json(&self) -> Value {
        assert_eq!(self.code, 0, "{self:?}");
        serde_json::from_str(&self.out).unwrap()
    }
}

impl Server {
    pub(crate) async fn start() -> Self {
        Self::start_with(Cluster::of_three(), |_| None).await
    }

    /// Starts a single node that is configured with an (unresponsive) engine, which enables networks.
    #[cfg(feature = "docker-cli")]
    pub(crate) async fn with_engine() -> Self {
        Self::start_with(Cluster::of_one(), |dir| Some(dir.join("engine.sock"))).await
    }

    pub(crate) async fn start_with(
        cluster: Cluster,
        engine: impl FnOnce(&Path) -> Option<PathBuf>,
    ) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("docker.sock");
        let node = TestNode::start(cluster, engine(dir.path()));
        let stop = CancellationToken::new();
        let api = ApiSocket::bind(&socket).await.unwrap();
        tokio::spawn(api.serve(node.clone(), stop.clone()));
        Self { node, socket, stop, dir }
    }

    pub(crate) fn cluster(&self) -> MutexGuard<'_, Cluster> {
        self.node.cluster()
    }

    /// Stops the API and waits until its socket is gone.
    pub(crate) async fn shut_down(&self) {
        self.stop.cancel();
        let gone = async {
            while self.socket.exists() {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(TIMEOUT, gone).await.unwrap();
    }

    pub(crate) async fn run(&self, args: &[&str]) -> Output {
        let host = format!("unix://{}", self.socket.display());
        output(env!("CARGO_BIN_EXE_shoal"), &[&["--host", host.as_str()][..], args].concat()).await
    }

    /// Runs `shoal`, asserts success, and returns its standard output.
    pub(crate) async fn ok(&self, args: &[&str]) -> String {
        let output = self.run(args).await;
        assert_eq!(output.code, 0, "shoal {args:?}: {output:?}");
        output.out
    }

    #[cfg(feature = "docker-cli")]
    pub(crate) async fn docker(&self, args: &[&str]) -> Output {
        let host = format!("unix://{}", self.socket.display());
        output("docker", &[&["-H", host.as_str()][..], args].concat()).await
    }

    pub(crate) fn dir(&self) -> &Path {
        self.dir.path()
    }
}

pub(crate) async fn output(program: &str, args: &[&str]) -> Output {
    output_of(Command::new(program).args(args)).await
}

pub(crate) async fn output_of(command: &mut Command) -> Output {
    command
        .env_remove("DOCKER_HOST")
        .env_remove("SHOAL_HOST")
        .stdin(Stdio::null())
        .kill_on_drop(true);
    let done = tokio::time::timeout(TIMEOUT, command.output());
    let output = done.await.unwrap_or_else(|_| panic!("{command:?} hangs")).unwrap();
    Output {
        code: output.status.code().unwrap_or(-1),
        out: String::from_utf8_lossy(&output.stdout).into_owned(),
        err: String::from_utf8_lossy(&output.stderr).into_owned(),
    }
}

pub(crate) fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}
