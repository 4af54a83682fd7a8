//! Parses the settings of the read-only socket, the TLS API and the lock.

use std::path::{Path, PathBuf};

use rustls::pki_types::ServerName;
use shoal_secrets::secret_key::SecretKey;

use super::layers::Sourced;
use super::parse::{self, invalid};
use super::{DEFAULT_API, DEFAULT_API_READ, SettingsError};

pub(super) fn read_socket(
    value: Sourced<String>,
    api: Option<&Path>,
) -> Result<Option<PathBuf>, SettingsError> {
    let has_default_api = api == DEFAULT_API.strip_prefix("unix://").map(Path::new);
    match value {
        Some((text, _)) if text == "none" => Ok(None),
        None if !has_default_api => Ok(None),
        value => parse::unix_socket("api_read", value, DEFAULT_API_READ).map(Some),
    }
}

pub(super) fn offered_socket(
    value: Sourced<String>,
    api: Option<PathBuf>,
    read_only: Option<PathBuf>,
) -> Result<Option<PathBuf>, SettingsError> {
    const VALID: &str = "true, false, or read together with a read-only socket";
    match value {
        None => Ok(None),
        Some((text, from)) if text == "read" => read_only
            .map(Some)
            .ok_or_else(|| invalid("offer_api", text, from, "api_read is not set", VALID)),
        Some((text, from)) => {
            match parse::boolean("offer_api", Some((text.clone(), from.clone())), false) {
                Ok(is_on) => Ok(api.filter(|_| is_on)),
                Err(_) => Err(invalid(
                    "offer_api",
                    text,
                    from,
                    "it is neither a boolean nor 'read'",
                    VALID,
                )),
            }
        }
    }
}

pub(super) fn names(value: Sourced<String>) -> Result<Vec<String>, SettingsError> {
    const VALID: &str = "DNS names or IP addresses, separated by commas, such as 'shoal.example'";
    let Some((text, from)) = value else { return Ok(Vec::new()) };
    let names: Vec<String> = text.split(',').map(|name| name.trim().to_owned()).collect();
    match names.iter().find(|name| ServerName::try_from(name.as_str()).is_err()) {
        Some(name) => Err(invalid("api_name", name, from, "it is not a name or an address", VALID)),
        None => Ok(names),
    }
}

pub(super) fn unlock_key(value: Sourced<String>) -> Result<Option<SecretKey>, SettingsError> {
    const VALID: &str =
        "a file with a key, such as the output of `head -c 32 /dev/urandom | base64`";
    let Some((path, from)) = value else { return Ok(None) };
    let key = SecretKey::read(Path::new(&path));
    key.map(Some).map_err(|reason| invalid("unlock_key_file", path, from, reason, VALID))
}
