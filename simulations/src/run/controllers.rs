//! Trials of Kubernetes' controllers: drains, scale-downs, broken updates and overlapping runs, with a fault at a random moment.
//!
//! A trial has a cluster of its own, because an unrelated fault would excuse any loss of availability. It is judged by the
//! containers on the engines, and all other checks run too.
//!
//! `CONTROLLER_RUNS=700 tests/run --sim the_trials_pass` runs only these trials.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use shoal_kubernetes::Resource;
use shoal_kubernetes::resources::Target;
use shoal_model::io::command::Command;
use shoal_model::slot::Slot;

use super::operators::kubernetes::{NAME, apply};
use super::{Run, RunSpec};
use crate::checks::Invariant;
use crate::kernel::rng::{SimRng, Stream};
use crate::kernel::time::Span;
use crate::metrics::Outcome;
use crate::models::engine::Container;
use crate::models::links::HostIx;
use crate::models::node_core::CoreFactory;
use crate::world::observation::Observation;

const HOSTS: usize = 4;
const STEP: Span = Span::ms(100);
const TIMEOUT: Span = Span::secs(600);
const WORKING: &str = "sim/web:1";
const UPDATED: &str = "sim/web:2";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trial {
    /// Two hosts of a StatefulSet are drained at once.
    Drain,
    /// The same, with two StatefulSets under one budget.
    Budget,
    /// A host is drained while another member's volume waits for a lost host.
    DrainAfterLoss,
    /// The host of the highest member is briefly unreachable during a scale-down.
    ScaleDown,
    /// A host fails during an update to a version that crashes.
    BrokenDeployment,
    BrokenStatefulSet,
    /// A host fails while the runs of a CronJob hang until their deadline.
    OverlappingRuns,
    /// The engine of a StatefulSet's member dies for good.
    DeadEngine,
    /// An engine restarts during an update to an image that does not exist.
    MissingImage,
    /// A host fails during an update with the strategy `Recreate`.
    Recreate,
    /// A host fails and an engine restarts while an update waits for the deletion of pods.
    OnDelete,
}

impl Trial {
    pub const ALL: [Self; 11] = [
        Self::Drain,
        Self::Budget,
        Self::DrainAfterLoss,
        Self::ScaleDown,
        Self::BrokenDeployment,
        Self::BrokenStatefulSet,
        Self::OverlappingRuns,
        Self::DeadEngine,
        Self::MissingImage,
        Self::Recreate,
        Self::OnDelete,
    ];

    pub fn of_seed(seed: u64) -> Self {
        Self::ALL[(seed % Self::ALL.len() as u64) as usize]
    }

    /// In the runs of odd seeds, the StatefulSets that are drained or scaled have claims.
    pub fn run(self, seed: u64, verbose: bool, factory: CoreFactory) -> Outcome {
        let mut spec = RunSpec { verbose, ..RunSpec::plain(seed, HOSTS) };
        spec.engine.stop = (Span::secs(3), Span::secs(8));
        let rng = SimRng::new(seed.rotate_left(5), Stream::Workload);
        let mut trial = TrialRun { run: Run::new(&spec, factory), rng };
        trial.run.pass(Span::secs(15));
        let has_claims = seed % 2 == 1;
        let result = match self {
            Self::Drain => trial.drain(&["a"], has_claims),
            Self::Budget => trial.drain(&["a", "b"], has_claims),
            Self::DrainAfterLoss => trial.drain_after_loss(seed % 2 == 1),
            Self::ScaleDown => trial.scale_down(has_claims),
            Self::BrokenDeployment => trial.break_update("Deployment", 3),
            Self::BrokenStatefulSet => trial.break_update("StatefulSet", 2),
            Self::OverlappingRuns => trial.overlap_runs(),
            Self::DeadEngine => trial.lose_engine(),
            Self::MissingImage => trial.restart_engine_in_update(),
            Self::Recreate => trial.recreate(),
            Self::OnDelete => trial.update_on_delete(),
        };
        trial
            .run
            .verify(Invariant::Controllers, result.map_err(|text| format!("{self:?}: {text}")));
        trial.run.finish()
    }
}

struct TrialRun {
    run: Run,
    rng: SimRng,
}

