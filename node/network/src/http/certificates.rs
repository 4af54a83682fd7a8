//! HTTPS certificates from a directory of PEM files, loaded at startup and reloaded when a file changes.
//!
//! `NAME.crt` holds a certificate chain and `NAME.key` its private key. A certificate is selected by the names that it
//! contains. If none matches, a certificate issued by the CA is used (issued.rs). Failing that, or without SNI, the
//! client gets the first certificate by file name. To renew a certificate, replace its files; if the new files are
//! invalid, the error is reported and the old certificates stay in use.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, RwLock};
use std::time::{Duration, SystemTime};

use membership::time::Wall;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::{ClientHello, ParsedCertificate, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use shoal_metrics::{Requests, SuppliedCertificates};
use shoal_model::io::certificates::is_near_expiry;
use shoal_model::rfc3339::from_wall;
use shoal_secrets::x509;
use shoal_system::clock::wall_now;
use shoal_system::lock::locked;
use zeroize::Zeroizing;

use super::issued::AcmeCertificates;

/// Interval for polling the directory.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Why certificates cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum CertificateError {
    #[error("cannot read the certificate directory {path} ({reason})")]
    Directory { path: PathBuf, reason: String },
    #[error("there is no certificate in {path}: put NAME.crt and NAME.key there, both PEM")]
    None { path: PathBuf },
    #[error("the certificate {path} cannot be used ({reason})")]
    Bad { path: PathBuf, reason: String },
    #[error("TLS cannot be set up ({0})")]
    Tls(#[from] rustls::Error),
}

type FileStamps = BTreeMap<PathBuf, (SystemTime, u64)>;

/// The certificates from the optional directory and from the CA.
pub(super) struct CertificateStore {
    dir: Option<PathBuf>,
    acme: AcmeCertificates,
    loaded: Arc<RwLock<LoadedCertificates>>,
    config: Arc<rustls::ServerConfig>,
}

#[derive(Default)]
struct LoadedCertificates {
    keys: Vec<Arc<CertifiedKey>>,
    stamps: FileStamps,
}

struct SniResolver(Arc<RwLock<LoadedCertificates>>, AcmeCertificates);

impl fmt::Debug for SniResolver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SniResolver")
    }
}

impl ResolvesServerCert for SniResolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let loaded = self.0.read().unwrap_or_else(|poisoned| poisoned.into_inner());
        let name = hello.server_name().and_then(|name| ServerName::try_from(name).ok());
        let fits = |key: &&Arc<CertifiedKey>| {
            let leaf = key.cert.first().and_then(|leaf| ParsedCertificate::try_from(leaf).ok());
            leaf.zip(name.as_ref())
                .is_some_and(|(leaf, name)| rustls::client::verify_server_name(&leaf, name).is_ok())
        };
        let from_file = loaded.keys.iter().find(fits).cloned();
        let issued = || self.1.certificate_for(hello.server_name()?);
        from_file.or_else(issued).or_else(|| loaded.keys.first().cloned())
    }
}

impl CertificateStore {
    pub(super) fn load(
        dir: Option<&Path>,
        acme: AcmeCertificates,
    ) -> Result<Self, CertificateError> {
        let provider = shoal_system::tls::provider();
        let loaded = match dir {
            None => LoadedCertificates::default(),
            Some(dir) => {
                let stamps = stamps(dir)?;
                LoadedCertificates { keys: read(dir, &stamps, &provider)?, stamps }
            }
        };
        let loaded = Arc::new(RwLock::new(loaded));
        let mut config = rustls::ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(SniResolver(loaded.clone(), acme.clone())));
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        Ok(Self { dir: dir.map(Path::to_owned), acme, loaded, config: Arc::new(config) })
    }

    pub(super) fn config(&self) -> Arc<rustls::ServerConfig> {
        self.config.clone()
    }

    /// Reloads the directory if any file in it has changed.
    fn reload(&self) -> Result<(), CertificateError> {
        let Some(dir) = &self.dir else { return Ok(()) };
        let stamps = stamps(dir)?;
        if self.loaded.read().unwrap_or_else(|poisoned| poisoned.into_inner()).stamps != stamps {
            let keys = read(dir, &stamps, self.config.crypto_provider())?;
            tracing::info!(count = keys.len(), "reloaded the HTTPS certificates");
            *self.loaded.write().unwrap_or_else(|poisoned| poisoned.into_inner()) =
                LoadedCertificates { keys, stamps };
        }
        Ok(())
    }

    /// Reloads the directory, and reports the problems of the certificates that an operator must renew. Returns their expiry.
    fn refresh(&self) -> SuppliedCertificates {
        let failure = self
            .reload()
            .err()
            .map(|error| format!("{error}: the previous certificates stay in use"));
        let mut problems = Vec::from_iter(failure);
        let loaded = self.loaded.read().unwrap_or_else(|poisoned| poisoned.into_inner());
        let mut supplied = SuppliedCertificates::default();
        for (path, key) in certificate_files(&loaded.stamps).zip(&loaded.keys) {
            let path = path.display().to_string();
            problems.extend(expiry_warning(&path, key));
            supplied.files.extend(validity(key).map(|(_, until)| (path, until)));
        }
        for (host, key) in self.acme.provided() {
            problems.extend(expiry_warning(&format!("for {host}"), &key));
            supplied.secrets.extend(validity(&key).map(|(_, until)| (host, until)));
        }
        self.acme.problems.set("certificate renewal", problems);
        supplied
    }
}

