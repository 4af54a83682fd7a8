//! Liveness after healing: all nodes agree on the desired state, every desired slot runs exactly once, nothing else
//! runs, replicas are balanced, and the cluster goes quiet.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;

use membership::id::{NodeId, ServiceId};
use membership::member::MemberState;
use shoal_core::desired::derived::Derived;
use shoal_model::io::answers::{DesiredState, TaskInfo};
use shoal_model::slot::{Slot, SlotId};
use shoal_model::spec::{Mode, ServiceSpec, start_order};

use super::Run;
use super::eligible::parsed;
use crate::checks::Invariant;
use crate::kernel::time::Span;
use crate::models::links::HostIx;
use crate::models::node_core::Core;
use crate::world::format::{ShortSlot, ShortTask};
use crate::world::host::Host;
use crate::world::observation::Observation;

/// How long the cluster has to converge after healing: twice the sum of a restart delay of up to a minute and a start
/// that hangs until its timeout.
const CONVERGE_TIMEOUT: Span = Span::secs(300);
/// The cluster counts as idle after this long without a start or stop.
const IDLE_AFTER: Span = Span::secs(90);
/// Time limit for rebalancing.
const REBALANCE_TIMEOUT: Span = Span::secs(1_200);
/// How long the cluster must then stay quiet.
const QUIET_PERIOD: Span = Span::secs(120);

/// The parts of each service that must be equal on all nodes.
type DesiredServices = BTreeMap<ServiceId, (u64, Mode, String)>;

fn desired_services(core: &dyn Core) -> DesiredServices {
    let views = core.services().into_iter().filter(|view| view.shadowed_by.is_none());
    views
        .filter_map(|view| {
            let mode = ServiceSpec::parse(&view.spec).ok()?.mode;
            // The desired count of a global job depends on its progress.
            let desired = if mode == Mode::GlobalJob { 0 } else { view.desired };
            Some((view.id, (desired, mode, view.spec.to_string())))
        })
        .collect()
}

impl Run {
    /// Returns the desired state that all nodes agree on, or a description of the difference.
    pub fn agreed(&self) -> Result<DesiredServices, String> {
        let stays = |host: &&Host| !(host.left || host.spare || host.outsider);
        if let Some(host) = self.world.hosts.iter().filter(stays).find(|host| !host.is_active()) {
            return Err(format!("{} is not running", host.ix));
        }
        self.agreed_by_active_hosts()
    }

    /// Like `agreed`, but ignores hosts that are not running.
    pub(super) fn agreed_by_active_hosts(&self) -> Result<DesiredServices, String> {
        self.agreed_on("services", desired_services)
    }

    /// Returns the value that `read` gives on every active host, or a description of the difference.
    pub(super) fn agreed_on<T: Debug + Default + PartialEq>(
        &self,
        subject: &str,
        read: impl Fn(&dyn Core) -> T,
    ) -> Result<T, String> {
        let active = self.world.active_hosts();
        let mut values = active.filter_map(|host| Some((host.ix, read(host.core()?))));
        let Some((first, agreed)) = values.next() else { return Ok(T::default()) };
        match values.find(|(_, value)| *value != agreed) {
            None => Ok(agreed),
            Some((ix, value)) => {
                Err(format!("{first} and {ix} see different {subject}: {agreed:?} and {value:?}"))
            }
        }
    }

    /// The slot numbers of a replicated service, according to the first active host.
    pub(super) fn slots_of(&self, service: ServiceId, desired: u64) -> Vec<u32> {
        let mut views = self.services().into_iter();
        let gaps = views.find(|view| view.id == service).map(|view| view.gaps).unwrap_or_default();
        gaps.slots(u32::try_from(desired).unwrap_or(u32::MAX)).collect()
    }

