//! The demo cluster: its nodes, its temporary directory and its cleanup.

use std::fs::OpenOptions;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::time::{Duration, Instant};

use shoal_wire::v1::{self, JoinToken, Status};
use tempfile::TempDir;

use super::crash::Blackhole;
use super::node::DemoNode;
use super::runtime::DemoRuntime;
use super::{Member, SERVICE};
use crate::client::Client;
use crate::exit::{Failure, Outcome};
use crate::output::stream_line;

/// Timeout for the nodes to discover each other.
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

const NAMES: [&str; 9] =
    ["alpha", "beta", "gamma", "delta", "epsilon", "zeta", "eta", "theta", "iota"];

#[derive(Debug)]
pub(super) struct DemoCluster {
    runtime: DemoRuntime,
    dir: TempDir,
    nodes: Vec<DemoNode>,
    dead: Vec<(String, Blackhole)>,
    id: Option<String>,
}

impl DemoCluster {
    pub(super) fn new(runtime: DemoRuntime) -> Result<Self, Failure> {
        let dir = tempfile::Builder::new().prefix("shoal-demo-").tempdir().map_err(|error| {
            Failure::failed(format!("cannot create a temporary directory for the demo: {error}"))
        })?;
        Ok(Self { runtime, dir, nodes: Vec::new(), dead: Vec::new(), id: None })
    }

    pub(super) fn runtime(&self) -> &DemoRuntime {
        &self.runtime
    }

    /// Returns a client for the first node, which serves all requests and is never killed.
    pub(super) fn client(&self) -> Result<Client, Failure> {
        let first = self.nodes.first().map(DemoNode::client);
        first.ok_or_else(|| Failure::failed("the demo has no node"))
    }

    pub(super) fn members(&self) -> Vec<Member> {
        let is_dead = |id: &str| self.dead.iter().any(|(dead, _)| dead == id);
        self.nodes
            .iter()
            .map(|node| Member {
                id: node.id.clone(),
                name: node.name.clone(),
                alive: !is_dead(&node.id),
            })
            .collect()
    }

    /// Returns the node to kill: the second, because the first serves the requests.
    pub(super) fn victim(&self) -> Member {
        self.members().swap_remove(1)
    }

    pub(super) async fn start(&mut self, count: u8) -> Outcome {
        let token_file = self.dir.path().join("token");
        for name in NAMES.iter().take(usize::from(count)) {
            let join = self.nodes.first().map(|first| (first.addr, token_file.as_path()));
            let flags = self.runtime.flags();
            self.nodes.push(DemoNode::spawn(self.dir.path(), name, join, &flags)?);
            if let Some(node) = self.nodes.last_mut() {
                node.wait_until_ready().await?;
                stream_line(format!(
                    "  {name:<8} {}  unix://{}",
                    node.addr,
                    node.socket.display()
                ))?;
            }
            if self.nodes.len() == 1 {
                self.save_id_and_token(&token_file).await?;
            }
        }
        self.wait_until_all_alive(usize::from(count)).await
    }

    /// Stores the cluster id, used to find the demo's containers, and writes the join token for the other nodes.
    async fn save_id_and_token(&mut self, token_file: &std::path::Path) -> Outcome {
        let client = self.client()?;
        self.id = Some(client.get_as::<Status>("/shoal/v1/status").await?.cluster.id);
        let JoinToken { token, .. } = client.get_as("/shoal/v1/token").await?;
        OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(token_file)
            .and_then(|mut file| file.write_all(token.as_bytes()))
            .map_err(|error| Failure::failed(format!("cannot write the demo's token: {error}")))
    }

