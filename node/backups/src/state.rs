//! The format of a backup of the cluster state.
//!
//! ```text
//! state: "shoal state 1\n", the cluster token, "\n", then each record as a four-byte length and its encoding
//! file:  "shoal backup 2\n", its origin as one line of JSON, then the state, encrypted and authenticated as one message
//! ```
//!
//! The API sends and receives the state. The CLI encrypts it, so no node sees the key of a backup. A file of version 1
//! lacks the origin.

use join_token::Token;
use membership::id::NodeId;
use membership::record::{Kind, Record};
use membership::wire;
use serde::{Deserialize, Serialize};
use shoal_model::spec::files::RedactedBytes;
use shoal_secrets::secret_key::SecretKey;
use zeroize::Zeroizing;

/// Maximum size of a backup. It is held in memory, like the records themselves.
pub const MAX_BYTES: usize = 1024 * 1024 * 1024;

const STATE_HEADER: &[u8] = b"shoal state 1\n";
const FILE_HEADER: &[u8] = b"shoal backup 2\n";
const FILE_HEADER_1: &[u8] = b"shoal backup 1\n";
const FILE_PREFIX: &[u8] = b"shoal backup ";
const NAME: &str = "the backup";

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum BackupError {
    #[error("it is not a backup made by `shoal backup`")]
    NotABackup,
    #[error("it was made by a newer shoal: upgrade shoal on this host")]
    NewerFormat,
    #[error(
        "it was converted as if it were text, which cannot be undone: copy the original again in binary mode"
    )]
    Converted,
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

/// Identifies the cluster of a backup without its key. It only guards against mistakes, and is not authenticated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    pub cluster: String,
    /// One of its members. A host that is reinstalled with the old token has the cluster's id, but knows none of them.
    member: Option<String>,
}

impl ClusterState {
    /// All nodes that have ever been members. Their records outlast a removal and a restore.
    pub fn members(&self) -> impl Iterator<Item = String> {
        let admissions = self.records.iter().filter(|record| record.key.kind == Kind::Admission);
        admissions.map(|record| NodeId(record.key.id).to_string())
    }

    pub fn origin(&self) -> Origin {
        Origin { cluster: self.token.cluster().to_string(), member: self.members().min() }
    }

    /// Whether this is a state of the cluster that a backup was made of.
    pub fn continues(&self, origin: &Origin) -> bool {
        self.token.cluster().to_string() == origin.cluster
            && origin
                .member
                .as_ref()
                .is_none_or(|member| self.members().any(|known| known == *member))
    }

    /// # Errors
    /// [`BackupError::Encode`].
    pub fn encode(&self) -> Result<Vec<u8>, BackupError> {
        let mut bytes = [STATE_HEADER, self.token.reveal().as_bytes(), b"\n"].concat();
        for record in &self.records {
            let record =
                wire::encode(record).map_err(|error| BackupError::Encode(error.to_string()))?;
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
        let token =
            String::from_utf8_lossy(&rest[..end]).parse().map_err(|error| damaged(&error))?;
        let (mut rest, mut records) = (&rest[end + 1..], Vec::new());
        while !rest.is_empty() {
            let split = rest.split_first_chunk().and_then(|(length, rest)| {
                rest.split_at_checked(usize::try_from(u32::from_be_bytes(*length)).ok()?)
            });
            let (record, later) = split.ok_or_else(|| damaged(&"a record is truncated"))?;
            records.push(wire::decode(record).map_err(|error| damaged(&error))?);
            rest = later;
        }
        Ok(Self { token, records })
    }
}

/// Returns the content of a backup file.
///
/// # Errors
/// [`BackupError::Encode`].
pub fn encrypt(state: &[u8], origin: &Origin, key: &SecretKey) -> Result<Vec<u8>, BackupError> {
    let failed = |error: &dyn std::fmt::Display| BackupError::Encode(error.to_string());
    let origin = serde_json::to_vec(origin).map_err(|error| failed(&error))?;
    let encrypted = key.vault().encrypt(NAME, state).map_err(|error| failed(&error))?;
    Ok([FILE_HEADER, &origin, b"\n", encrypted.bytes()].concat())
}

/// Returns the origin of a backup file, if it states one, and its encrypted part.
///
/// # Errors
/// The file is not a backup of a known version.
pub fn split_header(file: &[u8]) -> Result<(Option<Origin>, &[u8]), BackupError> {
    if let Some(encrypted) = file.strip_prefix(FILE_HEADER_1) {
        return Ok((None, encrypted));
    }
    let rest = file.strip_prefix(FILE_HEADER).ok_or_else(|| diagnose_header(file))?;
    let end = rest.iter().position(|byte| *byte == b'\n').ok_or(BackupError::Decrypt)?;
    Ok((serde_json::from_slice(&rest[..end]).ok(), &rest[end + 1..]))
}

/// Tells why a file does not begin with a known header.
fn diagnose_header(file: &[u8]) -> BackupError {
    let start = shoal_files::decode_lossy(file.get(..128).unwrap_or(file));
    let Some(rest) = start.as_bytes().strip_prefix(FILE_PREFIX) else {
        return BackupError::NotABackup;
    };
    match rest {
        [b'1' | b'2', end, ..] if end.is_ascii_whitespace() => BackupError::Converted,
        [b'1'..=b'9', _, ..] => BackupError::NewerFormat,
        _ => BackupError::NotABackup,
    }
}

/// Returns the state in a backup file.
///
/// # Errors
/// [`BackupError`].
pub fn decrypt(file: &[u8], key: &SecretKey) -> Result<Zeroizing<Vec<u8>>, BackupError> {
    let encrypted = RedactedBytes::new(split_header(file)?.1);
    key.vault().decrypt(NAME, &encrypted).map_err(|_| BackupError::Decrypt)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_converted_backup_is_not_taken_for_a_newer_one() {
        let utf16 =
            Vec::from_iter("\u{feff}shoal backup 2\n".encode_utf16().flat_map(u16::to_le_bytes));
        for file in [&b"shoal backup 1\r\nabc"[..], b"shoal backup 2\rabc", &utf16] {
            assert_eq!(split_header(file), Err(BackupError::Converted));
        }
        assert_eq!(split_header(b"shoal backup 12\nabc"), Err(BackupError::NewerFormat));
        assert_eq!(split_header(b"shoal backup nightly.bak\n"), Err(BackupError::NotABackup));
    }
}
