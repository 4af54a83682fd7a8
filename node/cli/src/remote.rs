//! The credentials for a node's TLS API, in the same files as the docker CLI: a context, or a directory of PEM files.

use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use serde_json::{Value, json};
use shoal_secrets::credentials::{self, KeyWithCertificate, to_pem};
use zeroize::Zeroizing;

use crate::client::{Client, Remote};
use crate::exit::Failure;

/// Docker's port for TLS.
const DEFAULT_PORT: u16 = 2376;
const MAX_FILE_BYTES: u64 = 1024 * 1024;
/// Marks the contexts that shoal has created.
pub(crate) const DESCRIPTION: &str = "shoal";

/// The content of `ca.pem`, and optionally of `cert.pem` and `key.pem`.
#[derive(Clone)]
pub(crate) struct TlsFiles {
    pub(crate) ca: String,
    pub(crate) client: Option<(String, Zeroizing<String>)>,
}

impl TlsFiles {
    pub(crate) fn new(ca: String, client: &KeyWithCertificate) -> Self {
        let key = to_pem("PRIVATE KEY", &client.key).into();
        Self { ca, client: Some((to_pem("CERTIFICATE", &client.certificate), key)) }
    }

    pub(crate) fn read(dir: &Path) -> Result<Self, Failure> {
        let read =
            |path: &Path| read_file(path).map(|text| shoal_files::unindent(&Zeroizing::new(text)));
        let has_client = dir.join("cert.pem").exists() || dir.join("key.pem").exists();
        let client =
            || Ok::<_, Failure>((read(&dir.join("cert.pem"))?, read(&dir.join("key.pem"))?.into()));
        Ok(Self { ca: read(&dir.join("ca.pem"))?, client: has_client.then(client).transpose()? })
    }

    fn by_name(&self) -> Vec<(&'static str, &str)> {
        let client = self
            .client
            .iter()
            .flat_map(|(cert, key)| [("cert.pem", &**cert), ("key.pem", &***key)]);
        client.chain([("ca.pem", &*self.ca)]).collect()
    }
}

pub(crate) fn read_file(path: &Path) -> Result<String, Failure> {
    shoal_files::read_text(path, MAX_FILE_BYTES)
        .map_err(|error| Failure::usage(format!("cannot read {}: {error}", path.display())))
}

/// Returns a client for the TLS API at `address`, which is `[tcp://]HOST[:PORT]`.
pub(crate) fn connect_tls(
    address: &str,
    files: &TlsFiles,
    token: Option<String>,
) -> Result<Client, Failure> {
    configure_tls(address, files, token).map(Client::over_tls)
}

pub(crate) fn configure_tls(
    address: &str,
    files: &TlsFiles,
    token: Option<String>,
) -> Result<Remote, Failure> {
    let (address, name) = parse_address(address)?;
    let config = client_config(files).map_err(|error| {
        Failure::usage(format!("cannot use the TLS files for {address}: {error}"))
    })?;
    let token = token.map(|token| clean_token(&Zeroizing::new(token))).transpose()?;
    Ok(Remote::new(address, name, config, token))
}

/// A token that was read from a file may have a byte order mark and a carriage return.
fn clean_token(text: &str) -> Result<Zeroizing<String>, Failure> {
    let token = text.trim_start_matches('\u{feff}').trim();
    if !token.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err(Failure::usage("the API token contains white space or non-ASCII characters"));
    }
    Ok(token.to_owned().into())
}

/// Returns `HOST:PORT` and the host.
pub(crate) fn parse_address(text: &str) -> Result<(String, ServerName<'static>), Failure> {
    let plain = text.strip_prefix("tcp://").unwrap_or(text).trim_end_matches('/');
    let has_port = plain.rsplit_once(':').is_some() && !plain.ends_with(']');
    let address = if has_port { plain.to_owned() } else { format!("{plain}:{DEFAULT_PORT}") };
    let host = address
        .rsplit_once(':')
        .filter(|(_, port)| port.parse::<u16>().is_ok())
        .map(|parts| parts.0);
    let name =
        host.and_then(|host| ServerName::try_from(host.trim_matches(['[', ']']).to_owned()).ok());
    let invalid = || {
        Failure::usage(format!(
            "'{text}' is not an address like host-a, 10.0.0.1:2376 or [2001:db8::1]"
        ))
    };
    Ok((address, name.ok_or_else(invalid)?))
}

fn client_config(files: &TlsFiles) -> Result<ClientConfig, Box<dyn std::error::Error>> {
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(files.ca.as_bytes()) {
        roots.add(certificate?)?;
    }
    if roots.is_empty() {
        return Err("ca.pem has no certificate".into());
    }
    let provider = shoal_system::tls::provider();
    let builder = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])?;
    let builder = builder.with_root_certificates(roots);
    let Some((certificate, key)) = &files.client else { return Ok(builder.with_no_client_auth()) };
    let certificate = CertificateDer::from_pem_slice(certificate.as_bytes())
        .map_err(|error| format!("cert.pem: {error}"))?;
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes())
        .map_err(|error| format!("key.pem: {error}"))?;
    Ok(builder.with_client_auth_cert(vec![certificate], key)?)
}

