//! Reads a repository through a node, for a client that cannot reach the target itself. The objects stay encrypted on the way.

use std::fmt::Debug;

use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};

use crate::manifest::{DATA, MANIFESTS, MARKER, RETENTION};
use crate::storage::Storage;
use crate::{Error, Location};

/// Carries a request to a node, and returns the result of [`ReadRequest::execute`] there.
pub trait Relay: Debug + Send + Sync {
    fn send(&self, request: ReadRequest) -> BoxFuture<'_, Result<Option<Vec<u8>>, String>>;
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ReadRequest {
    pub(crate) location: Location,
    pub(crate) operation: Read,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Read {
    /// The object with this name.
    Get(String),
    /// The sizes of the objects with this prefix, as JSON.
    List(String),
}

/// The request must not read other files of the host.
fn is_in_repository(name: &str) -> bool {
    let mut files = [DATA, MANIFESTS, RETENTION]
        .into_iter()
        .filter_map(|directory| name.strip_prefix(directory));
    name == MARKER || files.any(|file| !file.contains('/') && !file.starts_with('.'))
}

impl ReadRequest {
    /// Returns `None` for an object that does not exist.
    ///
    /// # Errors
    /// The target is unusable, or the name is not that of an object.
    pub fn execute(&self) -> BoxFuture<'_, Result<Option<Vec<u8>>, Error>> {
        Box::pin(async move {
            let (Read::Get(name) | Read::List(name)) = &self.operation;
            if !is_in_repository(name) {
                return Err(Error::InvalidTarget(format!("{name:?} is not in a repository")));
            }
            let storage = Storage::new(&self.location)?;
            match self.operation {
                Read::Get(_) => storage.get(name).await,
                Read::List(_) => Ok(serde_json::to_vec(&storage.list(name).await?).ok()),
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_objects_of_a_repository_can_be_read() {
        assert!([MARKER, "data/", "manifests/a.b"].into_iter().all(is_in_repository));
        assert!(
            !["", "shadow", "/etc/shadow", "data/../x", "data/.."]
                .into_iter()
                .any(is_in_repository)
        );
    }
}
