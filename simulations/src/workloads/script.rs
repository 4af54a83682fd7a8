//! Scripted runs for tests: a cluster, a sequence of actions, and the expected results. All checks run throughout, so a
//! script only asserts what is specific to it.
//!
//! An unmet condition or a violation panics with the time and the cause.

use std::collections::BTreeSet;

use membership::id::{NodeId, ServiceId, TaskId};
use membership::member::MemberState;
use serde_json::Value;
use shoal_core::Settings;
use shoal_model::io::answers::{MemberInfo, ServiceInfo, TaskInfo};
use shoal_model::io::command::{Command, CommandError, Reply};
use shoal_model::slot::Slot;

use crate::kernel::time::{At, Span};
use crate::models::disk::DiskBehavior;
use crate::models::engine::{Engine, EngineOutput};
use crate::models::links::{HostIx, LinkFaultId, NetPartition};
use crate::models::node_core::{Core, CoreFactory};
use crate::models::node_factory;
use crate::run::operators::service;
use crate::run::{Run, RunSpec};
use crate::world::CommandNo;
use crate::world::observation::Observation;

#[derive(Debug)]
pub struct Script {
    pub run: Run,
}

/// Shorthand for a host.
pub fn h(number: u32) -> HostIx {
    HostIx(number)
}

/// Steps for tests and workloads. Each fault also tells the checks that the cluster was disturbed.
impl Run {
    /// The core of a host. Panics if shoal does not run there.
    pub fn core(&self, host: HostIx) -> &dyn Core {
        self.world.hosts[host.i()].core().expect("shoal runs on the host")
    }

    pub fn crash(&mut self, host: HostIx) {
        self.world.power_off(host);
        self.note(Observation::Disturbed);
    }

    pub fn boot(&mut self, host: HostIx) {
        self.world.power_on(host);
        self.note(Observation::Disturbed);
    }

    pub fn isolate(&mut self, hosts: &[HostIx]) -> LinkFaultId {
        let group = |host: &crate::world::host::Host| u8::from(hosts.contains(&host.ix));
        let partition = NetPartition::Groups(self.world.hosts.iter().map(group).collect());
        let id = self.world.partition(partition);
        self.note(Observation::Disturbed);
        id
    }

    pub fn heal_partition(&mut self, partition: LinkFaultId) {
        self.world.remove_link_fault(partition);
        self.note(Observation::Disturbed);
    }
}

impl Script {
    /// Creates a cluster of identical hosts and waits for it to form.
    pub fn of(seed: u64, hosts: usize) -> Self {
        Self::with(&RunSpec::plain(seed, hosts))
    }

    pub fn with(spec: &RunSpec) -> Self {
        Self::with_settings(spec, node_factory::settings())
    }

    /// Like [`Self::with`], with custom node settings.
    pub fn with_settings(spec: &RunSpec, settings: Settings) -> Self {
        let mut script = Self { run: Run::new(spec, node_factory::real(settings)) };
        let hosts = spec.hosts.len() - spec.spare;
        script.wait("all members alive on all nodes", 20, |script| {
            (0..hosts).all(|n| {
                script.states(h(n as u32)).iter().filter(|s| **s == MemberState::Alive).count()
                    == hosts
            })
        });
        script
    }

    /// Like [`Self::of`] with custom cores, and without waiting for the cluster to form.
    pub fn unformed(seed: u64, hosts: usize, factory: CoreFactory) -> Self {
        Self { run: Run::new(&RunSpec::plain(seed, hosts), factory) }
    }

    pub fn now(&self) -> At {
        self.run.world.now
    }

    pub fn pass(&mut self, secs: u64) {
        self.run.pass(Span::secs(secs));
    }

    /// Waits for a condition and returns the time taken.
    ///
    /// # Panics
    /// If the condition does not hold in time.
    pub fn wait(
        &mut self,
        description: &str,
        secs: u64,
        mut holds: impl FnMut(&mut Self) -> bool,
    ) -> Span {
        let start = self.now();
        while !holds(self) {
            let waited = self.now().since(start);
            assert!(
                waited < Span::secs(secs),
                "at {}: condition '{description}' not met within {secs} s; {:?}",
                self.now(),
                self.check_converged()
            );
            self.run.pass(Span::ms(100));
        }
        self.now().since(start)
    }

