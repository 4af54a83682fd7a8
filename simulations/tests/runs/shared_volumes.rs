//! Services that share a replicated volume run on one host and move together, and databases spread over the hosts.
//!
//! The companions name the volume without the label, as a service in another stack does.

use std::collections::BTreeSet;

use membership::id::{ServiceId, TaskId};
use serde_json::{Value, json};
use shoal_core::what_if::PlanChange;
use shoal_model::io::command::{Command, Reply};
use shoal_model::slot::Slot;
use simulations::checks::mutants::Mutation;
use simulations::kernel::time::Span;
use simulations::models::links::HostIx;
use simulations::models::volumes::mount;
use simulations::run::RunSpec;
use simulations::run::operators::service;
use simulations::workloads::script::{Script, h};

use crate::harness::mutated;

fn database(name: &str) -> Value {
    let mut spec = service(name, "sim/web", 1);
    mount(&mut spec, 1);
    spec["Labels"] = json!({ "shoal.rebalance": "true" });
    spec
}

fn companion(name: &str, read_only: bool) -> Value {
    let mut spec = service(name, "sim/web", 1);
    spec["TaskTemplate"]["ContainerSpec"]["Mounts"] =
        json!([{ "Type": "volume", "Source": "app-1", "Target": "/d", "ReadOnly": read_only }]);
    spec
}

/// An application, its cron container and a read-only backup sidecar on three hosts.
struct Stack {
    script: Script,
    services: Vec<ServiceId>,
}

impl Stack {
    fn new(seed: u64) -> Self {
        Self::on(Script::of(seed, 3))
    }

    fn on(mut script: Script) -> Self {
        let specs = [database("app"), companion("cron", false), companion("backup", true)];
        let services = specs.map(|spec| script.create(h(0), spec)).to_vec();
        let mut stack = Self { script, services };
        stack.settle(&[]);
        stack
    }

    /// The running containers of the stack.
    fn running(&self) -> Vec<(HostIx, ServiceId, TaskId)> {
        let hosts = self.script.run.world.hosts.iter().filter(|host| host.powered);
        let all = hosts.flat_map(|host| {
            let running = host.engine.running();
            running.map(|container| (host.ix, container.service, container.task))
        });
        all.filter(|(_, service, _)| self.services.contains(service)).collect()
    }

    fn hosts(&self) -> BTreeSet<HostIx> {
        self.running().into_iter().map(|(host, ..)| host).collect()
    }

    fn host(&self) -> HostIx {
        let hosts = Vec::from_iter(self.hosts());
        let [host] = hosts[..] else { panic!("the stack runs on {hosts:?}") };
        host
    }

    fn tasks_of(&self, services: &[ServiceId]) -> BTreeSet<TaskId> {
        let running = self.running().into_iter();
        running.filter(|(_, id, _)| services.contains(id)).map(|(.., task)| task).collect()
    }

    /// Advances one minute, asserting that the stack never runs on two hosts outside `isolated`, and that each service
    /// then runs once.
    fn settle(&mut self, isolated: &[HostIx]) {
        for _ in 0..600 {
            self.script.run.pass(Span::ms(100));
            let hosts = self.hosts().into_iter().filter(|host| !isolated.contains(host));
            assert!(hosts.count() <= 1, "the volume is open on two hosts: {:?}", self.running());
        }
        let running = self.running();
        let services: BTreeSet<ServiceId> = running.iter().map(|(_, id, _)| *id).collect();
        let desired = self.services.len();
        assert_eq!((services.len(), running.len()), (desired, desired), "{running:?}");
    }
}

fn other_than(host: HostIx) -> HostIx {
    h((host.0 + 1) % 3)
}

