//! The volume catalog: every volume that the cluster's records mention, and which of them a host must protect from pruning.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::NodeId;
use membership::member::MemberState;
use membership::record::Record;
use membership::time::Wall;
use serde_json::{Value, json};
use shoal_model::io::answers::{ServiceInfo, VolumeInfo};
use shoal_model::spec::template;

use crate::desired::conflict_copies::{self, ConflictCopyRecord, Measurements};
use crate::desired::volumes;
use crate::hosts::data::describe_losses;
use crate::node::Node;
pub use crate::volumes::lost_writes::LostWrites;

#[derive(Clone, Debug, Default, PartialEq)]
pub struct VolumeCatalog {
    /// The current or last writer of each replicated volume.
    pub writers: BTreeMap<String, VolumeHost>,
    pub mounts: Vec<ServiceMount>,
    pub shared: Vec<VolumeInfo>,
    /// Sorted by volume, then oldest first.
    pub conflict_copies: Vec<ConflictCopyInfo>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VolumeHost {
    pub id: NodeId,
    pub name: String,
    pub is_me: bool,
    pub reachable: bool,
    /// The argument for `shoal node rm`, if the host is unreachable and still a member.
    pub removable_as: Option<String>,
    /// It has been down for long enough that a message may suggest removing it.
    pub is_long_down: bool,
}

/// A named volume in a service's spec, whatever the service's replica count.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceMount {
    pub service: String,
    /// The volume's name, or a template for it.
    pub source: String,
    /// The values that a template can use on this node, except for the task's.
    pub context: Value,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConflictCopyInfo {
    /// The same id as in the list of conflicts.
    pub id: u128,
    /// The name of the engine volume that holds the data.
    pub name: String,
    /// The volume from which it was split off.
    pub volume: String,
    pub host: VolumeHost,
    pub created: Wall,
    /// `None` until its host has measured it.
    pub bytes: Option<u64>,
    /// Its host's estimate; `None` if it does not expire.
    pub expires: Option<Wall>,
    /// An operator has removed it, and its host has not deleted the data yet.
    pub discarded: bool,
    /// It may be all that is left: no reachable host has the volume's data or an in-sync copy.
    pub is_needed: bool,
}

impl ServiceMount {
    /// Whether a task in any slot would mount this volume. Slots above the replica count are included: scaling up again expects
    /// their data.
    pub fn names(&self, volume: &str) -> bool {
        if !self.source.contains("{{") {
            return self.source == volume;
        }
        let mut context = self.context.clone();
        // Digits of the name may precede the slot number, as in `pg16{{.Task.Slot}}`.
        let numbers = volume.split(|c: char| !c.is_ascii_digit());
        let slots = numbers.flat_map(|digits| (0..digits.len()).map(move |start| &digits[start..]));
        slots.chain(["1"]).any(|slot| {
            context["Task"] = json!({ "Slot": slot, "Index": slot });
            template::expand(&self.source, &context).is_ok_and(|name| name == volume)
        })
    }
}

impl VolumeCatalog {
    /// The names of the services that mount a volume.
    pub fn services_of(&self, volume: &str) -> Vec<&str> {
        let mounts = self.mounts.iter().filter(|mount| mount.names(volume));
        let mut services: Vec<&str> = mounts.map(|mount| mount.service.as_str()).collect();
        services.sort_unstable();
        services.dedup();
        services
    }

    /// Whether an id in the list of conflicts is that of a conflict copy.
    pub fn is_conflict_copy(&self, id: u128) -> bool {
        self.conflict_copies.iter().any(|copy| copy.id == id)
    }

    /// The conflict copy of this name on this node.
    pub fn local_conflict_copy(&self, name: &str) -> Option<&ConflictCopyInfo> {
        self.conflict_copies.iter().find(|copy| copy.host.is_me && copy.name == name)
    }

    /// Whether a volume of this name on this node must survive `docker system prune`.
    pub fn protects(&self, volume: &str) -> bool {
        self.writers.contains_key(volume)
            || self.local_conflict_copy(volume).is_some()
            || self.mounts.iter().any(|mount| mount.names(volume))
    }
}

impl Node {
    /// The volumes that are replicated together with this one, including it. Empty if it is replicated alone.
    pub fn bundled_volumes(&self, volume: &str) -> Vec<String> {
        self.env.view.writer_terms().get(volume).map(|term| term.bundle.clone()).unwrap_or_default()
    }

    /// The size in bytes that a replicated volume's services ask for. The volume may not exist yet.
    pub fn volume_size(&self, volume: &str) -> Option<u64> {
        let mut users = self.env.view.services().volume_users();
        users.find_map(|service| service.bundles.get(volume)?.sizes.get(volume).copied())
    }

    /// The name of the service whose slot owns the volume's bundle.
    pub fn volume_owner(&self, volume: &str) -> Option<String> {
        let services = self.env.view.services();
        let owner = services.mounted_bundle(volume)?.owner?;
        Some(services.get(owner.service)?.name().to_owned())
    }

