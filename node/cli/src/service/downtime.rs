//! Scales services to 0 for the duration of an operation on their data.

use std::collections::{BTreeMap, BTreeSet};

use super::change::set_replicas;
use super::converge;
use crate::client::Client;
use crate::exit::{Failure, Outcome};
use crate::interrupt;
use crate::operation::{Ending, Tracker};
use crate::output::note;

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

/// Stops the tracker's services, runs `work`, and starts them again. They stay stopped if a failure of this run or an
/// interruption of an earlier one may have left their data incomplete.
pub(crate) async fn run_while_stopped(
    client: &Client,
    tracker: Tracker,
    work: impl Future<Output = Result<(), OperationError>>,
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
        let outcome = match work.await {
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
