//! Keeps a host that has left its cluster from returning by itself.
//!
//! Members do not keep deletions for a node that has left, so its old records could bring deleted objects back. It therefore
//! erases them, with its key and the token. The settings `token` and `join` would admit it again at the next start, so a file
//! in the data directory marks them as spent until the operator sets another token.

use std::io;
use std::path::PathBuf;

use gossip::trust::token::TOKEN_FILE;
use membership::id::NodeId;
use membership::record::{Kind, Record};
use shoal_core::{Admission, AdmissionBody};
use shoal_secrets::credentials;
use shoal_settings::Settings;
use shoal_store::{STORE_FILE, Store};
use tracing::warn;

use super::{RunError, key_lock};

/// Has the hash of the token that was configured when the node left.
const LEFT_FILE: &str = "left";

#[derive(Clone, Debug)]
pub(super) struct Departure {
    dir: PathBuf,
    /// The hash of the configured token, or of an empty text.
    token_hash: String,
}

impl Departure {
    pub(super) fn new(settings: &Settings) -> Self {
        let token = settings.token.as_ref().map_or("", |token| token.reveal());
        let token_hash = credentials::hash(token.trim().as_bytes()).0;
        Self { dir: settings.data_dir.clone(), token_hash }
    }

    /// Marks the settings as spent. With `erases`, it also deletes the node's identity, token and records.
    pub(super) fn record(&self, erases: bool) -> io::Result<()> {
        shoal_files::write_atomic(&self.dir.join(LEFT_FILE), self.token_hash.as_bytes())?;
        if erases {
            key_lock::erase(&self.dir.join(TOKEN_FILE))?;
            // The store cannot be opened without its key, so it goes first. Without the key, its blocks are unreadable.
            std::fs::remove_file(self.dir.join(STORE_FILE))?;
            key_lock::erase_key(&self.dir)?;
        }
        Ok(())
    }

    /// Whether this host has left a cluster, and is still configured with the same token as then.
    pub(super) fn has_spent_settings(&self) -> Result<bool, RunError> {
        let path = self.dir.join(LEFT_FILE);
        match std::fs::read(&path) {
            Ok(hash) => Ok(hash == self.token_hash.as_bytes()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(source) => Err(RunError::Departure { path, source }),
        }
    }

    /// Ignores the setting `join` while it is spent, until the node has joined a cluster on request.
    ///
    /// # Errors
    /// The node has recorded its departure, but still has the cluster's records: it was stopped in between, or has left with an
    /// earlier release.
    pub(super) async fn check_start(
        &self,
        settings: &mut Settings,
        store: &Store,
        me: NodeId,
    ) -> Result<(), RunError> {
        let loaded = store.load_records().await;
        let (records, _) =
            loaded.map_err(|source| RunError::Read { dir: self.dir.clone(), source })?;
        let (mut has_left, mut has_peers) = (false, false);
        for record in &records {
            match (admission_in(record), record.key.id == me.0) {
                (Some(Admission::Left), true) => has_left = record.writer == me,
                (Some(Admission::Admitted), false) => has_peers = true,
                _ => {}
            }
        }
        if has_left && has_peers {
            return Err(RunError::HasLeft { dir: self.dir.clone() });
        }
        if !has_peers && self.has_spent_settings()? {
            warn!(
                "this host has left its cluster, so it ignores the settings `join` and `token`. `shoal join` makes it a member again"
            );
            settings.join.clear();
        }
        Ok(())
    }
}

/// The state in a member's admission record. Restricted hosts cannot continue a cluster, and do not count.
fn admission_in(record: &Record) -> Option<Admission> {
    if record.key.kind != Kind::Admission {
        return None;
    }
    let body: AdmissionBody = serde_json::from_slice(record.body.as_deref()?).ok()?;
    body.pool.is_none().then_some(body.state)
}
