//! Opens a repository from where the command runs. Over ssh the node reads it, because its directory or its server may be
//! reachable only from the hosts. restic always runs where the command does.

use std::time::Duration;

use futures_util::future::BoxFuture;
use serde_json::json;
use shoal_backups::{Location, ReadRequest, Relay, Repository, Target};

use crate::client::{Client, Endpoint};
use crate::exit::Failure;

/// For one object of up to 8 MiB, including the node's own retries.
const TIMEOUT: Duration = Duration::from_secs(900);

#[derive(Debug)]
struct NodeRelay(Client);

impl Relay for NodeRelay {
    fn send(&self, request: ReadRequest) -> BoxFuture<'_, Result<Option<Vec<u8>>, String>> {
        Box::pin(async move {
            let body = json!(request);
            let download = self.0.download("/shoal/v1/backup-objects", &body);
            let response = tokio::time::timeout(TIMEOUT, download).await;
            let response = response.map_err(|_| "the node did not respond".to_owned())?;
            Ok(response.map_err(|error| error.to_string())?.map(Vec::from))
        })
    }
}

/// Opens one of the cluster's targets.
pub(super) async fn open(client: &Client, target: &Target) -> Result<Repository, Failure> {
    Ok(match client.endpoint() {
        Endpoint::Ssh(_) if !target.location.is_restic() => {
            Repository::open_through(target, Box::new(NodeRelay(client.clone()))).await?
        }
        _ => Repository::open(target).await?,
    })
}

/// Opens a location from the command line, where a directory of this machine has precedence.
pub(super) async fn open_named(client: &Client, target: &Target) -> Result<Repository, Failure> {
    if let Location::Directory(path) = &target.location
        && path.read_dir().is_ok_and(|mut entries| entries.next().is_some())
    {
        return Ok(Repository::open(target).await?);
    }
    open(client, target).await
}
