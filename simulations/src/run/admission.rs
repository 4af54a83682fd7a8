//! Makes a service's previous spec inadmissible, and checks that a rollback to it is refused like an update.

use membership::id::ServiceId;
use serde_json::json;
use shoal_model::access::AccessChange;
use shoal_model::access::namespace::ShareChange;
use shoal_model::io::command::{Command, Reply};

use super::Run;
use super::operators::service;
use crate::checks::Invariant;
use crate::kernel::time::Span;
use crate::models::links::HostIx;
use crate::world::CommandNo;

const REPLY_TIMEOUT: Span = Span::secs(30);
const NAMESPACE: &str = "audit";

impl Run {
    pub fn require_one_admission(&mut self) {
        let Some(host) = self.first_active_host() else { return };
        // A cluster that has just healed may fail to confirm a command of the setup.
        match self.compare_rollback_with_update(host) {
            Some(result) => self.verify(Invariant::Admission, result),
            None => drop(self.checks.findings.applies(Invariant::Admission, false)),
        }
    }

    fn compare_rollback_with_update(&mut self, host: HostIx) -> Option<Result<(), String>> {
        let limit = |priority| {
            let change = ShareChange { max_priority: Some(priority), ..ShareChange::default() };
            Command::Access(AccessChange::SetShare { name: NAMESPACE.into(), change })
        };
        self.execute(
            host,
            Command::Access(AccessChange::AddNamespace {
                name: NAMESPACE.into(),
                allow: [].into(),
            }),
        )
        .ok()?;
        self.execute(host, limit(5)).ok()?;
        let mut first = service(&format!("{NAMESPACE}_web"), "sim/web", 0);
        first["Labels"] = json!({ "shoal.priority": "5" });
        let id = self.create_and_wait(host, first.clone())?;
        let command =
            self.operators.update(&mut self.world, host, id, |spec| spec["Labels"] = json!({}))?;
        self.wait_for_reply(command).ok()?;
        self.execute(host, limit(0)).ok()?;

        let command = self.operators.update(&mut self.world, host, id, |spec| *spec = first)?;
        let update = self.wait_for_reply(command);
        let version = self.world.hosts[host.i()].core()?.node().service(id)?.version;
        let rollback = self.execute(host, Command::RollbackService { id, version });
        if update.is_err() && rollback == update {
            return Some(Ok(()));
        }
        Some(Err(format!(
            "{host} answers an update with {update:?}, and a rollback to the same spec with {rollback:?}"
        )))
    }

    pub(super) fn first_active_host(&self) -> Option<HostIx> {
        self.world.hosts.iter().find(|host| host.is_active()).map(|host| host.ix)
    }

    pub(super) fn create_and_wait(
        &mut self,
        host: HostIx,
        spec: serde_json::Value,
    ) -> Option<ServiceId> {
        let command = self.operators.create(&mut self.world, host, spec);
        let Ok(Reply::Created { id, .. }) = self.wait_for_reply(command) else { return None };
        Some(id)
    }

    pub(super) fn execute(&mut self, host: HostIx, command: Command) -> Result<Reply, String> {
        let command = self.operators.command(&mut self.world, host, command);
        self.wait_for_reply(command)
    }

    pub(super) fn wait_for_reply(&mut self, command: CommandNo) -> Result<Reply, String> {
        self.run_until(REPLY_TIMEOUT, |run| run.replies.contains_key(&command));
        self.replies.remove(&command).ok_or("no reply")?.map_err(|error| error.message)
    }
}
