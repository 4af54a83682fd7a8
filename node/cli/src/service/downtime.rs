//! Scales services to 0 for the duration of an operation on their data.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use shoal_model::io::answers::JobState;
use shoal_wire::v1::Job;
use tokio::time::{Instant, sleep};

use super::change::set_replicas;
use super::converge;
use crate::client::{Client, ClientError};
use crate::exit::{Failure, Outcome};
use crate::interrupt;
use crate::operation::{Ending, Tracker};
use crate::output::note;

const JOB_TIMEOUT: Duration = Duration::from_mins(10);
const JOB_POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) struct OperationError {
    pub(crate) failure: Failure,
    /// The data is known to be as it was before the operation.
    pub(crate) is_unchanged: bool,
}

impl From<OperationError> for Failure {
    fn from(error: OperationError) -> Self {
        error.failure
    }
}

/// Returns the replica counts of those services that have to be stopped.
pub(crate) async fn count_replicas(
    client: &Client,
    services: &BTreeSet<String>,
) -> Result<BTreeMap<String, u64>, Failure> {
    let mut counts = BTreeMap::new();
    for name in services {
        let mode = client.service(name).await?.fields().mode;
        // A job is left to finish. The node refuses to replace a volume that is in use.
        if let Some(count @ 1..) = mode.replicated.and_then(|counts| counts.replicas.as_u64()) {
            counts.insert(name.clone(), count);
        }
    }
    Ok(counts)
}

/// Waits until none of these services is a job with a run in progress. Call it once the record of a restore exists, which keeps
/// their schedules from starting more.
pub(crate) async fn wait_for_jobs(client: &Client, services: &BTreeSet<String>) -> Outcome {
    if services.is_empty() {
        return Ok(());
    }
    wait_until_idle(services, async || client.get_as("/shoal/v1/jobs").await).await
}

async fn wait_until_idle(
    services: &BTreeSet<String>,
    list_jobs: impl AsyncFn() -> Result<Vec<Job>, ClientError>,
) -> Outcome {
    let (deadline, mut has_waited) = (Instant::now() + JOB_TIMEOUT, false);
    let active = [JobState::Running, JobState::Retrying].map(JobState::name);
    loop {
        let mut jobs = list_jobs().await?;
        jobs.retain(|job| services.contains(&job.name) && active.contains(&job.state.as_str()));
        if jobs.is_empty() {
            return Ok(());
        }
        let names = Vec::from_iter(jobs.into_iter().map(|job| job.name));
        let (list, removal) = (names.join(", "), format!("`shoal service rm {}`", names.join(" ")));
        if Instant::now() >= deadline {
            return Err(Failure::failed(format!(
                "these jobs have not finished: {list}. Wait for them, or remove them with {removal}. Nothing was changed"
            )));
        }
        if !has_waited {
            note(format!(
                "waiting up to {} minutes for these jobs to finish: {list}. If they cannot, press Ctrl-C, run {removal}, and repeat the command",
                JOB_TIMEOUT.as_secs() / 60
            ));
            has_waited = true;
        }
        interrupt::cancellable(sleep(JOB_POLL_INTERVAL)).await.map_err(ClientError::from)?;
    }
}

/// Stops the tracker's services, runs `work`, and starts them again. They stay stopped if a failure of this run or an
/// interruption of an earlier one may have left their data incomplete.
pub(crate) async fn run_while_stopped(
    client: &Client,
    tracker: Tracker,
    work: impl AsyncFnOnce(&Tracker) -> Result<(), OperationError>,
) -> Outcome {
    let counts = tracker.stopped().clone();
    let arguments = Vec::from_iter(counts.iter().map(|(name, count)| format!("{name}={count}")));
    let remedy = format!("`shoal service scale {}`", arguments.join(" "));
    if !counts.is_empty() {
        note("stopping the services; after an interruption, run the same command again");
    }
    let steps = async {
        for name in counts.keys() {
            // After a signal, `work` fails without a change, and the services are started again.
            if interrupt::check().is_ok() {
                interrupt::shield(set_replicas(client, name, 0)).await?;
            }
        }
        let outcome = match work(&tracker).await {
            Err(error) if !error.is_unchanged || tracker.is_repeat() => return Err(error.failure),
            outcome => outcome,
        };
        let mut started = Vec::new();
        for (name, count) in &counts {
            started.push((name, interrupt::shield(set_replicas(client, name, *count)).await?));
        }
        Ok((outcome, started))
    };
    let (ending, mut failure, next_step) = match steps.await {
        Ok((Ok(()), started)) => {
            tracker.end(Ending::Finished).await;
            for (name, before) in started {
                converge::wait_for_resume(client, &before.id, name).await.map_err(|failure| {
                    failure.with_state(
                        "The data is in place, and the cluster keeps starting the services",
                    )
                })?;
            }
            return Ok(());
        }
        Ok((Err(error), _)) => {
            (Ending::Unchanged, error.failure, "The services are starting again".to_owned())
        }
        Err(failure) => {
            (Ending::Unfinished, failure, format!("To start the services again, run {remedy}"))
        }
    };
    tracker.end(ending).await;
    if !counts.is_empty() {
        failure.message += &format!(". {next_step}");
    }
    Err(failure)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Waits for the job `mail`, while the job `name` has this state for so many seconds. Returns the seconds waited.
    async fn wait(name: &str, state: JobState, seconds: u64) -> Result<u64, Failure> {
        let started = Instant::now();
        let list_jobs = async || {
            let state =
                if started.elapsed().as_secs() < seconds { state } else { JobState::Succeeded };
            Ok(vec![Job { name: name.into(), state: state.name().into(), ..Job::default() }])
        };
        wait_until_idle(&["mail".to_owned()].into(), list_jobs).await?;
        Ok(started.elapsed().as_secs())
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_unfinished_runs_of_the_given_jobs_are_awaited_and_not_forever() {
        assert_eq!(wait("mail", JobState::Running, 30).await, Ok(30));
        assert_eq!(wait("mail", JobState::Failed, 30).await, Ok(0));
        assert_eq!(wait("other", JobState::Running, 30).await, Ok(0));
        let failure = wait("mail", JobState::Retrying, u64::MAX).await.unwrap_err();
        assert!(failure.message.contains("`shoal service rm mail`"), "{failure}");
    }
}
