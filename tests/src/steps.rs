//! High-level test helpers: forming a cluster, creating services, and waiting for engine or node state.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use membership::id::NodeId;

use crate::count::RunningContainers;
use crate::engine::{Container, Engine, SERVICE_LABEL, block_on};
use crate::host::{Host, Power};
use crate::image::BUSYBOX;
use crate::shoal;
use crate::testbed::{Testbed, on_all};
use crate::wait::{holds_for, require, secs, wait_for, wait_for_text};
use crate::watch::Watch;

/// A flag for services whose network does not matter. It spares the engine a network namespace for each container.
pub const HOST_NETWORK: &str = "--network=host";

/// Timeout for members to discover each other after startup.
const JOIN_TIMEOUT: Duration = secs(60);
/// In clusters larger than this, hosts join in batches.
const LARGE_CLUSTER: usize = 20;
const JOIN_BATCH: usize = 3;

impl Testbed {
    /// Starts shoal on every host. The first host creates the cluster and the others join with its token. Waits until
    /// every node reports all nodes as ready and past their initial sync.
    pub fn shoal_up_all(&mut self) -> Result<()> {
        self.shoal_up(self.hosts().len())
    }

    /// Like [`Testbed::shoal_up_all`], on the first `hosts` hosts only. The others stay outside the cluster.
    pub fn shoal_up(&mut self, hosts: usize) -> Result<()> {
        self.host_mut(0).start_shoal()?;
        let token = self.host(0).shoal(["token"])?.trim().to_string();
        let first = self.host(0).endpoint(shoal::PORT);
        for host in self.state.hosts.iter_mut().take(hosts).skip(1) {
            host.shoal.join(&first, &token);
        }
        // Each new member connects to all others, and they share this machine's CPUs.
        let at_once = if hosts > LARGE_CLUSTER { JOIN_BATCH } else { hosts.max(1) };
        let mut joined = 1;
        while joined < hosts {
            let joining = joined..hosts.min(joined + at_once);
            joined = joining.end;
            on_all(&mut self.state.hosts[joining], Host::start_shoal)?;
            let members: Vec<usize> = (0..joined).collect();
            self.wait_seen(&[0, joined - 1], &members, JOIN_TIMEOUT)?;
        }
        self.save()?;
        self.wait_members(&(0..hosts).collect::<Vec<_>>(), JOIN_TIMEOUT)?;
        self.wait_initial_sync()
    }

    /// Starts shoal on a host outside the cluster, with the first host's token.
    pub fn join_with_token(&mut self, host: usize) -> Result<()> {
        let token = self.host(0).shoal(["token"])?;
        let first = self.host(0).endpoint(shoal::PORT);
        self.host_mut(host).shoal.join(&first, token.trim());
        self.host_mut(host).start_shoal()
    }

    /// Kills shoal on all hosts before starting any again, and waits until they are one cluster.
    pub fn kill_and_restart_all(&mut self) -> Result<()> {
        self.state.hosts.iter_mut().try_for_each(Host::kill_shoal)?;
        self.state.hosts.iter_mut().try_for_each(|host| host.launch_shoal().map(drop))?;
        self.wait_members(&(0..self.hosts().len()).collect::<Vec<_>>(), JOIN_TIMEOUT)
    }

    /// Forms a Docker Swarm of all hosts, with the first `managers` as managers, and waits until all are ready.
    pub fn swarm_up_all(&self, managers: usize) -> Result<()> {
        let first = self.host(0);
        first.docker(["swarm", "init", "--advertise-addr", first.address()])?;
        let manager = first.docker(["swarm", "join-token", "-q", "manager"])?;
        let worker = first.docker(["swarm", "join-token", "-q", "worker"])?;
        let join = format!("{}:2377", first.address());
        for host in &self.hosts()[1..] {
            let token = if host.index() < managers { manager.trim() } else { worker.trim() };
            let advertise = host.address();
            host.docker(["swarm", "join", "--advertise-addr", advertise, "--token", token, &join])?;
        }
        wait_for("all Swarm nodes to be ready", JOIN_TIMEOUT, || {
            let nodes = first.engine().nodes()?;
            let ready = nodes.iter().filter(|node| node.ready).count();
            require(ready == self.hosts().len(), format!("{ready} nodes ready"))
        })
    }