fn workload(image: &str, replicas: usize, has_claims: bool) -> Value {
    let labels = json!({ "app": NAME });
    let mut container = json!({ "name": "main", "image": image });
    let mut spec = json!({ "replicas": replicas, "selector": { "matchLabels": labels } });
    if has_claims {
        container["volumeMounts"] = json!([{ "name": "data", "mountPath": "/data" }]);
        spec["volumeClaimTemplates"] = json!([{ "metadata": { "name": "data" } }]);
    }
    spec["template"] =
        json!({ "metadata": { "labels": labels }, "spec": { "containers": [container] } });
    spec
}

/// Includes those that are stopping.
fn live(run: &Run) -> impl Iterator<Item = &Container> {
    run.world.containers().filter(|container| container.is_running())
}

fn count_ready(run: &Run, image: &str) -> usize {
    let ready =
        live(run).filter(|container| container.is_ready() && container.version.contains(image));
    BTreeSet::from_iter(ready.map(Container::slot_id)).len()
}

fn require_ready(run: &Run, minimum: usize) -> Result<(), String> {
    match count_ready(run, WORKING) {
        ready if ready < minimum => {
            Err(format!("only {ready} working pods are ready instead of {minimum}"))
        }
        _ => Ok(()),
    }
}

fn is_empty(run: &Run, host: HostIx) -> bool {
    !run.world.hosts[host.i()].engine.containers().any(Container::is_running)
}

impl TrialRun {
    fn apply(&mut self, kind: &str, name: &str, spec: &Value) -> Result<(), String> {
        let on = self.run.first_active_host().ok_or("no host is active")?;
        let target = Target::new(Resource::known(kind), NAME, name);
        // The first request only creates the network.
        let network =
            self.run.core(on).node().find_network(&shoal_kubernetes::names::network(None));
        for _ in 0..if network.is_some() { 1 } else { 2 } {
            let commands = apply(self.run.core(on).node(), &target, json!({ "spec": spec }));
            for command in commands.ok_or_else(|| format!("the {kind} is refused"))? {
                self.run.execute(on, command)?;
            }
        }
        Ok(())
    }

    /// Runs until `check` returns true or an error.
    fn wait(
        &mut self,
        goal: &str,
        check: impl Fn(&Run) -> Result<bool, String>,
    ) -> Result<(), String> {
        let deadline = self.run.world.now + TIMEOUT;
        while !check(&self.run)? {
            if self.run.world.now >= deadline {
                return Err(format!("timed out waiting for {goal}"));
            }
            self.run.pass(STEP);
        }
        Ok(())
    }

    /// Runs for a random number of seconds in this range, during which `check` must pass.
    fn hold(
        &mut self,
        [min, max]: [u64; 2],
        check: impl Fn(&Run) -> Result<(), String>,
    ) -> Result<(), String> {
        let end = self.run.world.now + self.rng.span(Span::secs(min), Span::secs(max));
        self.wait("nothing", |run| check(run).map(|()| run.world.now >= end))
    }

    fn deploy(&mut self, kind: &str, name: &str, spec: &Value, total: usize) -> Result<(), String> {
        self.apply(kind, name, spec)?;
        self.wait("the pods to start", |run| Ok(count_ready(run, WORKING) == total))?;
        self.hold([16, 20], |run| require_ready(run, total))
    }

    fn host_of(&self, slot: u32) -> Result<HostIx, String> {
        let tasks = self.run.core(HostIx(0)).tasks().into_iter();
        let latest = tasks.filter(|task| task.slot() == Slot::Index(slot) && task.node.is_some());
        let node = latest.max_by_key(|task| task.status.created).and_then(|task| task.node);
        node.and_then(|node| self.run.world.host_of(node))
            .ok_or_else(|| format!("slot {slot} has no host"))
    }

    fn draw_two_hosts(&mut self) -> [HostIx; 2] {
        let first = self.rng.index(HOSTS);
        [first, (first + 1 + self.rng.index(HOSTS - 1)) % HOSTS].map(|index| HostIx(index as u32))
    }

    fn begin_drain(&mut self, host: HostIx) {
        let id = self.run.world.hosts[host.i()].id;
        self.run.operators.availability(&mut self.run.world, host, id, "drain");
    }

