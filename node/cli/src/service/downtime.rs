//! Scales services to 0 for the duration of an operation on their data.

use std::collections::BTreeSet;

use super::change::set_replicas;
use super::flags::WaitFlags;
use super::{converge, find};
use crate::client::Client;
use crate::exit::{Failure, Outcome};
use crate::json::{service_spec, text};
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

/// Stops the services, runs `operation`, and starts them again. They stay stopped if a failure may have left their data
/// incomplete.
pub(crate) async fn run_while_stopped(
    client: &Client,
    services: &BTreeSet<String>,
    operation: impl Future<Output = Result<(), OperationError>>,
) -> Outcome {
    let mut counts = Vec::new();
    for name in services {
        let mode = service_spec(&find(client, name).await?).mode;
        match mode.replicated.and_then(|counts| counts.replicas.as_u64()) {
            Some(0) => note(format!("{name} already has 0 replicas, and will not be started")),
            Some(count) => counts.push((name, count)),
            // A job is left to finish. The node refuses to replace a volume that is in use.
            None => {}
        }
    }
    if counts.is_empty() {
        return Ok(operation.await?);
    }
    let arguments = Vec::from_iter(counts.iter().map(|(name, count)| format!("{name}={count}")));
    let remedy = format!("`shoal service scale {}`", arguments.join(" "));
    note(format!("stopping the services; after an interruption, {remedy} starts them"));
    let steps = async {
        for (name, _) in &counts {
            set_replicas(client, name, 0).await?;
        }
        let outcome = match operation.await {
            Err(error) if !error.is_unchanged => return Err(error.failure),
            outcome => outcome,
        };
        let mut started = Vec::new();
        for (name, count) in &counts {
            started.push((name, set_replicas(client, name, *count).await?));
        }
        Ok((outcome, started))
    };
    let (outcome, started) = steps.await.map_err(|mut failure: Failure| {
        failure.message += &format!(". To start the services again, run {remedy}");
        failure
    })?;
    if let Err(OperationError { failure, .. }) = outcome {
        return Err(Failure::failed(format!("{failure}. The services are starting again")));
    }
    for (name, before) in started {
        converge::wait(client, text(&before["ID"]), name, &before, &WaitFlags::default()).await?;
    }
    Ok(())
}
