//! Certificates issued by an ACME CA, and the responses to its HTTP-01 challenges.
//!
//! Both come from the core (`node::certificates`) and are the same on every node. Private keys are decrypted only here.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, RwLock};

use node::io::certificates::{Certificates, IssuedCertificate};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer};
use rustls::sign::CertifiedKey;
use tokio::sync::watch;

use crate::vault::{Vault, certificate_key_name};

/// Path prefix of HTTP-01 challenge requests. The token follows it.
const CHALLENGE_PREFIX: &str = "/.well-known/acme-challenge/";

/// The core's ACME certificates and challenge responses, ready to serve.
#[derive(Clone)]
pub struct AcmeCertificates {
    latest: watch::Receiver<Arc<Certificates>>,
    vault: Arc<Vault>,
    usable: Arc<RwLock<KeysByName>>,
}

type KeysByName = BTreeMap<String, (IssuedCertificate, Arc<CertifiedKey>)>;

impl fmt::Debug for AcmeCertificates {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("AcmeCertificates")
    }
}

impl AcmeCertificates {
    pub fn new(latest: watch::Receiver<Arc<Certificates>>, vault: Arc<Vault>) -> Self {
        Self { latest, vault, usable: Arc::default() }
    }

    /// Returns the response body if `path` is a pending ACME challenge.
    pub(super) fn challenge_response(&self, path: &str) -> Option<String> {
        let token = path.strip_prefix(CHALLENGE_PREFIX)?;
        self.latest.borrow().answers.get(token).cloned()
    }

    /// Returns the certificate for a host name.
    pub(super) fn certificate_for(&self, name: &str) -> Option<Arc<CertifiedKey>> {
        let usable = self.usable.read().unwrap_or_else(|poisoned| poisoned.into_inner());
        usable.get(&name.to_ascii_lowercase()).map(|(_, key)| key.clone())
    }

    /// Applies certificate updates from the core until the channel closes.
    pub(super) async fn watch_updates(mut self, provider: Arc<CryptoProvider>) {
        loop {
            let latest = self.latest.borrow_and_update().clone();
            self.apply(&latest, &provider);
            if self.latest.changed().await.is_err() {
                return;
            }
        }
    }

    fn apply(&self, latest: &Certificates, provider: &CryptoProvider) {
        let known = self.usable.read().unwrap_or_else(|poisoned| poisoned.into_inner()).clone();
        let mut usable = KeysByName::new();
        for (name, issued) in &latest.issued {
            let same = known.get(name).filter(|(before, _)| before == issued).cloned();
            let entry = same.map_or_else(
                || self.decrypt(name, issued, provider).map(|key| (issued.clone(), key)),
                Ok,
            );
            match entry {
                Ok(entry) => drop(usable.insert(name.clone(), entry)),
                Err(error) => {
                    tracing::warn!(%name, error, "a certificate issued by the CA cannot be used");
                    // Keep serving the previous certificate.
                    usable.extend(known.get(name).map(|entry| (name.clone(), entry.clone())));
                }
            }
        }
        *self.usable.write().unwrap_or_else(|poisoned| poisoned.into_inner()) = usable;
    }

    fn decrypt(
        &self,
        name: &str,
        issued: &IssuedCertificate,
        provider: &CryptoProvider,
    ) -> Result<Arc<CertifiedKey>, String> {
        let key = self
            .vault
            .decrypt(&certificate_key_name(name), &issued.key)
            .map_err(|error| error.to_string())?;
        let key = PrivatePkcs8KeyDer::from(key.to_vec()).into();
        let chain = CertificateDer::pem_slice_iter(issued.chain.as_bytes())
            .collect::<Result<Vec<_>, _>>()
            .map_err(|error| error.to_string())?;
        let key =
            CertifiedKey::from_der(chain, key, provider).map_err(|error| error.to_string())?;
        Ok(Arc::new(key))
    }
}