    async fn wait_until_all_alive(&self, count: usize) -> Outcome {
        let started = Instant::now();
        loop {
            let mut ready = 0;
            // Check every node's view: a service created too early would be spread over fewer nodes.
            for node in &self.nodes {
                let members: Vec<v1::Member> = node.client().get_as("/shoal/v1/members").await?;
                let alive =
                    members.iter().filter(|member| member.state == "alive" && !member.initial_sync);
                ready += usize::from(alive.count() == count);
            }
            if ready == count {
                return Ok(());
            }
            if started.elapsed() > JOIN_TIMEOUT {
                return Err(Failure::failed(format!(
                    "the demo nodes did not discover each other within {} s; logs are in {}",
                    JOIN_TIMEOUT.as_secs(),
                    self.dir.path().display()
                )));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Simulates a failure of the node's host, and returns the time of the failure.
    pub(super) async fn crash(&mut self, victim: &Member) -> Result<Instant, Failure> {
        let node = self
            .nodes
            .iter_mut()
            .find(|node| node.id == victim.id)
            .ok_or_else(|| Failure::failed("unknown demo node"))?;
        let died = Instant::now();
        node.kill().await;
        self.dead.push((node.id.clone(), Blackhole::bind(node.addr)?));
        self.runtime.kill_tasks(&node.id, &node.data_dir).await?;
        Ok(died)
    }

    /// Kills all nodes first, so that none restarts a task, then removes their tasks.
    pub(super) async fn clean_up(mut self) -> Outcome {
        for node in &mut self.nodes {
            node.kill().await;
        }
        let mut processes = 0;
        if matches!(self.runtime, DemoRuntime::Process { .. }) {
            for node in &self.nodes {
                processes += super::crash::kill_processes(&node.data_dir);
            }
        }
        let containers = self.runtime.clean_up(self.id.as_deref()).await;
        let path = self.dir.path().to_owned();
        let removed = self
            .dir
            .close()
            .map_err(|error| Failure::failed(format!("cannot remove {}: {error}", path.display())));
        if matches!(self.runtime, DemoRuntime::Process { .. }) {
            for node in &self.nodes {
                super::crash::kill_starting_processes(&node.data_dir);
            }
        }
        let containers = containers?;
        removed?;
        let summary = match self.runtime {
            DemoRuntime::Docker { .. } => format!("{containers} containers removed"),
            DemoRuntime::Process { .. } => format!("{processes} processes killed"),
        };
        stream_line(format!("\nCleaned up: {} nodes stopped, {summary}.", self.nodes.len()))
    }

    /// Leaves the cluster running, and prints how to use it and how to remove it.
    pub(super) fn leave_running(self) -> Outcome {
        let living: Vec<&DemoNode> = self
            .nodes
            .iter()
            .filter(|node| self.dead.iter().all(|(dead, _)| *dead != node.id))
            .collect();
        let Some(first) = living.first() else {
            return Err(Failure::failed("no demo node is running"));
        };
        let socket = first.socket.display();
        stream_line("\nThe cluster is still running. Try:")?;
        stream_line(format!("  export SHOAL_HOST=unix://{socket}"))?;
        stream_line("  shoal status")?;
        stream_line(format!("  shoal service ps {SERVICE}"))?;
        stream_line(format!("  shoal service scale {SERVICE}=30"))?;
        stream_line(format!("  shoal service logs -f {SERVICE}"))?;
        stream_line(format!("  docker -H unix://{socket} service ls"))?;
        let pids: Vec<String> =
            living.iter().filter_map(|node| node.pid()).map(|pid| pid.to_string()).collect();
        let dir = self.dir.keep();
        stream_line("\nTo remove it:")?;
        if matches!(self.runtime, DemoRuntime::Process { .. }) {
            // By design, replicas keep running when their node exits.
            stream_line(format!("  shoal service scale {SERVICE}=0"))?;
        }
        // Exiting nodes delete their own files, which would race with `rm`.
        stream_line(format!("  kill {} && sleep 3 && rm -r {}", pids.join(" "), dir.display()))?;
        if let (DemoRuntime::Docker { image, imported, .. }, Some(id)) = (&self.runtime, &self.id) {
            let label = shoal_model::io::runtime::label::CLUSTER;
            stream_line(format!("  docker rm -f $(docker ps -aq --filter label={label}={id})"))?;
            if *imported {
                stream_line(format!("  docker rmi {image}"))?;
            }
        }
        // Dropping a node would kill it.
        self.nodes.into_iter().for_each(std::mem::forget);
        Ok(())
    }
}