    /// Checks that every desired slot is ready exactly once and that nothing else runs.
    pub fn check_converged(&self) -> Result<(), String> {
        let mut slot_ids: BTreeSet<SlotId> = BTreeSet::new();
        // Slots that lack capacity or their data. Each may run once.
        let mut optional: BTreeSet<SlotId> = BTreeSet::new();
        // Services that reference something removed. Any number of their tasks may run.
        let mut unplaceable: BTreeSet<ServiceId> = BTreeSet::new();
        let assets = self.agreed_assets()?;
        let networks = self.agreed_networks()?;
        for (service, (desired, mode, spec)) in self.agreed()? {
            let eligible = self.eligible(&spec);
            self.check_constraints(service, &eligible.nodes)?;
            if Self::waits_for_files(&spec, &assets)
                || Self::waits_for_networks(&spec, &networks)
                || self.waits_for_lost_service(&spec)
                || self.lacks_anchor(&spec)
            {
                unplaceable.insert(service);
                continue;
            }
            self.check_configs_current(service, &assets)?;
            match mode {
                // A finished job has no desired slots, so none of its tasks may run.
                Mode::ReplicatedJob if spec.contains(".predeploy\"") => {
                    if !self.migration_waits_for_data(Derived::Predeploy.id(service)) {
                        self.check_one_shot_done(service)?;
                    }
                }
                Mode::ReplicatedJob | Mode::GlobalJob => {
                    self.check_job_done(service, &eligible.nodes)?
                }
                Mode::Replicated | Mode::Global if eligible.once => {
                    self.check_one_shot_done(service)?
                }
                Mode::Global => {
                    let slots = eligible.nodes.iter().map(|node| Slot::Node(*node));
                    slot_ids.extend(slots.map(|slot| SlotId { service, slot }));
                }

                Mode::Replicated => {
                    let slots = self.slots_of(service, desired).into_iter();
                    let slots = slots.map(|slot| SlotId { service, slot: Slot::Index(slot) });
                    for slot_id in slots {
                        if eligible.capacity < desired || self.waits_for_data(&spec, slot_id) {
                            optional.insert(slot_id);
                        } else {
                            slot_ids.insert(slot_id);
                        }
                    }
                }
            }
        }
        let truth = &self.checks.truth;
        for slot_id in &slot_ids {
            let holders = truth.holders(*slot_id);
            if holders.len() != 1 {
                return Err(format!("{} is ready on {holders:?}", ShortSlot(*slot_id)));
            }
        }
        for (task, state) in &truth.tasks {
            let is_desired = state.ready && slot_ids.contains(&state.slot_id);
            if state.running
                && !is_desired
                && !unplaceable.contains(&state.slot_id.service)
                && !optional.remove(&state.slot_id)
            {
                return Err(format!(
                    "{} of {} runs on {} and should not",
                    ShortTask(*task),
                    ShortSlot(state.slot_id),
                    state.host
                ));
            }
        }
        Ok(())
    }

    /// Whether a service starts, directly or not, after one whose creation a fault has prevented or undone.
    fn waits_for_lost_service(&self, spec: &str) -> bool {
        if !spec.contains(start_order::LABEL) {
            return false;
        }
        let services = self.services();
        let mut names = parsed(spec).map(|spec| spec.after).unwrap_or_default();
        let mut visited = BTreeSet::new();
        while let Some(name) = names.pop() {
            let Some(service) = services.iter().find(|service| service.name == name) else {
                return true;
            };
            if visited.insert(name) {
                names.extend(
                    ServiceSpec::parse(&service.spec).into_iter().flat_map(|spec| spec.after),
                );
            }
        }
        false
    }

    /// Checks that no task of the service violates its constraints, even if no other host could take it.
    fn check_constraints(&self, service: ServiceId, nodes: &[NodeId]) -> Result<(), String> {
        let running = self.checks.truth.tasks.values().filter(|task| task.running);
        for task in running.filter(|task| task.slot_id.service == service) {
            if !nodes.contains(&self.world.hosts[task.host.i()].id) {
                return Err(format!(
                    "{} runs on {}, violating its constraints",
                    ShortSlot(task.slot_id),
                    task.host
                ));
            }
        }
        Ok(())
    }

    /// Checks that every node reports all slots of a one-shot service as finished, successfully or not.
    fn check_one_shot_done(&self, service: ServiceId) -> Result<(), String> {
        for host in self.world.active_hosts() {
            let tasks = host.process.iter().flat_map(|process| process.core.tasks());
            // The last state reported by a permanently lost host never changes, but that task is not desired.
            let desired = |task: &TaskInfo| task.desired != DesiredState::Shutdown;
            let mut open = tasks.filter(|task| {
                task.service == service && desired(task) && !task.state().is_terminal()
            });
            if let Some(task) = open.next() {
                let (state, ix) = (task.state(), host.ix);
                return Err(format!(
                    "{service}.{} is still {state:?} according to {ix}",
                    task.slot()
                ));
            }
        }
        Ok(())
    }

