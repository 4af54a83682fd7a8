//! The state machine of a rollout.
//!
//! A spec is stored as soon as its dependencies are ready, so independent services roll out together. After the first failure no
//! further spec is stored, and the stateless services go back. They do not once a migration has run or a new version has started on
//! a volume, because the old version may not work with that data. An update whose old tasks are still serving is then only
//! cancelled.

mod display;

use std::collections::{BTreeMap, BTreeSet};

use membership::time::{Instant, Millis};
use shoal_model::io::progress::{ProgressState, ServiceProgress, TaskFailure};
use shoal_model::slot::TaskState;

use crate::convergence::CRASH_LOOP_LIMIT;
use crate::step::{Change, DeployStep, Work};
use crate::timeout::Timeout;
use crate::verdict::{DeployFailure, Verdict};
use crate::watch::{Health, Watch};

/// The changes that store a spec.
const WRITES: [Change; 2] = [Change::Create, Change::Update];

/// The end of a predeploy job lets the hosts stop the old tasks. A service that goes back at that moment still reports them as
/// ready, so it is watched for this long.
const STOP_REPORT_TIME: Millis = Millis::from_secs(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Options {
    pub timeout: Timeout,
    /// Store all specs at once, and wait for none.
    pub detach: bool,
    /// The specs are those of an earlier release.
    pub is_rollback: bool,
    /// Whether services go back after a failure.
    pub may_go_back: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Create or update the service with its planned spec.
    Submit(String),
    Remove(String),
    /// Store this reason and the current specs in the release. It precedes every `Restore` and `Revert`.
    RecordFailure(String),
    /// Roll the service back to the spec that it had before the rollout.
    Restore(String),
    /// Roll the service back to the last spec that has converged, because the one before the rollout had not.
    Revert(String),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WriteError {
    pub message: String,
    /// The node has not refused it, but has not confirmed it either.
    pub may_be_stored: bool,
}

#[derive(Clone, Debug)]
enum Stage {
    Waiting,
    /// Its spec is stored, or stays as it is.
    Forward(Watch),
    Back(Watch),
    Removed,
}

#[derive(Clone, Debug)]
struct Entry {
    step: DeployStep,
    stage: Stage,
    /// The service when its spec was stored.
    before: Option<ServiceProgress>,
    /// Since when it has been waiting only for a job of an earlier release.
    blocked_since: Option<Instant>,
}

#[derive(Clone, Debug)]
pub struct Rollout {
    entries: Vec<Entry>,
    options: Options,
    now: Instant,
    progress: BTreeMap<String, ServiceProgress>,
    failure: Option<DeployFailure>,
    /// A rollback would hide it.
    failed_task: Option<TaskFailure>,
    failed_check: Option<String>,
    is_failure_recorded: bool,
    /// The first step that a rollback cannot undo: a job, an update that writes data, or a removal.
    no_return: Option<String>,
    is_interrupted: bool,
}

impl Action {
    pub fn service(&self) -> Option<&str> {
        match self {
            Self::Submit(name) | Self::Remove(name) | Self::Restore(name) | Self::Revert(name) => {
                Some(name)
            }
            Self::RecordFailure(_) => None,
        }
    }
}

impl Entry {
    fn watch(&self) -> Option<&Watch> {
        match &self.stage {
            Stage::Forward(watch) | Stage::Back(watch) => Some(watch),
            Stage::Waiting | Stage::Removed => None,
        }
    }

    fn is_waiting_to(&self, changes: &[Change]) -> bool {
        matches!(self.stage, Stage::Waiting) && changes.contains(&self.step.change)
    }
}

impl Rollout {
    /// Each step follows its dependencies. `progress` has the stack's services before any change.
    pub fn new(
        steps: Vec<DeployStep>,
        options: Options,
        now: Instant,
        progress: Vec<ServiceProgress>,
    ) -> Self {
        let entry = |step: DeployStep| {
            let before = progress.iter().find(|service| service.name == step.name).cloned();
            let stage = match step.change {
                Change::Keep => Stage::Forward(Watch::new(now, &step, before.clone())),
                _ => Stage::Waiting,
            };
            Entry { step, stage, before, blocked_since: None }
        };
        let mut rollout = Self {
            entries: steps.into_iter().map(entry).collect(),
            options,
            now,
            progress: BTreeMap::new(),
            failure: None,
            failed_task: None,
            failed_check: None,
            is_failure_recorded: false,
            no_return: None,
            is_interrupted: false,
        };
        rollout.observe(now, progress);
        rollout
    }

    /// `progress` must come from the node that has confirmed the writes, and must be later than these.
    pub fn observe(&mut self, now: Instant, progress: Vec<ServiceProgress>) {
        (self.now, self.progress) = (now, BTreeMap::new());
        self.progress.extend(progress.into_iter().map(|service| (service.name.clone(), service)));
        self.name_awaited_checks();
        let starting = self
            .entries
            .iter()
            .filter(|entry| entry.watch().is_some_and(|watch| watch.health == Health::Starting));
        let starting = BTreeSet::from_iter(starting.map(|entry| entry.step.name.clone()));
        let Options { timeout, detach, is_rollback, .. } = self.options;
        let has_changes = self.entries.iter().any(|entry| entry.step.change != Change::Keep);
        let mut failures = Vec::new();
        for index in 0..self.entries.len() {
            let is_blocked =
                self.is_due(&self.entries[index]) && self.is_blocked(&self.entries[index]);
            let Entry { step, stage, blocked_since, .. } = &mut self.entries[index];
            let (name, progress) = (&step.name, self.progress.get(&step.name));
            *blocked_since = is_blocked.then(|| blocked_since.unwrap_or(now));
            if blocked_since.is_some_and(|since| now.since(since) > timeout.limit()) {
                failures.push((name.clone(), "its earlier run has not ended in time. If it hangs, `docker kill` its container".to_owned()));
            }
            match stage {
                Stage::Forward(watch) if !detach => {
                    // A service on a host that is down must not hold up every change to the others.
                    let is_bystander = step.change == Change::Keep
                        && !step.migrates()
                        && has_changes
                        && progress.is_none_or(|one| one.outdated == 0);
                    let timeout =
                        if is_bystander { timeout.at_most(CRASH_LOOP_LIMIT) } else { timeout };
                    if self.failure.is_none() && !step.after.is_disjoint(&starting) {
                        watch.wait_for_dependency(now);
                    }
                    watch.observe(now, progress, timeout, is_rollback);
                    let has_run = progress.is_some_and(|one| one.state == ProgressState::Completed);
                    if has_run && step.change != Change::Keep {
                        self.no_return.get_or_insert_with(|| format!("{name} has run"));
                    }
                }
                Stage::Back(watch) => watch.observe(now, progress, timeout, true),
                _ => {}
            }
        }
        // A service that was broken before may be repaired by the changes, and must not keep them from being stored.
        let is_sent = !self.entries.iter().any(|entry| entry.is_waiting_to(&WRITES));
        for Entry { step, stage, .. } in &self.entries {
            if let Stage::Forward(Watch {
                health: Health::Failed(why) | Health::Replaced(why), ..
            }) = stage
                && (step.change != Change::Keep
                    || is_sent
                    || step.migrates()
                    || self.holds_up_a_change(&step.name))
            {
                failures.push((step.name.clone(), why.clone()));
            }
        }
        if let Some((service, reason)) = failures.into_iter().next() {
            self.fail(Some(service), reason);
        }
    }

    /// Whether a change has been stored that depends on the service, and is not ready. Those after it would wait in vain.
    fn holds_up_a_change(&self, name: &str) -> bool {
        self.entries.iter().any(|entry| {
            entry.step.change != Change::Keep
                && entry.step.after.contains(name)
                && entry.watch().is_some_and(|watch| watch.health == Health::Starting)
        })
    }

    /// While an old task serves, its host does not report the new one, so an empty detail also stands for a starting task.
    fn name_awaited_checks(&mut self) {
        for DeployStep { name, check, .. } in self.entries.iter().map(|entry| &entry.step) {
            let (Some(progress), Some(check)) = (self.progress.get_mut(name), check) else {
                continue;
            };
            if progress.state == ProgressState::Converging
                && ["", TaskState::Starting.name()].contains(&progress.detail.as_str())
            {
                progress.detail = format!("waiting for {check}");
                progress.is_starting = true;
            }
        }
    }

    /// The user gives up. The services go back as after a failure, but nothing else is waited for.
    pub fn interrupt(&mut self) {
        self.is_interrupted = true;
        self.fail(None, "interrupted".to_owned());
    }

    fn fail(&mut self, service: Option<String>, reason: String) {
        if self.failure.is_none() {
            let entry =
                self.entries.iter().find(|entry| Some(&entry.step.name) == service.as_ref());
            let watch = entry.and_then(Entry::watch);
            self.failed_task = watch.and_then(Watch::failed_task);
            self.failed_check = watch.and_then(|watch| watch.check_output.clone());
            self.failure = Some(DeployFailure { service, reason, ..DeployFailure::default() });
        }
    }

    /// The service that has failed, and the task whose log may tell why.
    pub fn failed_task(&self) -> Option<(&str, &TaskFailure)> {
        self.failure.as_ref()?.service.as_deref().zip(self.failed_task.as_ref())
    }

    /// The service that has failed, and the result of its failing health check.
    pub fn failed_check(&self) -> Option<(&str, &str)> {
        self.failure.as_ref()?.service.as_deref().zip(self.failed_check.as_deref())
    }

    /// The driver must [report](Self::report) its result before it asks for the next.
    pub fn next_action(&self) -> Option<Action> {
        let name_of = |entry: &Entry| entry.step.name.clone();
        if let Some(failure) = &self.failure {
            if !self.is_failure_recorded {
                return Some(Action::RecordFailure(failure.summary()));
            }
            let entry = self.entries.iter().rfind(|entry| self.must_go_back(entry))?;
            let before = entry.before.as_ref()?;
            let was_rolled_out = before.outdated == 0
                && before.state != ProgressState::Failed
                && before.update_monitor.is_none();
            let action = if was_rolled_out { Action::Restore } else { Action::Revert };
            return Some(action(name_of(entry)));
        }
        let mut entries = self.entries.iter();
        if let Some(due) = entries.find(|entry| self.is_due(entry) && !self.is_blocked(entry)) {
            let predecessor = self.entries.iter().find(|other| {
                other.is_waiting_to(&[Change::RemoveFirst])
                    && other.step.successors.contains(&due.step.name)
            });
            return Some(match predecessor {
                Some(predecessor) => Action::Remove(name_of(predecessor)),
                None => Action::Submit(name_of(due)),
            });
        }
        let removals = [Change::Remove, Change::RemoveFirst];
        let removal = self.entries.iter().find(|entry| entry.is_waiting_to(&removals))?;
        // The old version that serves beside a canary may still need the service.
        (self.all_work() && !self.awaits_promotion()).then(|| Action::Remove(name_of(removal)))
    }

    pub fn report(&mut self, now: Instant, action: &Action, result: Result<(), WriteError>) {
        let Some(name) = action.service() else {
            // Going back matters more than the record.
            self.is_failure_recorded = true;
            return;
        };
        let Some(entry) = self.entries.iter_mut().find(|entry| entry.step.name == name) else {
            return;
        };
        let (step, progress) = (&entry.step, self.progress.get(name).cloned());
        let may_be_stored = result.as_ref().err().is_none_or(|error| error.may_be_stored);
        let mut no_return = None;
        match action {
            Action::Restore(_) | Action::Revert(_) => {
                let mut watch = Watch::new(now, step, progress);
                watch.period =
                    if step.work == Work::Predeploy { STOP_REPORT_TIME } else { Millis::ZERO };
                (watch.min_age, watch.awaits_completion) = (Millis::ZERO, false);
                if let Err(error) = result {
                    watch.health = Health::Failed(error.message);
                }
                entry.stage = Stage::Back(watch);
                return;
            }
            Action::Remove(_) if may_be_stored => {
                entry.stage = Stage::Removed;
                no_return = Some(format!("{name} was removed"));
            }
            Action::Submit(_) if may_be_stored => {
                let mut watch = Watch::new(now, step, progress.clone());
                if let Err(error) = &result {
                    // A rollback of a spec that was not stored would go one version too far.
                    watch.health = Health::Replaced(error.message.clone());
                }
                (entry.stage, entry.before) = (Stage::Forward(watch), progress);
                no_return = match step.work {
                    Work::Migration => Some(format!("the job {name} has started")),
                    Work::Predeploy => Some(format!("the migration of {name} has started")),
                    Work::OpensData => {
                        Some(format!("the update of {name}, which writes data, has begun"))
                    }
                    Work::None => None,
                };
            }
            _ => {}
        }
        self.no_return = self.no_return.take().or(no_return);
        if let Err(error) = result {
            self.fail(Some(name.to_owned()), error.message);
        }
    }

    fn is_due(&self, entry: &Entry) -> bool {
        let DeployStep { after, migrations, left_to_cluster, .. } = &entry.step;
        let is_in_the_way = |other: &Entry| {
            let (name, watch) = (&other.step.name, other.watch());
            let is_awaited = other.step.change != Change::Keep || other.step.migrates();
            let is_ready = watch.is_some_and(|watch| watch.is_ready() || self.options.detach);
            let has_migrated =
                other.step.work == Work::Predeploy && watch.is_some_and(|watch| watch.has_migrated);
            is_awaited
                && !is_ready
                && !left_to_cluster.contains(name)
                && (after.contains(name) || migrations.contains(name) && !has_migrated)
        };
        entry.is_waiting_to(&WRITES)
            && (after.is_empty() && migrations.is_empty()
                || !self.entries.iter().any(is_in_the_way))
    }

    /// Storing a spec would kill the job that an interrupted release has left running.
    fn is_blocked(&self, entry: &Entry) -> bool {
        self.progress.get(&entry.step.name).is_some_and(|progress| progress.is_migrating)
    }

    fn awaits_promotion(&self) -> bool {
        let awaits = |entry: &Entry| {
            let progress = self.progress.get(&entry.step.name);
            !matches!(entry.step.change, Change::Remove | Change::RemoveFirst)
                && progress.is_some_and(|progress| progress.state == ProgressState::AwaitsPromotion)
        };
        !self.options.detach && self.entries.iter().any(awaits)
    }

    fn all_work(&self) -> bool {
        self.entries.iter().all(|entry| match entry.watch() {
            Some(watch) => watch.health == Health::Works || self.options.detach,
            None => !entry.is_waiting_to(&WRITES),
        })
    }

    fn must_go_back(&self, Entry { step, stage, before, .. }: &Entry) -> bool {
        let (Stage::Forward(watch), Some(before), Some(failure)) = (stage, before, &self.failure)
        else {
            return false;
        };
        if !self.options.may_go_back
            || step.change != Change::Update
            || step.has_data
            || before.is_down()
            || matches!(watch.health, Health::Replaced(_))
        {
            return false;
        }
        let progress = self.progress.get(&step.name);
        let has_failed = matches!(watch.health, Health::Failed(_));
        let is_stalled = has_failed || self.is_interrupted && watch.health == Health::Starting;
        // Cancelling only keeps the old tasks, which are serving anyway. It must not interrupt a running migration.
        let can_cancel =
            progress.is_some_and(|progress| progress.outdated > 0 && !progress.is_migrating);
        // The changes are not to blame for a service that did not work before them.
        let was_broken = self.entries.iter().any(|other| {
            Some(&other.step.name) == failure.service.as_ref()
                && other.step.change == Change::Keep
                && !other.before.as_ref().is_some_and(ServiceProgress::is_converged)
        });
        // Past the point of no return, the old version may not work with the data or without a removed service.
        let should_roll_back = self.no_return.is_none() && !was_broken;
        // An update that will not finish is cancelled even if the other services stay.
        let should_cancel = is_stalled && can_cancel;
        should_roll_back || should_cancel
    }

    /// `None` while there is an action, or something to wait for.
    pub fn verdict(&self) -> Option<Verdict> {
        if self.next_action().is_some() {
            return None;
        }
        let Some(failure) = &self.failure else {
            let is_unverified = self.options.detach || self.awaits_promotion();
            let verdict = if is_unverified { Verdict::Unverified } else { Verdict::Succeeded };
            return self.all_work().then_some(verdict);
        };
        let mut failure = DeployFailure { no_return: self.no_return.clone(), ..failure.clone() };
        for Entry { step, stage, .. } in &self.entries {
            let name = step.name.clone();
            match stage {
                Stage::Back(watch) => match &watch.health {
                    Health::Starting | Health::Watched => return None,
                    Health::Works => failure.went_back.push(name),
                    Health::Failed(why) | Health::Replaced(why) => {
                        failure.stuck.push((name, why.clone()))
                    }
                },
                Stage::Forward(_) if step.change == Change::Keep => {}
                Stage::Forward(watch) if watch.is_pending() && self.waits_for(step) => return None,
                Stage::Forward(Watch { health: Health::Replaced(_), .. }) | Stage::Removed => {}
                Stage::Forward(_) => {
                    let state = self.progress.get(&name).map(|progress| progress.state);
                    if state == Some(ProgressState::Converging) && step.change == Change::Update {
                        failure.in_progress.push(name.clone());
                    }
                    failure.updated.push(name);
                }
                Stage::Waiting if WRITES.contains(&step.change) => failure.not_deployed.push(name),
                Stage::Waiting => {}
            }
        }
        Some(Verdict::Failed(failure))
    }

    /// After a failure, an update that is under way is seen to its end, and so is a migration. A new service may be waiting for the
    /// one that has failed. After an interruption, only a predeploy job is waited for, to cancel the update that would follow it.
    fn waits_for(&self, step: &DeployStep) -> bool {
        let is_migrating = self.progress.get(&step.name).is_some_and(|one| one.is_migrating);
        if self.is_interrupted {
            let can_cancel = self.options.may_go_back && !step.has_data;
            return step.work == Work::Predeploy && is_migrating && can_cancel;
        }
        !self.options.detach && (step.change == Change::Update || is_migrating)
    }
}
