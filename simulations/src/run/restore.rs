//! Restores the records of a run on a new host a day later, and checks which services start before and after a resume.

use std::collections::BTreeSet;

use membership::id::ServiceId;
use membership::record::Record;
use serde_json::json;
use shoal_model::io::command::Command;
use shoal_model::spec::files::RedactedBytes;
use shoal_model::spec::schedule;

use super::operators::service;
use super::{Run, RunSpec};
use crate::checks::Invariant;
use crate::kernel::time::Span;
use crate::models::links::HostIx;
use crate::models::node_core::CoreFactory;

const DOWNTIME_MS: i64 = 86_400_000;
const OBSERVATION_TIME: Span = Span::secs(60);
const HOST: HostIx = HostIx(0);

impl Run {
    /// Adds a service with a local volume and a daily job to whatever the run has deployed, and restores a backup of that.
    pub fn require_restore_to_hold(&mut self, factory: CoreFactory) {
        let Some(host) = self.first_active_host() else { return };
        let mut files = service("files", "sim/web", 1);
        files["TaskTemplate"]["ContainerSpec"]["Mounts"] =
            json!([{ "Type": "volume", "Source": "files", "Target": "/files" }]);
        let mut mirror = service("mirror", "sim/job", 1);
        mirror["Mode"] = json!({ "ReplicatedJob": {} });
        mirror["Labels"] = json!({ schedule::LABEL: "0 12 * * *" });
        let [Some(files), Some(mirror)] =
            [files, mirror].map(|spec| self.create_and_wait(host, spec))
        else {
            self.checks.findings.applies(Invariant::RestoreHolds, false);
            return;
        };
        let Some(process) = &self.world.hosts[host.i()].process else { return };
        let backup = process.core.node().live_records();
        // The other checks of the new run lack the history of its records, so their findings are not used.
        let mut restored = Self::new(&RunSpec::plain(!self.seed, 1), factory);
        let result = restored.restore(backup).and_then(|()| restored.check_holds(files, mirror));
        self.verify(Invariant::RestoreHolds, result);
    }

    /// Restores a backup on the first host of a new run, a day later.
    ///
    /// # Errors
    /// The backup is refused, or cannot be written.
    pub fn restore(&mut self, backup: Vec<Record>) -> Result<(), String> {
        let host = &mut self.world.hosts[HOST.i()];
        host.clock_off_ms = DOWNTIME_MS;
        let records = shoal_core::restored_records(
            backup,
            host.id,
            &RedactedBytes::default(),
            host.now(self.world.now).wall,
        );
        host.disk.write(&records.map_err(|error| error.message)?)
    }

    fn check_holds(&mut self, files: ServiceId, mirror: ServiceId) -> Result<(), String> {
        let started = self.observe_started_services();
        for service in self.services().iter().filter(|service| started.contains(&service.id)) {
            let spec = service.spec.fields();
            if spec.label(schedule::LABEL).is_some()
                || spec.container().mounts.iter().any(|mount| !mount.source.is_empty())
            {
                return Err(format!(
                    "{} starts after a restore, although it was not resumed",
                    service.name
                ));
            }
        }
        for id in [files, mirror] {
            self.execute(HOST, Command::ResumeService { id })?;
        }
        let started = self.observe_started_services();
        if started.contains(&mirror) {
            return Err("a resumed job runs for a time that it has missed".to_owned());
        }
        if !started.contains(&files) {
            return Err("a resumed service does not start".to_owned());
        }
        Ok(())
    }

    fn observe_started_services(&mut self) -> BTreeSet<ServiceId> {
        let mut started = BTreeSet::new();
        self.run_until(OBSERVATION_TIME, |run| {
            started.extend(
                run.world.hosts[HOST.i()].engine.containers().map(|container| container.service),
            );
            false
        });
        started
    }
}
