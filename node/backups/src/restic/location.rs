//! The location of a restic repository, and how restic is told about it. The JSON of these types is stored.

use std::fmt;
use std::path::PathBuf;

use hyper::Uri;
use serde::{Deserialize, Serialize};
use shoal_model::percent::url_encode;

use crate::s3::validate;
use crate::{Location, S3Location};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResticLocation {
    pub backend: ResticBackend,
    /// The storage refuses deletions, so the retention deletes nothing.
    #[serde(default)]
    pub append_only: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ResticBackend {
    Directory(PathBuf),
    S3(S3Location),
    Rest(RestLocation),
    /// `[USER@]HOST:PATH` or `//[USER@]HOST[:PORT]/PATH`. ssh logs in with the configuration and keys of its user.
    Sftp(String),
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestLocation {
    /// Without credentials.
    pub url: String,
    /// The user and the password.
    pub login: Option<(String, String)>,
    /// Certificates in PEM format that are trusted instead of the host's.
    pub ca: Option<String>,
}

impl fmt::Debug for RestLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.url)
    }
}

impl fmt::Display for ResticBackend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Directory(path) => write!(f, "{}", path.display()),
            Self::S3(s3) => write!(f, "{}", Location::S3(s3.clone())),
            Self::Rest(rest) => write!(f, "rest:{}", rest.url),
            Self::Sftp(address) => write!(f, "sftp:{address}"),
        }
    }
}

impl RestLocation {
    /// Before version 0.16.1, restic accepts the credentials only as part of the URL.
    fn url_with_login(&self) -> Result<String, String> {
        let is_valid = self.url.parse::<Uri>().is_ok() && !self.url.contains(['@', '?', '#']);
        let (scheme, rest) = match self.url.split_once("://") {
            Some(("http", _)) if self.ca.is_some() => return Err("a CA needs https".into()),
            Some((scheme @ ("http" | "https"), rest)) if is_valid => (scheme, rest),
            _ => return Err("a REST server is https://HOST[:PORT]/PATH, and its login belongs in --credentials-file".into()),
        };
        let login = self
            .login
            .as_ref()
            .map(|(user, password)| format!("{}:{}@", url_encode(user), url_encode(password)));
        Ok(format!("{scheme}://{}{rest}", login.unwrap_or_default()))
    }
}

fn check_sftp_address(address: &str) -> Result<(), String> {
    let parts = match address.strip_prefix("//") {
        Some(url) => url.split_once('/'),
        None => address.split_once(':'),
    };
    let is_valid = parts.is_some_and(|(login, path)| {
        let (user, host) = login.rsplit_once('@').unwrap_or(("", login));
        // ssh would take a leading hyphen for an option.
        let is_option = user.starts_with('-') || host.starts_with('-') || host.contains('%');
        !is_option
            && !user.contains(':')
            && !host.is_empty()
            && !path.is_empty()
            && !path.contains('@')
    });
    if is_valid {
        Ok(())
    } else {
        Err("an SFTP location is USER@HOST:/PATH, without a password".into())
    }
}

impl ResticBackend {
    /// Returns the environment variables that name the repository and hold its credentials.
    pub(super) fn variables(&self) -> Result<Vec<(&'static str, String)>, String> {
        let mut variables = Vec::new();
        let repository = match self {
            Self::Directory(path) if path.is_absolute() => format!("local:{}", path.display()),
            Self::Directory(_) => return Err(format!("{self} is not an absolute path")),
            Self::S3(s3) => {
                // Without credentials, restic would ask a cloud's metadata service for some.
                validate(s3)?;
                variables.extend([
                    ("AWS_ACCESS_KEY_ID", s3.access_key.clone()),
                    ("AWS_SECRET_ACCESS_KEY", s3.secret_key.clone()),
                    ("AWS_DEFAULT_REGION", s3.region.clone()),
                ]);
                format!("s3:{}/{}/{}", s3.endpoint.trim_end_matches('/'), s3.bucket, s3.prefix)
            }
            Self::Rest(rest) => format!("rest:{}", rest.url_with_login()?),
            Self::Sftp(address) => check_sftp_address(address).map(|()| self.to_string())?,
        };
        variables.push(("RESTIC_REPOSITORY", repository));
        Ok(variables)
    }

    pub(super) fn ca(&self) -> Option<&str> {
        match self {
            Self::S3(S3Location { ca, .. }) | Self::Rest(RestLocation { ca, .. }) => ca.as_deref(),
            _ => None,
        }
    }

    /// Returns the forms in which a message of restic could quote the credentials.
    pub(super) fn secrets(&self) -> Vec<String> {
        match self {
            Self::S3(S3Location { secret_key: secret, .. })
            | Self::Rest(RestLocation { login: Some((_, secret)), .. }) => {
                vec![secret.clone(), url_encode(secret)]
            }
            _ => Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rest(url: &str) -> ResticBackend {
        let login = Some(("ann".to_owned(), "p@ss/word".to_owned()));
        ResticBackend::Rest(RestLocation { url: url.into(), login, ca: None })
    }

    #[test]
    fn a_login_is_only_in_the_environment() {
        let backend = rest("https://nas:8000/shop");
        let url = "rest:https://ann:p%40ss%2Fword@nas:8000/shop".to_owned();
        assert_eq!(backend.variables().unwrap(), [("RESTIC_REPOSITORY", url)]);
        assert!(!format!("{backend} {backend:?}").contains("word"));
        assert!(rest("https://ann:secret@nas/shop").variables().is_err());
    }

    #[test]
    fn an_sftp_address_has_neither_options_nor_a_password() {
        for address in ["ann@nas:/srv/shop", "nas:shop", "//ann@nas:2222//srv/shop"] {
            assert_eq!(check_sftp_address(address), Ok(()));
        }
        for address in ["nas", "-oX=y:/a", "a@-oX:/a", "//ann:pw@nas/a", "ann:pw@nas:/a"] {
            assert!(check_sftp_address(address).is_err(), "{address}");
        }
    }

    #[test]
    fn the_stored_location_stays_readable() {
        let json = r#"{"restic":{"backend":{"rest":{"url":"https://nas","login":["a","b"],"ca":null}},"append_only":true}}"#;
        let location: Location = serde_json::from_str(json).unwrap();
        assert_eq!(serde_json::to_string(&location).unwrap(), json);
    }
}
