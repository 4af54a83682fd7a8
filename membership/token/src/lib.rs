//! The cluster token: the shared secret that grants membership.
//!
//! The text form is `SHOAL-1-<50 base-36 digits>-<8 base-36 digits>`: a random 32-byte secret and its checksum, which
//! distinguishes a truncated or mistyped token from another cluster's. All shared values are derived from the secret
//! with HKDF-SHA-256 and a per-use label: the cluster id, the CA key with which each member signs its own certificate,
//! and the ALPN protocol name. Any member can therefore admit a node without consulting the others.

pub mod ticket_prefix;

use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::{fmt, fs, io};

use aws_lc_rs::constant_time::verify_slices_are_equal;
use aws_lc_rs::hkdf;
use membership::id::ClusterId;
use sha2::{Digest, Sha256};

pub const SECRET_BYTES: usize = 32;
const PREFIX: &str = "SHOAL-1-";
/// An optional, ignored token suffix. Docker clients expect different tokens for workers and managers.
pub const MANAGER_SUFFIX: &str = "-manager";
/// 36^50 > 2^256: fifty digits hold the secret.
const SECRET_CHARS: usize = 50;
/// 36^8 > 2^40: eight digits hold a checksum of 40 bits.
const CHECK_CHARS: usize = 8;
/// Maximum size of the file of a token or a key. An Ed25519 key in PKCS#8 v2 takes 83 to 85 bytes.
const MAX_KEY_FILE_BYTES: u64 = 4096;

/// The name of the token file in the data directory.
pub const TOKEN_FILE: &str = "cluster.token";

/// An error parsing a token. The messages never include the token, since it is a secret.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    #[error(
        "this is not a shoal token: a token starts with {PREFIX} and is printed by `shoal token` on any member"
    )]
    NotAToken,
    #[error(
        "this token uses a newer format than this version of shoal supports ({PREFIX}...): upgrade shoal on this host"
    )]
    NewerFormat,
    #[error(
        "the token is truncated or has extra characters: it has {found} characters instead of {expected}. Copy it again from `shoal token`"
    )]
    Length { found: usize, expected: usize },
    #[error(
        "the token contains '{found}', but only 0-9, a-z and dashes are valid. Copy it again from `shoal token`"
    )]
    Character { found: char },
    #[error("the token contains a typo: its checksum is wrong. Copy it again from `shoal token`")]
    Checksum,
}

/// An error generating, reading or writing the token.
#[derive(Debug, thiserror::Error)]
pub enum TokenFileError {
    #[error("cannot read the cluster's token {path}: {source}")]
    Read { path: PathBuf, source: io::Error },
    #[error("cannot write the cluster's token {path}: {source}. Nothing was changed")]
    Write { path: PathBuf, source: io::Error },
    #[error("{path}: {source}")]
    Bad { path: PathBuf, source: TokenError },
    #[error("the system random number generator failed: no token was generated")]
    Randomness,
}

/// A cluster's shared secret. `Debug` prints only the cluster id; [`Token::reveal`] returns the secret.
#[derive(Clone)]
pub struct Token {
    secret: [u8; SECRET_BYTES],
}

impl Token {
    /// Generates the token for a new cluster.
    ///
    /// # Errors
    /// [`TokenFileError::Randomness`].
    pub fn generate() -> Result<Self, TokenFileError> {
        let mut secret = [0u8; SECRET_BYTES];
        aws_lc_rs::rand::fill(&mut secret).map_err(|_| TokenFileError::Randomness)?;
        Ok(Self { secret })
    }

    pub fn from_secret(secret: [u8; SECRET_BYTES]) -> Self {
        Self { secret }
    }

    pub fn secret(&self) -> &[u8; SECRET_BYTES] {
        &self.secret
    }

    /// Returns the text form to give to a joining host.
    pub fn reveal(&self) -> String {
        encode_secret(PREFIX, &self.secret)
    }