    fn drain(&mut self, names: &[&str], has_claims: bool) -> Result<(), String> {
        let mut total = 0;
        for name in names {
            total += HOSTS;
            self.deploy("StatefulSet", name, &workload(WORKING, HOSTS, has_claims), total)?;
        }
        if names.len() > 1 {
            self.apply(
                "PodDisruptionBudget",
                NAME,
                &json!({ "maxUnavailable": 1, "selector": {} }),
            )?;
        }
        let check = |run: &Run| {
            if BTreeSet::from_iter(live(run).map(Container::slot_id)).len() < live(run).count() {
                return Err("a member runs twice".to_owned());
            }
            require_ready(run, total - 1)
        };
        let hosts = self.draw_two_hosts();
        self.begin_drain(hosts[0]);
        if self.rng.per_mille(500) {
            self.hold([0, 5], check)?;
        }
        self.begin_drain(hosts[1]);
        self.wait("the drains", |run| {
            check(run)?;
            Ok(hosts.iter().all(|host| is_empty(run, *host)) && count_ready(run, WORKING) == total)
        })
    }

    fn drain_after_loss(&mut self, loses_standby: bool) -> Result<(), String> {
        self.deploy("StatefulSet", "a", &workload(WORKING, HOSTS, true), HOSTS)?;
        let [lost, drained] = if loses_standby {
            let volumes = self.run.core(HostIx(0)).node().replicated_volumes();
            let standby = volumes[0].copies.keys().find_map(|node| self.run.world.host_of(*node));
            [standby.ok_or("the first volume has no standby")?, self.host_of(1)?]
        } else {
            self.draw_two_hosts()
        };
        self.run.crash(lost);
        let left = count_ready(&self.run, WORKING);
        self.hold([10, 20], |run| require_ready(run, left))?;
        self.begin_drain(drained);
        self.wait(
            "the drain",
            |run| Ok(is_empty(run, drained) && count_ready(run, WORKING) == left),
        )
    }

    fn scale_down(&mut self, has_claims: bool) -> Result<(), String> {
        self.deploy("StatefulSet", "a", &workload(WORKING, 4, has_claims), 4)?;
        let highest = self.host_of(4)?;
        self.apply("StatefulSet", "a", &workload(WORKING, 1, has_claims))?;
        let check = |run: &Run| {
            let of = |slot: u32| live(run).find(|container| container.slot == Slot::Index(slot));
            match (2..4)
                .find(|slot| of(slot + 1).is_some() && !of(*slot).is_some_and(Container::is_ready))
            {
                Some(slot) => Err(format!("slot {slot} stops before the next higher one is gone")),
                None => Ok(()),
            }
        };
        self.hold([0, 1], check)?;
        let partition = self.run.isolate(&[highest]);
        self.hold([2, 3], check)?;
        self.run.heal_partition(partition);
        self.wait("the scale-down", |run| check(run).map(|()| live(run).count() == 1))
    }

    /// `kept` of the three pods must keep the working version.
    fn break_update(&mut self, kind: &str, kept: usize) -> Result<(), String> {
        let version = |image: &str| {
            let mut spec = workload(image, 3, false);
            spec["minReadySeconds"] = 15.into();
            spec
        };
        self.deploy(kind, "a", &version(WORKING), 3)?;
        self.apply(kind, "a", &version("sim/crash:1"))?;
        self.hold([20, 40], |run| require_ready(run, kept))?;
        // The update is stuck at the highest slot.
        let slot = [1, 2, 3, 3][self.rng.index(4)];
        self.run.crash(self.host_of(slot)?);
        self.wait("the working version to fail over", |run| Ok(count_ready(run, WORKING) >= kept))?;
        self.hold([30, 40], |run| require_ready(run, kept))?;
        self.apply(kind, "a", &version(UPDATED))?;
        self.wait("the fixed version", |run| {
            if count_ready(run, "sim/web") < kept {
                return Err("the fix replaces a working pod before the broken one".to_owned());
            }
            Ok(count_ready(run, UPDATED) == 3 && live(run).count() == 3)
        })
    }

    fn stop_engine(&mut self, host: HostIx) {
        self.run.world.with_engine(host, |engine, rng, out| engine.stop(true, rng, out));
        self.run.note(Observation::Disturbed);
    }

    fn lose_engine(&mut self) -> Result<(), String> {
        self.deploy("StatefulSet", "a", &workload(WORKING, 3, false), 3)?;
        self.apply("PodDisruptionBudget", NAME, &json!({ "maxUnavailable": 0, "selector": {} }))?;
        self.stop_engine(self.host_of(2)?);
        self.hold([5, 6], |_| Ok(()))?;
        self.wait("the failover", |run| Ok(count_ready(run, WORKING) == 3))
    }

