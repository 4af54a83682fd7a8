//! The credentials of API clients, and the certificates of the TLS API.
//!
//! Clients are pinned, not signed: a user's record holds the hash of a token or of a self-signed certificate. Roles are
//! looked up on each request, so each credential can be revoked by itself.
//!
//! Servers are signed by the cluster's latest CA. After a rotation each node also sends that CA signed by the one before
//! it, and so on, so that a client that trusts an earlier CA keeps working.

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, PublicKeyData, SignatureAlgorithm,
};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use sha2::{Digest, Sha256};
use shoal_model::access::users::SecretHash;

use crate::secret_key::random_secret;

const TOKEN_PREFIX: &str = "SHOAL-API-1-";
const INVITATION_PREFIX: &str = "SHOAL-INVITATION-1-";
const SECRET_BYTES: usize = 32;
/// An uncompressed P-256 point.
const PUBLIC_KEY_BYTES: usize = 65;
const CHECKSUM_BYTES: usize = 4;
/// How many of the latest CAs a server's chain covers. webpki accepts six intermediate certificates.
pub const MAX_AUTHORITIES: usize = 6;

/// A key or a certificate could not be generated or read.
#[derive(Debug, thiserror::Error)]
#[error("cannot create a key or certificate: {0}")]
pub struct CredentialError(String);

fn failed(error: impl std::fmt::Display) -> CredentialError {
    CredentialError(error.to_string())
}

/// The form in which a token, or a certificate in DER, is stored.
pub fn hash(secret: &[u8]) -> SecretHash {
    SecretHash(hex::encode(Sha256::digest(secret)))
}

pub fn generate_token() -> Result<String, CredentialError> {
    Ok(format!("{TOKEN_PREFIX}{}", URL_SAFE_NO_PAD.encode(*random_secret().map_err(failed)?)))
}

pub fn to_pem(label: &str, der: &[u8]) -> String {
    let encoded = STANDARD.encode(der);
    let lines: Vec<_> = encoded.as_bytes().chunks(64).map(String::from_utf8_lossy).collect();
    format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", lines.join("\n"))
}

/// A certificate and its private key in PKCS#8, both in DER.
pub struct KeyWithCertificate {
    pub certificate: Vec<u8>,
    pub key: zeroize::Zeroizing<Vec<u8>>,
}

impl std::fmt::Debug for KeyWithCertificate {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("KeyWithCertificate")
    }
}

impl KeyWithCertificate {
    /// Generates a client's key.
    ///
    /// # Errors
    /// The system's source of randomness failed.
    pub fn for_client() -> Result<Self, CredentialError> {
        Self::self_signed(|_| {
            let mut params = named("shoal client");
            params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
            params
        })
    }

    pub fn for_authority() -> Result<Self, CredentialError> {
        Self::self_signed(|key| authority_params(key.der_bytes()))
    }

    fn self_signed(
        params: impl Fn(&KeyPair) -> CertificateParams,
    ) -> Result<Self, CredentialError> {
        let key = generate_key()?;
        let certificate = params(&key).self_signed(&key).map_err(failed)?.der().to_vec();
        Ok(Self { certificate, key: key.serialize_der().into() })
    }
}

/// The certificates are valid from 1975 to 4096, so no clock matters.
fn named(name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params
}

/// The name of a CA follows from its public key, so that the key alone is enough to verify a server.
fn authority_params(public_key: &[u8]) -> CertificateParams {
    let mut params = named(&format!("shoal CA {}", &hash(public_key).0[..16]));
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params.use_authority_key_identifier_extension = true;
    params
}

/// Invitations and [`PublicKey`] assume this curve, which is not rcgen's default.
fn generate_key() -> Result<KeyPair, CredentialError> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(failed)
}

fn read_key(pkcs8: &[u8]) -> Result<KeyPair, CredentialError> {
    KeyPair::try_from(pkcs8).map_err(failed)
}

/// Returns a new server key and its chain. `authorities` are the private keys of the CAs, newest first.
pub fn server_chain(
    authorities: &[impl AsRef<[u8]>],
    names: &[String],
) -> Result<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>), CredentialError> {
    let server = generate_key()?;
    let mut params = CertificateParams::new(names).map_err(failed)?;
    params.distinguished_name = named("shoal node").distinguished_name;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    params.use_authority_key_identifier_extension = true;
    let (mut chain, mut subject) = (Vec::new(), PublicKey(server.der_bytes().to_vec()));
    for key in authorities {
        let key = read_key(key.as_ref())?;
        let own = authority_params(key.der_bytes());
        let signed = params.signed_by(&subject, &Issuer::from_params(&own, &key));
        chain.push(signed.map_err(failed)?.der().clone());
        (params, subject) = (own, PublicKey(key.der_bytes().to_vec()));
    }
    Ok((chain, PrivatePkcs8KeyDer::from(server.serialize_der()).into()))
}

struct PublicKey(Vec<u8>);

impl PublicKeyData for PublicKey {
    fn der_bytes(&self) -> &[u8] {
        &self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &PKCS_ECDSA_P256_SHA256
    }
}

/// A single-use secret with the public key of the cluster's CA. The client verifies the server before it sends the secret.
#[derive(Clone, PartialEq, Eq)]
pub struct Invitation(Vec<u8>);

impl std::fmt::Debug for Invitation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Invitation")
    }
}

impl Invitation {
    /// `authority` is the private key of the CA.
    pub fn generate(authority: &[u8]) -> Result<Self, CredentialError> {
        Ok(Self([&random_secret().map_err(failed)?[..], read_key(authority)?.der_bytes()].concat()))
    }

    /// # Errors
    /// The reason why the text is not an invitation. It does not quote the text.
    pub fn parse(text: &str) -> Result<Self, String> {
        let encoded = text.trim().strip_prefix(INVITATION_PREFIX).ok_or_else(|| {
            format!("an invitation begins with {INVITATION_PREFIX}; an admin gets one from `shoal user invite`")
        })?;
        let bytes = URL_SAFE_NO_PAD.decode(encoded).unwrap_or_default();
        let split = bytes.split_at_checked(SECRET_BYTES + PUBLIC_KEY_BYTES);
        let valid =
            split.filter(|(body, checksum)| Sha256::digest(body)[..CHECKSUM_BYTES] == **checksum);
        let invitation = valid.map(|(body, _)| Self(body.to_vec()));
        invitation
            .ok_or_else(|| "the invitation is truncated or has a typo: copy it again".to_owned())
    }

    pub fn reveal(&self) -> String {
        let bytes = [&self.0, &Sha256::digest(&self.0)[..CHECKSUM_BYTES]].concat();
        format!("{INVITATION_PREFIX}{}", URL_SAFE_NO_PAD.encode(bytes))
    }

    /// A certificate with the name and the key of the CA. Its own signature is arbitrary, and no verifier checks it.
    ///
    /// # Errors
    /// The system's source of randomness failed.
    pub fn trust_anchor(&self) -> Result<CertificateDer<'static>, CredentialError> {
        let key = PublicKey(self.0[SECRET_BYTES..].to_vec());
        let (params, signer) = (authority_params(&key.0), generate_key()?);
        let signed = params.signed_by(&key, &Issuer::from_params(&params, &signer));
        Ok(signed.map_err(failed)?.der().clone())
    }
}