    /// The loss of each volume's latest failover within the last day.
    pub fn lost_writes(&self, now: Wall) -> Vec<LostWrites> {
        let view = &self.env.view;
        let terms = view.writer_terms().iter();
        let recent =
            terms.filter(|term| term.last_failover().is_some_and(|last| last.is_recent(now)));
        recent.filter_map(|term| LostWrites::of(view, term)).collect()
    }

    /// Describes the data that the cluster would give up by removing these members.
    pub fn removal_losses(&self, hosts: &BTreeSet<NodeId>) -> Vec<String> {
        describe_losses(&self.env.view, hosts)
    }

    /// The services of stacks that have a writable mount.
    pub fn writing_stack_services(&self) -> Vec<ServiceInfo> {
        let writers = self.env.view.services().iter().filter(|service| {
            service.submitted.stack().is_some() && service.task_template.has_writable_mounts()
        });
        writers.map(|service| self.service_view(service)).collect()
    }

    pub fn own_volume_host(&self) -> VolumeHost {
        self.volume_host(self.env.me)
    }

    pub fn volume_catalog(&self) -> VolumeCatalog {
        let registers = self.env.view.registers();
        let terms = self.env.view.writer_terms().iter();
        let copy = |(id, copy, discarded): (u128, ConflictCopyRecord, bool)| {
            let measured = Measurements::read(registers, id);
            ConflictCopyInfo {
                id,
                host: self.volume_host(copy.host),
                is_needed: self.is_volume_unavailable(&copy.volume),
                name: copy.name,
                volume: copy.volume,
                created: Wall(copy.since_ms),
                bytes: measured.bytes,
                expires: measured.expires_ms.map(Wall),
                discarded,
            }
        };
        let mut copies: Vec<_> = conflict_copies::with_discarded(registers).map(copy).collect();
        copies.sort_by(|a, b| (&a.volume, a.created, a.id).cmp(&(&b.volume, b.created, b.id)));
        VolumeCatalog {
            writers: terms
                .map(|term| (term.volume.clone(), self.volume_host(term.writer)))
                .collect(),
            mounts: self.service_mounts(),
            shared: volumes::all(registers),
            conflict_copies: copies,
        }
    }

    /// Whether an operator has removed the definition of a shared volume. A definition that this node merely lacks, for example
    /// before its initial sync, does not count.
    pub fn shared_volume_was_removed(&self, name: &str) -> bool {
        self.env.view.registers().get(&volumes::key(name)).is_some_and(Record::is_tombstone)
    }

    /// Whether the writer is unreachable or has lost the data, and no reachable standby is in sync.
    fn is_volume_unavailable(&self, volume: &str) -> bool {
        let Some(term) = self.env.view.writer_terms().get(volume) else { return false };
        let is_reachable = |id: &NodeId| self.volume_host(*id).reachable;
        (term.missing || !is_reachable(&term.writer)) && !term.in_sync.iter().any(is_reachable)
    }

    fn volume_host(&self, id: NodeId) -> VolumeHost {
        let is_me = id == self.env.me;
        let reachable = is_me || self.env.view.members().holds_claims(id);
        let has_left = self.env.view.members().state(id) == Some(MemberState::Left);
        let removable_as = (!reachable && !has_left).then(|| self.env.view.node_reference(id));
        let is_long_down = self.env.view.members().is_long_down(id, self.env.handled);
        let name = self.env.view.node_name(id);
        VolumeHost { id, name, is_me, reachable, removable_as, is_long_down }
    }

    /// The named volumes of all services. Only a name that is a template gets a context.
    pub(super) fn service_mounts(&self) -> Vec<ServiceMount> {
        let mut mounts = Vec::new();
        for service in self.env.view.services().iter() {
            for source in service.task_template.volume_names() {
                let context = source.contains("{{").then(|| {
                    json!({
                        "Service": { "ID": service.id.to_string(), "Name": service.name(), "Labels": service.submitted.labels },
                        "Node": { "ID": self.env.me.to_string(), "Hostname": self.env.view.node_name(self.env.me) },
                    })
                });
                mounts.push(ServiceMount {
                    service: service.name().to_owned(),
                    source: source.to_owned(),
                    context: context.unwrap_or_default(),
                });
            }
        }
        mounts
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_template_names_the_volumes_of_all_slots_and_no_others() {
        let context = json!({ "Service": { "Name": "db" }, "Node": { "Hostname": "h1" } });
        let names = |source: &str, volume: &str| {
            let (service, source) = ("db".to_owned(), source.to_owned());
            ServiceMount { service, source, context: context.clone() }.names(volume)
        };
        assert!(names("data", "data") && !names("data", "data-1"));
        assert!(names("{{.Service.Name}}-{{.Task.Slot}}", "db-17"));
        assert!(names("pg16{{.Task.Slot}}", "pg162"));
        assert!(names("cache-{{.Node.Hostname}}", "cache-h1"));
        assert!(names("{{.Service.Name}}", "db"));
        assert!(!names("{{.Service.Name}}-{{.Task.Slot}}", "db-old"));
        assert!(!names("{{.Service.Name}}-{{.Task.Slot}}", "web-1"));
        assert!(!names("scratch-{{.Task.ID}}", "scratch-1"), "no later task mounts it");
    }
}
