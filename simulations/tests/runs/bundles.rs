//! Services that the label joins into a bundle run on one host and fail over to one moment. Joins and splits lose nothing.

use std::collections::BTreeSet;

use membership::id::{ServiceId, TaskId};
use serde_json::{Value, json};
use shoal_core::what_if::PlanChange;
use shoal_model::io::command::Command;
use shoal_model::io::problem::texts;
use shoal_model::io::volumes::VolumeMark;
use shoal_model::spec::volume_policy::WITH;
use simulations::checks::Invariant;
use simulations::checks::mutants::Mutation;
use simulations::kernel::time::Span;
use simulations::models::links::HostIx;
use simulations::run::RunSpec;
use simulations::run::operators::ServiceParams;
use simulations::workloads::script::{Script, h};
use simulations::world::volumes::VolumeBug;

use crate::harness::{
    NONE, assert_detected, check_names, force_update, heal_and_check, is_long_run, mutated,
    reserve_cpu, set_env,
};

/// A service with the replicated volume `NAME-1`.
fn member(name: &str, key: &str) -> Value {
    ServiceParams { copies: 1, bundle: Some(key.into()), ..ServiceParams::web(1) }.spec(name)
}

fn constrain(spec: &mut Value, constraint: &str) {
    spec["TaskTemplate"]["Placement"] = json!({ "Constraints": [constraint] });
}

/// A database and an application, of which the database is older.
struct Stack {
    script: Script,
    db: ServiceId,
    app: ServiceId,
}

impl Stack {
    fn deploy(mut script: Script, specs: [Value; 2]) -> Self {
        let [db, app] = specs.map(|spec| script.create(h(0), spec));
        script.pass(40);
        Self { script, db, app }
    }

    fn bundled(script: Script) -> Self {
        Self::deploy(script, [member("db", "shop"), member("app", "shop")])
    }

    /// With a few seeds, both services get the same host. Another seed is then used.
    fn spread(seed: u64, hosts: usize) -> Self {
        let specs = || [member("db", ""), member("app", "")];
        let mut stacks = (0..5).map(|n| Self::deploy(Script::of(seed + 1_000 * n, hosts), specs()));
        let is_spread = |it: &Self| it.script.host_of(it.db) != it.script.host_of(it.app);
        stacks.find(is_spread).expect("the services spread")
    }

    fn set_key(&mut self, id: ServiceId, key: &str) {
        let volume = if id == self.db { "db-1" } else { "app-1" };
        self.script.run.world.observe_relabelling(h(0), volume);
        self.script
            .update(h(0), id, |spec| spec["Labels"][WITH] = key.into())
            .expect("it is accepted");
    }

    fn join(&mut self) {
        self.set_key(self.db, "shop");
        self.set_key(self.app, "shop");
    }

    fn tasks(&self, id: ServiceId) -> BTreeSet<TaskId> {
        let running = self.script.run.world.active_hosts().flat_map(|host| host.engine.running());
        running.filter(|container| container.service == id).map(|it| it.task).collect()
    }

    /// The host of both services.
    #[track_caller]
    fn host(&self) -> HostIx {
        let host = self.script.host_of(self.db);
        assert_eq!(self.script.host_of(self.app), host);
        host
    }

    fn warnings(&self) -> String {
        texts(&self.script.run.core(h(0)).node().active_warnings()).join("\n")
    }

    /// Drains or crashes the stack's host, and asserts that both services go where the plan has said.
    fn evacuate(&mut self, drains: bool) -> HostIx {
        let from = self.host();
        let (id, on) = (self.script.id(from), h((from.0 + 1) % 3));
        let change = if drains { PlanChange::Drain(id) } else { PlanChange::Kill(id) };
        let plan = self.script.run.core(on).snapshot().what_if(&[change]).expect("it is a member");
        if drains {
            self.script.availability(on, from, "drain");
        } else {
            self.script.crash(from);
        }
        self.script.pass(60);
        let to = self.host();
        assert_ne!(to, from);
        let planned = plan.services.iter().flat_map(|service| &service.moves).map(|one| one.to);
        assert_eq!(Vec::from_iter(planned), [self.script.id(to); 2], "{plan:#?}");
        if drains {
            self.script.availability(on, from, "active");
        } else {
            self.script.boot(from);
        }
        self.script.pass(60);
        to
    }

    fn done(mut self) {
        self.script.run.require_bundles();
        self.script.done();
    }
}

