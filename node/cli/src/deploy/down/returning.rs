//! The note in a stack's record that its data is on the way to Compose. Until it has arrived, a deploy would start without that
//! data, and another host or directory would not find it.

use shoal_model::stack_record::Returning;

use crate::client::Client;
use crate::deploy::record;
use crate::exit::{Failure, Outcome};

pub(super) async fn refuse(client: &Client, stack: &str, returning: &Returning) -> Failure {
    let config = match record::locate_volumes(client, stack).await {
        Ok(config) => config,
        Err(failure) => return failure,
    };
    let Returning { host, directory, .. } = returning;
    Failure::failed(crate::escape::line(&format!(
        "stack {stack} is returning to Compose: complete that with `shoal down --to-compose` in {directory} on {host}. If that host is lost for good, run `shoal config rm {config}`. Nothing was changed"
    )))
}

/// Call it after reading the stack's history, so that a return which begins later outdates the caller's release.
pub(crate) async fn refuse_during_return(client: &Client, stack: &str) -> Outcome {
    match record::read(client, stack).await?.returning() {
        Some(returning) => Err(refuse(client, stack, returning).await),
        None => Ok(()),
    }
}

/// Changes the note in the stored record.
pub(super) async fn update(
    client: &Client,
    stack: &str,
    change: impl Fn(Returning) -> Option<Returning>,
) -> Outcome {
    record::update(client, stack, |record| {
        if let Some(volumes) = &mut record.volumes {
            volumes.returning = volumes.returning.take().and_then(&change);
        }
    })
    .await
}