/// A context of the docker CLI for the TLS API.
pub(crate) struct Context {
    pub(crate) name: String,
    /// `HOST:PORT`.
    pub(crate) address: String,
    pub(crate) files: TlsFiles,
}

impl Context {
    /// The path of a context's metadata, and the directory of its TLS files.
    pub(crate) fn paths(name: &str) -> Result<(PathBuf, PathBuf), Failure> {
        let is_inner = |c: char| c.is_ascii_alphanumeric() || "_.+-".contains(c);
        let is_valid =
            name.starts_with(|c: char| c.is_ascii_alphanumeric()) && name.chars().all(is_inner);
        if !is_valid || name.len() < 2 || name == "default" {
            return Err(Failure::usage(format!("'{name}' cannot be the name of a context")));
        }
        let (root, id) = (Self::root()?, credentials::hash(name.as_bytes()).0);
        Ok((
            root.join("meta").join(&id).join("meta.json"),
            root.join("tls").join(id).join("docker"),
        ))
    }

    /// The directory of all contexts.
    pub(crate) fn root() -> Result<PathBuf, Failure> {
        let variable =
            |name| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
        let root = variable("DOCKER_CONFIG").or_else(|| Some(variable("HOME")?.join(".docker")));
        Ok(root
            .ok_or_else(|| Failure::usage("neither DOCKER_CONFIG nor HOME is set"))?
            .join("contexts"))
    }

    /// Returns the endpoint of a context of any kind.
    pub(crate) fn read_url(name: &str) -> Result<String, Failure> {
        let (metadata, _) = Self::paths(name)?;
        if !metadata.exists() {
            return Err(Failure::usage(format!(
                "context {name} not found: create it with `shoal login`"
            )));
        }
        let json: Value = serde_json::from_str(&read_file(&metadata)?).map_err(|error| {
            Failure::usage(format!("cannot read {}: {error}", metadata.display()))
        })?;
        Ok(json["Endpoints"]["docker"]["Host"].as_str().unwrap_or_default().to_owned())
    }

    pub(crate) fn load(name: &str) -> Result<Self, Failure> {
        let url = Self::read_url(name)?;
        let address = url
            .strip_prefix("tcp://")
            .ok_or_else(|| Failure::usage(format!("context {name} has no tcp:// address")))?;
        Ok(Self {
            name: name.to_owned(),
            address: address.to_owned(),
            files: TlsFiles::read(&Self::paths(name)?.1)?,
        })
    }

    fn metadata(&self) -> String {
        format_metadata(&self.name, &format!("tcp://{}", self.address))
    }

    pub(crate) fn save(&self) -> Result<(), Failure> {
        let ((metadata, tls), text) = (Self::paths(&self.name)?, self.metadata());
        let files = self.files.by_name().into_iter().map(|(name, text)| (tls.join(name), text));
        files.chain([(metadata, &*text)]).try_for_each(|(path, text)| write_file(&path, text))
    }

    /// The archive that `docker context import` reads.
    pub(crate) fn archive(&self) -> io::Result<Zeroizing<Vec<u8>>> {
        let (mut archive, metadata) = (tar::Builder::new(Vec::new()), self.metadata());
        let files = self
            .files
            .by_name()
            .into_iter()
            .map(|(name, text)| (format!("tls/docker/{name}"), text));
        for (path, text) in [("meta.json".to_owned(), &*metadata)].into_iter().chain(files) {
            let mut header = tar::Header::new_ustar();
            header.set_size(text.len() as u64);
            header.set_mode(0o600);
            archive.append_data(&mut header, path, text.as_bytes())?;
        }
        archive.into_inner().map(Zeroizing::new)
    }
}

pub(crate) fn format_metadata(name: &str, url: &str) -> String {
    let endpoint = json!({ "Host": url, "SkipTLSVerify": false });
    json!({ "Name": name, "Metadata": { "Description": DESCRIPTION }, "Endpoints": { "docker": endpoint } })
        .to_string()
}

pub(crate) fn write_file(path: &Path, text: &str) -> Result<(), Failure> {
    create_parent(path)
        .and_then(|()| shoal_files::write_atomic(path, text.as_bytes()))
        .map_err(|error| Failure::failed(format!("cannot write {}: {error}", path.display())))
}

pub(crate) fn create_parent(path: &Path) -> io::Result<()> {
    std::fs::DirBuilder::new().recursive(true).mode(0o700).create(path.parent().unwrap_or(path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn indented_pem_files_are_accepted() -> Result<(), Box<dyn std::error::Error>> {
        let (dir, client) = (tempfile::tempdir()?, KeyWithCertificate::for_client()?);
        for (name, text) in
            TlsFiles::new(to_pem("CERTIFICATE", &client.certificate), &client).by_name()
        {
            std::fs::write(dir.path().join(name), format!("    {}", text.replace('\n', "\r\n\t")))?;
        }
        client_config(&TlsFiles::read(dir.path()).map_err(|failure| failure.to_string())?).map(drop)
    }

    #[test]
    fn a_token_from_a_windows_file_is_accepted() {
        let clean = |text| clean_token(text).ok().map(|token| token.to_string());
        assert_eq!(clean("\u{feff}SHOAL-a\r\n").as_deref(), Some("SHOAL-a"));
        assert_eq!(clean("SHOAL-a\nb"), None);
    }
}