    /// Waits until each of `members` reports exactly `members` as ready.
    pub fn wait_members(&self, members: &[usize], timeout: Duration) -> Result<()> {
        self.wait_seen(members, members, timeout)
    }

    /// Waits until each node in `by` reports exactly `members` as ready.
    fn wait_seen(&self, by: &[usize], members: &[usize], timeout: Duration) -> Result<()> {
        let mut expected: Vec<String> =
            members.iter().map(|&item| self.host(item).name()).collect();
        expected.sort();
        wait_for(&format!("{expected:?} to be one cluster"), timeout, || {
            for &member in by {
                let host = self.host(member);
                let ready = host.ready_nodes()?;
                ensure!(ready == expected, "{} reports {ready:?} as ready", host.name());
            }
            Ok(())
        })
    }

    /// Creates a service of sleeping replicas through one host, without waiting for them. The stop signal is SIGKILL,
    /// because `sleep` ignores SIGTERM as PID 1 and graceful shutdown is not under test.
    pub fn create(&self, host: usize, name: &str, replicas: usize, flags: &[&str]) -> Result<()> {
        let replicas = replicas.to_string();
        let mut args = vec!["service", "create", "--detach", "--name", name];
        args.extend(["--replicas", &replicas, "--stop-signal", "SIGKILL"]);
        args.extend(flags);
        args.extend([BUSYBOX, "sleep", "1d"]);
        self.host(host).shoal_with(&args)?;
        Ok(())
    }

    /// Waits until the output of `shoal ARGS` on a host contains `text`, and returns the output.
    pub fn wait_output(
        &self,
        host: usize,
        args: &[&str],
        text: &str,
        timeout: Duration,
    ) -> Result<String> {
        let host = self.host(host);
        wait_for_text(text, timeout, || host.shoal_with(args))
            .with_context(|| format!("`shoal {}` on {}", args.join(" "), host.name()))
    }

    /// Waits until at least `copies` hosts have an in-sync copy of a replicated volume, and returns those hosts.
    pub fn wait_copied(
        &self,
        volume: &str,
        copies: usize,
        timeout: Duration,
    ) -> Result<Vec<usize>> {
        let observer = *self.running_hosts().first().context("no host is running")?;
        let check = || {
            let all = self.host(observer).shoal_json(["volume", "ls"])?;
            let found = all.as_array().into_iter().flatten().find(|item| item["name"] == volume);
            let found = found.with_context(|| all.to_string())?;
            let hosts = found["copies"].as_array().map_or(&[][..], Vec::as_slice);
            let in_sync = hosts.iter().filter(|copy| copy["behind_ms"].is_u64());
            let names: Vec<&str> = in_sync.filter_map(|copy| copy["host"].as_str()).collect();
            let in_sync = self.hosts().iter().filter(|host| names.contains(&host.name().as_str()));
            let in_sync: Vec<usize> = in_sync.map(Host::index).collect();
            if in_sync.len() >= copies { Ok(in_sync) } else { bail!(found.to_string()) }
        };
        wait_for(&format!("{copies} in-sync copies of {volume}"), timeout, check)
    }

    /// Waits until exactly one host besides `writer` has an in-sync copy, and returns it. Shortly after a move, the node
    /// that lists the copies may still show the new writer as the standby.
    pub fn wait_standby(&self, volume: &str, writer: usize, timeout: Duration) -> Result<usize> {
        wait_for(&format!("a standby for {volume} on h{writer}"), timeout, || {
            match self.wait_copied(volume, 1, timeout)?[..] {
                [standby] if standby != writer => Ok(standby),
                ref hosts => bail!("the copies are on {hosts:?}"),
            }
        })
    }

    /// Waits until `host` reports the node `other` in `state`, and returns the reported reason.
    pub fn wait_state(
        &self,
        host: usize,
        other: usize,
        state: &str,
        timeout: Duration,
    ) -> Result<String> {
        let (observer, named) = (self.host(host), self.host(other).name());
        let description = format!("{} to report {named} as {state}", observer.name());
        let check = || {
            let members = observer.shoal_json(["node", "ls"])?;
            let members = members.as_array().cloned().unwrap_or_default();
            let member = members.into_iter().find(|item| item["name"] == named.as_str());
            let member = member.with_context(|| format!("{named} is not known"))?;
            let text = |key: &str| member[key].as_str().unwrap_or_default().to_string();
            let engine = member["engine"]["reason"].as_str().unwrap_or_default();
            if text("state") == state {
                Ok(format!("{} {engine}", text("reason")))
            } else {
                bail!(member.to_string())
            }
        };
        wait_for(&description, timeout, check)
    }

