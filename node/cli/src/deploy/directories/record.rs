//! The directories that a stack has had as volumes. The record outlasts the stack for as long as one of these volumes does.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::client::Client;
use crate::deploy::attempts::LastAttempt;
use crate::exit::{Failure, Outcome};

/// The suffix of the config with the record.
pub(in crate::deploy) const SUFFIX: &str = "directory-volumes";

/// The fingerprint of the files that the user has last decided on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Decided {
    Filled(String),
    Ignored(String),
}

#[derive(Serialize, Deserialize)]
pub(super) struct Entry {
    pub(super) volume: String,
    pub(super) files: Option<Decided>,
}

pub(super) struct Record {
    config: LastAttempt,
    /// By the directory's name.
    pub(super) entries: BTreeMap<String, Entry>,
}

impl Record {
    pub(super) async fn read(client: &Client, stack: &str) -> Result<Self, Failure> {
        let config = LastAttempt::read_unique(client, stack, SUFFIX).await?;
        let entries = config.value().map(|text| serde_json::from_str(&text)).transpose();
        let entries = entries.map_err(|error| {
            Failure::failed(format!("cannot read the config {stack}_{SUFFIX}: {error}"))
        })?;
        Ok(Self { config, entries: entries.unwrap_or_default() })
    }

    pub(super) async fn save(self, client: &Client) -> Outcome {
        self.config.replace(client, &serde_json::json!(self.entries).to_string()).await
    }
}

/// The name of each directory that the stack has had, with its volume.
pub(in crate::deploy) async fn list_volumes(
    client: &Client,
    stack: &str,
) -> Result<Vec<(String, String)>, Failure> {
    let entries = Record::read(client, stack).await?.entries.into_iter();
    Ok(entries.map(|(name, entry)| (name, entry.volume)).collect())
}
