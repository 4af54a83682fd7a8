//! A cluster with a database that elects its own primary, through switchovers, lost hosts, restarts of shoal and updates.
//!
//! The name of the primary must keep its address, and lead to exactly the elected replica on every host that can know of it.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use membership::id::{NetworkId, ServiceId, TaskId};
use serde_json::json;
use shoal_model::io::command::{Command, Reply};
use shoal_model::io::network::eligible::eligible;
use shoal_model::io::network::names::addresses;
use shoal_model::spec::lifecycle::PRIMARY;

use super::operators::service;
use super::{Run, RunSpec};
use crate::checks::Invariant;
use crate::kernel::rng::{SimRng, Stream};
use crate::kernel::time::Span;
use crate::metrics::Outcome;
use crate::models::links::HostIx;
use crate::models::node_core::CoreFactory;
use crate::world::observation::Observation;

const HOSTS: [HostIx; 3] = [HostIx(0), HostIx(1), HostIx(2)];
/// Three periods of the probe, and the delays of the engine and the network.
const SWITCHOVER_TIMEOUT: Span = Span::secs(7);
/// Includes the verdict about a host.
const FAULT_TIMEOUT: Span = Span::secs(60);
const SETTLE_TIMEOUT: Span = Span::secs(180);
/// Longer than the facts of a restarted node stay valid.
const WATCH_TIME: Span = Span::secs(20);
const WATCH_INTERVAL: Span = Span::ms(20);

#[derive(Clone, Copy, Debug)]
enum Event {
    Switchover,
    Crash,
    Partition,
    /// The primary's shoal is stopped while the role moves.
    StoppedNode,
    Restarts,
    Update,
}

/// The replicas that a host's name of the primary leads to.
#[derive(Debug)]
struct Targets {
    addresses: Vec<Ipv4Addr>,
    new_connections: Vec<TaskId>,
    open_connections: Vec<TaskId>,
}

struct PrimaryRun {
    run: Run,
    network: NetworkId,
    service: ServiceId,
    /// The first address that the name has had.
    address: Option<Ipv4Addr>,
}

/// Runs the cluster through all events, in the order and on the hosts that `seed` selects.
pub fn run_with_primary(seed: u64, verbose: bool, factory: CoreFactory) -> Outcome {
    let run = Run::new(&RunSpec { verbose, ..RunSpec::plain(seed, HOSTS.len()) }, factory);
    let mut primary =
        PrimaryRun { run, network: NetworkId(0), service: ServiceId(0), address: None };
    let result = primary.play(SimRng::new(seed.rotate_left(13), Stream::Workload));
    primary.run.verify(Invariant::Primary, result);
    primary.run.finish()
}

impl PrimaryRun {
    fn play(&mut self, mut rng: SimRng) -> Result<(), String> {
        use Event::{Crash, Partition, Restarts, StoppedNode, Switchover, Update};
        self.deploy()?;
        let mut events = [Switchover, Crash, Partition, StoppedNode, Restarts, Update];
        rng.shuffle(&mut events);
        for event in events {
            let mut hosts = HOSTS;
            rng.shuffle(&mut hosts);
            self.go_through(event, hosts).map_err(|reason| format!("{event:?}: {reason}"))?;
            self.run.checks.findings.judge(Invariant::Primary);
        }
        Ok(())
    }

    /// Creates the database with one replica on each host, so that none can move.
    fn deploy(&mut self) -> Result<(), String> {
        self.run.pass(Span::secs(15));
        let spec = json!({ "Name": "back", "Driver": "overlay" });
        let reply = self.run.execute(HOSTS[0], Command::CreateNetwork { spec })?;
        let Reply::NetworkCreated { id, .. } = reply else { return Err(format!("{reply:?}")) };
        self.network = id;
        let mut spec = service("db", "sim/web", HOSTS.len() as u64);
        spec["TaskTemplate"]["ContainerSpec"]["Labels"] =
            json!({ PRIMARY: "http://:8008/primary" });
        spec["TaskTemplate"]["Networks"] = json!([{ "Target": id.to_string() }]);
        spec["TaskTemplate"]["Placement"] = json!({ "MaxReplicas": 1 });
        self.service = self.run.create_and_wait(HOSTS[0], spec).ok_or("the service is refused")?;
        Ok(())
    }

