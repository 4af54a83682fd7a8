//! The ACME settings, which are validated together.

use std::net::SocketAddr;
use std::path::PathBuf;

use super::layers::Layers;
use super::{MAX_LABEL_BYTES, SettingsError, parse};

/// Short names for Let's Encrypt's directory URLs.
const KNOWN_DIRECTORIES: [(&str, &str); 2] = [
    ("letsencrypt", "https://acme-v02.api.letsencrypt.org/directory"),
    ("letsencrypt-staging", "https://acme-staging-v02.api.letsencrypt.org/directory"),
];

/// The CA from which certificates are ordered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AcmeSettings {
    /// The CA's directory URL.
    pub directory: String,
    /// Contact address for the account.
    pub mail: Option<String>,
    /// PEM file with the roots that sign the CA's own TLS certificate; `None` uses the host's trust store.
    pub ca: Option<PathBuf>,
}

/// Parses the ACME settings; `None` if ACME is disabled. `http` is this node's HTTP listen address.
pub(super) fn parse_acme(
    layers: &Layers,
    http: Option<SocketAddr>,
) -> Result<Option<AcmeSettings>, SettingsError> {
    const VALID: &str =
        "letsencrypt, letsencrypt-staging, or the https:// address of an ACME directory";
    let agreed = parse::boolean("acme_agree", layers.acme_agree(), false)?;
    let Some((text, from)) = layers.acme() else { return Ok(None) };
    let known = KNOWN_DIRECTORIES.iter().find(|(name, _)| *name == text);
    let directory = known.map_or(text.clone(), |(_, directory)| (*directory).to_owned());
    let address = directory.parse::<hyper::Uri>().ok();
    let secure = address.is_some_and(|uri| uri.scheme_str() == Some("https"));
    if !secure || directory.len() > MAX_LABEL_BYTES {
        return Err(parse::invalid(
            "acme",
            text,
            from,
            "it is not a known CA or a valid directory URL",
            VALID,
        ));
    }
    if !agreed {
        let reason =
            format!("{directory} links to terms of service: read them and confirm that you agree");
        return Err(SettingsError::Missing { setting: "acme_agree", reason });
    }
    if http.is_none() {
        let reason = "the CA validates domain names over HTTP on port 80".to_owned();
        return Err(SettingsError::Missing { setting: "http", reason });
    }
    let mail = match layers.acme_mail() {
        Some((mail, from)) if !mail.contains('@') || mail.contains(char::is_whitespace) => {
            let valid = "an address such as 'ops@example.org'";
            return Err(parse::invalid(
                "acme_mail",
                mail,
                from,
                "it is not an email address",
                valid,
            ));
        }
        mail => mail.map(|(mail, _)| mail),
    };
    let ca = layers.acme_ca().map(|ca| parse::dir("acme_ca", Some(ca))).transpose()?;
    Ok(Some(AcmeSettings { directory, mail, ca }))
}
