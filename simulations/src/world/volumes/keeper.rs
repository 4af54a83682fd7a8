//! The lease keeper of each host. It runs the product's [`Enforcer`] on simulated cgroups, and outlives the process.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::TaskId;
use membership::time::{Instant, Millis};
use shoal_model::io::Input;
use shoal_model::io::runtime::RuntimeEvent;
use shoal_model::io::volumes::Leases;
use shoal_replication::fencing::{
    CHECK_INTERVAL, CgroupState, Enforcer, FenceAction, write_leases,
};

use super::{VolumeBug, World};
use crate::kernel::time::{At, Span};
use crate::models::engine::Boot;
use crate::models::links::HostIx;
use crate::world::Event;

/// How long the lookup of a slow cgroup keeps failing.
const LOOKUP_DELAY: Millis = Millis(400);

/// A fault of a container's cgroup. It follows from the task's random id, so every run with a fenced volume can have it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CgroupFault {
    /// The first lookups fail.
    SlowLookup,
    /// The kernel rejects requests to freeze it.
    FreezeFails,
}

impl CgroupFault {
    pub fn of(task: TaskId) -> Option<Self> {
        match task.0 % 8 {
            0..3 => Some(Self::SlowLookup),
            3 => Some(Self::FreezeFails),
            _ => None,
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Keeper {
    enforcer: Enforcer,
    leases: Leases,
    /// The time of the first lookup of each task's cgroup.
    first_lookups: BTreeMap<TaskId, Instant>,
    /// The tasks that have run with a lease. Others are not subject to faults, because the runtime holds their start.
    started: BTreeSet<TaskId>,
    frozen: BTreeSet<TaskId>,
    killed: BTreeSet<TaskId>,
    /// The latest report of frozen tasks, and the process that got it.
    reported: Option<(Boot, BTreeSet<TaskId>)>,
    check_at: Option<At>,
}

impl Keeper {
    pub(super) fn prevents_writes(&self, task: TaskId) -> bool {
        self.frozen.contains(&task) || self.killed.contains(&task)
    }

    /// Enforces the leases on the `running` containers. Returns those that it has killed, and whether one is still
    /// running without a lease.
    fn check(
        &mut self,
        running: &BTreeMap<String, TaskId>,
        now: Instant,
        bug: Option<VolumeBug>,
    ) -> (Vec<String>, bool) {
        let fault =
            |task: TaskId| if self.started.contains(&task) { CgroupFault::of(task) } else { None };
        let mut unleased = BTreeSet::new();
        let actions = self.enforcer.check(now, |container| {
            let Some(&task) = running.get(container) else { return CgroupState::Missing };
            unleased.insert(task);
            let first = *self.first_lookups.entry(task).or_insert(now);
            let is_found = fault(task) != Some(CgroupFault::SlowLookup)
                || now >= first + LOOKUP_DELAY && bug != Some(VolumeBug::GivesUpOnCgroups);
            if self.frozen.contains(&task) {
                CgroupState::Frozen
            } else if is_found {
                CgroupState::Running
            } else {
                CgroupState::Missing
            }
        });
        self.frozen.clear();
        let mut killed = Vec::new();
        for (container, action) in actions {
            let task = running[&container];
            if action == FenceAction::Kill && bug != Some(VolumeBug::GivesUpOnCgroups) {
                self.killed.insert(task);
                killed.push(container);
            } else if fault(task) != Some(CgroupFault::FreezeFails) {
                self.frozen.insert(task);
            }
        }
        self.started.extend(running.values().filter(|task| !unleased.contains(task)));
        (killed, unleased.iter().any(|task| !self.prevents_writes(*task)))
    }
}

impl World {
    pub(in crate::world) fn set_leases(&mut self, ix: HostIx, leases: &Leases) {
        self.writes.keepers.entry(ix).or_default().leases.clone_from(leases);
        self.enforce_leases(ix);
    }

    pub(in crate::world) fn on_keeper_timer(&mut self, ix: HostIx) {
        let Some(keeper) = self.writes.keepers.get_mut(&ix) else { return };
        if keeper.check_at.take_if(|at| *at <= self.now).is_some() {
            self.enforce_leases(ix);
        }
    }

    /// Runs one check of the host's keeper, and plans the next.
    pub(super) fn enforce_leases(&mut self, ix: HostIx) {
        let Some(keeper) = self.writes.keepers.get_mut(&ix) else { return };
        let host = &mut self.hosts[ix.i()];
        let now = host.now(self.now).at;
        let running = || host.engine.running();
        let mut leases = write_leases(&keeper.leases);
        for lease in &mut leases {
            // The runtime registers each container before it starts.
            let tasks = &keeper.leases[&lease.name].tasks;
            let users = running().filter(|container| {
                container.volumes.contains(&lease.name) || tasks.contains(&container.task)
            });
            lease.containers.extend(users.map(|container| container.id.clone()));
        }
        keeper.enforcer.update(leases, now);
        let running = running().map(|container| (container.id.clone(), container.task)).collect();
        let (killed, is_pending) = keeper.check(&running, now, self.volume_bug);
        let expiries = keeper.enforcer.leases();
        host.leases = expiries
            .filter_map(|lease| Some((lease.name.clone(), host.time_of(lease.until?))))
            .collect();

        let next = if is_pending {
            Some(self.now + Span::ms(CHECK_INTERVAL.0))
        } else {
            host.leases.values().copied().filter(|until| *until > self.now).min()
        };
        if let Some(at) = next.filter(|at| keeper.check_at.is_none_or(|planned| *at < planned)) {
            keeper.check_at = Some(at);
            self.queue.push(at, Event::Keeper { host: ix });
        }
        let boot = host.boots;
        let report = (!keeper.frozen.is_empty()).then(|| (boot, keeper.frozen.clone()));
        if keeper.reported != report {
            keeper.reported = report;
            let input = Box::new(Input::Runtime(RuntimeEvent::Frozen(keeper.frozen.clone())));
            self.queue.push(self.now, Event::Input { host: ix, boot, input });
        }
        for container in killed {
            self.with_engine(ix, |engine, rng, out| engine.kill(&container, rng, out));
        }
    }
}