    fn go_through(&mut self, event: Event, [old, new, third]: [HostIx; 3]) -> Result<(), String> {
        self.settle(&BTreeSet::new())?;
        let first = self.elect(old, &HOSTS)?;
        self.require(&HOSTS, Some(first), FAULT_TIMEOUT)?;
        let others = [new, third];
        match event {
            Event::Switchover => {
                let second = self.elect(new, &HOSTS)?;
                self.require(&HOSTS, Some(second), SWITCHOVER_TIMEOUT)
            }
            Event::Crash => {
                self.run.crash(old);
                self.require(&others, None, FAULT_TIMEOUT)?;
                self.run.boot(old);
                self.watch(&others, None)
            }
            Event::Partition => {
                // The old primary goes on passing its probe until the partition ends.
                let partition = self.run.isolate(&[old]);
                let second = self.elect(new, &others)?;
                self.require(&others, Some(second), FAULT_TIMEOUT)?;
                self.elect(new, &HOSTS)?;
                self.run.heal_partition(partition);
                self.require(&HOSTS, Some(second), FAULT_TIMEOUT)
            }
            Event::StoppedNode => {
                self.run.world.kill_process(old, None);
                self.run.note(Observation::Disturbed);
                let second = self.elect(new, &HOSTS)?;
                self.wait(FAULT_TIMEOUT, |this| {
                    let targets = this.targets(third)?;
                    // The old primary may be alive, so the verdict about its host must not be needed.
                    if targets.new_connections == [second]
                        && targets.open_connections.contains(&first)
                    {
                        return Ok(());
                    }
                    Err(format!("on {third} the name leads to {targets:?} instead of {second}"))
                })?;
                self.run.world.start_process(old);
                self.run.note(Observation::Disturbed);
                self.require(&HOSTS, Some(second), FAULT_TIMEOUT)
            }
            Event::Restarts => [old, new].into_iter().try_for_each(|host| {
                self.run.world.kill_process(host, Some(Span::secs(1)));
                self.run.note(Observation::Disturbed);
                self.watch(&HOSTS, Some(first))
            }),
            Event::Update => {
                let outdated =
                    BTreeSet::from_iter(HOSTS.iter().filter_map(|host| self.task_on(*host)));
                let command =
                    self.run.operators.update(&mut self.run.world, third, self.service, |spec| {
                        spec["TaskTemplate"]["ContainerSpec"]["Image"] = "sim/web:2".into();
                    });
                self.run.wait_for_reply(command.ok_or("the service is unknown")?)?;
                self.settle(&outdated)?;
                self.require(&HOSTS, None, SWITCHOVER_TIMEOUT)
            }
        }
    }

    fn task_on(&self, host: HostIx) -> Option<TaskId> {
        let mut containers = self.run.world.hosts[host.i()].engine.containers();
        containers.find(|container| container.is_ready()).map(|container| container.task)
    }

    /// Waits until each host runs a replica that is not outdated, and the hosts' last faults are forgotten.
    fn settle(&mut self, outdated: &BTreeSet<TaskId>) -> Result<(), String> {
        self.wait(SETTLE_TIMEOUT, |this| {
            this.run.check_converged()?;
            match HOSTS
                .iter()
                .find(|host| this.task_on(**host).is_none_or(|task| outdated.contains(&task)))
            {
                Some(host) => Err(format!("{host} has no current replica")),
                None => Ok(()),
            }
        })?;
        self.run.pass(WATCH_TIME);
        Ok(())
    }

    /// Elects the replica on `host`, and tells the replicas on `informed`.
    fn elect(&mut self, host: HostIx, informed: &[HostIx]) -> Result<TaskId, String> {
        let task = self.task_on(host).ok_or_else(|| format!("{host} has no replica"))?;
        for host in informed {
            self.run.world.hosts[host.i()].engine.elect(Some(task));
        }
        Ok(task)
    }

    fn targets(&self, host: HostIx) -> Result<Targets, String> {
        let core =
            self.run.world.hosts[host.i()].core().ok_or_else(|| format!("{host} is down"))?;
        let config = core.network_config();
        let (network, endpoint) = config
            .networks
            .get(&self.network)
            .zip(config.primary_endpoints().next())
            .ok_or_else(|| format!("{host} lacks the name of the primary"))?;
        let chosen = eligible(&endpoint.backends, false);
        Ok(Targets {
            addresses: addresses(&config, self.network, network.gateway, "primary.db", 0)
                .unwrap_or_default(),
            new_connections: chosen.iter().map(|backend| backend.task).collect(),
            open_connections: endpoint.backends.iter().map(|backend| backend.task).collect(),
        })
    }

    fn check(&mut self, host: HostIx, primary: Option<TaskId>) -> Result<(), String> {
        let targets = self.targets(host)?;
        self.address = self.address.or(targets.addresses.first().copied());
        if self.address.is_none() || targets.addresses != self.address.as_slice() {
            return Err(format!(
                "{host} resolves the name to {:?} instead of {:?}",
                targets.addresses, self.address
            ));
        }
        if targets.new_connections != primary.as_slice()
            || targets.open_connections != primary.as_slice()
        {
            return Err(format!("on {host} the name leads to {targets:?} instead of {primary:?}"));
        }
        Ok(())
    }

    fn require(
        &mut self,
        hosts: &[HostIx],
        primary: Option<TaskId>,
        limit: Span,
    ) -> Result<(), String> {
        self.wait(limit, |this| hosts.iter().try_for_each(|host| this.check(*host, primary)))
    }

    /// Requires that the name stays as it is. A host without a node or a config keeps its packet rules.
    fn watch(&mut self, hosts: &[HostIx], primary: Option<TaskId>) -> Result<(), String> {
        let start = self.run.world.now;
        while self.run.world.now.since(start) < WATCH_TIME {
            for host in hosts {
                let core = self.run.world.hosts[host.i()].core();
                if core.is_some_and(|core| core.network_config().is_synced) {
                    self.check(*host, primary)?;
                }
            }
            self.run.pass(WATCH_INTERVAL);
        }
        Ok(())
    }

    fn wait(
        &mut self,
        limit: Span,
        condition: impl Fn(&mut Self) -> Result<(), String>,
    ) -> Result<(), String> {
        let start = self.run.world.now;
        loop {
            let result = condition(self);
            if result.is_ok() || self.run.world.now.since(start) >= limit {
                return result;
            }
            self.run.pass(Span::ms(250));
        }
    }
}
