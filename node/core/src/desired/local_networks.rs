//! Engine-local networks: defined for the whole cluster, but created separately by each host's engine.
//!
//! With macvlan and ipvlan, containers get addresses on the hosts' own network. There is no tunnel to build and no
//! address for the cluster to allocate: each engine allocates from its own part of the range, which an operator
//! configures with `docker network create --config-only`. The record only stores that the network exists, and the spec
//! from which engines create it.

use std::sync::Arc;

use membership::clock::Stamp;
use membership::id::NetworkId;
use membership::record::Record;
use shoal_model::spec::json::LazySpec;
use shoal_model::spec::objects::NetworkSpec;

use crate::desired::networks::NetworkBody;

/// An engine-local network, decoded from its record.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct LocalNetwork {
    pub id: NetworkId,
    pub created: Stamp,
    pub stamp: Stamp,
    pub name: String,
    pub spec: Arc<LazySpec<NetworkSpec>>,
}

impl LocalNetwork {
    pub(crate) fn read(record: &Record) -> Option<Self> {
        let body: NetworkBody = serde_json::from_slice(record.body.as_deref()?).ok()?;
        let (created, spec) = body.into_engine_local()?;
        Some(Self {
            id: NetworkId(record.key.id),
            created,
            stamp: record.stamp,
            name: spec.fields().name.clone(),
            spec: Arc::new(spec),
        })
    }
}
