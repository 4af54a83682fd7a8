//! The location of a repository, and its key. The JSON of these types is stored in the cluster state.

use std::fmt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use shoal_secrets::secret_key::SecretKey;

use crate::{RestLocation, ResticBackend, ResticLocation};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Target {
    pub location: Location,
    #[serde(serialize_with = "serialize_key", deserialize_with = "deserialize_key")]
    pub key: SecretKey,
}

fn serialize_key<S: Serializer>(key: &SecretKey, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(key.reveal())
}

fn deserialize_key<'de, D: Deserializer<'de>>(deserializer: D) -> Result<SecretKey, D::Error> {
    SecretKey::parse(&String::deserialize(deserializer)?).map_err(serde::de::Error::custom)
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Location {
    /// The absolute path of an existing directory.
    Directory(PathBuf),
    S3(S3Location),
    Restic(ResticLocation),
}

impl Location {
    /// Returns the path of a repository in a directory, whatever its format.
    pub fn directory(&self) -> Option<&Path> {
        match self {
            Self::Directory(path)
            | Self::Restic(ResticLocation { backend: ResticBackend::Directory(path), .. }) => {
                Some(path)
            }
            _ => None,
        }
    }

    /// Returns the bucket of a repository on an S3 server, whatever its format.
    pub fn bucket(&self) -> Option<&S3Location> {
        match self {
            Self::S3(s3) | Self::Restic(ResticLocation { backend: ResticBackend::S3(s3), .. }) => {
                Some(s3)
            }
            _ => None,
        }
    }

    pub fn is_restic(&self) -> bool {
        matches!(self, Self::Restic(_))
    }

    pub fn is_append_only(&self) -> bool {
        matches!(self, Self::Restic(restic) if restic.append_only)
    }
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct S3Location {
    /// `https://HOST[:PORT]` or `http://HOST[:PORT]`. Requests name the bucket in their path.
    pub endpoint: String,
    pub region: String,
    pub bucket: String,
    /// May be empty, and has no slash at either end.
    pub prefix: String,
    pub access_key: String,
    pub secret_key: String,
    /// Certificates in PEM format that are trusted instead of the host's.
    pub ca: Option<String>,
}

/// A change of how a bucket or a REST server is reached. The keys are the latter's user and password. Whatever is `None` stays as it is.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct S3Update {
    pub endpoint: Option<String>,
    pub region: Option<String>,
    pub access_key: Option<String>,
    pub secret_key: Option<String>,
    /// An empty text returns to the host's certificates.
    pub ca: Option<String>,
}

impl S3Update {
    /// Returns `None` if the location has no such settings.
    pub fn apply_to(self, old: Location) -> Option<Location> {
        let ResticLocation { backend, append_only } = match old {
            Location::Directory(_) => return None,
            Location::S3(s3) => return Some(Location::S3(self.apply_to_bucket(s3))),
            Location::Restic(restic) => restic,
        };
        let backend = match backend {
            ResticBackend::S3(s3) => ResticBackend::S3(self.apply_to_bucket(s3)),
            ResticBackend::Rest(old) if self.endpoint.is_none() && self.region.is_none() => {
                ResticBackend::Rest(RestLocation {
                    url: old.url,
                    login: self.access_key.zip(self.secret_key).or(old.login),
                    ca: self.ca.or(old.ca).filter(|pem| !pem.is_empty()),
                })
            }
            _ => return None,
        };
        Some(Location::Restic(ResticLocation { backend, append_only }))
    }

    fn apply_to_bucket(self, old: S3Location) -> S3Location {
        S3Location {
            endpoint: self.endpoint.unwrap_or(old.endpoint),
            region: self.region.unwrap_or(old.region),
            access_key: self.access_key.unwrap_or(old.access_key),
            secret_key: self.secret_key.unwrap_or(old.secret_key),
            ca: self.ca.or(old.ca).filter(|pem| !pem.is_empty()),
            ..old
        }
    }
}

impl fmt::Debug for S3Update {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("S3Update").field("endpoint", &self.endpoint).finish_non_exhaustive()
    }
}

impl fmt::Debug for S3Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}/{}", self.endpoint, self.bucket, self.prefix)
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Directory(path) => write!(f, "{}", path.display()),
            Self::S3(s3) if s3.prefix.is_empty() => write!(f, "s3://{}", s3.bucket),
            Self::S3(s3) => write!(f, "s3://{}/{}", s3.bucket, s3.prefix),
            Self::Restic(restic) => write!(f, "restic:{}", restic.backend),
        }
    }
}