#[test]
fn a_bundle_moves_as_planned_and_fails_over_to_one_moment() {
    let mut stack = Stack::bundled(Script::of(1, 3));
    stack.evacuate(true);
    stack.evacuate(false);
    let cases = stack.script.run.checks.findings.coverage.of(Invariant::BundleMoments);
    assert!(cases.judged >= 4, "{cases:?}");
    stack.done();
}

#[test]
fn checker_detects_a_bundle_that_fails_over_to_different_moments() {
    let mut script = Script::of(1, 3);
    script.run.world.volume_bug = Some(VolumeBug::SendsInconsistentBundles);
    let mut stack = Stack::bundled(script);
    stack.script.crash(stack.host());
    stack.script.pass(60);
    assert_detected(check_names(&stack.script.run.finish().violations), "bundle moments");
}

#[test]
fn checker_detects_an_ignored_label() {
    let mut script = Script::unformed(1, 3, mutated(Mutation::IgnoresBundles));
    script.pass(10);
    let mut run = Stack::bundled(script).script.run;
    run.require_bundles();
    assert_detected(check_names(&run.finish().violations), "bundles");
}

#[test]
fn a_join_restarts_only_the_service_that_moves_and_a_split_none() {
    for (seed, hosts) in [(2, 2), (3, 3), (4, 5)] {
        let mut stack = Stack::spread(seed, hosts);
        let db = stack.tasks(stack.db);
        stack.join();
        stack.script.pass(60);
        stack.host();
        stack.script.run.require_bundles();
        let app = stack.tasks(stack.app);
        for key in ["", "shop", "blog", "shop"] {
            stack.set_key(stack.app, key);
            stack.script.pass(30);
            stack.script.run.require_bundles();
        }
        assert_eq!((stack.tasks(stack.db), stack.tasks(stack.app)), (db, app), "seed {seed}");
        assert!(!stack.warnings().contains("bundle"), "{}", stack.warnings());
        let hosts = &stack.script.run.world.hosts;
        assert!(hosts.iter().all(|host| host.volumes.conflict_copies.is_empty()));
        stack.done();
    }
}

#[test]
fn a_service_keeps_running_and_warns_while_it_cannot_join() {
    let mut stack = Stack::spread(5, 3);
    let (host, app) = (stack.script.host_of(stack.db), stack.tasks(stack.app));
    stack.script.availability(h(0), host, "pause");
    stack.join();
    stack.script.pass(120);
    assert_eq!(stack.tasks(stack.app), app);
    let warnings = stack.warnings();
    assert!(warnings.contains("app-1 of service app has not joined the bundle"), "{warnings}");
    stack.script.availability(h(0), host, "active");
    stack.script.pass(60);
    assert_eq!(stack.host(), host);
    stack.done();
}

#[test]
fn a_join_completes_soon_after_a_full_disk_has_space_again() {
    // The commands go to the first host, which has to store them.
    let mut stacks = (2..).map(|seed| Stack::spread(seed, 3));
    let mut stack = stacks.find(|stack| stack.script.host_of(stack.db) != h(0)).unwrap();
    let (db, app) = (stack.script.host_of(stack.db), stack.script.host_of(stack.app));
    stack.script.set_disk_full(db, true);
    stack.script.pass(10);
    stack.join();
    stack.script.pass(30);
    assert_eq!(stack.script.host_of(stack.app), app);
    stack.script.set_disk_full(db, false);
    stack.script.pass(180);
    assert_eq!(stack.host(), db);
    stack.done();
}

#[test]
fn a_crash_during_a_join_or_a_split_loses_nothing() {
    let step = if is_long_run() { 150 } else { 1_300 };
    for (seed, after_ms) in (10..).zip((0..6_000).step_by(step)) {
        for victim in ["db", "app", "split"] {
            let mut stack = Stack::spread(seed, 3);
            let host = stack.script.host_of(if victim == "app" { stack.app } else { stack.db });
            stack.join();
            if victim == "split" {
                stack.script.pass(60);
                stack.set_key(stack.app, "");
            }
            stack.script.run.pass(Span::ms(after_ms));
            stack.script.crash(host);
            stack.script.pass(60);
            let mut run = stack.script.run;
            run.heal();
            run.require_bundles();
            assert_eq!(heal_and_check(run), NONE, "seed {seed}: {victim} after {after_ms} ms");
        }
    }
}

