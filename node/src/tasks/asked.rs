//! What other rooms read of the tasks on this host, and what the loop takes from them.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::{NodeId, ServiceId, TaskId};
use membership::member::{EngineState, Resources};

use crate::desired::services::Service;
use crate::io::{Effect, Notice};
use crate::node::Node;
use crate::slot::{Claim, Place, Slot, TaskStatus};
use crate::tasks::Tasks;
use crate::tasks::own_slot::{Farewell, KeptContainer, OwnSlot, Stopping};

impl Tasks {
    /// The slots that this node claims.
    pub(crate) fn slots(&self) -> &BTreeMap<Place, OwnSlot> {
        &self.slots
    }

    /// Containers on their way out.
    pub(crate) fn stopping(&self) -> &BTreeMap<TaskId, Stopping> {
        &self.stopping
    }

    pub(crate) fn kept(&self) -> &BTreeMap<Place, KeptContainer> {
        &self.kept
    }

    pub(crate) fn farewells(&self) -> &BTreeMap<Place, Farewell> {
        &self.farewells
    }

    /// Ended tasks, the newest first.
    pub(crate) fn history(&self) -> &BTreeMap<ServiceId, Vec<TaskStatus>> {
        &self.history
    }

    pub(crate) fn retention(&self) -> usize {
        self.retention
    }

    pub(crate) fn engine(&self) -> &EngineState {
        &self.engine
    }

    pub(crate) fn engine_ok(&self) -> bool {
        self.engine == EngineState::Ok
    }

    /// Whether this process knows all containers that an earlier one left.
    pub(crate) fn has_listed(&self) -> bool {
        self.has_listed
    }

    /// Services of which there is something new to tell.
    pub(crate) fn changed(&self) -> &BTreeSet<ServiceId> {
        &self.changed
    }

    pub(crate) fn take_changed(&mut self) -> BTreeSet<ServiceId> {
        std::mem::take(&mut self.changed)
    }

    /// This node's claims on a service.
    pub(crate) fn claims(&self, service: ServiceId) -> BTreeMap<Slot, Claim> {
        let said = self.farewells.range(first_place(service)..=last_place(service));
        let own = self.slots.range(first_place(service)..=last_place(service));
        said.map(|(place, farewell)| (place.slot, farewell.claim.clone()))
            .chain(own.filter_map(|(place, own)| Some((place.slot, own.claim(place.slot)?))))
            .collect()
    }

    pub(crate) fn farewells_of(&self, service: ServiceId) -> Vec<Place> {
        let said = self.farewells.range(first_place(service)..=last_place(service));
        said.map(|(place, _)| *place).collect()
    }

    /// Whether any slot of a service is held.
    pub(crate) fn holds(&self, service: ServiceId) -> bool {
        self.slots.range(first_place(service)..=last_place(service)).next().is_some()
    }

    pub(crate) fn places(&self, service: ServiceId) -> Vec<Place> {
        self.slots.range(first_place(service)..=last_place(service)).map(|(p, _)| *p).collect()
    }

    /// The slots of a service of which an ended container is kept.
    pub(crate) fn kept_places(&self, service: ServiceId) -> Vec<Place> {
        self.kept.range(first_place(service)..=last_place(service)).map(|(p, _)| *p).collect()
    }

    /// A task of the slot is on its way out, or a start of it that was called off may still be carried out.
    pub(crate) fn is_going(&self, place: Place) -> bool {
        self.stopping.values().any(|stopping| stopping.place == place)
    }
}

impl Node {
    /// Something that any service may depend on changed: all that concern this node are looked at.
    pub(crate) fn look_at_all(&mut self) {
        if !self.view.is_shared() {
            self.agenda.now(self.view.restless());
        }
        self.agenda.now(self.tasks.slots.keys().map(|place| place.service));
    }

    pub(crate) fn flush_tasks(&mut self) {
        for (id, action) in std::mem::take(&mut self.tasks.out) {
            self.out.push(Effect::Runtime { id, action });
        }
        for change in std::mem::take(&mut self.tasks.changes) {
            let id = change.place.service;
            let named = self.view.services().get(id).map(|s| s.name().to_owned());
            let service_name =
                named.or_else(|| self.tasks.names.get(&id).cloned()).unwrap_or_default();
            self.out.push(Effect::Notice(Notice::Task {
                service: change.place.service,
                service_name,
                slot: change.place.slot,
                task: change.task,
                state: change.state,
                text: change.text,
            }));
        }
    }

    /// The slots held here that take room: those whose work is done for good take none.
    pub(crate) fn occupied(&self) -> impl Iterator<Item = Place> + '_ {
        let ended = |place: &Place, own: &OwnSlot| {
            own.outcome.as_ref().is_some_and(|end| {
                let spec = self.view.services().get(place.service).and_then(Service::active);
                spec.is_some_and(|s| s.mode.is_job() || s.restart.is_final(end.state))
            })
        };
        self.tasks
            .slots
            .iter()
            .filter(move |(place, own)| !ended(place, own))
            .map(|(place, _)| *place)
    }

    pub(crate) fn reserved_by(&self, places: impl Iterator<Item = Place>) -> Resources {
        let mut sum = Resources::default();
        for place in places {
            let spec = self.view.services().get(place.service).and_then(|s| s.spec.as_ref().ok());
            let each = spec.map(|s| s.reservation).unwrap_or_default();
            sum.cpu_milli = sum.cpu_milli.saturating_add(each.cpu_milli);
            sum.memory_bytes = sum.memory_bytes.saturating_add(each.memory_bytes);
        }
        sum
    }
}

fn first_place(service: ServiceId) -> Place {
    Place { service, slot: Slot::Index(0) }
}

fn last_place(service: ServiceId) -> Place {
    Place { service, slot: Slot::Node(NodeId(u128::MAX)) }
}