    /// Checks that every node reports all slots of a job as finished.
    fn check_job_done(&self, service: ServiceId, nodes: &[NodeId]) -> Result<(), String> {
        for host in self.world.active_hosts() {
            let Some(core) = host.core() else { continue };
            let view = core.services().into_iter().find(|view| view.id == service);
            let Some((view, job)) = view.and_then(|view| Some((view.clone(), view.job?))) else {
                return Err(format!("{} knows of no job {service}", host.ix));
            };
            let now = host.now(self.world.now).wall;
            if let Some(tick) = job.next.filter(|tick| *tick <= now) {
                return Err(format!(
                    "the tick of job {service} at {} is still due on {}",
                    tick.0, host.ix
                ));
            }
            if job.is_idle {
                continue;
            }
            let slots = view.spec["Mode"]["ReplicatedJob"]["TotalCompletions"].as_u64();
            let there = core
                .members()
                .into_iter()
                .filter(|member| nodes.contains(&member.id) && member.created <= job.executed);
            let desired = slots.unwrap_or(there.count() as u64);
            if view.completed < desired {
                let (done, ix) = (view.completed, host.ix);
                return Err(format!(
                    "{done} of {desired} slots of job {service} are done according to {ix}"
                ));
            }
        }
        Ok(())
    }

    /// Checks that the replica counts of each replicated service differ by at most one between hosts.
    pub fn check_balanced(&self) -> Result<(), String> {
        let hosts: Vec<HostIx> = self.world.active_hosts().map(|host| host.ix).collect();
        let excluded = self.excluded();
        let loads = self.loads(&hosts);
        let full = Self::at_load_bound(&loads);
        if self.is_balance_undefined() {
            return Ok(());
        }
        let assets = self.agreed_assets()?;
        let networks = self.agreed_networks()?;
        for (service, (desired, mode, spec)) in self.agreed()? {
            // A slot that failed on a node is excluded from it for up to an hour, and may be unbalanced that long.
            let failed = excluded.contains(&service)
                || Self::waits_for_files(&spec, &assets)
                || Self::waits_for_networks(&spec, &networks)
                || self.waits_for_lost_service(&spec);
            let eligible = self.eligible(&spec);
            let spread = eligible.uniform && !eligible.once;
            if mode != Mode::Replicated || desired == 0 || failed || !spread {
                continue;
            }
            let counts: Vec<usize> = hosts
                .iter()
                .map(|host| self.world.hosts[host.i()].engine.running_of(service))
                .collect();
            // A host that has its share of the total load takes at most one replica of any service.
            let may_take = counts.iter().zip(&full).filter(|(count, full)| **count == 0 || !**full);
            let min = may_take.map(|(count, _)| count).min();
            if let (Some(min), Some(max)) = (min, counts.iter().max())
                && max.saturating_sub(*min) > 1
            {
                let (claims, members) = (self.claims_on(service), self.unhealthy_members());
                return Err(format!(
                    "replicas of {service} are distributed as {counts:?} with total loads {loads:?}; {claims}; {members}"
                ));
            }
        }
        Ok(())
    }

    /// Returns each host's load across all services. Claimed slots that cannot start yet, for example for lack of a
    /// network, reserve capacity and count as running.
    fn loads(&self, hosts: &[HostIx]) -> Vec<usize> {
        let load = |host: &HostIx| {
            let host = &self.world.hosts[host.i()];
            let running = host.engine.running().count();
            let tasks = host.process.iter().flat_map(|process| process.core.tasks());
            // Exclude the tasks of an earlier node on this host whose disk was lost.
            let held =
                tasks.filter(|task| task.node == Some(host.id) && !task.state().is_terminal());
            running.max(held.count())
        };
        hosts.iter().map(load).collect()
    }

    /// Returns, per host, whether one more replica would put its total load over 25% above the average. Such a host
    /// ranks last and takes no replicas in rebalancing.
    fn at_load_bound(loads: &[usize]) -> Vec<bool> {
        let bound = (loads.iter().sum::<usize>() * 5).div_ceil(4 * loads.len().max(1));
        loads.iter().map(|load| load + 1 > bound).collect()
    }

    /// Zone spreading takes precedence over balance, so replicas that a full host rejects are missing from its zone.
    fn is_balance_undefined(&self) -> bool {
        let hosts: Vec<HostIx> = self.active_hosts().collect();
        hosts.iter().any(|host| !self.world.hosts[host.i()].spec.zone.is_empty())
            && Self::at_load_bound(&self.loads(&hosts)).contains(&true)
    }

    /// Returns the services with a slot that some node excludes after repeated failures.
    pub(super) fn excluded(&self) -> BTreeSet<ServiceId> {
        let processes = self.world.processes();
        processes.flat_map(|p| p.core.excluded_slots()).map(|slot_id| slot_id.service).collect()
    }

