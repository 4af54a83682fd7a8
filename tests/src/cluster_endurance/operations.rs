//! Performs the steps of a schedule, and states the harm that each may do.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};

use super::group::Group;
use super::judges::Tolerance;
use super::schedule::{DATABASES, LIBRARY, POSTGRES, SQLITE, Step, Target};
use super::workloads::Cluster;
use super::{ALL_MEMBERS, CLIENT, LONG_LIVED, TIMEOUT, alerts, library};
use crate::engine_proxy::EngineFault;
use crate::loaded_database::{CRASH_WINDOW, LoadedDatabase};
use crate::wait::{holds_for, require, secs, wait_for};
use crate::watch::now;

/// How long requests may fail after a fault: the failover, and the timeout of a request that began before it.
const FAILOVER_WINDOW: Duration = secs(40);
/// How long a lasting fault lasts at least. That is longer than the delay of an alert.
const FAULT_DURATION: Duration = secs(45);
/// Long enough for shoal to report the engine as slow.
const ENGINE_DELAY: Duration = secs(4);
const SLOW_ENGINE_WARNING: &str = "engine is slow";
/// A problem can still be announced for about 40 s after its end, and that alert belongs to the step that has caused it.
const ALERT_RECOVERY: Duration = secs(45);
/// The age of the latest backup, if one of those that are scheduled every five minutes was delayed.
const MAX_BACKUP_AGE: Duration = secs(600);
/// A host keeps its copy of a volume for about a minute after a move. That must not count towards the level of the resources.
const SETTLING_TIME: Duration = secs(90);

impl Cluster {
    /// Returns the host that a step applies to, if any.
    pub(super) fn select_host(&self, step: Step) -> Result<Option<usize>> {
        let find = |target| match target {
            Target::Postgres => self.databases[POSTGRES].database(&self.bed).host(),
            Target::Sqlite => self.databases[SQLITE].database(&self.bed).host(),
            Target::Library => self.database(LIBRARY)?.database(&self.bed).host(),
            Target::Address => self.holder_among(&ALL_MEMBERS),
        };
        Ok(match step {
            Step::Upgrade(host) => Some(host),
            Step::SlowEngine => Some(LONG_LIVED),
            Step::Drain(target) | Step::Partition(target) | Step::RestartEngine(target) => {
                Some(find(target)?)
            }
            Step::Reboot(target)
            | Step::KillShoal(target)
            | Step::Crash(target)
            | Step::CrashAndRelease(target) => {
                let hosts = [find(target)?, find(Target::Postgres)?, find(Target::Sqlite)?];
                hosts.into_iter().find(|host| *host != LONG_LIVED).or(Some(LONG_LIVED + 1))
            }
            _ => None,
        })
    }

    /// Returns when the cause of any disruption has ended. `tolerance` is valid even if the step fails halfway.
    pub(super) fn perform(
        &mut self,
        step: Step,
        host: Option<usize>,
        binary: &Path,
        tolerance: &mut Tolerance,
    ) -> Result<()> {
        let others = Vec::from_iter(ALL_MEMBERS.into_iter().filter(|other| Some(*other) != host));
        // The commands go through each member in turn.
        self.workstation.host = others[self.built % others.len()];
        match (step, host) {
            (Step::Upgrade(host), _) => {
                tolerance.broken_connections = 1;
                let host = self.bed.host_mut(host);
                host.stop_shoal()?;
                host.shoal_settings().binary = Some(binary.to_owned());
                host.start_shoal()
            }
            (Step::Drain(_), Some(host)) => {
                tolerance.broken_connections = 1;
                tolerance.may_restart = self.databases_on(host)?;
                self.set_availability(host, "drain")?;
                self.wait_served_by(&others)?;
                self.set_availability(host, "active")
            }
            (Step::SlowEngine, _) => {
                // It may cause alerts, but no request may fail and no database may restart.
                tolerance.is_fault = true;
                self.release_with_slow_engine()
            }
            (_, Some(host)) => self.fail_host(step, host, &others, tolerance),
            (_, None) => self.perform_on_cluster(step, tolerance),
        }
    }

