//! Maps the local engine's networks to the cluster networks that they back.

use std::collections::HashMap;
use std::sync::{PoisonError, RwLock};

use serde_json::Value;
use shoal_model::io::runtime::label;

use crate::engine::{Engine, EngineError};
use crate::requests::filters::json_label;

/// Maximum number of cached ids. Above it the cache is cleared and refilled.
const MAX_CACHED: usize = 4096;

/// Cache from engine network ids to cluster network ids; `None` for a network that backs none. Ids are never reused, so
/// entries never go stale.
#[derive(Debug, Default)]
pub(crate) struct NetworkIds(RwLock<HashMap<String, Option<String>>>);

/// A network in the local engine.
pub(crate) struct ListedNetwork {
    pub(crate) id: String,
    pub(crate) name: String,
    /// The id of the cluster network that it backs.
    pub(crate) cluster_id: Option<String>,
}

pub(crate) async fn list_local(engine: &Engine) -> Result<Vec<ListedNetwork>, EngineError> {
    let listed = engine.get_json("/networks").await?;
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let read = |network: &Value| ListedNetwork {
        id: text(&network["Id"]),
        name: text(&network["Name"]),
        cluster_id: json_label(network.get("Labels"), label::NETWORK).map(str::to_owned),
    };
    Ok(listed.as_array().into_iter().flatten().map(read).collect())
}

impl NetworkIds {
    fn cached(&self, engine_id: &str) -> Option<Option<String>> {
        self.0.read().unwrap_or_else(PoisonError::into_inner).get(engine_id).cloned()
    }

    /// Loads the engine's current networks into the cache.
    pub(crate) async fn refresh(&self, engine: &Engine) -> Result<(), EngineError> {
        let networks = list_local(engine).await?;
        let mut cached = self.0.write().unwrap_or_else(PoisonError::into_inner);
        if cached.len() > MAX_CACHED {
            cached.clear();
        }
        cached.extend(networks.into_iter().map(|network| (network.id, network.cluster_id)));
        Ok(())
    }

    /// The cluster id of the engine network `engine_id`; `None` if it backs no cluster network.
    pub(crate) async fn cluster_id(&self, engine: &Engine, engine_id: &str) -> Option<String> {
        if let Some(cached) = self.cached(engine_id) {
            return cached;
        }
        self.refresh(engine).await.ok()?;
        // A container may refer to a removed network. Cache the miss to avoid repeated queries.
        let mut cached = self.0.write().unwrap_or_else(PoisonError::into_inner);
        cached.entry(engine_id.to_owned()).or_default().clone()
    }
}
