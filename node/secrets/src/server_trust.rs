//! The TLS configuration for requests to servers outside the cluster.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme,
};

use crate::x509;

/// The certificate authorities that a client trusts.
#[derive(Debug)]
pub enum Roots {
    /// For a client that only uses plain HTTP.
    Empty,
    /// The host's root certificates, which are read from disk for each configuration.
    System,
    /// Only these, as authorities or as a server's own certificate. `source` names their file in an error message.
    Custom { certificates: Vec<CertificateDer<'static>>, source: String },
}

/// # Errors
/// The host or the custom source has no usable certificate.
pub(crate) fn client_config(roots: Roots) -> Result<ClientConfig, String> {
    let provider = shoal_system::tls::provider();
    let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?;
    let builder = match roots {
        Roots::Empty => builder.with_root_certificates(RootCertStore::empty()),
        Roots::System => builder.with_root_certificates(
            parse(load_system_roots())
                .ok_or("this host has no trusted root certificates: install ca-certificates")?,
        ),
        Roots::Custom { certificates, source } => {
            let verifier = CustomVerifier::new(certificates, provider)
                .ok_or_else(|| format!("{source} holds no certificate in PEM format"))?;
            builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier))
        }
    };
    Ok(builder.with_no_client_auth())
}

#[cfg(not(target_os = "macos"))]
fn load_system_roots() -> Vec<CertificateDer<'static>> {
    rustls_native_certs::load_native_certs().certs
}

/// Reads the bundle that macOS ships. A program that reads the keychain cannot be linked without Apple's SDK.
#[cfg(target_os = "macos")]
fn load_system_roots() -> Vec<CertificateDer<'static>> {
    use rustls::pki_types::pem::PemObject;

    let path = std::env::var_os("SSL_CERT_FILE").unwrap_or_else(|| "/etc/ssl/cert.pem".into());
    CertificateDer::pem_file_iter(path).into_iter().flatten().flatten().collect()
}

fn parse(certificates: Vec<CertificateDer<'static>>) -> Option<RootCertStore> {
    let mut store = RootCertStore::empty();
    store.add_parsable_certificates(certificates);
    if store.is_empty() { None } else { Some(store) }
}

/// Also accepts a server whose own certificate is one of the trusted ones. webpki refuses such a certificate if it is marked
/// as a CA, which `openssl req -x509` and MinIO's generator do by default.
#[derive(Debug)]
struct CustomVerifier {
    certificates: Vec<CertificateDer<'static>>,
    chains: Arc<WebPkiServerVerifier>,
}

impl CustomVerifier {
    fn new(
        certificates: Vec<CertificateDer<'static>>,
        provider: Arc<CryptoProvider>,
    ) -> Option<Self> {
        let roots = Arc::new(parse(certificates.clone())?);
        let chains = WebPkiServerVerifier::builder_with_provider(roots, provider).build().ok()?;
        Some(Self { certificates, chains })
    }
}

impl ServerCertVerifier for CustomVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        if !self.certificates.iter().any(|trusted| trusted.as_ref() == leaf.as_ref()) {
            return self.chains.verify_server_cert(leaf, intermediates, name, ocsp, now);
        }
        verify_server_name(&ParsedCertificate::try_from(leaf)?, name)?;
        let (from, until) = x509::validity(leaf).ok_or(CertificateError::BadEncoding)?;
        if now.as_secs() < from.0 / 1_000 {
            return Err(CertificateError::NotValidYet.into());
        }
        if now.as_secs() > until.0 / 1_000 {
            return Err(CertificateError::Expired.into());
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.chains.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.chains.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chains.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair, date_time_ymd};

    use super::*;

    fn self_signed_authority() -> CertificateDer<'static> {
        let mut params = CertificateParams::new(["s3.example".to_owned()]).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.not_before = date_time_ymd(2020, 1, 1);
        params.not_after = date_time_ymd(2030, 1, 1);
        params.self_signed(&KeyPair::generate().unwrap()).unwrap().der().clone()
    }

    #[test]
    fn a_trusted_certificate_is_accepted_as_the_servers_own_for_its_name_and_period() {
        let trusted = self_signed_authority();
        let provider = shoal_system::tls::provider();
        let verifier = CustomVerifier::new(vec![trusted.clone()], provider).unwrap();
        let accepts = |leaf: &CertificateDer<'_>, name: &str, year: u64| {
            let now = UnixTime::since_unix_epoch(Duration::from_secs((year - 1970) * 31_557_600));
            verifier.verify_server_cert(leaf, &[], &name.try_into().unwrap(), &[], now).is_ok()
        };
        assert!(accepts(&trusted, "s3.example", 2025));
        assert!(!accepts(&trusted, "other.example", 2025));
        assert!(!accepts(&trusted, "s3.example", 2019));
        assert!(!accepts(&trusted, "s3.example", 2031));
        assert!(!accepts(&self_signed_authority(), "s3.example", 2025));
    }
}
