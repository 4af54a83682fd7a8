//! The location of a repository, and its key. The JSON of these types is stored in the cluster state.

use std::fmt;
use std::path::PathBuf;

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use shoal_secrets::secret_key::SecretKey;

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
        }
    }
}
