//! The lease that a command holds on a release, an operation or a one-off container.
//!
//! While it is held, other commands wait for the work, and no upgrade, reboot or deletion of a host is cleared.
//! [`shoal_client::lease`] renews it, and stops the changes of a command that has lost it.

use std::time::{Duration, Instant};

pub(crate) use shoal_client::lease::{Lease, confirm_blocking};
use shoal_client::lease::{RENEWAL_INTERVAL, check_loss};
use shoal_model::io::operations::LEASE;
use shoal_wire::v1::RECONNECT_TIMEOUT;
use tokio::time::sleep;

use crate::client::{Client, ClientError};
use crate::escape;
use crate::exit::{Failure, Outcome};
use crate::output::note;

const DURATION: Duration = Duration::from_millis(LEASE.0);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Replaces the outcome of a command that has lost its lock. Its own account of the state and its remedies are outdated.
pub(crate) fn report_loss() -> Outcome {
    check_loss().map_err(|loss| Failure::failed(escape::line(&loss.to_string())))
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