    /// Checks that every desired slot runs exactly once.
    ///
    /// # Errors
    /// A description of the missing or surplus task.
    pub fn check_converged(&self) -> Result<(), String> {
        self.run.check_converged()
    }

    pub fn wait_converged(&mut self, secs: u64) -> Span {
        self.wait("every slot exactly once", secs, |script| script.check_converged().is_ok())
    }

    /// Waits until the cluster has converged and its replicas are balanced.
    pub fn wait_balanced(&mut self, secs: u64) -> Span {
        self.wait("balance", secs, |script| {
            script.check_converged().is_ok() && script.run.check_balanced().is_ok()
        })
    }

    // ---- operators

    fn wait_reply(&mut self, number: CommandNo) -> Result<Reply, CommandError> {
        self.wait("reply received", 30, |script| script.run.replies.contains_key(&number));
        self.run.replies.remove(&number).unwrap_or_else(|| unreachable!("waited for it"))
    }

    /// Sends an arbitrary command to a node and waits for the reply.
    ///
    /// # Errors
    /// The node's error if it rejects the command.
    pub fn command(&mut self, on: HostIx, command: Command) -> Result<Reply, CommandError> {
        let number = self.run.operators.command(&mut self.run.world, on, command);
        self.wait_reply(number)
    }

    /// Creates a service and waits for the acknowledgement.
    ///
    /// # Panics
    /// If the node rejects it.
    pub fn create(&mut self, on: HostIx, spec: Value) -> ServiceId {
        match self.try_create(on, spec) {
            Ok(Reply::Created { id, .. }) => id,
            other => panic!("unexpected reply to create: {other:?}"),
        }
    }

    /// # Errors
    /// The node's error if it rejects the command.
    pub fn try_create(&mut self, on: HostIx, spec: Value) -> Result<Reply, CommandError> {
        let number = self.run.operators.create(&mut self.run.world, on, spec);
        self.wait_reply(number)
    }

    /// Creates a plain service and waits until its replicas run.
    pub fn create_web(&mut self, replicas: u64) -> ServiceId {
        let id = self.create(h(0), service("web", "sim/web", replicas));
        self.wait_converged(60);
        id
    }

    /// # Errors
    /// The node's error if it rejects the command.
    pub fn scale(
        &mut self,
        on: HostIx,
        id: ServiceId,
        replicas: u64,
    ) -> Result<Reply, CommandError> {
        let number = self.run.operators.scale(&mut self.run.world, on, id, replicas);
        self.wait_reply(number.unwrap_or_else(|| panic!("{on} does not know the service")))
    }

    /// # Errors
    /// The node's error if it rejects the command.
    pub fn update(
        &mut self,
        on: HostIx,
        id: ServiceId,
        change: impl FnOnce(&mut Value),
    ) -> Result<Reply, CommandError> {
        let number = self.run.operators.update(&mut self.run.world, on, id, change);
        self.wait_reply(number.unwrap_or_else(|| panic!("{on} does not know the service")))
    }

    /// # Errors
    /// The node's error if it rejects the command.
    pub fn remove(&mut self, on: HostIx, id: ServiceId) -> Result<Reply, CommandError> {
        let number = self.run.operators.remove(&mut self.run.world, on, id);
        self.wait_reply(number)
    }

    pub fn availability(&mut self, on: HostIx, of: HostIx, availability: &str) {
        let id = self.id(of);
        let number = self.run.operators.availability(&mut self.run.world, on, id, availability);
        let answer = self.wait_reply(number.unwrap_or_else(|| panic!("{on} does not know {of}")));
        assert!(answer.is_ok(), "{answer:?}");
    }

    // ---- faults

    pub fn crash(&mut self, host: HostIx) {
        self.run.crash(host);
    }

    pub fn boot(&mut self, host: HostIx) {
        self.run.boot(host);
    }

    /// `kill -9` of shoal alone.
    pub fn kill_shoal(&mut self, host: HostIx) {
        self.run.world.kill_process(host, None);
        self.run.note(Observation::Disturbed);
    }

    pub fn start_shoal(&mut self, host: HostIx) {
        self.run.world.start_process(host);
        self.run.note(Observation::Disturbed);
    }

    /// Kills shoal and starts it again at once.
    pub fn restart_shoal(&mut self, host: HostIx) {
        self.kill_shoal(host);
        self.start_shoal(host);
    }