    fn perform_on_cluster(&mut self, step: Step, tolerance: &mut Tolerance) -> Result<()> {
        match step {
            Step::CreateGroup => {
                self.group = Some(Group::create(&self.bed)?);
                Ok(())
            }
            Step::Adopt => {
                tolerance.may_restart[LIBRARY] = true;
                // The next crash must be able to hit its host.
                self.workstation.host = LONG_LIVED + 1;
                self.databases.push(library::adopt(&self.bed, &self.workstation)?);
                Ok(())
            }
            Step::UpdateGroup => self.group.as_ref().context("there is no group")?.update(&self.bed),
            Step::Release => self.release(),
            Step::FailedRelease => {
                let deploy = self.prepare_release("false")?;
                self.play(&format!("! {deploy}\nWent back: shop_web"))
            }
            Step::Rollback => {
                let previous = self.serving;
                self.release()?;
                self.wait_served_by(&ALL_MEMBERS)?;
                self.play("$ shoal rollback --yes -p shop")?;
                self.serving = previous;
                Ok(())
            }
            Step::HelmUpgrade => self.play(
                "$ helm upgrade demo ./sample --wait --reuse-values --set podLabels.time=t$(date +%s)",
            ),
            Step::HelmRollback => self.play("$ helm rollback demo --wait"),
            Step::Backup => self.play("$ shoal backup run; shoal backup verify\nintact"),
            Step::Restore(index) => {
                tolerance.may_restart[index] = true;
                let (oldest, volume) = (now() - MAX_BACKUP_AGE, self.database(index)?.main_volume());
                let restored = if index == LIBRARY {
                    // The restore of a volume would leave the photos as they are.
                    self.play("$ shoal restore --stack library --yes")
                } else {
                    self.play(&format!("$ shoal volume restore {volume} --stop"))
                };
                tolerance.losing[index] = oldest..now();
                restored
            }
            Step::PacketLoss => {
                tolerance.is_fault = true;
                tolerance.failing = now()..now() + FAULT_DURATION + FAILOVER_WINDOW;
                self.bed.set_loss(5)?;
                std::thread::sleep(FAULT_DURATION);
                self.bed.heal()
            }
            Step::Outage => {
                (tolerance.is_fault, tolerance.may_restart) = (true, [true; DATABASES]);
                tolerance.failing = now()..Duration::MAX;
                self.bed.crash_together(&ALL_MEMBERS)?;
                self.bed.restart_together(&ALL_MEMBERS)
            }
            Step::Audit => {
                std::thread::sleep(SETTLING_TIME);
                self.play("$ shoal volume prune --yes")
            }
            _ => anyhow::bail!("{step:?} needs a host"),
        }
    }

    fn release_with_slow_engine(&mut self) -> Result<()> {
        self.proxy.set_faults(&[("HTTP", EngineFault::Delay(ENGINE_DELAY))]);
        self.bed.wait_output(LONG_LIVED, &["status"], SLOW_ENGINE_WARNING, TIMEOUT)?;
        self.release()?;
        self.proxy.set_faults(&[]);
        let has_ended = || {
            let status = self.bed.host(LONG_LIVED).shoal(["status"])?;
            require(!status.contains(SLOW_ENGINE_WARNING), status)
        };
        wait_for("the warning about the engine to end", TIMEOUT, has_ended)?;
        holds_for("the absence of that warning", ALERT_RECOVERY, has_ended)
    }

    fn fail_host(
        &mut self,
        step: Step,
        host: usize,
        others: &[usize],
        tolerance: &mut Tolerance,
    ) -> Result<()> {
        tolerance.is_fault = true;
        tolerance.may_restart = self.databases_on(host)?;
        for loaded in &self.databases {
            loaded.wait_recent_copy(self.bed.host(others[0]))?;
        }
        let began = now();
        tolerance.failing = began..Duration::MAX;
        match step {
            Step::Reboot(_) => {
                self.bed.host(host).shoal(["node", "handover"])?;
                self.bed.crash(host)?;
            }
            Step::KillShoal(_) => self.bed.host_mut(host).kill_shoal()?,
            Step::RestartEngine(_) => self.bed.host_mut(host).stop_engine()?,
            Step::Partition(_) => self.bed.partition(&[&[others, &[CLIENT]].concat(), &[host]])?,
            _ => self.bed.crash(host)?,
        }
        let failed = now();
        tolerance.failing = began..failed + FAILOVER_WINDOW;
        for (losing, is_hit) in tolerance.losing.iter_mut().zip(tolerance.may_restart) {
            if is_hit && !matches!(step, Step::Reboot(_)) {
                // An isolated writer goes on until its lease expires.
                *losing = began - CRASH_WINDOW..failed + secs(5);
            }
        }
        match step {
            Step::Reboot(_) => return self.bed.restart(host),
            Step::KillShoal(_) => return self.bed.host_mut(host).start_shoal(),
            Step::RestartEngine(_) => return self.bed.host_mut(host).start_engine(),
            _ => self.wait_served_by(others)?,
        }
        if matches!(step, Step::CrashAndRelease(_)) {
            self.release()?;
        }
        let name = self.bed.host(host).name();
        wait_for(&format!("an alert for {name}"), TIMEOUT, || {
            alerts::require_host_down(&self.notices()?, &name)
        })?;
        std::thread::sleep((failed + FAULT_DURATION).saturating_sub(now()));
        if matches!(step, Step::Partition(_)) {
            // Both sides have the address, and the client may reach either until one has released it.
            tolerance.broken_connections = 1;
            return self.bed.heal();
        }
        self.bed.restart(host)
    }

    fn database(&self, index: usize) -> Result<&LoadedDatabase> {
        self.databases.get(index).context("the library has not been adopted")
    }

    /// Returns whether each database runs on this host.
    fn databases_on(&self, host: usize) -> Result<[bool; DATABASES]> {
        let mut all = [false; DATABASES];
        for (is_on, loaded) in all.iter_mut().zip(&self.databases) {
            *is_on = loaded.database(&self.bed).host()? == host;
        }
        Ok(all)
    }
}
