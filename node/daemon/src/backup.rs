//! The format of a backup of the cluster state.
//!
//! ```text
//! state: "shoal state 1\n", the cluster token, "\n", then each record as a four-byte length and its encoding
//! file:  "shoal backup 1\n", then the state, encrypted and authenticated as one message
//! ```
//!
//! The API sends and receives the state. The CLI encrypts it, so no node sees the key of a backup.

use gossip::Token;
use membership::record::Record;
use membership::wire;
use node::spec::files::RedactedBytes;
use zeroize::Zeroizing;

use crate::secret_key::SecretKey;

/// Maximum size of a backup. It is held in memory, like the records themselves.
pub const MAX_BYTES: usize = 1024 * 1024 * 1024;

const STATE_HEADER: &[u8] = b"shoal state 1\n";
const FILE_HEADER: &[u8] = b"shoal backup 1\n";
const FILE_PREFIX: &[u8] = b"shoal backup ";
const NAME: &str = "the backup";

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum BackupError {
    #[error("it is not a backup made by `shoal backup`")]
    NotABackup,
    #[error("it was made by a newer shoal: upgrade shoal on this host")]
    NewerFormat,
    #[error("the key is wrong, or the file is truncated or damaged")]
    Decrypt,
    #[error("its content is damaged: {0}")]
    Damaged(String),
    #[error("it cannot be encoded: {0}")]
    Encode(String),
}

/// The state of a cluster, without the key of any node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterState {
    /// The cluster's first token. The key of the secrets in the records is derived from it.
    pub token: Token,
    pub records: Vec<Record>,
}

impl ClusterState {
    /// # Errors
    /// [`BackupError::Encode`].
    pub fn encode(&self) -> Result<Vec<u8>, BackupError> {
        let mut bytes = [STATE_HEADER, self.token.reveal().as_bytes(), b"\n"].concat();
        for record in &self.records {
            let record = wire::encode(record).map_err(|it| BackupError::Encode(it.to_string()))?;
            bytes.extend(u32::try_from(record.len()).unwrap_or(u32::MAX).to_be_bytes());
            bytes.extend(record);
        }
        if bytes.len() >= MAX_BYTES {
            return Err(BackupError::Encode(format!("it exceeds {MAX_BYTES} bytes")));
        }
        Ok(bytes)
    }

    /// # Errors
    /// [`BackupError`].
    pub fn decode(bytes: &[u8]) -> Result<Self, BackupError> {
        let damaged = |reason: &dyn std::fmt::Display| BackupError::Damaged(reason.to_string());
        let rest = bytes.strip_prefix(STATE_HEADER).ok_or(BackupError::NotABackup)?;
        let end = rest.iter().position(|byte| *byte == b'\n').ok_or(BackupError::NotABackup)?;
        let token = String::from_utf8_lossy(&rest[..end]).parse().map_err(|it| damaged(&it))?;
        let (mut rest, mut records) = (&rest[end + 1..], Vec::new());
        while !rest.is_empty() {
            let split = rest.split_first_chunk().and_then(|(length, rest)| {
                rest.split_at_checked(usize::try_from(u32::from_be_bytes(*length)).ok()?)
            });
            let (record, later) = split.ok_or_else(|| damaged(&"a record is truncated"))?;
            records.push(wire::decode(record).map_err(|it| damaged(&it))?);
            rest = later;
        }
        Ok(Self { token, records })
    }
}

/// Returns the content of a backup file.
///
/// # Errors
/// [`BackupError::Encode`].
pub fn encrypt(state: &[u8], key: &SecretKey) -> Result<Vec<u8>, BackupError> {
    let encrypted = key.vault().encrypt(NAME, state);
    Ok([FILE_HEADER, encrypted.map_err(|it| BackupError::Encode(it.to_string()))?.bytes()].concat())
}

/// Returns the encrypted part of a backup file.
///
/// # Errors
/// The file is not a backup of this version.
pub fn strip_header(file: &[u8]) -> Result<&[u8], BackupError> {
    let is_newer = file.starts_with(FILE_PREFIX) && file.len() > FILE_HEADER.len();
    let error = if is_newer { BackupError::NewerFormat } else { BackupError::NotABackup };
    file.strip_prefix(FILE_HEADER).ok_or(error)
}

/// Returns the state in a backup file.
///
/// # Errors
/// [`BackupError`].
pub fn decrypt(file: &[u8], key: &SecretKey) -> Result<Zeroizing<Vec<u8>>, BackupError> {
    let encrypted = RedactedBytes::new(strip_header(file)?);
    key.vault().decrypt(NAME, &encrypted).map_err(|_| BackupError::Decrypt)
}