    /// Gives the host a disk that is either full or healthy.
    pub fn set_disk_full(&mut self, host: HostIx, full: bool) {
        let behavior = DiskBehavior { full, ..DiskBehavior::default() };
        self.run.world.hosts[host.i()].disk.set_behavior(behavior);
    }

    pub fn freeze(&mut self, host: HostIx, frozen: bool) {
        self.run.world.freeze(host, frozen);
        self.run.note(Observation::Disturbed);
    }

    /// Partitions these hosts from the rest, in both directions.
    pub fn isolate(&mut self, hosts: &[HostIx]) -> LinkFaultId {
        self.run.isolate(hosts)
    }

    pub fn heal_partition(&mut self, partition: LinkFaultId) {
        self.run.heal_partition(partition);
    }

    pub fn engine(
        &mut self,
        host: HostIx,
        f: impl FnOnce(&mut Engine, &mut crate::kernel::rng::SimRng, &mut EngineOutput),
    ) {
        self.run.world.with_engine(host, f);
        self.run.note(Observation::Disturbed);
    }

    // ---- queries

    pub fn id(&self, host: HostIx) -> NodeId {
        self.run.world.hosts[host.i()].id
    }

    /// A service as a host sees it. Panics if the host does not know it.
    pub fn service(&self, on: HostIx, id: ServiceId) -> ServiceInfo {
        let mut services = self.run.core(on).services().into_iter();
        services.find(|service| service.id == id).expect("the service exists")
    }

    pub fn members(&self, on: HostIx) -> Vec<MemberInfo> {
        self.run.world.hosts[on.i()].core().map(|core| core.members()).unwrap_or_default()
    }

    fn states(&self, on: HostIx) -> Vec<MemberState> {
        self.members(on).into_iter().map(|member| member.state).collect()
    }

    /// Returns the member state of host `of` as seen by host `on`.
    pub fn state_of(&self, on: HostIx, of: HostIx) -> Option<MemberState> {
        let id = self.id(of);
        self.members(on).into_iter().find(|member| member.id == id).map(|member| member.state)
    }

    /// Tasks of all services that run on a host.
    pub fn running(&self, host: HostIx) -> BTreeSet<TaskId> {
        self.run.world.hosts[host.i()].engine.running().map(|container| container.task).collect()
    }

    pub fn running_by_host(&self) -> Vec<BTreeSet<TaskId>> {
        self.run.world.hosts.iter().map(|host| self.running(host.ix)).collect()
    }

    /// Ready replicas of a service on each host.
    pub fn counts(&self, id: ServiceId) -> Vec<usize> {
        let ready = |host: &crate::world::host::Host| {
            host.engine
                .containers()
                .filter(|container| container.service == id && container.is_ready())
                .count()
        };
        self.run.world.hosts.iter().map(ready).collect()
    }

    /// The number of ready replicas of a service on all hosts.
    pub fn ready(&self, id: ServiceId) -> usize {
        self.counts(id).iter().sum()
    }

    /// The first host with a ready replica of the service. Panics if there is none.
    pub fn host_of(&self, id: ServiceId) -> HostIx {
        h(self.counts(id).iter().position(|count| *count > 0).expect("a replica runs") as u32)
    }

    /// Slots of a service that are ready on any of these hosts.
    pub fn slots(&self, id: ServiceId, on: &[HostIx]) -> BTreeSet<Slot> {
        let containers =
            on.iter().flat_map(|host| self.run.world.hosts[host.i()].engine.containers());
        containers.filter(|c| c.service == id && c.is_ready()).map(|c| c.slot).collect()
    }

    pub fn tasks(&self, on: HostIx) -> Vec<TaskInfo> {
        self.run.world.hosts[on.i()].core().map(|core| core.tasks()).unwrap_or_default()
    }

    /// Returns the numbers of starts and stops that cores have requested so far.
    pub fn actions(&self) -> (u64, u64) {
        (self.run.metrics.starts, self.run.metrics.stops)
    }

    /// Ends the script.
    ///
    /// # Panics
    /// If any check was violated.
    pub fn done(self) {
        let outcome = self.run.finish();
        assert!(outcome.count == 0, "{:#?}", outcome.violations);
    }
}
