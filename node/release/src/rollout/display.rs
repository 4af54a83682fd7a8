//! Describes the state of each service of a rollout.

use membership::time::Instant;
use shoal_model::io::answers::describe_check_output;
use shoal_model::io::progress::{ProgressState, ServiceProgress};

use super::{Rollout, Stage};
use crate::step::{Change, DeployStep, Work};
use crate::watch::{Health, Watch};

impl Rollout {
    /// A line of progress for each service that the rollout changes or waits for, after its name.
    pub fn describe(&self) -> Vec<(&str, String)> {
        let lines = self.entries.iter().filter_map(|entry| {
            let progress = self.progress.get(&entry.step.name);
            let text = match &entry.stage {
                Stage::Waiting if entry.blocked_since.is_some() => {
                    "waiting for its earlier run to end".to_owned()
                }
                Stage::Waiting if self.failure.is_some() => return None,
                Stage::Waiting
                    if entry.step.change == Change::Remove && self.awaits_promotion() =>
                {
                    "not removed before the promotion: deploy again afterwards".to_owned()
                }
                Stage::Waiting => describe_order(&entry.step)?,
                Stage::Removed => "removed".to_owned(),
                Stage::Forward(watch) if entry.step.change == Change::Keep && watch.is_ready() => {
                    return None;
                }
                Stage::Forward(_) if self.options.detach => "stored".to_owned(),
                Stage::Forward(watch)
                    if self.is_interrupted && watch.is_pending() && self.waits_for(&entry.step) =>
                {
                    "waiting for its migration to end before going back".to_owned()
                }
                Stage::Forward(watch) => describe_watch(&entry.step, watch, progress?, self.now),
                Stage::Back(watch) => {
                    format!(
                        "going back: {}",
                        describe_watch(&entry.step, watch, progress?, self.now)
                    )
                }
            };
            Some((entry.step.name.as_str(), text))
        });
        lines.collect()
    }
}

fn describe_order(step: &DeployStep) -> Option<String> {
    let migrations = step.migrations.iter().map(|name| format!("the migration of {name}"));
    let awaited = Vec::from_iter(step.after.iter().cloned().chain(migrations));
    (!awaited.is_empty()).then(|| format!("after {}", awaited.join(", ")))
}

fn describe_watch(
    step: &DeployStep,
    watch: &Watch,
    progress: &ServiceProgress,
    now: Instant,
) -> String {
    let ServiceProgress { ready, desired, outdated, detail, hosts, state, .. } = progress;
    let word = if *state == ProgressState::Completed || step.work == Work::Migration {
        "done"
    } else {
        "ready"
    };
    let mut text = match &watch.health {
        Health::Failed(_) | Health::Replaced(_) => return "failed".to_owned(),
        _ if progress.is_scheduled => return "scheduled".to_owned(),
        _ => format!("{ready} of {desired} {word}"),
    };
    if !hosts.is_empty() {
        text += &format!(" on {}", hosts.join(", "));
    }
    if watch.health == Health::Watched {
        let seconds = watch
            .period
            .max(watch.min_age)
            .max(progress.update_monitor.unwrap_or_default())
            .0
            .div_ceil(1_000);
        text += &format!(", watched for {seconds} s to see that it stays up");
    } else if !detail.is_empty() {
        let period = watch.describe_start_period(now).map(|period| format!(", {period}"));
        text += &format!(" ({detail}{})", period.unwrap_or_default());
    }
    if *outdated > 0 {
        text += &format!("; {outdated} still on the old version");
    }
    if let (Health::Starting, Some(output)) = (&watch.health, &watch.check_output) {
        text += &format!("; {}", describe_check_output(output));
    }
    text
}
