//! Effects that mutants produce although their core did not ask for them.

use std::collections::BTreeSet;

use membership::id::TaskId;
use membership::member::MemberState;
use membership::time::{Millis, Now};
use shoal_core::Effect;
use shoal_model::io::answers::TaskInfo;
use shoal_model::io::runtime::{ActionId, RuntimeAction};
use shoal_model::slot::{SlotId, TaskState};

use super::{Mutant, Mutation};

/// The restart interval of `RestartsTasksOccasionally`: long enough for the cluster to converge in between.
const OCCASIONAL_RESTART_INTERVAL: Millis = Millis(170_000);
/// The restart interval of `RestartsTasksConstantly`: too short for the cluster to converge.
const CONSTANT_RESTART_INTERVAL: Millis = Millis(50_000);
/// The interval at which `ResendsFacts` resends its facts.
const RESEND_INTERVAL: Millis = Millis(45_000);
/// The minimum interval at which `RepeatsJobs` reruns a slot.
const RERUN_INTERVAL: Millis = Millis(60_000);

impl Mutant {
    /// Returns a start of a slot that another node runs.
    pub(super) fn move_healthy_slot(&self, now: Now) -> Option<Effect> {
        let others = self.core.members().into_iter().filter(|member| !member.is_me);
        let alive = others.filter(|member| member.state == MemberState::Alive);
        let alive: BTreeSet<_> = alive.map(|member| member.id).collect();
        let theirs = |task: &TaskInfo| {
            let slot_id = SlotId { service: task.service, slot: task.slot() };
            task.node.is_some_and(|node| alive.contains(&node))
                && task.state() == TaskState::Running
                && !self.ran.contains(&slot_id)
                && self.starts.contains_key(&task.service)
        };
        let task = self.core.tasks().into_iter().find(theirs)?;
        self.duplicate(&task, now)
    }

    /// Returns a start of a slot that this node has already completed.
    pub(super) fn repeat(&mut self, now: Now) -> Option<Effect> {
        if now.at.since(self.last_misbehaved) < RERUN_INTERVAL {
            return None;
        }
        self.last_misbehaved = now.at;
        let done = |task: &TaskInfo| task.state() == TaskState::Complete;
        let task = self.core.tasks().into_iter().find(|task| {
            let slot_id = SlotId { service: task.service, slot: task.slot() };
            done(task) && self.ran.contains(&slot_id)
        })?;
        self.duplicate(&task, now)
    }

    /// Returns a start of another task in the slot of `task`.
    fn duplicate(&self, task: &TaskInfo, now: Now) -> Option<Effect> {
        let mut start = self.starts.get(&task.service)?.clone();
        start.slot = task.slot();
        start.task = TaskId(u128::MAX - u128::from(now.at.0));
        start.name = format!("{}.{}", start.service_name, start.task);
        let action = RuntimeAction::Start(Box::new(start));
        Some(Effect::Runtime { id: ActionId(u64::MAX - now.at.0), action })
    }

    pub(super) fn resend_facts(&mut self, now: Now) -> Option<Effect> {
        if now.at.since(self.last_misbehaved) < RESEND_INTERVAL {
            return None;
        }
        self.last_misbehaved = now.at;
        self.last_facts.clone()
    }

    pub(super) fn spurious_stop(&mut self, now: Now) -> Option<Effect> {
        let every = match self.mutation {
            Mutation::RestartsTasksOccasionally => OCCASIONAL_RESTART_INTERVAL,
            Mutation::RestartsTasksConstantly => CONSTANT_RESTART_INTERVAL,
            _ => return None,
        };
        if now.at.since(self.last_misbehaved) < every {
            return None;
        }
        self.last_misbehaved = now.at;
        let me = self.core.members().into_iter().find(|member| member.is_me)?.id;
        let mine = |task: &TaskInfo| task.node == Some(me) && task.status.container.is_some();
        let task = self.core.tasks().into_iter().find(mine)?;
        let container = task.status.container.clone()?;
        let action =
            RuntimeAction::Stop { task: task.id(), container, grace: Millis(0), retain: false };
        Some(Effect::Runtime { id: ActionId(u64::MAX - now.at.0), action })
    }
}
