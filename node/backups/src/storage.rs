//! The four operations on objects that all kinds of target offer. Names are relative to the repository.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::FutureExt;
use shoal_system::task::spawn_blocking;
use tokio::time::timeout;

use crate::manifest::ObjectSizes;
use crate::relay::{Read, ReadRequest, Relay};
use crate::restic::Restic;
use crate::s3::Bucket;
use crate::{Error, Location, Target, directory};

/// A call to an unreachable network share may never return.
const FILE_TIMEOUT: Duration = Duration::from_secs(300);
const READ_ONLY: &str = "a relay only reads";

#[derive(Debug)]
pub(crate) struct Storage {
    pub(crate) location: String,
    backend: Backend,
}

#[derive(Debug)]
enum Backend {
    Directory(PathBuf),
    S3(Box<Bucket>),
    Relayed(Box<dyn Relay>, Location),
    Restic(Box<Restic>),
}

async fn run_blocking<T: Send + 'static>(
    root: &Path,
    name: &str,
    operation: impl FnOnce(&Path, &str) -> io::Result<T> + Send + 'static,
) -> Result<T, String> {
    let (root, name) = (root.to_owned(), name.to_owned());
    let joined = timeout(FILE_TIMEOUT, spawn_blocking(move || operation(&root, &name)))
        .await
        .map_err(|_| format!("the file system did not respond within {FILE_TIMEOUT:?}"))?;
    joined.map_err(|error| error.to_string())?.map_err(|error| error.to_string())
}

impl Storage {
    /// `cache` is for restic.
    pub(crate) fn of_target(target: &Target, cache: Option<&Path>) -> Result<Self, Error> {
        let Location::Restic(restic) = &target.location else { return Self::new(&target.location) };
        let backend = Backend::Restic(Restic::new(restic, &target.key, cache)?.into());
        Ok(Self { location: target.location.to_string(), backend })
    }

    pub(crate) fn new(location: &Location) -> Result<Self, Error> {
        let backend = match location {
            Location::Directory(path) if path.is_absolute() => Backend::Directory(path.clone()),
            Location::Directory(_) => {
                return Err(Error::InvalidTarget(format!("{location} is not an absolute path")));
            }
            Location::S3(s3) => Backend::S3(Bucket::new(s3).map_err(Error::InvalidTarget)?.into()),
            Location::Restic(_) => {
                return Err(Error::InvalidTarget(format!("{location} needs its key")));
            }
        };
        Ok(Self { location: location.to_string(), backend })
    }

    pub(crate) fn relayed(location: &Location, relay: Box<dyn Relay>) -> Self {
        Self { location: location.to_string(), backend: Backend::Relayed(relay, location.clone()) }
    }

    pub(crate) fn restic(&self) -> Option<&Restic> {
        if let Backend::Restic(restic) = &self.backend { Some(restic) } else { None }
    }

    #[cfg(all(test, feature = "restic-tests"))]
    pub(crate) fn restic_mut(&mut self) -> Option<&mut Restic> {
        if let Backend::Restic(restic) = &mut self.backend { Some(restic) } else { None }
    }

    fn error(&self, action: &'static str, name: &str, reason: String) -> Error {
        Error::Storage { action, path: format!("{}/{name}", self.location), reason }
    }

    pub(crate) async fn put(&self, name: &str, object: Vec<u8>) -> Result<(), Error> {
        let result = match &self.backend {
            Backend::Directory(root) => {
                run_blocking(root, name, move |root, name| directory::put(root, name, &object))
                    .await
            }
            Backend::S3(bucket) => bucket.put(name, object.into()).await,
            Backend::Restic(restic) => return restic.put(name, &object).boxed().await,
            Backend::Relayed(..) => Err(READ_ONLY.to_owned()),
        };
        result.map_err(|reason| self.error("write", name, reason))
    }

    pub(crate) async fn get(&self, name: &str) -> Result<Option<Vec<u8>>, Error> {
        let result = match &self.backend {
            Backend::Directory(root) => {
                run_blocking(root, name, |root, name| directory::get(&root.join(name))).await
            }
            Backend::S3(bucket) => bucket.get(name).await,
            Backend::Restic(restic) => return restic.get(name).boxed().await,
            Backend::Relayed(relay, location) => {
                let operation = Read::Get(name.to_owned());
                relay.send(ReadRequest { location: location.clone(), operation }).await
            }
        };
        result.map_err(|reason| self.error("read", name, reason))
    }

    /// Succeeds if the object does not exist.
    pub(crate) async fn delete(&self, name: &str) -> Result<(), Error> {
        let result = match &self.backend {
            Backend::Directory(root) => {
                run_blocking(root, name, |root, name| directory::delete(&root.join(name))).await
            }
            Backend::S3(bucket) => bucket.delete(name).await,
            Backend::Restic(restic) => return restic.delete(&[name.to_owned()]).boxed().await,
            Backend::Relayed(..) => Err(READ_ONLY.to_owned()),
        };
        result.map_err(|reason| self.error("delete", name, reason))
    }

    /// Tests the limits of a server with temporary objects whose names begin with `prefix`.
    pub(crate) async fn probe_limits(&self, prefix: &str) -> Result<(), Error> {
        let Backend::S3(bucket) = &self.backend else { return Ok(()) };
        let probed = Box::pin(bucket.probe_limits(prefix)).await;
        probed.map_err(|reason| self.error("test", prefix, reason))
    }

    pub(crate) fn is_versioned(&self) -> bool {
        matches!(&self.backend, Backend::S3(bucket) if bucket.is_versioned())
    }

    /// `prefix` is a directory with its slash, and optionally the start of a name in it.
    pub(crate) async fn list(&self, prefix: &str) -> Result<ObjectSizes, Error> {
        let result = match &self.backend {
            Backend::Directory(root) => run_blocking(root, prefix, directory::list).await,
            Backend::S3(bucket) => bucket.list(prefix).await,
            Backend::Restic(restic) => return restic.list(prefix).boxed().await,
            Backend::Relayed(relay, location) => {
                let operation = Read::List(prefix.to_owned());
                let json = relay.send(ReadRequest { location: location.clone(), operation }).await;
                json.and_then(|json| {
                    serde_json::from_slice(&json.unwrap_or_default())
                        .map_err(|error| error.to_string())
                })
            }
        };
        result.map_err(|reason| self.error("list", prefix, reason))
    }
}