    /// Describes the owners of the service's slots as seen by the first host, and by each host whose view differs.
    fn claims_on(&self, service: ServiceId) -> String {
        let mut per_host: Vec<(HostIx, String)> = Vec::new();
        for host in &self.world.hosts {
            let Some(core) = host.core() else { continue };
            let tasks = core
                .tasks()
                .into_iter()
                .filter(|task| task.service == service && !task.state().is_terminal());
            let lines: Vec<String> = tasks
                .map(|task| {
                    let on = task.node.and_then(|node| self.world.host_of(node));
                    format!("{} {on:?} {:?}", task.slot(), task.state())
                })
                .collect();
            let all = lines.join(", ");
            if per_host.first().is_none_or(|(_, first)| *first != all) {
                per_host.push((host.ix, all));
            }
        }
        format!("{per_host:?}")
    }

    /// Describes the members that some host does not consider fully alive, as context for a violation.
    fn unhealthy_members(&self) -> String {
        let mut lines = Vec::new();
        for host in &self.world.hosts {
            let members = host.core().map(|core| core.members()).unwrap_or_default();
            for member in members {
                if member.state != MemberState::Left
                    && (member.state != MemberState::Alive || !member.reason.is_empty())
                {
                    lines.push(format!(
                        "{}: {} {:?} {}",
                        host.ix, member.name, member.state, member.reason
                    ));
                }
            }
        }
        lines.join(", ")
    }

    /// Checks that equal views give equal plans: all nodes agree on each slot's owner and on the pending slots.
    pub fn check_plans_agree(&self) -> Result<(), String> {
        type Plan = BTreeSet<(ServiceId, Slot, Option<NodeId>)>;
        let mut first: Option<(HostIx, Plan)> = None;
        for host in self.world.active_hosts() {
            let Some(core) = host.core() else { continue };
            let counts = |task: &TaskInfo| {
                !task.state().is_terminal()
                    && !matches!(task.desired, DesiredState::Shutdown | DesiredState::Remove)
            };
            let tasks = core.tasks().into_iter().filter(counts);
            let plan: Plan = tasks.map(|task| (task.service, task.slot(), task.node)).collect();
            match &first {
                None => first = Some((host.ix, plan)),
                Some((other, theirs)) if *theirs != plan => {
                    let difference: Vec<_> = theirs.symmetric_difference(&plan).take(3).collect();
                    return Err(format!("{other} and {} differ in {difference:?}", host.ix));
                }
                Some(_) => {}
            }
        }
        Ok(())
    }

    fn require_equal_plans(&mut self) {
        self.verify(Invariant::EqualPlans, self.check_plans_agree());
    }

    /// Checks each liveness condition in turn and reports those that are not met.
    pub fn require_liveness(&mut self) {
        self.checks.findings.judge(Invariant::ExactlyOnce);
        match self.run_until(CONVERGE_TIMEOUT, |run| run.check_converged().is_ok()) {
            Some(took) => self.metrics.settled_after = Some(took + Span::secs(10)),
            None => {
                let reason = self.check_converged().err().unwrap_or_default();
                let at = self.world.now;
                let text = format!("not within {CONVERGE_TIMEOUT} after healing: {reason}");
                self.checks.findings.push(at, Invariant::ExactlyOnce, text);
                self.require_equal_plans();
                return;
            }
        }
        // Only elapsed time shows that rebalancing has ended, since zones and constraints allow uneven distributions.
        // Count from convergence: a host that has just become available has not started rebalancing, however long the
        // cluster was idle before.
        let converged_at = self.world.now;
        self.require_moves_to_end();
        let is_idle = |run: &Self| {
            run.world.now.since(run.metrics.last_action.max(converged_at)) >= IDLE_AFTER
        };
        let rest =
            self.run_until(REBALANCE_TIMEOUT, |run| is_idle(run) && run.check_balanced().is_ok());
        let at = self.world.now;
        self.checks.findings.judge(Invariant::RebalancingEnds);
        let is_judged = !self.is_balance_undefined();
        self.checks.findings.applies(Invariant::Balance, is_judged);
        if rest.is_none() {
            if !is_idle(self) {
                let text =
                    format!("still starting or stopping {REBALANCE_TIMEOUT} after convergence");
                self.checks.findings.push(at, Invariant::RebalancingEnds, text);
                return;
            }
            if let Err(reason) = self.check_balanced() {
                self.checks.findings.push(at, Invariant::Balance, reason);
            }
        }
        if let Err(reason) = self.check_converged() {
            let text = format!("converged, then diverged: {reason}");
            self.checks.findings.push(at, Invariant::ExactlyOnce, text);
        }
        self.require_equal_plans();
        self.verify(Invariant::Networks, self.check_networks());
        self.require_zone_preference();
        self.require_copies_in_sync();
        self.require_image_backups();
        self.require_standby_images();
        if self.world.has_nat() {
            self.require_rerouting();
        }
        self.note(Observation::Converged { excluded: self.excluded() });
        self.pass(QUIET_PERIOD);
    }
}
