//! Certificates issued by an ACME CA or stored in documents, and the responses to HTTP-01 challenges.
//!
//! All come from the core (`shoal_core::certificates`) and are the same on every node. Private keys are decrypted only here.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, RwLock};

use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use rustls::sign::CertifiedKey;
use shoal_model::io::certificates::{Certificates, IssuedCertificate};
use shoal_model::spec::document::Content;
use shoal_model::spec::routes::domains::wildcard_of;
use shoal_secrets::vault::{Vault, certificate_key_name};
use shoal_system::problems::Problems;
use tokio::sync::watch;

/// Path prefix of HTTP-01 challenge requests. The token follows it.
pub(super) const CHALLENGE_PREFIX: &str = "/.well-known/acme-challenge/";

/// The core's ACME certificates and challenge responses, ready to serve.
#[derive(Clone)]
pub struct AcmeCertificates {
    latest: watch::Receiver<Arc<Certificates>>,
    pub(super) vault: Arc<Vault>,
    pub(super) problems: Problems,
    usable: Arc<RwLock<KeysByName>>,
    /// The certificates that routes name. They take precedence.
    provided: Arc<RwLock<BTreeMap<String, Arc<CertifiedKey>>>>,
}

type KeysByName = BTreeMap<String, (IssuedCertificate, Arc<CertifiedKey>)>;

impl fmt::Debug for AcmeCertificates {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("AcmeCertificates")
    }
}

impl AcmeCertificates {
    pub fn new(
        latest: watch::Receiver<Arc<Certificates>>,
        vault: Arc<Vault>,
        problems: Problems,
    ) -> Self {
        Self { latest, vault, problems, usable: Arc::default(), provided: Arc::default() }
    }

    /// Returns the response body if `path` is a pending ACME challenge.
    pub(super) fn challenge_response(&self, path: &str) -> Option<String> {
        let token = path.strip_prefix(CHALLENGE_PREFIX)?;
        self.latest.borrow().answers.get(token).cloned()
    }

    /// Returns the certificate for a host name. An exact match takes precedence over a wildcard.
    pub(super) fn certificate_for(&self, name: &str) -> Option<Arc<CertifiedKey>> {
        let name = name.to_ascii_lowercase();
        let is_excluded = self.latest.borrow().excluded_from_wildcards.contains(&name);
        let usable = self.usable.read().unwrap_or_else(|poisoned| poisoned.into_inner());
        let provided = self.provided.read().unwrap_or_else(|poisoned| poisoned.into_inner());
        let find =
            |name: &str| provided.get(name).or(usable.get(name).map(|(_, key)| key)).cloned();
        if is_excluded {
            return find(&name);
        }
        find(&name).or_else(|| find(&wildcard_of(&name)?))
    }

    /// Makes the core's latest certificates available to handshakes.
    pub(super) fn load(&mut self, provider: &CryptoProvider) {
        let latest = self.latest.borrow_and_update().clone();
        self.apply(&latest, provider);
        self.apply_provided(&latest, provider);
    }

    /// Applies certificate updates from the core until the channel closes.
    pub(super) async fn watch_updates(mut self, provider: Arc<CryptoProvider>) {
        while self.latest.changed().await.is_ok() {
            self.load(&provider);
        }
    }

    fn apply(&self, latest: &Certificates, provider: &CryptoProvider) {
        let known = self.usable.read().unwrap_or_else(|poisoned| poisoned.into_inner()).clone();
        let mut usable = KeysByName::new();
        let mut problems = Vec::new();
        for (name, issued) in &latest.issued {
            let same = known.get(name).filter(|(before, _)| before == issued).cloned();
            let entry = same.map_or_else(
                || self.decrypt(name, issued, provider).map(|key| (issued.clone(), key)),
                Ok,
            );
            match entry {
                Ok(entry) => drop(usable.insert(name.clone(), entry)),
                Err(error) => {
                    problems.push(format!(
                        "the certificate that the CA issued for {name} cannot be used: {error}"
                    ));
                    // Keep serving the previous certificate.
                    usable.extend(known.get(name).map(|entry| (name.clone(), entry.clone())));
                }
            }
        }
        self.problems.set("issued certificates", problems);
        *self.usable.write().unwrap_or_else(|poisoned| poisoned.into_inner()) = usable;
    }

    fn apply_provided(&self, latest: &Certificates, provider: &CryptoProvider) {
        let known = self.provided();
        let mut problems = Vec::new();
        let usable = latest.provided.iter().filter_map(|(host, (document, content))| {
            let key = self.vault.open(document, content).and_then(|pem| read_pair(&pem, provider));
            let key = key.inspect_err(|error| {
                problems.push(format!(
                    "the certificate in {document} cannot be used for {host}: {error}"
                ));
            });
            // Keep serving the previous certificate.
            Some((host.clone(), key.ok().or_else(|| known.get(host).cloned())?))
        });
        *self.provided.write().unwrap_or_else(|poisoned| poisoned.into_inner()) = usable.collect();
        self.problems.set("provided certificates", problems);
    }

    /// The certificates that routes name, by host name.
    pub(super) fn provided(&self) -> BTreeMap<String, Arc<CertifiedKey>> {
        self.provided.read().unwrap_or_else(|poisoned| poisoned.into_inner()).clone()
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

fn read_pair(content: &Content, provider: &CryptoProvider) -> Result<Arc<CertifiedKey>, String> {
    let pem = |key: &str| content.keys.get(key).ok_or_else(|| format!("it has no key {key}"));
    let chain = CertificateDer::pem_slice_iter(pem("tls.crt")?).collect::<Result<Vec<_>, _>>();
    let key =
        PrivateKeyDer::from_pem_slice(pem("tls.key")?).map_err(|_| "tls.key has no private key")?;
    let chain = chain.map_err(|error| format!("tls.crt: {error}"))?;
    CertifiedKey::from_der(chain, key, provider).map(Arc::new).map_err(|error| error.to_string())
}
