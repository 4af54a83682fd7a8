//! An operator who runs `shoal deploy --prune`: a node plans the stack, and the changes are then written one by one. The
//! operator stops at the first write that fails, and may die after any.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use membership::id::ServiceId;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use shoal_core::query::deploy::ServiceDraft;
use shoal_model::io::command::{CommandError, Reply};
use shoal_model::slot::SlotId;
use shoal_model::spec::is_equivalent;

use super::{CommandNo, Operators, service};
use crate::models::links::HostIx;
use crate::world::World;

/// The stack's services are named with this prefix and their position in the file.
pub(crate) const PREFIX: &str = "stack_";

/// One service of a stack file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StackService {
    pub replicas: u64,
    /// The value of a variable. A change restarts the tasks.
    pub variable: u64,
    /// The value of a service label. A change restarts nothing.
    pub label: u64,
}

impl StackService {
    pub(crate) fn environment(self) -> [String; 1] {
        [format!("V={}", self.variable)]
    }

    fn spec(self, index: usize) -> Value {
        let mut spec = service(&format!("{PREFIX}{index}"), "sim/web", self.replicas);
        spec["TaskTemplate"]["ContainerSpec"]["Env"] = json!(self.environment());
        spec["Labels"] = json!({ "note": self.label.to_string() });
        spec
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Write {
    Create(Value),
    Update(ServiceId, Value),
    /// Submits the stored spec again, because its update has paused.
    Retry(ServiceId),
    Remove(ServiceId),
}

#[derive(Debug, Default)]
pub(crate) struct StackPlan {
    pub(crate) writes: VecDeque<Write>,
    pub(crate) restarts: BTreeSet<SlotId>,
}

impl StackPlan {
    /// Asks a host's node for the plan of a file.
    pub(crate) fn request(
        world: &World,
        on: HostIx,
        file: &[StackService],
    ) -> Result<Self, String> {
        let host = &world.hosts[on.i()];
        let core = host.core().ok_or_else(|| format!("{on} is not running"))?;
        let specs: Vec<Value> =
            file.iter().enumerate().map(|(index, entry)| entry.spec(index)).collect();
        let mut stored = core.services();
        stored.retain(|service| service.name.starts_with(PREFIX));
        let orphans: Vec<ServiceId> = stored
            .iter()
            .filter(|service| specs.iter().all(|spec| spec["Name"] != service.name.as_str()))
            .map(|service| service.id)
            .collect();
        let drafts =
            specs.iter().map(|spec| ServiceDraft { spec: spec.clone(), admissible: spec.clone() });
        let previews = core.preview_deploy(drafts.collect(), &orphans, host.now(world.now).wall);
        let mut plan = Self::default();
        for (spec, preview) in specs.into_iter().zip(previews.services) {
            let preview = preview.map_err(|error| format!("{on} refuses the stack: {error}"))?;
            let id = preview.id;
            plan.writes.extend(match stored.iter().find(|service| service.id == id) {
                None => Some(Write::Create(spec)),
                Some(old) if !is_equivalent(&old.spec, &preview.after) => {
                    Some(Write::Update(id, spec))
                }
                Some(_) => preview.is_paused.then_some(Write::Retry(id)),
            });
            plan.restarts
                .extend(preview.outdated.iter().map(|slot| SlotId { service: id, slot: *slot }));
        }
        plan.writes.extend(orphans.into_iter().map(Write::Remove));
        Ok(plan)
    }
}

/// The host and the remaining writes of each deploy in progress, by the command whose reply it awaits.
pub(super) type Deploys = BTreeMap<CommandNo, (HostIx, VecDeque<Write>)>;

impl Operators {
    pub(super) fn begin_deploy(
        &mut self,
        world: &mut World,
        on: HostIx,
        file: &[StackService],
        max_writes: usize,
    ) -> Option<CommandNo> {
        let mut writes = StackPlan::request(world, on, file).ok()?.writes;
        writes.truncate(max_writes);
        self.send_next_write(world, on, writes)
    }

    /// Sends the next write of each deploy whose last one was acknowledged.
    pub(crate) fn continue_deploys(
        &mut self,
        world: &mut World,
        replies: &BTreeMap<CommandNo, Result<Reply, CommandError>>,
    ) {
        for (command, (on, writes)) in std::mem::take(&mut self.deploys) {
            match replies.get(&command) {
                None => _ = self.deploys.insert(command, (on, writes)),
                Some(Ok(_)) => _ = self.send_next_write(world, on, writes),
                Some(Err(_)) => {}
            }
        }
    }

    pub(crate) fn abort_deploys(&mut self) {
        self.deploys.clear();
    }

    fn send_next_write(
        &mut self,
        world: &mut World,
        on: HostIx,
        mut writes: VecDeque<Write>,
    ) -> Option<CommandNo> {
        let command = self.send_write(world, on, writes.pop_front()?)?;
        self.deploys.insert(command, (on, writes));
        Some(command)
    }

    pub(crate) fn send_write(
        &mut self,
        world: &mut World,
        on: HostIx,
        write: Write,
    ) -> Option<CommandNo> {
        match write {
            Write::Create(spec) => Some(self.create(world, on, spec)),
            Write::Update(id, spec) => self.update(world, on, id, |stored| *stored = spec),
            Write::Retry(id) => self.update(world, on, id, |_| {}),
            Write::Remove(id) => Some(self.remove(world, on, id)),
        }
    }
}
