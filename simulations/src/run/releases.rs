//! The promises of releases. Two releases of a stack never write at the same time while their nodes can reach each other. In the
//! healed cluster, a rollback restores the release before without its migration, and a failed release leaves the last good version.

use membership::time::{Millis, Wall};
use shoal_release::{Timeout, Verdict};

use super::Run;
use super::operators::releases::{ReleaseLog, Request};
use super::operators::stacks::{Defect, MIGRATION, Migration, STACK, StackService};
use crate::checks::Invariant;
use crate::kernel::time::Span;
use crate::models::links::HostIx;
use crate::world::impairments::Component;

/// The timeout of a service that is expected to work. It allows for the longest restart delay.
const SERVICE_TIMEOUT: Timeout = Timeout::WithoutProgress(Millis::from_secs(120));
/// Time limit for a release, and for the containers to follow it.
const TIMEOUT: Span = Span::secs(300);
/// How long a wrong clock may still affect the times in leases.
const CLOCK_RECOVERY: Span = Span::secs(30);

/// Asks for a release that is expected to succeed. Without a file, it is a rollback.
pub(super) fn patient_request(file: Option<&[StackService]>) -> Request<'_> {
    Request { timeout: SERVICE_TIMEOUT, ..Request::new(file) }
}

impl Run {
    /// Starts a release on each host at the same instant, and waits for all. Returns the log of the last one.
    pub(super) fn release_and_wait(
        &mut self,
        hosts: &[HostIx],
        request: Request<'_>,
    ) -> Option<ReleaseLog> {
        let mut index = None;
        for on in hosts {
            index = self.operators.begin_release(&mut self.world, *on, request);
        }
        self.run_until(TIMEOUT, |run| !run.operators.is_releasing());
        self.operators.abort_releases();
        self.operators.releases.get(index?).cloned()
    }

    /// Judges each two releases that have overlapped.
    pub(super) fn check_exclusive_releases(&mut self) {
        let logs = self.operators.releases.clone();
        for (index, later) in logs.iter().enumerate() {
            for earlier in logs[..index].iter().filter(|log| log.last_active >= later.began) {
                let is_judged = self.could_see_each_other(earlier, later);
                let writes_during = |one: &ReleaseLog, other: &ReleaseLog| {
                    one.last_write.zip(other.locked).is_some_and(|(write, lock)| write >= lock)
                };
                if self.checks.findings.applies(Invariant::Releases, is_judged)
                    && writes_during(earlier, later)
                    && writes_during(later, earlier)
                {
                    let text = format!(
                        "the releases that began on {} at {} and on {} at {} both wrote",
                        earlier.on, earlier.began, later.on, later.began
                    );
                    self.checks.findings.push(self.world.now, Invariant::Releases, text);
                }
            }
        }
    }

    /// Any host with a wrong clock can take a running release for an abandoned one.
    fn could_see_each_other(&self, earlier: &ReleaseLog, later: &ReleaseLog) -> bool {
        let (health, end) = (&self.checks.truth.health, earlier.last_active.max(later.last_active));
        let needed = [Component::Process, Component::Disk];
        !earlier.unreachable.contains(&later.on)
            && !later.unreachable.contains(&earlier.on)
            && health.is_pair_calm((earlier.on, later.on), &needed, earlier.began..=end)
            && self.world.hosts.iter().all(|host| {
                health.is_calm(host.ix, &[Component::Clock], earlier.began - CLOCK_RECOVERY..=end)
            })
    }

    /// Begins with a stack that runs `file`, and returns the file that it should run afterwards.
    pub(super) fn check_going_back(&mut self, file: &[StackService]) -> Vec<StackService> {
        let mut good = file.to_vec();
        good[0].variable += 1;
        let mut next = good.clone();
        next[0].variable += 1;
        let version = good[0].migration.map_or(0, |migration| migration.version + 1);
        next[0].migration = Some(Migration { version, fails: false });
        let mut restored = good.clone();
        restored[0].migration = next[0].migration;

        // The remains of a fault may still fail a write, or a release that only prepares a case.
        let hosts: Vec<HostIx> = self.active_hosts().take(2).collect();
        self.release_and_wait(&hosts, patient_request(Some(good.as_slice())));
        self.pass(Span::secs(2));
        let is_prepared = self.release_succeeds(Some(good.as_slice()))
            && self.release_succeeds(Some(next.as_slice()))
            && self.wait_for_stack(|run| run.check_stack(&next)).is_ok();
        let migrated = self.last_migration();
        let is_rolled_back = is_prepared && self.release_succeeds(None);
        if !self.checks.findings.applies(Invariant::Releases, is_rolled_back) {
            return restored;
        }
        let result = self.wait_for_stack(|run| {
            if run.last_migration() != migrated {
                return Err("the migration has run again".to_owned());
            }
            run.check_stack(&restored).and_then(|()| run.check_current_release())
        });
        match result {
            Ok(()) => self.check_failed_release(&restored),
            Err(reason) => {
                let text = format!("after a rollback, {reason}");
                self.checks.findings.push(self.world.now, Invariant::Releases, text);
            }
        }
        restored
    }

    /// The first service is updated, and then the second does not get ready.
    fn check_failed_release(&mut self, good: &[StackService]) {
        let mut bad = good.to_vec();
        bad[0].variable += 2;
        bad[1].defect = Some(Defect::Stuck);
        let hosts = Vec::from_iter(self.first_active_host());
        let log = self.release_and_wait(&hosts, Request::new(Some(bad.as_slice())));
        let result = match log.filter(|log| !log.has_failed_write).and_then(|log| log.verdict) {
            None => {
                self.checks.findings.applies(Invariant::Releases, false);
                return;
            }
            Some(Verdict::Failed(failure)) => self
                .wait_for_stack(|run| {
                    run.check_stack(good).and_then(|()| run.check_current_release())
                })
                .map_err(|reason| format!("after a failed release, {reason}; {failure:?}")),
            Some(verdict) => Err(format!("a release that never gets ready ends as {verdict:?}")),
        };
        self.verify(Invariant::Releases, result);
    }

    fn release_succeeds(&mut self, file: Option<&[StackService]>) -> bool {
        let hosts = Vec::from_iter(self.first_active_host());
        let log = self.release_and_wait(&hosts, patient_request(file));
        log.is_some_and(|log| log.verdict == Some(Verdict::Succeeded))
    }

    fn wait_for_stack(
        &mut self,
        check: impl Fn(&Self) -> Result<(), String>,
    ) -> Result<(), String> {
        let began = self.world.now;
        loop {
            let result = check(self);
            if result.is_ok() || self.world.now.since(began) > TIMEOUT {
                return result;
            }
            self.pass(Span::secs(2));
        }
    }

    /// When the latest execution of the migration job began.
    fn last_migration(&self) -> Option<Wall> {
        let mut services = self.services().into_iter();
        let job = services.find(|one| one.name == MIGRATION && one.shadowed_by.is_none())?.job?;
        Some(job.executed)
    }

    /// Checks that every node names a good release as the current one, and that the engines run its versions.
    fn check_current_release(&self) -> Result<(), String> {
        for on in self.active_hosts() {
            let history = self.core(on).node().release_history(STACK);
            let current = history.current().filter(|release| release.is_good());
            let contents = current.and_then(|release| release.contents.as_ref());
            let contents = contents.ok_or_else(|| format!("{on} names no good release"))?;
            for container in self.stack_containers() {
                if contents.versions.get(&container.service_name) != Some(&container.template) {
                    return Err(format!(
                        "{} is not of the release that {on} names",
                        container.name
                    ));
                }
            }
        }
        Ok(())
    }
}
