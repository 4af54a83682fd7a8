//! The operator's provisioning hook and the cloud behind it. A requested machine boots after a delay and joins; a
//! surplus one is deleted immediately.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use shoal_model::io::command::Command;
use shoal_model::io::hosts::{CapacityQuery, HostLists, LABEL, ProvisionResult};
use shoal_model::io::{CommandId, Input};
use shoal_model::spec::files::RedactedBytes;

use super::{Event, World};
use crate::kernel::time::Span;
use crate::models::engine::Boot;
use crate::models::links::HostIx;
use crate::world::observation::Observation;

/// The ID of the command that reports the hook's result to the node.
pub(super) const HOOK_RESULT: CommandId = CommandId(u64::MAX - 1);
/// The duration of a hook call. `RERUN_AFTER` is the interval between calls when nothing changes.
const HOOK_TIME: (Span, Span) = (Span::ms(200), Span::secs(2));
const RERUN_AFTER: Span = Span::secs(300);
/// The time from requesting a machine until it has booted.
const BOOT_TIME: (Span, Span) = (Span::secs(60), Span::secs(180));
/// The duration of a what-if plan, which runs outside the loop.
const PLAN_TIME: Span = Span::ms(20);

/// The machines, by the names under which they were provisioned.
#[derive(Debug, Default)]
pub(super) struct Cloud {
    names: BTreeMap<String, HostIx>,
    deleted: BTreeSet<String>,
    /// The number of hook calls, which makes each new join token unique.
    calls: u64,
}

impl World {
    pub(super) fn set_desired_hosts(&mut self, ix: HostIx, lists: Option<Arc<HostLists>>) {
        let Some(process) = self.hosts[ix.i()].process.as_mut() else { return };
        process.hosts = lists;
        let (boot, provisions) = (process.boot, process.hosts.is_some());
        if provisions {
            let after = self.rngs.hosts.span(HOOK_TIME.0, HOOK_TIME.1);
            self.later(after, Event::RunProvisioner { host: ix, boot });
        }
    }

    /// Runs the hook to completion.
    pub(super) fn run_provisioner(&mut self, ix: HostIx, boot: Boot) {
        let process = self.hosts[ix.i()].process.as_ref().filter(|process| process.boot == boot);
        let Some(lists) = process.and_then(|process| process.hosts.clone()) else { return };
        for name in &lists.exist {
            if !self.cloud.names.contains_key(name) {
                self.provision(name);
            }
        }
        for name in &lists.gone {
            if self.cloud.deleted.insert(name.clone())
                && let Some(machine) = self.cloud.names.get(name).copied()
            {
                self.delete(machine);
            }
        }
        self.cloud.calls += 1;
        let next_token = Some(RedactedBytes::new(self.cloud.calls.to_be_bytes()));
        let called = ProvisionResult { lists: (*lists).clone(), error: None, next_token };
        self.feed(
            ix,
            Input::Command { id: HOOK_RESULT, command: Command::ProvisionerResult(called) },
        );
        self.later(RERUN_AFTER, Event::RunProvisioner { host: ix, boot });
    }

    fn provision(&mut self, name: &str) {
        let taken: BTreeSet<HostIx> = self.cloud.names.values().copied().collect();
        let free = self.hosts.iter().find(|host| host.spare && !taken.contains(&host.ix));
        let Some(machine) = free.map(|host| host.ix) else { return };
        let label = self.hosts.iter().find_map(|host| host.spec.labels.get(LABEL));
        let max = label.and_then(|range| range.split_once("..")?.1.parse().ok());
        let running = self.hosts.iter().filter(|host| host.powered && !host.outsider).count();
        let awaited = |host: &&HostIx| {
            let host = &self.hosts[host.i()];
            host.spare && !host.left
        };
        let coming = taken.iter().filter(awaited).count();
        self.observations.push(Observation::HostProvisioned {
            total: running + coming + 1,
            max: max.unwrap_or(usize::MAX),
        });
        self.log(format_args!("{machine} is provisioned as {name}"));
        self.hosts[machine.i()].spec.name = name.to_owned();
        self.cloud.names.insert(name.to_owned(), machine);
        let after = self.rngs.hosts.span(BOOT_TIME.0, BOOT_TIME.1);
        self.later(after, Event::HostBooted { host: machine });
    }

    pub(super) fn host_booted(&mut self, ix: HostIx) {
        let deleted = |name: &String| self.cloud.deleted.contains(name);
        if !deleted(&self.hosts[ix.i()].spec.name) {
            // It exchanges its single-use token for the current join token.
            let token = self.active_hosts().next().map(|member| member.token().to_vec());
            self.hosts[ix.i()].joined_with = token.unwrap_or_default();
            self.join(ix);
        }
    }

    fn delete(&mut self, ix: HostIx) {
        let runs = self.hosts[ix.i()].ready();
        self.observations.push(Observation::HostDeleted { host: ix, runs });
        self.power_off(ix);
        // The host no longer takes part in the run.
        (self.hosts[ix.i()].left, self.hosts[ix.i()].spare) = (true, true);
    }

    pub(super) fn plan_capacity(&mut self, ix: HostIx, question: &CapacityQuery) {
        let Some(process) = self.hosts[ix.i()].process.as_ref() else { return };
        let (boot, capacity) = (process.boot, process.core.snapshot().assess_capacity(question));
        let input = Box::new(Input::Capacity(capacity));
        self.later(PLAN_TIME, Event::Input { host: ix, boot, input });
    }
}
