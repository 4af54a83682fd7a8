//! Keys that operators handle as text: unlock keys and the keys of backups.

use std::fmt;
use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use sha2::{Digest, Sha256};
use zeroize::Zeroizing;

use crate::vault::{Vault, VaultError};

/// The prefix of Swarm's unlock keys, which scripts search for.
pub const UNLOCK_PREFIX: &str = "SWMKEY-1-";
pub const BACKUP_PREFIX: &str = "SHOAL-BACKUP-1-";
/// The key is hashed once, so it must be random and long instead of a password.
const MIN_CHARS: usize = 32;
const MAX_FILE_BYTES: u64 = 4096;

#[derive(Clone, PartialEq, Eq)]
pub struct SecretKey(Zeroizing<String>);

impl SecretKey {
    /// # Errors
    /// [`VaultError::Randomness`].
    pub fn generate(prefix: &str) -> Result<Self, VaultError> {
        Ok(Self(format!("{prefix}{}", STANDARD_NO_PAD.encode(*random_secret()?)).into()))
    }

    /// Ignores surrounding white space.
    ///
    /// # Errors
    /// The reason why the text is not a key. It does not quote the text.
    pub fn parse(text: &str) -> Result<Self, String> {
        let text = text.trim();
        if text.len() < MIN_CHARS || text.contains(char::is_whitespace) {
            return Err(format!("a key is one word of at least {MIN_CHARS} random characters"));
        }
        Ok(Self(text.to_owned().into()))
    }

    /// # Errors
    /// The reason why the file holds no key.
    pub fn read(path: &Path) -> Result<Self, String> {
        let text =
            shoal_files::read_text(path, MAX_FILE_BYTES).map_err(|error| error.to_string())?;
        Self::parse(&Zeroizing::new(text))
    }

    pub fn reveal(&self) -> &str {
        &self.0
    }

    pub fn vault(&self) -> Vault {
        let hash = Sha256::new().chain_update(b"shoal secret key 1\0").chain_update(self.reveal());
        Vault::new(&Zeroizing::new(hash.finalize().into()))
    }
}

impl fmt::Debug for SecretKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SecretKey(hidden)")
    }
}

pub(crate) fn random_secret() -> Result<Zeroizing<[u8; 32]>, VaultError> {
    let mut bytes = Zeroizing::new([0; 32]);
    aws_lc_rs::rand::fill(&mut *bytes).map_err(|_| VaultError::Randomness)?;
    Ok(bytes)
}
