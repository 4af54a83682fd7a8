//! A cluster that grows from one or two hosts while hosts are cut off and crash. No service has a partition policy.
//!
//! The checks of volumes and of fenced replicas apply throughout. In addition, a fault on another host must not replace the database's
//! writer or the site's task, the worker must never run twice, and the database must fail over by itself once there are three hosts.

use std::collections::BTreeSet;

use membership::id::{ServiceId, TaskId};
use serde_json::json;
use shoal_model::spec::LONE_WORKER_LABEL;

use super::operators::service;
use super::{Run, RunSpec};
use crate::checks::Invariant;
use crate::kernel::rng::{SimRng, Stream};
use crate::kernel::time::Span;
use crate::metrics::Outcome;
use crate::models::links::HostIx;
use crate::models::node_core::CoreFactory;
use crate::models::volumes::mount;
use crate::world::observation::Observation;

const HOSTS: usize = 4;
const FAULTS: usize = 5;
const SETTLE_TIMEOUT: Span = Span::secs(120);
/// Long enough for a new host to get a standby copy and a vote, and for the two sides of a partition to resolve their claims.
const CALM: Span = Span::secs(45);
/// Longer than a standby waits for a writer if it does not know the age of its copy.
const LONG_OUTAGE: Span = Span::secs(330);

/// `initial_hosts` is 1 or 2.
pub fn run_with_growth(
    seed: u64,
    initial_hosts: usize,
    verbose: bool,
    factory: CoreFactory,
) -> Outcome {
    let spec = RunSpec { verbose, spare: HOSTS - initial_hosts, ..RunSpec::plain(seed, HOSTS) };
    let mut run = Run::new(&spec, factory);
    let services = deploy(&mut run);
    let rng = SimRng::new(seed.rotate_left(31), Stream::Workload);
    let mut growth = Growth { run, rng, members: initial_hosts, services };
    for _ in 0..FAULTS {
        if growth.members == 1 || growth.rng.per_mille(250) {
            growth.add_host();
        }
        growth.disturb();
    }
    growth.require_failover();
    growth.run.finish()
}

#[derive(Clone, Copy)]
struct Services {
    database: ServiceId,
    site: ServiceId,
    worker: ServiceId,
}

fn deploy(run: &mut Run) -> Services {
    run.pass(Span::secs(15));
    let (mut database, mut worker) = (service("db", "sim/web", 1), service("worker", "sim/web", 1));
    mount(&mut database, 1);
    worker["Labels"] = json!({ LONE_WORKER_LABEL: "true" });
    for spec in [database, service("site", "sim/web", 1), worker] {
        run.operators.create(&mut run.world, HostIx(0), spec);
    }
    run.pass(CALM);
    let id = |name| {
        let mut services = run.services().into_iter();
        services
            .find(|service| service.spec["Name"] == name)
            .map_or(ServiceId(0), |service| service.id)
    };
    Services { database: id("db"), site: id("site"), worker: id("worker") }
}

/// The ready tasks of a service, with their hosts.
fn ready_tasks(run: &Run, service: ServiceId) -> BTreeSet<(HostIx, TaskId)> {
    let tasks = run.checks.truth.tasks.iter();
    let ready = tasks.filter(|(_, task)| task.slot_id.service == service && task.ready);
    ready.map(|(id, task)| (task.host, *id)).collect()
}

struct Growth {
    run: Run,
    rng: SimRng,
    /// The hosts below this number have been started.
    members: usize,
    services: Services,
}

impl Growth {
    fn add_host(&mut self) {
        if self.members < HOSTS {
            self.run.world.join(self.run.world.hosts[self.members].ix);
            self.run.note(Observation::Disturbed);
            self.members += 1;
        }
    }

    /// Lets time pass, and returns whether the worker ran twice.
    fn pass(&mut self, span: Span) -> bool {
        let worker = self.services.worker;
        let start = self.run.world.now;
        let ran_twice =
            self.run.run_until(span, |run| ready_tasks(run, worker).len() > 1).is_some();
        self.run.until(self.run.world.now.max(start + span));
        ran_twice
    }

    /// Cuts one host off or crashes it, either in a calm cluster or while a host is joining.
    fn disturb(&mut self) {
        let is_calm = self.rng.per_mille(650);
        let pause = if is_calm { CALM } else { self.rng.span(Span::ZERO, Span::secs(12)) };
        let mut ran_twice = self.pass(pause);
        let Services { database, site, .. } = self.services;
        let before = [database, site].map(|service| ready_tasks(&self.run, service));
        let victim = self.run.world.hosts[self.rng.index(self.members)].ix;
        let partition = self.rng.per_mille(700).then(|| self.run.isolate(&[victim]));
        if partition.is_none() {
            self.run.crash(victim);
        }
        let outage = if self.rng.per_mille(60) {
            LONG_OUTAGE
        } else {
            self.rng.span(Span::secs(4), Span::secs(70))
        };
        ran_twice |= self.pass(outage);
        let grows = self.rng.per_mille(200);
        if grows {
            self.add_host();
            ran_twice |= self.pass(Span::secs(20));
        }
        match partition {
            Some(partition) => self.run.heal_partition(partition),
            None => self.run.boot(victim),
        }
        ran_twice |= self.pass(CALM);

        let result = if ran_twice {
            Err(format!("the worker runs twice around the outage of {victim}"))
        } else {
            Ok(())
        };
        self.run.verify(Invariant::LoneWorkers, result);
        let checks = [(database, Invariant::KeptWriter), (site, Invariant::MajorityTasks)];
        for ((service, check), before) in checks.into_iter().zip(before) {
            // A host that joins on the wrong side can leave the task's host in a minority.
            let has_kept_majority =
                is_calm && !grows && before.iter().all(|(host, _)| *host != victim);
            let after = ready_tasks(&self.run, service);
            if self.run.checks.findings.applies(check, has_kept_majority) && after != before {
                let text =
                    format!("the outage of {victim} replaces the task {before:?} with {after:?}");
                self.run.checks.findings.push(self.run.world.now, check, text);
            }
        }
    }

    /// Nobody has asked for fencing, and the database must have it nevertheless.
    fn require_failover(&mut self) {
        while self.members < 3 {
            self.add_host();
        }
        self.run.pass(SETTLE_TIMEOUT);
        let database = self.services.database;
        let Some((writer, _)) = ready_tasks(&self.run, database).pop_first() else {
            return self
                .run
                .verify(Invariant::KeptWriter, Err("the database does not run".to_owned()));
        };
        self.run.crash(writer);
        let has_moved =
            |run: &Run| ready_tasks(run, database).iter().any(|(host, _)| *host != writer);
        let result = match self.run.run_until(SETTLE_TIMEOUT, has_moved) {
            Some(_) => Ok(()),
            None => Err(format!(
                "the database does not fail over from {writer} among {} hosts",
                self.members
            )),
        };
        self.run.verify(Invariant::KeptWriter, result);
    }
}
