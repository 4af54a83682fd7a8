//! Which networks of the local engine stand for which of the cluster.

use std::collections::HashMap;
use std::sync::{PoisonError, RwLock};

use node::io::runtime::label;
use serde_json::Value;

use crate::api::engine::{Engine, EngineError};
use crate::api::read::filters::json_label;

/// The most ids that are remembered; above it all are learnt anew.
const MAX_KNOWN: usize = 4096;

/// The engine's ids, each with the cluster's where it stands for a network of the cluster. An id never comes to mean
/// anything else, so what is known stays true.
#[derive(Debug, Default)]
pub(crate) struct NetworkIds(RwLock<HashMap<String, Option<String>>>);

/// A network as the local engine has it.
pub(crate) struct OnEngine {
    pub(crate) id: String,
    pub(crate) name: String,
    /// The id of the cluster's network that it stands for.
    pub(crate) stands_for: Option<String>,
}

pub(crate) async fn local(engine: &Engine) -> Result<Vec<OnEngine>, EngineError> {
    let listed = engine.get_json("/networks").await?;
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let read = |network: &Value| OnEngine {
        id: text(&network["Id"]),
        name: text(&network["Name"]),
        stands_for: json_label(network.get("Labels"), label::NETWORK).map(str::to_owned),
    };
    Ok(listed.as_array().into_iter().flatten().map(read).collect())
}

impl NetworkIds {
    fn known(&self, theirs: &str) -> Option<Option<String>> {
        self.0.read().unwrap_or_else(PoisonError::into_inner).get(theirs).cloned()
    }

    /// Learns what the engine has now.
    pub(crate) async fn learn(&self, engine: &Engine) -> Result<(), EngineError> {
        let there = local(engine).await?;
        let mut known = self.0.write().unwrap_or_else(PoisonError::into_inner);
        if known.len() > MAX_KNOWN {
            known.clear();
        }
        known.extend(there.into_iter().map(|one| (one.id, one.stands_for)));
        Ok(())
    }

    /// The cluster's id of the network that the engine calls `theirs`; `None` if it is none of the cluster's.
    pub(crate) async fn ours(&self, engine: &Engine, theirs: &str) -> Option<String> {
        if let Some(known) = self.known(theirs) {
            return known;
        }
        self.learn(engine).await.ok()?;
        // A container may remember a network that is gone: that is not asked for again.
        let mut known = self.0.write().unwrap_or_else(PoisonError::into_inner);
        known.entry(theirs.to_owned()).or_default().clone()
    }
}