    /// Loads the token from `data_dir`. Returns `None` if there is no token file.
    ///
    /// # Errors
    /// Fails if the file exists but cannot be read or parsed.
    pub fn load(data_dir: &Path) -> Result<Option<Self>, TokenFileError> {
        let path = data_dir.join(TOKEN_FILE);
        let bytes = match read_limited(&path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(source) => return Err(TokenFileError::Read { path, source }),
        };
        let text = shoal_files::decode(&bytes).map_err(|error| TokenFileError::Read {
            path: path.clone(),
            source: io::Error::new(io::ErrorKind::InvalidData, error),
        })?;
        text.parse().map(Some).map_err(|source| TokenFileError::Bad { path, source })
    }

    /// Writes the token to `data_dir`, readable only by its owner.
    ///
    /// # Errors
    /// [`TokenFileError::Write`]; any existing file is unchanged.
    pub fn store(&self, data_dir: &Path) -> Result<(), TokenFileError> {
        let path = data_dir.join(TOKEN_FILE);
        shoal_files::write_atomic(&path, format!("{}\n", self.reveal()).as_bytes())
            .map_err(|source| TokenFileError::Write { path, source })
    }

    /// Returns the id of this token's cluster.
    pub fn cluster(&self) -> ClusterId {
        let mut id = [0u8; 16];
        id.copy_from_slice(&self.derive("cluster id")[..16]);
        ClusterId(u128::from_be_bytes(id))
    }

    /// Returns the seed of the Ed25519 CA key that signs member certificates.
    pub fn ca_seed(&self) -> [u8; 32] {
        self.derive("certificate authority")
    }

    /// Like [`Self::ca_seed`], for the certificates of restricted hosts.
    pub fn pool_ca_seed(&self) -> [u8; 32] {
        self.derive("certificate authority of pools")
    }

    /// Returns the secret that the hosts of a pool hold instead of this token. It yields their key for secrets, and
    /// opens no connection.
    pub fn for_pool(&self, pool: &str) -> Self {
        Self { secret: self.derive(&format!("pool {pool}")) }
    }

    /// Returns the cluster-specific part of the ALPN protocol name. A client without it gets only an alert and never
    /// sees a certificate.
    pub fn protocol_tag(&self) -> [u8; 8] {
        let mut tag = [0u8; 8];
        tag.copy_from_slice(&self.derive("protocol name")[..8]);
        tag
    }

    /// Returns the key that encrypts secrets at rest.
    pub fn secrets_key(&self) -> [u8; 32] {
        self.derive("secrets at rest")
    }

    fn derive(&self, label: &str) -> [u8; 32] {
        derive_key(b"shoal cluster token 1", &self.secret, &[label.as_bytes()])
    }
}

impl PartialEq for Token {
    /// Compares in constant time.
    fn eq(&self, other: &Self) -> bool {
        verify_slices_are_equal(&self.secret, &other.secret).is_ok()
    }
}

impl Eq for Token {}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Token of cluster {}", self.cluster())
    }
}

impl FromStr for Token {
    type Err = TokenError;

    /// Parses a token, ignoring the surrounding quotes that configuration tools may add.
    fn from_str(text: &str) -> Result<Self, TokenError> {
        let text = trim_token(text);
        if !text.starts_with(PREFIX) {
            let later = text.strip_prefix("SHOAL-").and_then(|rest| rest.split_once('-'));
            return Err(match later {
                Some((kind, _)) if kind.parse::<u32>().is_ok_and(|kind| kind > 1) => {
                    TokenError::NewerFormat
                }
                _ => TokenError::NotAToken,
            });
        }
        decode_secret(PREFIX, text).map(|secret| Self { secret })
    }
}

