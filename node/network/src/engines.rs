//! Queries the engine for the bridges of its networks.
//!
//! This is only needed when a bridge is missing. If the engine has not created it yet or has removed it with its
//! network, shoal leaves it alone. Otherwise it was deleted externally, which the engine does not notice until it
//! restarts.

use std::collections::BTreeSet;
use std::time::Duration;

use hyper::{Method, StatusCode};
use shoal_engine::DockerClient;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::NetworkError;

/// The engine's option that names a network's bridge.
const BRIDGE_NAME: &str = "com.docker.network.bridge.name";
/// How long a listing may delay routes and packet rules. A later pass gets the result of a slower one.
const MAX_DELAY: Duration = Duration::from_secs(2);

type Bridges = Result<BTreeSet<String>, NetworkError>;

/// Finds deleted bridges, with at most one open request to the engine.
#[derive(Debug, Default)]
pub(super) struct BridgeSearch {
    /// The open listing, and the bridges that have been missing since it began.
    open: Option<(JoinHandle<Bridges>, BTreeSet<String>)>,
}

impl BridgeSearch {
    /// Returns those of the `missing` bridges whose networks the engine has. `list` runs only if no listing is open.
    pub(super) async fn find_deleted(
        &mut self,
        missing: BTreeSet<String>,
        list: impl Future<Output = Bridges> + Send + 'static,
    ) -> Bridges {
        let (mut listing, missing, delay) = match self.open.take() {
            Some((listing, before)) => (listing, &before & &missing, Duration::ZERO),
            None if missing.is_empty() => return Ok(missing),
            None => (tokio::spawn(list), missing, MAX_DELAY),
        };
        let Ok(listed) = timeout(delay, &mut listing).await else {
            self.open = Some((listing, missing));
            return Ok(BTreeSet::new());
        };
        Ok(&missing & &listed.unwrap_or_else(|_| Ok(BTreeSet::new()))?)
    }
}

/// Returns the bridge names of the engine's networks that set one explicitly.
pub(super) async fn bridges(engine: DockerClient) -> Bridges {
    let failed =
        |reason: String| NetworkError::Engine { socket: engine.socket().to_owned(), reason };
    let (status, networks) = engine.json(Method::GET, "/networks", None).await.map_err(failed)?;
    if status != StatusCode::OK {
        return Err(failed(format!("it responded with {status}")));
    }
    let networks = networks.as_array().into_iter().flatten();
    Ok(networks
        .filter_map(|network| Some(network["Options"][BRIDGE_NAME].as_str()?.to_owned()))
        .collect())
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_slow_listing_counts_only_for_bridges_that_were_missing_throughout() {
        let names = |names: &[&str]| BTreeSet::from_iter(names.iter().map(ToString::to_string));
        let mut search = BridgeSearch::default();
        let mut pass = async |missing: &[&str]| {
            let list = async move {
                sleep(MAX_DELAY * 10).await;
                Ok(names(&["deleted", "created", "later"]))
            };
            let deleted = search.find_deleted(names(missing), list).await.unwrap();
            sleep(MAX_DELAY * 6).await;
            deleted
        };
        assert_eq!(pass(&["deleted", "created", "unknown"]).await, names(&[]));
        assert_eq!(pass(&["deleted", "unknown", "later"]).await, names(&[]));
        assert_eq!(pass(&["deleted", "created", "unknown", "later"]).await, names(&["deleted"]));
    }
}