#[test]
fn a_crash_while_the_owner_changes_loses_nothing_that_is_on_the_disk() {
    for (seed, after_ms) in (20..).zip([0, 10, 20, 40, 80, 160]) {
        let mut stack = Stack::bundled(Script::of(seed, 1));
        stack.script.scale(h(0), stack.db, 0).unwrap();
        stack.script.run.pass(Span::ms(after_ms));
        stack.script.crash(h(0));
        stack.script.boot(h(0));
        let app = stack.app;
        stack.script.wait("the application", 60, |script| script.ready(app) == 1);
        assert!(!stack.warnings().contains("failed over"), "{}", stack.warnings());
        stack.done();
    }
}

#[test]
fn a_stopped_bundle_is_taken_over_after_its_owner_has_changed() {
    let mut stack = Stack::bundled(Script::of(11, 3));
    let host = stack.host();
    for id in [stack.db, stack.app] {
        stack.script.scale(h(0), id, 0).unwrap();
        stack.script.pass(20);
    }
    // The command waits until a peer has confirmed the volume's own record, which none does if that is outdated.
    stack.script.command(host, Command::TakeVolume { name: "db-1".to_owned() }).unwrap();
    stack.done();
}

#[test]
fn a_standby_keeps_its_copy_while_a_new_volume_joins() {
    let mut script = Script::of(12, 2);
    let db = script.create(h(0), member("db", "shop"));
    script.pass(40);
    let standby = 1 - script.host_of(db).i();
    let app = script.create(h(0), member("app", "shop"));
    let mark = |script: &Script, volume: &str| {
        script.run.world.hosts[standby].volumes.local.get(volume).and_then(|volume| volume.mark)
    };
    for _ in 0..1_000 {
        script.run.pass(Span::ms(10));
        assert!(matches!(mark(&script, "db-1"), Some(VolumeMark::Copy(_))));
    }
    assert_eq!(mark(&script, "app-1"), mark(&script, "db-1"));
    Stack { script, db, app }.done();
}

/// The writer is lost at various times between the arrival of the new service and the first round of the larger bundle.
#[test]
fn a_bundle_fails_over_by_itself_while_an_empty_volume_joins() {
    for (name, delay_ms) in [("app", 100), ("app", 1_000), ("web", 2_500), ("app", 4_000)] {
        let mut script = Script::of(12, 3);
        let db = script.create(h(0), member("db", "shop"));
        script.pass(40);
        let writer = script.host_of(db);
        let set_scan_time = |script: &mut Script, span| {
            script.run.world.hosts.iter_mut().for_each(|host| host.volumes.read_cost.scan = span);
        };
        set_scan_time(&mut script, Span::secs(5));
        let app = script.create(writer, member(name, "shop"));
        script.run.pass(Span::ms(delay_ms));
        script.crash(writer);
        set_scan_time(&mut script, Span::ZERO);
        script.pass(45);
        assert_eq!([db, app].map(|id| script.ready(id)), [1, 1], "{name} after {delay_ms} ms");
        script.boot(writer);
        Stack { script, db, app }.done();
    }
}

#[test]
fn no_volume_joins_a_bundle_that_the_other_side_of_a_partition_may_write() {
    let unfenced = |name| {
        let mut spec = member(name, "shop");
        spec["Labels"]["shoal.partition"] = "available".into();
        spec
    };
    let mut script = Script::of(1, 2);
    let db = script.create(h(0), unfenced("db"));
    script.pass(40);
    let standby = h(1 - script.host_of(db).0);
    let partition = script.isolate(&[standby]);
    script.pass(15);
    let app = script.create(standby, unfenced("app"));
    script.pass(30);
    assert_eq!(script.host_of(app), standby);
    let warnings = texts(&script.run.core(standby).node().active_warnings()).join("\n");
    assert!(warnings.contains("the bundle is not fenced, so it waits until"), "{warnings}");

    // The side that has added the volume loses.
    script.crash(standby);
    script.heal_partition(partition);
    script.pass(5);
    script.boot(standby);
    script.pass(120);
    Stack { script, db, app }.done();
}

#[test]
fn a_change_of_one_service_does_not_restart_the_other() {
    for changes_owner in [true, false] {
        let mut stack = Stack::bundled(Script::of(6, 3));
        let (id, other) = if changes_owner { (stack.db, stack.app) } else { (stack.app, stack.db) };
        let (host, tasks) = (stack.host(), stack.tasks(other));
        for step in 0..4 {
            let before = stack.tasks(id);
            match step {
                0 => stack.script.update(h(0), id, set_env("V=2")),
                1 => stack.script.update(h(0), id, force_update(1)),
                2 => stack.script.scale(h(0), id, 0),
                _ => stack.script.scale(h(0), id, 1),
            }
            .unwrap();
            stack.script.pass(40);
            assert_ne!(stack.tasks(id), before, "step {step}");
            assert_eq!(stack.tasks(other), tasks, "step {step}");
        }
        assert_eq!(stack.host(), host);
        stack.script.remove(h(0), id).unwrap();
        stack.script.pass(40);
        assert_eq!(stack.tasks(other), tasks);
        stack.script.crash(host);
        stack.script.wait("the failover", 60, |script| script.ready(other) == 1);
        stack.done();
    }
}

