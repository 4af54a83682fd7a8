//! One service's part in a rollout.

use std::collections::BTreeSet;

use membership::time::Millis;
use shoal_model::spec::lifecycle::STARTUP;
use shoal_model::spec::schedule;
use shoal_model::spec::schema::SubmittedSpec;
use shoal_model::spec::update::{DEFAULT_WATCH, WATCH_LABEL};

use crate::timeout::StartPeriod;
use crate::watch::STABLE_TIME;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeployStep {
    pub name: String,
    pub change: Change,
    pub work: Work,
    /// Whether the change creates the service or replaces its tasks.
    pub starts_tasks: bool,
    /// Whether it can write a volume or a directory. Such a service never goes back by itself.
    pub has_data: bool,
    /// The services that must be ready before its spec is stored, if the rollout changes them or they are jobs.
    pub after: BTreeSet<String>,
    /// Those of `after` that the cluster's start order waits for instead. A job cannot run before a service has its volume.
    pub left_to_cluster: BTreeSet<String>,
    /// The further services whose job or predeploy command must have succeeded before its spec is stored.
    pub migrations: BTreeSet<String>,
    /// For [`Change::RemoveFirst`], the services that need its port or its data.
    pub successors: BTreeSet<String>,
    pub start_period: StartPeriod,
    /// The pause between the batches of its update.
    pub delay: Millis,
    /// How long new tasks must keep running before they count as working, unless the cluster monitors them in an update.
    pub watch: Millis,
    /// How long the first task of a new service must have run, because its health check may pass at once and fail a moment later.
    pub min_age: Millis,
    /// What makes a task ready, as a noun phrase. `None` if it is ready as soon as it runs.
    pub check: Option<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Change {
    /// It is only checked, so that repeating a failed deploy does not succeed just because its specs are stored.
    #[default]
    Keep,
    Create,
    Update,
    /// It is removed once all others work.
    Remove,
    /// It is removed when the first of its successors can start.
    RemoveFirst,
}

/// The effect of a change beyond the service's own tasks, which decides whether going back is safe.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Work {
    #[default]
    None,
    /// A new version starts on a volume or a directory, and may convert the data.
    OpensData,
    /// It is a job without a schedule.
    Migration,
    /// Its predeploy job runs, after which the cluster updates it.
    Predeploy,
}

impl DeployStep {
    /// Whether it has a job or a predeploy command that other services may be waiting for.
    pub(crate) fn migrates(&self) -> bool {
        matches!(self.work, Work::Migration | Work::Predeploy)
    }

    /// `runs_predeploy`: the change starts a predeploy job.
    pub fn new(
        spec: &SubmittedSpec,
        change: Change,
        starts_tasks: bool,
        runs_predeploy: bool,
    ) -> Self {
        let is_scheduled = spec.label(schedule::LABEL).is_some_and(|text| !text.trim().is_empty());
        let has_data = spec.task_template.has_writable_mounts();
        let work = if runs_predeploy {
            Work::Predeploy
        } else if spec.mode.kind().is_job() && !is_scheduled {
            Work::Migration
        } else if has_data && starts_tasks && !is_scheduled {
            Work::OpensData
        } else {
            Work::None
        };
        let check = describe_check(spec);
        // An open port does not show that a task works: many programs listen first, and then fail to reach their database.
        let is_proven = check.is_some() && awaited_port(spec).is_none();
        let watch = match spec.update_config.as_ref().map_or(0, |config| config.monitor) {
            monitor @ 1.. => Millis::from_nanos(monitor),
            _ if change == Change::Update && starts_tasks && spec.label(WATCH_LABEL).is_some() => {
                DEFAULT_WATCH
            }
            _ if is_proven || spec.mode.kind().is_job() => Millis::ZERO,
            _ => STABLE_TIME,
        };
        Self {
            name: spec.name.clone(),
            change,
            work,
            starts_tasks,
            has_data,
            start_period: StartPeriod::of(spec),
            delay: Millis::from_nanos(spec.update_config.as_ref().map_or(0, |config| config.delay)),
            watch,
            min_age: if change == Change::Create && watch == Millis::ZERO {
                first_check_delay(spec)
            } else {
                Millis::ZERO
            },
            check,
            ..Self::default()
        }
    }
}

/// The time after which the engine first runs the health check of a service's task, up to [`STABLE_TIME`].
fn first_check_delay(spec: &SubmittedSpec) -> Millis {
    let Some(check) = spec.container().healthcheck.as_ref() else { return Millis::ZERO };
    if spec.mode.kind().is_job() || check.test.first().is_none_or(|kind| kind == "NONE") {
        return Millis::ZERO;
    }
    let start_interval = if check.start_period > 0 { check.start_interval } else { 0 };
    let interval = [start_interval, check.interval].into_iter().find(|nanos| *nanos > 0);
    interval.map_or(STABLE_TIME, |nanos| Millis::from_nanos(nanos).min(STABLE_TIME))
}

fn awaited_port(spec: &SubmittedSpec) -> Option<&str> {
    spec.container().labels.get(STARTUP)?.strip_prefix("tcp://:")
}

fn describe_check(spec: &SubmittedSpec) -> Option<String> {
    let (container, probes) = (spec.container(), spec.task_template.lifecycle.as_deref());
    let test = container.healthcheck.as_ref().and_then(|check| check.test.first());
    if let Some(port) = awaited_port(spec) {
        let ports = probes.and_then(|probes| probes.startup.as_ref()?.describe_awaited_ports());
        ports.or_else(|| Some(format!("port {port} to accept connections")))
    } else if probes.is_some_and(|probes| probes.startup.is_some() || probes.readiness.is_some()) {
        Some("its probe".to_owned())
    } else {
        test.is_some_and(|test| test != "NONE").then(|| "its health check".to_owned())
    }
}
