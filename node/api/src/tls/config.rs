//! The TLS configuration of the API. It follows the cluster's CAs and floating addresses.

use std::sync::Arc;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::NoServerSessionStorage;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, Error, ServerConfig, SignatureScheme};
use shoal_model::access::Access;
use shoal_model::access::users::Authority;
use shoal_model::spec::floating::AddressSpec;
use shoal_secrets::credentials::{self, MAX_AUTHORITIES};
use shoal_secrets::vault::{AUTHORITY_KEY, Vault};

pub(super) struct ServerConfigs {
    names: Vec<String>,
    /// The CAs for which `config` was built; `None` at first.
    authorities: Option<Vec<Authority>>,
    addresses: Vec<AddressSpec>,
    config: Option<Arc<ServerConfig>>,
}

impl ServerConfigs {
    /// Skips the names that a certificate cannot hold, which a node's name may be.
    pub(super) fn new(names: impl Iterator<Item = String>) -> Self {
        let mut names: Vec<_> =
            names.filter(|name| ServerName::try_from(name.as_str()).is_ok()).collect();
        names.sort();
        names.dedup();
        Self { names, authorities: None, addresses: Vec::new(), config: None }
    }

    /// `None` until the first user has been added, which creates the CA.
    pub(super) fn current(&mut self, access: &Access, vault: &Vault) -> Option<Arc<ServerConfig>> {
        let authorities = access.users.authorities();
        if self.authorities.as_deref() != Some(authorities) || self.addresses != access.addresses {
            self.authorities = Some(authorities.to_vec());
            self.addresses.clone_from(&access.addresses);
            let mut names = self.names.clone();
            names.extend(self.addresses.iter().map(|spec| spec.address.to_string()));
            let built = build(authorities, vault, &names);
            let built =
                built.inspect_err(|error| tracing::warn!("TLS clients are refused: {error}"));
            self.config = built.ok().map(Arc::new);
        }
        self.config.clone()
    }
}

fn build(
    authorities: &[Authority],
    vault: &Vault,
    names: &[String],
) -> Result<ServerConfig, Box<dyn std::error::Error>> {
    if authorities.is_empty() {
        return Err("the cluster has no users; add one with `shoal user add`".into());
    }
    let latest = authorities.iter().rev().take(MAX_AUTHORITIES);
    let keys = latest
        .map(|authority| vault.decrypt(AUTHORITY_KEY, &authority.key))
        .collect::<Result<Vec<_>, _>>()?;
    let (chain, key) = credentials::server_chain(&keys, names)?;
    let provider = shoal_system::tls::provider();
    let verifier = Arc::new(AnyCertificate(provider.signature_verification_algorithms));
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_client_cert_verifier(verifier)
        .with_single_cert(chain, key)?;
    // A stored session holds the client's certificates, which anonymous clients could make large.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(config)
}

/// Accepts a certificate whose private key the client holds, or none. Each request then looks the certificate up.
#[derive(Debug)]
struct AnyCertificate(WebPkiSupportedAlgorithms);

impl ClientCertVerifier for AnyCertificate {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    /// Go clients send a self-signed certificate only if the server names no CAs.
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &self.0)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.0)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_schemes()
    }
}