#[test]
fn the_oldest_service_can_wait_for_a_companion_and_for_a_migration() {
    let mut script = Script::of(7, 3);
    let mut app = member("app", "shop");
    app["Labels"]["shoal.after"] = json!("migrate");
    app["Labels"]["shoal.predeploy"] = json!("[\"sim/job\"]");
    let mut migrate = member("migrate", "shop");
    migrate["Labels"]["shoal.after"] = json!("db");
    migrate["Mode"] = json!({ "ReplicatedJob": {} });
    migrate["TaskTemplate"]["ContainerSpec"]["Image"] = json!("sim/job");
    let [app, _, db] = [app, migrate, member("db", "shop")].map(|spec| script.create(h(0), spec));
    script.wait("the application", 120, |script| script.ready(app) == 1);
    script.pass(30);
    let mut stack = Stack { script, db, app };
    let host = stack.host();
    assert!(stack.script.run.world.hosts[host.i()].volumes.local.contains_key("migrate-1"));
    stack.script.crash(host);
    stack.script.wait("the failover", 60, |script| script.ready(app) + script.ready(db) == 2);
    assert_ne!(stack.host(), host);
    stack.script.done();
}

#[test]
fn a_bundle_moves_to_a_host_with_room_for_all_its_services() {
    let mut spec = RunSpec::plain(8, 4);
    for (host, cpu_milli) in spec.hosts.iter_mut().zip([4_000, 4_000, 2_000, 2_000]) {
        host.capacity.cpu_milli = cpu_milli;
    }
    let mut script = Script::with(&spec);
    let reserving = |name, cores: u64| {
        let mut spec = member(name, "shop");
        reserve_cpu(&mut spec, cores * 1_000_000_000);
        spec
    };
    [0, 1].into_iter().for_each(|host| script.availability(h(0), h(host), "pause"));
    script.pass(5);
    let db = script.create(h(0), reserving("db", 1));
    script.pass(30);
    assert!(script.host_of(db).0 >= 2);
    [0, 1].into_iter().for_each(|host| script.availability(h(0), h(host), "active"));
    let app = script.create(h(0), reserving("app", 2));
    script.pass(90);
    let mut stack = Stack { script, db, app };
    assert!(stack.host().0 < 2);
    assert!(stack.evacuate(false).0 < 2);
    assert!(stack.evacuate(true).0 < 2);
    let refusal = stack.script.try_create(h(0), reserving("search", 2)).unwrap_err().to_string();
    assert!(refusal.contains("no host is large enough"), "{refusal}");
    stack.done();
}

#[test]
fn constraints_that_exclude_each_other_refuse_a_join_and_stop_no_running_service() {
    let mut spec = RunSpec::plain(9, 4);
    for (host, site) in spec.hosts.iter_mut().zip(["a", "a", "b", "b"]) {
        host.labels.insert("site".to_owned(), site.to_owned());
    }
    let at = |name, site: &str| {
        let mut spec = member(name, "shop");
        constrain(&mut spec, &format!("engine.labels.site=={site}"));
        spec
    };
    let mut stack = Stack::deploy(Script::with(&spec), [at("db", "a"), at("app", "a")]);
    let refusal = stack.script.try_create(h(0), at("search", "b")).unwrap_err().to_string();
    assert!(refusal.contains("no host satisfies the constraints"), "{refusal}");
    let pin = |spec: &mut Value| constrain(spec, "node.hostname==h0");
    let refusal = stack.script.update(h(0), stack.app, pin).unwrap_err().to_string();
    assert!(refusal.contains("pinned to one host"), "{refusal}");
    let tasks = (stack.tasks(stack.db), stack.tasks(stack.app));
    let relocate = |spec: &mut Value| constrain(spec, "engine.labels.site==b");
    stack.script.update(h(0), stack.db, relocate).unwrap();
    stack.script.pass(60);
    assert_eq!((stack.tasks(stack.db), stack.tasks(stack.app)), tasks);
    stack.script.update(h(0), stack.app, relocate).unwrap();
    stack.script.pass(90);
    assert!(stack.host().0 >= 2);
    stack.done();
}
