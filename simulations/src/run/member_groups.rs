//! Liveness of groups: once an operator has replaced the members whose data is lost, all members are ready, up to date and on
//! separate hosts, also after a further update. Hosts that then shut down together all get their turns.

use std::collections::BTreeSet;

use membership::id::ServiceId;
use serde_json::json;
use shoal_model::io::command::Command;
use shoal_model::slot::{Slot, SlotId};
use shoal_model::spec::member_group;

use super::Run;
use super::eligible::parsed;
use crate::checks::Invariant;
use crate::kernel::time::Span;
use crate::models::links::HostIx;
use crate::world::observation::Observation;

/// Each further host makes the last one wait for another reboot.
const MAX_REBOOTED_HOSTS: usize = 3;
/// Shorter than the time after which a shutdown goes on without its turns.
const TURNS_TIMEOUT: Span = Span::secs(240);
const BOOT_TIMEOUT: Span = Span::secs(400);

impl Run {
    pub fn require_member_groups(&mut self) {
        // The other liveness checks report a cluster that does not agree.
        if self.wait_for(|run| run.agreed().map(drop)).is_err() {
            return;
        }
        for group in self.list_member_groups() {
            let result = self.repair_and_update(group);
            self.verify(Invariant::ExactlyOnce, result);
        }
    }

    /// Shuts down the hosts that have members of several groups, at the same instant.
    pub fn reboot_members_together(&mut self) {
        let groups = self.list_member_groups();
        // The other liveness checks report a group that is incomplete.
        if self.wait_for(|run| groups.iter().try_for_each(|id| run.check_members(*id))).is_err() {
            return;
        }
        let has_several = |host: &HostIx| {
            let tasks = self.checks.truth.tasks.values();
            tasks.filter(|task| task.host == *host && task.is_member && task.ready).count() > 1
        };
        let hosts = self.active_hosts().filter(has_several).take(MAX_REBOOTED_HOSTS);
        let mut hosts = Vec::from_iter(hosts);
        hosts.retain(|host| self.world.shut_down(*host, Span::secs(10)));
        if hosts.is_empty() {
            return;
        }
        self.note(Observation::Disturbed);
        let is_waiting = |run: &Self, host: &HostIx| {
            run.world.hosts[host.i()].process.as_ref().is_some_and(|process| process.exit.is_some())
        };
        self.run_until(TURNS_TIMEOUT, |run| !hosts.iter().any(|host| is_waiting(run, host)));
        let result = match hosts.iter().find(|host| is_waiting(self, host)) {
            Some(host) => Err(format!("{host} does not get the turns for its shutdown")),
            None => Ok(()),
        };
        self.verify(Invariant::MemberShutdowns, result);
        // A host that does not come back fails the liveness checks.
        let is_back = |run: &Self, host: &HostIx| {
            run.world.hosts[host.i()].process.is_some() && !is_waiting(run, host)
        };
        self.run_until(BOOT_TIMEOUT, |run| hosts.iter().all(|host| is_back(run, host)));
    }

    fn list_member_groups(&self) -> Vec<ServiceId> {
        let mut groups = self.services();
        groups.retain(|service| member_group::is_declared(service.spec.fields()));
        groups.iter().map(|group| group.id).collect()
    }

    fn repair_and_update(&mut self, service: ServiceId) -> Result<(), String> {
        let Some(on) = self.first_active_host() else { return Ok(()) };
        let Some((desired, _, spec)) = self.agreed()?.remove(&service) else { return Ok(()) };
        // A host takes no member while it is syncing with its peers, which takes long if their clocks were wrong.
        self.wait_for(Self::check_hosts_synced)?;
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

    fn check_hosts_synced(&self) -> Result<(), String> {
        let cores = self.world.active_hosts().filter_map(|host| host.core());
        let mut own = cores.flat_map(|core| core.members()).filter(|member| member.is_me);
        match own.find(|member| member.health.as_ref().is_some_and(|health| health.settling)) {
            Some(member) => Err(format!("{} is still syncing", member.name)),
            None => Ok(()),
        }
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
