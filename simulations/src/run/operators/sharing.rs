//! Operator actions that share out the cluster.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use shoal_model::access::AccessChange;
use shoal_model::access::namespace::ShareChange;
use shoal_model::io::command::Command;
use shoal_model::spec::sharing::PRIORITY_LABEL;

use super::{CommandNo, Operators};
use crate::models::links::HostIx;
use crate::world::World;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct SharingParams {
    pub priority: Option<i32>,
    /// A constraint on other services.
    pub affinity: Option<String>,
    pub memory_bytes: Option<u64>,
}

impl SharingParams {
    pub(super) fn add_to(&self, spec: &mut Value) {
        if let Some(priority) = self.priority {
            spec["Labels"][PRIORITY_LABEL] = priority.to_string().into();
        }
        if let Some(bytes) = self.memory_bytes {
            spec["TaskTemplate"]["Resources"]["Reservations"]["MemoryBytes"] = bytes.into();
        }
        if let Some(affinity) = &self.affinity {
            spec["TaskTemplate"]["Placement"] = json!({ "Constraints": [affinity] });
        }
    }
}

impl Operators {
    /// Sets a namespace's share. A node executes commands in order, and refuses the first if the namespace exists.
    pub fn share(
        &mut self,
        world: &mut World,
        on: HostIx,
        name: &str,
        change: ShareChange,
    ) -> CommandNo {
        let share = self.shares.entry(name.to_owned()).or_default();
        *share = share.with(change);
        let mut send = |change| self.command(world, on, Command::Access(change));
        send(AccessChange::AddNamespace { name: name.to_owned(), allow: BTreeSet::new() });
        send(AccessChange::SetShare { name: name.to_owned(), change })
    }

    /// Sets or removes one label of a node.
    pub fn set_label(
        &mut self,
        world: &mut World,
        on: HostIx,
        host: HostIx,
        (name, value): (&str, Option<&str>),
    ) -> Option<CommandNo> {
        let id = world.hosts.get(host.i())?.id;
        let mut member = Self::members(world, on).into_iter().find(|member| member.id == id)?;
        member.labels.remove(name);
        member.labels.extend(value.map(|value| (name.to_owned(), value.to_owned())));
        self.update_node(world, on, id, json!({ "Role": member.role, "Labels": member.labels, "Availability": member.availability }))
    }
}
