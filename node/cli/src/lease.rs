//! The lease that a command holds on a release, an operation or a one-off container.
//!
//! While it is held, other commands wait for the work, and no upgrade, reboot or deletion of a host is cleared. A lease that has
//! lapsed can be renewed until another command takes the work over or the cluster ends it, so a command outlasts a brief loss of its
//! network.

use std::time::{Duration, Instant};

use serde_json::Value;
use shoal_model::io::operations::LEASE;
use shoal_wire::v1::RECONNECT_TIMEOUT;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::client::{Client, ClientError, Refusal};
use crate::interrupt;
use crate::output::note;

const DURATION: Duration = Duration::from_millis(LEASE.0);
const RENEWAL_INTERVAL: Duration = Duration::from_millis(LEASE.0 / 4);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// It is renewed until it is dropped, also after a signal.
pub(crate) struct Lease {
    _renewal: AbortOnDropHandle<()>,
}

impl Lease {
    /// Posts `body` to `path` for each renewal. `on_loss` gets the reason if another command takes the work over.
    pub(crate) fn keep(client: &Client, path: String, body: Value, on_loss: fn(&str)) -> Self {
        let client = client.clone();
        let renewal = interrupt::exempt(async move {
            loop {
                sleep(RENEWAL_INTERVAL).await;
                if let Ok(Err(ClientError::Refused { reason: Refusal::Conflict, message })) =
                    timeout(RENEWAL_INTERVAL, client.post(&path, &body)).await
                {
                    return on_loss(&message);
                }
            }
        });
        Self { _renewal: AbortOnDropHandle::new(tokio::spawn(renewal)) }
    }
}

/// Repeats a read for as long as the holder of a lease may take to get its node back.
pub(crate) async fn read_patiently<T, F: Future<Output = Result<T, ClientError>>>(
    client: &Client,
    read: impl Fn() -> F,
) -> Result<T, ClientError> {
    // A local node can only be restarting.
    let patience = if client.is_local() { DURATION } else { RECONNECT_TIMEOUT };
    let (started, mut has_warned) = (Instant::now(), false);
    loop {
        match read().await {
            Err(error) if error.is_temporary() && started.elapsed() < patience => {
                if !has_warned && started.elapsed() >= RENEWAL_INTERVAL {
                    let rest = patience.saturating_sub(started.elapsed()).as_secs();
                    note(format!("lost contact with {}: retrying for {rest} s", client.address()));
                    has_warned = true;
                }
                sleep(RETRY_INTERVAL).await;
            }
            response => return response,
        }
    }
}
