//! The TLS configuration for requests to servers outside the cluster.

use std::sync::Arc;

use rustls::pki_types::CertificateDer;
use rustls::{ClientConfig, RootCertStore};

/// The certificate authorities that a client trusts.
#[derive(Debug)]
pub enum Roots {
    /// For a client that only uses plain HTTP.
    Empty,
    /// The host's root certificates, which are read from disk for each configuration.
    System,
    /// Only these. `source` names their file in an error message.
    Custom { certificates: Vec<CertificateDer<'static>>, source: String },
}

/// # Errors
/// The host or the custom source has no usable certificate.
pub fn client_config(roots: Roots) -> Result<ClientConfig, String> {
    let store = match roots {
        Roots::Empty => RootCertStore::empty(),
        Roots::System => parse(rustls_native_certs::load_native_certs().certs)
            .ok_or("this host has no trusted root certificates: install ca-certificates")?,
        Roots::Custom { certificates, source } => parse(certificates)
            .ok_or_else(|| format!("{source} holds no certificate in PEM format"))?,
    };
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let builder = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?;
    Ok(builder.with_root_certificates(store).with_no_client_auth())
}

fn parse(certificates: Vec<CertificateDer<'static>>) -> Option<RootCertStore> {
    let mut store = RootCertStore::empty();
    store.add_parsable_certificates(certificates);
    if store.is_empty() { None } else { Some(store) }
}