    /// Returns a service's running containers, as reported by the engines of all running hosts.
    pub fn running(&self, service: &str) -> RunningContainers {
        self.running_on(&self.running_hosts(), service)
    }

    /// The running containers of a service on some hosts.
    pub fn running_on(&self, hosts: &[usize], service: &str) -> RunningContainers {
        RunningContainers::query(service, &self.engines(hosts))
    }

    /// Waits until exactly `expected` containers run across all hosts and no slot runs twice.
    pub fn wait_running(&self, service: &str, expected: usize, timeout: Duration) -> Result<()> {
        self.wait_running_on(&self.running_hosts(), service, expected, timeout)
    }

    /// Like [`Testbed::wait_running`], for a subset of hosts such as one side of a partition.
    pub fn wait_running_on(
        &self,
        hosts: &[usize],
        service: &str,
        expected: usize,
        timeout: Duration,
    ) -> Result<()> {
        let description =
            format!("{expected} containers of {service} on {hosts:?}, each slot once");
        let check = || self.running_on(hosts, service).is_exactly(expected);
        wait_for(&description, timeout, check)
    }

    /// Waits until the service runs exactly one container, and returns the index of its host.
    pub fn wait_host_of(&self, service: &str, timeout: Duration) -> Result<usize> {
        wait_for(&format!("one container of {service}"), timeout, || {
            let running = self.running(service);
            running.is_exactly(1)?;
            Ok(running.first()?.0)
        })
    }

    /// Returns the running hosts that have a floating address. With a wider scope than `host`, the kernel could use it as a source.
    pub fn holders_of(&self, address: &str) -> Result<Vec<usize>> {
        let (assigned, mut holders) = (format!("{address}/32 scope host"), Vec::new());
        for host in self.running_hosts() {
            if self.host(host).tool(&["ip", "address"])?.contains(&assigned) {
                holders.push(host);
            }
        }
        Ok(holders)
    }

    /// The index of the running host that coordinates the service.
    pub fn coordinator_of(&self, service: &str) -> Result<usize> {
        let hosts = self.running_hosts();
        let observer = self.host(*hosts.first().context("no host is running")?);
        let id = |kind: &str, name: &str| {
            observer.docker_by_shoal([kind, "inspect", "--format", "{{.ID}}", name])
        };
        let mut nodes: BTreeMap<NodeId, usize> = BTreeMap::new();
        for host in hosts {
            nodes.insert(id("node", &self.host(host).name())?.trim().parse()?, host);
        }
        let service = id("service", service)?.trim().parse()?;
        let coordinator = placement::coordinator_for(service, nodes.keys().copied());
        Ok(nodes[&coordinator.context("no coordinator")?])
    }

    /// Checks that exactly these containers of the service keep running for `duration`.
    pub fn assert_stable(
        &self,
        service: &str,
        containers: &BTreeSet<String>,
        duration: Duration,
    ) -> Result<()> {
        holds_for(&format!("the containers of {service}"), duration, || {
            let count = self.running(service);
            require(count.ids() == *containers, count)
        })
    }

    /// Returns all containers of a service on one host, including exited ones.
    pub fn containers(&self, host: usize, service: &str) -> Result<Vec<Container>> {
        let label = format!("{SERVICE_LABEL}={service}");
        block_on(self.host(host).engine().containers(&label, true))
            .with_context(|| self.host(host).name())
    }

    /// Starts recording the container events of all running hosts.
    pub fn watch(&self) -> Watch {
        Watch::start(self.engines(&self.running_hosts()))
    }

    /// The engines of some hosts, leaving out those that are off or frozen.
    pub fn engines(&self, hosts: &[usize]) -> Vec<(usize, Engine)> {
        let on = |index: &&usize| self.host(**index).power() == Power::On;
        hosts.iter().filter(on).map(|&index| (index, self.host(index).engine())).collect()
    }
}
