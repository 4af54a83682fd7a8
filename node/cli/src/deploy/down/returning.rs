//! The note in a stack's record that its data is on the way to Compose. Until it has arrived, a deploy would start without that
//! data, and another host or directory would not find it.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::plan::Ownership;
use super::read_record;
use crate::client::Client;
use crate::exit::{Failure, Outcome};

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Returning {
    pub(super) host: String,
    /// The project's directory.
    pub(super) directory: String,
    /// The volumes of the Compose file, which the stack's services need not have mounted.
    pub(super) volumes: BTreeSet<String>,
    /// Some data may have left its volume, so the command must be completed.
    pub(super) has_moved: bool,
}

impl Returning {
    pub(super) fn refuse(&self, stack: &str, record: &str) -> Failure {
        let Self { host, directory, .. } = self;
        Failure::failed(crate::escape::line(&format!(
            "stack {stack} is returning to Compose: complete that with `shoal down --to-compose` in {directory} on {host}. If that host is lost for good, run `shoal config rm {record}`. Nothing was changed"
        )))
    }
}

/// Call it after reading the stack's history, so that a return which begins later outdates the caller's release.
pub(crate) async fn refuse_during_return(client: &Client, stack: &str) -> Outcome {
    let record = read_record(client, stack).await?;
    match Ownership::parse(record.value().as_deref()).returning {
        Some(returning) => Err(returning.refuse(stack, record.name())),
        None => Ok(()),
    }
}

/// Changes the note in the stored record.
pub(super) async fn update(
    client: &Client,
    stack: &str,
    change: impl FnOnce(Returning) -> Option<Returning>,
) -> Outcome {
    let record = read_record(client, stack).await?;
    let mut ownership = Ownership::parse(record.value().as_deref());
    let Some(returning) = ownership.returning.take() else { return Ok(()) };
    ownership.returning = change(returning);
    record.replace(client, &serde_json::json!(ownership).to_string()).await
}