    fn restart_engine_in_update(&mut self) -> Result<(), String> {
        self.deploy("Deployment", "a", &workload(WORKING, 1, false), 1)?;
        self.apply("Deployment", "a", &workload("sim/missing:1", 1, false))?;
        self.hold([30, 40], |run| require_ready(run, 1))?;
        let host = self.host_of(1)?;
        self.stop_engine(host);
        self.hold([3, 5], |_| Ok(()))?;
        self.run.world.with_engine(host, |engine, rng, out| engine.recover(rng, out));
        self.wait("the old version to return", |run| Ok(count_ready(run, WORKING) == 1))?;
        self.hold([20, 30], |run| require_ready(run, 1))
    }

    fn recreate(&mut self) -> Result<(), String> {
        // With this many, some stop seconds before others.
        const PODS: usize = 8;
        let version = |image: &str| {
            let mut spec = workload(image, PODS, false);
            spec["strategy"] = json!({ "type": "Recreate" });
            spec
        };
        let check = |run: &Run| {
            let runs = |image: &str| live(run).any(|container| container.version.contains(image));
            match runs(WORKING) && runs(UPDATED) {
                true => Err("an old and a new pod run at the same time".to_owned()),
                false => Ok(()),
            }
        };
        self.deploy("Deployment", "a", &version(WORKING), PODS)?;
        self.apply("Deployment", "a", &version(UPDATED))?;
        self.hold([0, 20], check)?;
        let [lost, _] = self.draw_two_hosts();
        self.run.crash(lost);
        self.wait("the update", |run| check(run).map(|()| count_ready(run, UPDATED) == PODS))
    }

    fn update_on_delete(&mut self) -> Result<(), String> {
        let version = |image: &str| {
            let mut spec = workload(image, 3, false);
            spec["updateStrategy"] = json!({ "type": "OnDelete" });
            spec
        };
        self.deploy("StatefulSet", "a", &version(WORKING), 3)?;
        self.apply("StatefulSet", "a", &version(UPDATED))?;
        self.hold([10, 20], |run| require_ready(run, 3))?;
        let deleted = 1 + self.rng.index(3) as u32;
        let pod = live(&self.run).find(|container| container.slot == Slot::Index(deleted));
        let slot = pod.ok_or("a pod is missing")?.slot_id();
        self.run.execute(self.host_of(deleted)?, Command::RestartSlot { slot })?;
        let is_settled = |run: &Run| {
            let is_wrong = |container: &Container| {
                container.slot != slot.slot && container.version.contains(UPDATED)
            };
            if live(run).any(is_wrong) {
                return Err("a pod is updated without being deleted".to_owned());
            }
            Ok([WORKING, UPDATED].map(|image| count_ready(run, image)) == [2, 1])
        };
        self.wait("the deleted pod", is_settled)?;
        self.hold([5, 10], |run| is_settled(run).map(drop))?;
        let [lost, restarted] = self.draw_two_hosts();
        self.stop_engine(restarted);
        self.hold([3, 5], |_| Ok(()))?;
        self.run.world.with_engine(restarted, |engine, rng, out| engine.recover(rng, out));
        self.wait("the restart", is_settled)?;
        self.hold([5, 10], |run| is_settled(run).map(drop))?;
        self.run.crash(lost);
        self.wait("the failover", is_settled)
    }

    fn overlap_runs(&mut self) -> Result<(), String> {
        let pod = json!({ "restartPolicy": "Never", "containers": [{ "name": "main", "image": WORKING }] });
        let job = json!({ "activeDeadlineSeconds": 150, "template": { "spec": pod } });
        let mut spec = json!({ "schedule": "* * * * *", "jobTemplate": { "spec": job } });
        self.apply("CronJob", "a", &spec)?;
        let check = |run: &Run| match live(run).count() {
            ..=3 => Ok(()),
            count => Err(format!("{count} runs are active, of which one is beyond its deadline")),
        };
        self.hold([60, 240], check)?;
        let [lost, _] = self.draw_two_hosts();
        self.run.crash(lost);
        self.hold([20, 30], |_| Ok(()))?;
        self.wait("runs to overlap", |run| Ok(count_ready(run, WORKING) >= 3))?;
        spec["suspend"] = true.into();
        self.apply("CronJob", "a", &spec)?;
        self.hold([20, 30], |run| require_ready(run, 2))?;
        self.wait("the deadlines", |run| Ok(live(run).count() == 0))
    }
}