#[test]
fn a_stack_moves_together_as_planned_through_a_drain_and_a_crash() {
    for seed in 1..=3 {
        let mut stack = Stack::new(seed);
        for drains in [true, false] {
            let from = stack.host();
            let (id, on) = (stack.script.id(from), other_than(from));
            let change = if drains { PlanChange::Drain(id) } else { PlanChange::Kill(id) };
            let plan =
                stack.script.run.core(on).snapshot().what_if(&[change]).expect("it is a member");
            if drains {
                stack.script.availability(on, from, "drain");
            } else {
                stack.script.crash(from);
            }
            stack.settle(&[]);
            let planned = plan.services.iter().flat_map(|service| &service.moves).map(|one| one.to);
            assert_eq!(Vec::from_iter(planned), [stack.script.id(stack.host()); 3], "{plan:#?}");
            assert_ne!(stack.host(), from);
            if drains {
                stack.script.availability(on, from, "active");
            } else {
                stack.script.boot(from);
            }
            stack.script.pass(60);
            stack.settle(&[]);
        }
        stack.script.done();
    }
}

#[test]
#[should_panic(expected = "the volume is open on two hosts")]
fn checker_detects_a_shared_volume_open_on_two_hosts() {
    let maker = mutated(Mutation::IgnoresSharedVolumes);
    let mut script = Script::unformed(1, 3, maker);
    script.pass(10);
    Stack::on(script);
}

#[test]
fn a_stack_fails_over_together_in_a_network_partition() {
    let mut stack = Stack::new(4);
    let first = stack.host();
    let partition = stack.script.isolate(&[first]);
    stack.settle(&[first]);
    let second = stack.host();
    stack.script.heal_partition(partition);
    stack.settle(&[]);
    assert_ne!(second, first);
    assert_eq!(stack.host(), second);
    stack.script.done();
}

#[test]
fn companions_keep_running_while_the_owner_is_updated_scaled_or_removed() {
    let mut stack = Stack::new(5);
    let (host, app) = (stack.host(), stack.services[0]);
    let companions = stack.services[1..].to_vec();
    let tasks = stack.tasks_of(&companions);
    let update = |spec: &mut Value| spec["TaskTemplate"]["ContainerSpec"]["Env"] = json!(["V=2"]);
    stack.script.update(h(0), app, update).unwrap();
    stack.settle(&[]);
    stack.script.scale(h(0), app, 0).unwrap();
    stack.script.pass(60);
    assert_eq!(stack.tasks_of(&stack.services), tasks);
    stack.script.scale(h(0), app, 1).unwrap();
    stack.settle(&[]);
    stack.script.remove(h(0), app).unwrap();
    stack.script.pass(30);
    stack.services.remove(0);
    stack.settle(&[]);
    assert_eq!((stack.host(), stack.tasks_of(&companions)), (host, tasks));
    // The new owner has opened the volume for the remaining companion.
    let backup = stack.tasks_of(&companions[1..]);
    stack.script.update(h(0), companions[1], update).unwrap();
    stack.settle(&[]);
    assert_ne!(stack.tasks_of(&companions[1..]), backup);
    stack.script.done();
}

#[test]
fn the_owner_honours_a_constraint_of_a_companion_unless_no_host_satisfies_it() {
    let mut stack = Stack::new(6);
    let backup = stack.services[2];
    let constrain = |stack: &mut Stack, constraint: String| {
        let placement = json!({ "Constraints": [constraint] });
        let change = |spec: &mut Value| spec["TaskTemplate"]["Placement"] = placement;
        stack.script.update(h(0), backup, change).unwrap();
    };
    // One of the two other hosts has no standby copy at first.
    for host in [0, 1, 2].map(h) {
        let id = stack.script.id(host);
        constrain(&mut stack, format!("node.id=={id}"));
        stack.settle(&[]);
        assert_eq!(stack.host(), host);
    }
    // An update that no host satisfies stops nothing.
    let all = stack.tasks_of(&stack.services);
    constrain(&mut stack, "node.labels.disk==none".to_owned());
    stack.script.pass(60);
    assert_eq!(stack.tasks_of(&stack.services), all);
    // The companion does not keep its owner from leaving, and cannot follow it.
    stack.script.availability(h(0), h(2), "drain");
    stack.script.pass(120);
    assert!(stack.script.running(h(2)).is_empty());
    assert_eq!(stack.tasks_of(&stack.services[..2]).len(), 2);
    assert!(stack.tasks_of(&[backup]).is_empty());
    let reason = stack
        .script
        .run
        .core(h(0))
        .snapshot()
        .explainer()
        .explain_slot(backup, Slot::Index(1))
        .unwrap()
        .text;
    assert!(reason.starts_with("it must run with app on "), "{reason}");
    assert!(reason.ends_with("does not satisfy node.labels.disk==none"), "{reason}");
    stack.script.done();
}

