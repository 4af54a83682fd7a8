//! Liveness of groups: once an operator has replaced the members whose data is lost, all members are ready, up to date and on
//! separate hosts, also after a further update.

use std::collections::BTreeSet;

use membership::id::ServiceId;
use serde_json::json;
use shoal_model::io::command::Command;
use shoal_model::slot::{Slot, SlotId};
use shoal_model::spec::member_group;

use super::Run;
use super::eligible::parsed;
use crate::checks::Invariant;

impl Run {
    pub fn require_member_groups(&mut self) {
        // The other liveness checks report a cluster that does not agree.
        if self.wait_for(|run| run.agreed().map(drop)).is_err() {
            return;
        }
        let mut groups = self.services();
        groups.retain(|service| member_group::is_declared(service.spec.fields()));
        for group in groups {
            let result = self.repair_and_update(group.id);
            self.verify(Invariant::ExactlyOnce, result);
        }
    }

    fn repair_and_update(&mut self, service: ServiceId) -> Result<(), String> {
        let Some(on) = self.first_active_host() else { return Ok(()) };
        let Some((desired, _, spec)) = self.agreed()?.remove(&service) else { return Ok(()) };
        for index in self.slots_of(service, desired) {
            let slot = SlotId { service, slot: Slot::Index(index) };
            if self.checks.truth.holders(slot).is_empty() && self.waits_for_data(&spec, slot) {
                self.execute(on, Command::ReplaceMember { slot, force: true })?;
            }
        }
        self.wait_for(|run| run.check_members(service))?;
        let update = self.operators.update(&mut self.world, on, service, |spec| {
            spec["TaskTemplate"]["ContainerSpec"]["Env"] = json!(["V=healed"]);
        });
        self.wait_for_reply(update.ok_or("the group is gone")?)?;
        self.wait_for(|run| run.check_members(service))
    }

    fn check_members(&self, service: ServiceId) -> Result<(), String> {
        let (desired, _, spec) = self.agreed()?.remove(&service).ok_or("the group is gone")?;
        let template = parsed(&spec).map(|spec| spec.template);
        let running = self
            .checks
            .truth
            .tasks
            .values()
            .filter(|task| task.slot_id.service == service && task.running);
        let running = Vec::from_iter(running);
        let current = running.iter().filter(|task| task.ready && task.template == template);
        let hosts = BTreeSet::from_iter(current.clone().map(|task| task.host));
        let slots = BTreeSet::from_iter(current.map(|task| task.slot_id));
        if [running.len(), hosts.len(), slots.len()] == [desired as usize; 3] {
            return Ok(());
        }
        Err(format!("a group of {desired} is not complete and up to date: {running:?}"))
    }
}