fn validity(key: &CertifiedKey) -> Option<(Wall, Wall)> {
    x509::validity(key.cert.first()?)
}

fn expiry_warning(name: &str, key: &CertifiedKey) -> Option<String> {
    let (from, until) = validity(key)?;
    is_near_expiry(from, until, wall_now()).then(|| {
        format!("the certificate {name} is not valid after {}: renew it", from_wall(until))
    })
}

fn certificate_files(stamps: &FileStamps) -> impl Iterator<Item = &PathBuf> {
    stamps.keys().filter(|path| path.extension().is_some_and(|kind| kind == "crt"))
}

/// Polls the directory for changes, and keeps the metrics of the certificates current. Never returns.
pub(super) async fn watch_directory(certificates: Arc<CertificateStore>, metrics: Arc<Requests>) {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let store = certificates.clone();
        if let Ok(supplied) = tokio::task::spawn_blocking(move || store.refresh()).await {
            *locked(&metrics.certificates) = supplied;
        }
    }
}

/// Lists the certificate and key files with their modification time and size.
fn stamps(dir: &Path) -> Result<FileStamps, CertificateError> {
    let failed = |error: std::io::Error| CertificateError::Directory {
        path: dir.to_owned(),
        reason: error.to_string(),
    };
    let mut found = FileStamps::new();
    for entry in std::fs::read_dir(dir).map_err(failed)? {
        let path = entry.map_err(failed)?.path();
        if path.extension().is_some_and(|kind| kind == "crt" || kind == "key") {
            // Follow symlinks, since renewal often just retargets them. The next poll handles a file that has vanished.
            let Ok(metadata) = std::fs::metadata(&path) else { continue };
            let modified = metadata.modified().unwrap_or(SystemTime::UNIX_EPOCH);
            found.insert(path, (modified, metadata.len()));
        }
    }
    Ok(found)
}

fn read(
    dir: &Path,
    stamps: &FileStamps,
    provider: &CryptoProvider,
) -> Result<Vec<Arc<CertifiedKey>>, CertificateError> {
    let keys = certificate_files(stamps)
        .map(|path| read_one(path, provider))
        .collect::<Result<Vec<_>, _>>()?;
    if keys.is_empty() {
        return Err(CertificateError::None { path: dir.to_owned() });
    }
    Ok(keys)
}

fn read_one(path: &Path, provider: &CryptoProvider) -> Result<Arc<CertifiedKey>, CertificateError> {
    let bad = |reason: String| CertificateError::Bad { path: path.to_owned(), reason };
    let text = shoal_files::read_pem(path).map_err(|error| bad(error.to_string()))?;
    let chain = CertificateDer::pem_slice_iter(&text)
        .collect::<Result<Vec<_>, _>>()
        .map_err(|error| bad(error.to_string()))?;
    if chain.is_empty() {
        return Err(bad("the file contains no certificate".to_owned()));
    }
    let key_path = path.with_extension("key");
    let bad_key = |error: String| bad(format!("its key {}: {error}", key_path.display()));
    let text = shoal_files::read_pem(&key_path).map_err(|error| bad_key(error.to_string()))?;
    let key = PrivateKeyDer::from_pem_slice(&Zeroizing::new(text))
        .map_err(|error| bad_key(error.to_string()))?;
    let key = CertifiedKey::from_der(chain, key, provider)
        .map_err(|error| bad(format!("with its key {}: {error}", key_path.display())))?;
    Ok(Arc::new(key))
}