/// Derives a key from `secret` with HKDF-SHA-256.
pub fn derive_key(salt: &[u8], secret: &[u8], info: &[&[u8]]) -> [u8; 32] {
    let mut key = [0; 32];
    let secret = hkdf::Salt::new(hkdf::HKDF_SHA256, salt).extract(secret);
    // Both calls fail only for outputs above 255 hash lengths; this one is one hash long.
    if let Ok(material) = secret.expand(info, hkdf::HKDF_SHA256) {
        let _ = material.fill(&mut key);
    }
    key
}

/// Reads the file of a token or a key.
///
/// # Errors
/// The file cannot be read, or is too long to be one.
pub fn read_limited(path: &Path) -> io::Result<Vec<u8>> {
    let length = fs::metadata(path)?.len();
    if length > MAX_KEY_FILE_BYTES {
        return Err(io::Error::new(io::ErrorKind::InvalidData, format!("{length} bytes long")));
    }
    fs::read(path)
}

/// Strips surrounding whitespace, quotes, byte-order marks and the manager suffix.
pub fn trim_token(text: &str) -> &str {
    let is_wrapper = |c: char| c.is_whitespace() || matches!(c, '"' | '\'' | '`' | '\u{feff}');
    let text = text.trim_matches(is_wrapper);
    text.strip_suffix(MANAGER_SUFFIX).unwrap_or(text)
}

/// Encodes a secret with a checksum that detects truncation and typos.
pub fn encode_secret(prefix: &str, secret: &[u8; SECRET_BYTES]) -> String {
    let digits = to_base36(secret, SECRET_CHARS);
    format!("{prefix}{digits}-{}", to_base36(&checksum(secret), CHECK_CHARS))
}

/// Decodes the output of `encode_secret`.
pub fn decode_secret(prefix: &str, text: &str) -> Result<[u8; SECRET_BYTES], TokenError> {
    let rest = text.strip_prefix(prefix).ok_or(TokenError::NotAToken)?;
    let is_valid = |c: &char| c.is_ascii_digit() || c.is_ascii_lowercase() || *c == '-';
    if let Some(found) = rest.chars().find(|c| !is_valid(c)) {
        return Err(TokenError::Character { found });
    }
    let expected = prefix.len() + SECRET_CHARS + 1 + CHECK_CHARS;
    if text.len() != expected {
        return Err(TokenError::Length { found: text.chars().count(), expected });
    }
    let (digits, check) = rest.split_at(SECRET_CHARS);
    let check = check.strip_prefix('-').ok_or(TokenError::Checksum)?;
    let secret: [u8; SECRET_BYTES] = from_base36(digits).ok_or(TokenError::Checksum)?;
    let found: [u8; 5] = from_base36(check).ok_or(TokenError::Checksum)?;
    if found != checksum(&secret) {
        return Err(TokenError::Checksum);
    }
    Ok(secret)
}

fn checksum(secret: &[u8; SECRET_BYTES]) -> [u8; 5] {
    let mut hash = Sha256::new();
    hash.update(b"shoal token checksum");
    hash.update(secret);
    let mut check = [0u8; 5];
    check.copy_from_slice(&hash.finalize()[..5]);
    check
}

/// Long division by 36, most significant byte first; `width` digits.
fn to_base36(bytes: &[u8], width: usize) -> String {
    const DIGITS: &[u8; 36] = b"0123456789abcdefghijklmnopqrstuvwxyz";
    let mut number = bytes.to_vec();
    let mut digits = vec![b'0'; width];
    for digit in digits.iter_mut().rev() {
        let mut remainder = 0u32;
        for byte in &mut number {
            let value = (remainder << 8) | u32::from(*byte);
            // The remainder is below 36, so the quotient fits a byte.
            *byte = (value / 36) as u8;
            remainder = value % 36;
        }
        *digit = DIGITS[remainder as usize];
    }
    String::from_utf8(digits).unwrap_or_default()
}

