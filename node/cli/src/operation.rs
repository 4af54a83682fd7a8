//! Keeps a record of an operation of several steps in the cluster, so that `shoal status` shows it after an interruption.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use serde_json::json;
use shoal_model::io::operations::LEASE;
pub(crate) use shoal_model::io::operations::{Ending, Operation};
use shoal_model::reason::wording;
use shoal_system::clock::wall_now;
use shoal_wire::v1::{NewOperation, OperationEnd, OperationRenewal, StartedOperation};
use tokio::time::sleep;

use crate::client::{Client, ClientError, Refusal, url_encode};
use crate::exit::Failure;
use crate::interrupt;
use crate::lease::Lease;
use crate::output::note;
use crate::volumes::way_back::Attempt;

const ROOT: &str = "/shoal/v1/operations";
/// Long enough for the lease of a killed command to expire.
const MAX_WAIT: Duration = Duration::from_millis(LEASE.0 + LEASE.0 / 4);
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// One run of an operation. If it is dropped without [`Tracker::end`], the operation counts as interrupted.
pub(crate) struct Tracker {
    started: StartedOperation,
    /// `None` if the node keeps no record.
    record: Option<Record>,
}

struct Record {
    name: String,
    run: String,
    lease: Lease,
}

fn path_of(name: &str) -> String {
    format!("{ROOT}/{}", url_encode(name))
}

impl Tracker {
    /// Call it before the first change. It fails if another command is performing the same operation.
    pub(crate) async fn begin(client: &Client, operation: Operation) -> Result<Self, Failure> {
        let run = format!("{}-{}", std::process::id(), wall_now().0);
        let request = NewOperation { run, operation };
        let response = request_lease(client, &request).await;
        let NewOperation { run, operation: Operation { name, stopped, .. } } = request;
        match response {
            Ok(started) => {
                let path = format!("{}/renew", path_of(&name));
                let lease = Lease::lock(client, path, json!(OperationRenewal { run: run.clone() }));
                let record = Record { name, run, lease };
                Ok(Self { started, record: Some(record) })
            }
            Err(ClientError::Refused { reason: Refusal::Forbidden, .. }) => {
                note("`shoal status` will not show an interruption: that needs the role admin");
                Ok(Self {
                    started: StartedOperation { stopped, ..StartedOperation::default() },
                    record: None,
                })
            }
            Err(ClientError::Refused { message, .. }) => {
                let reason = wording::without_assurance(&message);
                Err(Failure::failed(format!("{reason}. Nothing was changed")))
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Whether an earlier run was interrupted.
    pub(crate) fn is_repeat(&self) -> bool {
        self.started.is_repeat
    }

    /// For an operation that replaces volumes.
    pub(crate) fn attempt(&self) -> Attempt {
        let earlier_copies = self.started.earlier_copies.clone();
        if self.is_repeat() { Attempt::Repeated(earlier_copies) } else { Attempt::First }
    }

    /// The services to start at the end, including those that an earlier run has left stopped.
    pub(crate) fn stopped(&self) -> &BTreeMap<String, u64> {
        &self.started.stopped
    }

    pub(crate) async fn end(self, ending: Ending) {
        let Some(Record { name, run, lease }) = self.record else { return };
        let (path, body) = (format!("{}/end", path_of(&name)), json!(OperationEnd { run, ending }));
        if let Err(error) = lease.end(&path, &body).await
            && !matches!(error, ClientError::LockLost(_))
            && ending == Ending::Finished
        {
            note(format!(
                "warning: cannot record that the operation has finished: {error}. If `shoal status` lists it, run `shoal status --dismiss {name}`"
            ));
        }
    }
}

/// Waits for another run's lease to expire, because that run may just have been killed.
async fn request_lease(
    client: &Client,
    request: &NewOperation,
) -> Result<StartedOperation, ClientError> {
    let (deadline, mut has_waited) = (Instant::now() + MAX_WAIT, false);
    loop {
        match client.post_as(ROOT, request).await {
            Err(ClientError::Refused { reason: Refusal::Conflict, message })
                if Instant::now() < deadline =>
            {
                if !has_waited {
                    note(format!(
                        "{message}: waiting up to {MAX_WAIT:?} in case it was interrupted"
                    ));
                }
                has_waited = true;
                interrupt::cancellable(sleep(RETRY_INTERVAL)).await?;
            }
            response => return response,
        }
    }
}

/// Deletes the record of an interrupted operation.
pub(crate) async fn dismiss(client: &Client, name: &str) -> Result<(), ClientError> {
    client.delete(&path_of(name)).await.map(drop)
}