#[test]
fn a_job_runs_on_the_host_of_the_last_writer_with_and_without_an_owner() {
    let mut script = Script::of(7, 3);
    let app = script.create(h(0), database("app"));
    script.pass(60);
    let writer = script.counts(app).iter().position(|count| *count == 1).expect("running");
    for (name, replicas) in [("backup", 1), ("restore", 0)] {
        script.scale(h(0), app, replicas).unwrap();
        let mut job = companion(name, false);
        job["Mode"] = json!({ "ReplicatedJob": { "TotalCompletions": 4, "MaxConcurrent": 2 } });
        job["TaskTemplate"]["ContainerSpec"]["Image"] = json!("sim/job");
        let job = script.create(h(1), job);
        let mut hosts = BTreeSet::new();
        script.wait("the job done", 600, |script| {
            let counts = script.counts(job).into_iter().enumerate();
            hosts.extend(counts.filter(|(_, count)| *count > 0).map(|(host, _)| host));
            let tasks = script.tasks(h(0)).into_iter().filter(|task| task.service == job);
            tasks.filter(|task| task.state() == shoal_model::slot::TaskState::Complete).count() == 4
        });
        assert_eq!(hosts, [writer].into(), "{name}");
    }
    script.scale(h(0), app, 1).unwrap();
    script.wait("the application back", 30, |script| script.counts(app).contains(&1));
    script.done();
}

#[test]
fn databases_spread_over_the_hosts_and_spread_again_after_drains() {
    for seed in 8..=10 {
        let mut spec = RunSpec::plain(seed, 3);
        if seed == 10 {
            for (number, host) in spec.hosts.iter_mut().enumerate() {
                host.zone = format!("zone-{number}");
            }
        }
        let mut script = Script::with(&spec);
        let databases = ["a", "b", "c"].map(|name| script.create(h(0), database(name)));
        let on_hosts = |script: &Script| {
            [0, 1, 2].map(|host| databases.iter().map(|id| script.counts(*id)[host]).sum::<usize>())
        };
        script.pass(60);
        assert_eq!(on_hosts(&script), [1, 1, 1], "seed {seed}");
        for host in [0, 1].map(h) {
            script.availability(h(2), host, "drain");
            script.wait("drained", 120, |script| on_hosts(script)[host.i()] == 0);
            script.pass(60);
            script.availability(h(2), host, "active");
            script.wait("spread again", 600, |script| on_hosts(script) == [1, 1, 1]);
        }
        let actions = script.actions();
        script.pass(600);
        assert_eq!(script.actions(), actions, "rebalancing has ended");
        script.done();
    }
}

#[test]
fn a_companion_gets_a_standby_while_the_owner_cannot_start() {
    let mut script = Script::of(11, 4);
    let spec = json!({ "Name": "back", "Driver": "overlay" });
    let reply = script.command(h(0), Command::CreateNetwork { spec });
    let Ok(Reply::NetworkCreated { id, .. }) = reply else { panic!("{reply:?}") };
    script.pass(5);
    // Only a node that does not know the service agrees to remove its network.
    let partition = script.isolate(&[h(3)]);
    script.pass(30);
    script.command(h(3), Command::RemoveNetwork { id }).unwrap();
    let mut app = database("app");
    app["TaskTemplate"]["Networks"] = json!([{ "Target": id.to_string() }]);
    let services = [app, companion("cron", false)].map(|spec| script.create(h(0), spec));
    let mut stack = Stack { script, services: services.to_vec() };
    stack.settle(&[]);
    stack.script.heal_partition(partition);
    stack.script.pass(60);
    stack.script.crash(stack.host());
    stack.script.pass(400);
    assert_eq!(Vec::from_iter(stack.running().iter().map(|(_, id, _)| *id)), services[1..]);
    let active = stack.script.run.world.active_hosts();
    assert_eq!(active.filter(|host| host.volumes.local.contains_key("app-1")).count(), 2);
}