/// Decodes base 36. Returns `None` for an invalid digit or on overflow.
fn from_base36<const N: usize>(text: &str) -> Option<[u8; N]> {
    let mut number = [0u8; N];
    for character in text.chars() {
        let mut carry = character.to_digit(36)?;
        for byte in number.iter_mut().rev() {
            let value = u32::from(*byte) * 36 + carry;
            *byte = (value & 0xff) as u8;
            carry = value >> 8;
        }
        if carry != 0 {
            return None;
        }
    }
    Some(number)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fixed() -> Token {
        Token { secret: std::array::from_fn(|i| i as u8) }
    }

    #[test]
    fn text_round_trips_for_all_kinds_of_secrets() {
        for secret in [[0u8; 32], [0xff; 32], fixed().secret] {
            let token = Token { secret };
            assert_eq!(token.reveal().parse::<Token>(), Ok(token.clone()));
            assert_eq!(format!(" {}\n", token.reveal()).parse::<Token>(), Ok(token.clone()));
            assert_eq!(format!("\"{}\"\r\n", token.reveal()).parse::<Token>(), Ok(token));
        }
        let (a, b) = (Token::generate().unwrap(), Token::generate().unwrap());
        assert!(a != b && a.cluster() != b.cluster());
    }

    #[test]
    fn the_same_secret_means_the_same_cluster_in_every_version() {
        // Known answers, computed with another implementation of HKDF.
        assert_eq!(
            fixed().reveal(),
            "SHOAL-1-0004kt6yh5gguqfu8e93hara9xtyf5l309wcar43f213wip34v-9ut92zcu"
        );
        assert_eq!(fixed().cluster().to_string(), "dxqp6rid76r64jekh05y0e3ik");
    }

    #[test]
    fn each_kind_of_corruption_has_its_own_error() {
        let valid = fixed().reveal();
        assert_eq!("hello".parse::<Token>(), Err(TokenError::NotAToken));
        assert_eq!(
            valid.replace("SHOAL-1", "SHOAL-2").parse::<Token>(),
            Err(TokenError::NewerFormat)
        );
        assert!(matches!(valid[..40].parse::<Token>(), Err(TokenError::Length { found: 40, .. })));
        assert!(matches!(format!("{valid}0").parse::<Token>(), Err(TokenError::Length { .. })));
        assert_eq!(
            valid.replace('k', "K").parse::<Token>(),
            Err(TokenError::Character { found: 'K' })
        );
        for at in PREFIX.len()..valid.len() {
            let mut typo = valid.clone().into_bytes();
            typo[at] = if typo[at] == b'7' { b'8' } else { b'7' };
            let typo = String::from_utf8(typo).unwrap();
            assert_eq!(typo.parse::<Token>(), Err(TokenError::Checksum), "{typo}");
        }
    }

    #[test]
    fn neither_debug_nor_errors_show_the_secret() {
        let token = fixed();
        let digits = &token.reveal()[PREFIX.len()..PREFIX.len() + SECRET_CHARS];
        assert!(!format!("{token:?}").contains(digits));
        let mut typo = token.reveal();
        typo.replace_range(typo.len() - 1.., "!");
        let error = typo.parse::<Token>().unwrap_err();
        assert!(!error.to_string().contains(digits) && !format!("{error:?}").contains(digits));
    }

    #[test]
    fn token_file_has_owner_only_permissions() {
        use std::os::unix::fs::PermissionsExt;
        let dir = tempfile::tempdir().unwrap();
        assert!(Token::load(dir.path()).unwrap().is_none());
        fixed().store(dir.path()).unwrap();
        assert_eq!(Token::load(dir.path()).unwrap(), Some(fixed()));
        let path = dir.path().join(TOKEN_FILE);
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        fs::write(&path, "SHOAL-1-abc").unwrap();
        let error = Token::load(dir.path()).unwrap_err().to_string();
        assert!(error.contains("truncated") && error.contains(TOKEN_FILE), "{error}");
    }
}
