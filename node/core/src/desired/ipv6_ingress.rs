//! The record that opens the HTTP ingress and the published TCP ports to IPv6 clients.
//!
//! Without it they accept only IPv4. It is written when a cluster is created, or by an operator, so an upgrade or the
//! restore of an older backup exposes nothing. Members of every version store and forward it.

use membership::clock::Stamp;
use membership::id::{CellId, ClusterId, NodeId};
use membership::record::Record;
use membership::registers::Registers;
use membership::time::Wall;
use serde_json::{Value, json};
use shoal_model::record_keys::IPV6_INGRESS;

/// The body names the cluster, because a host that gets another cluster's token by hand takes its records along.
pub(crate) fn body(cluster: ClusterId, is_enabled: bool) -> Vec<u8> {
    json!({ "v": 1, "cluster": cluster.to_string(), "enabled": is_enabled })
        .to_string()
        .into_bytes()
}

pub(crate) fn is_enabled(registers: &Registers, cluster: ClusterId) -> bool {
    let stored = registers.get(&IPV6_INGRESS).and_then(|record| record.body.as_deref());
    let stored = stored.and_then(|bytes| serde_json::from_slice::<Value>(bytes).ok());
    let id = cluster.to_string();
    stored.is_some_and(|fields| fields["enabled"] == true && fields["cluster"] == id.as_str())
}

/// Returns the record with which a node starts a cluster that it has just created.
pub fn initial_record(me: NodeId, cluster: ClusterId, wall: Wall) -> Record {
    Record {
        cell: CellId(0),
        key: IPV6_INGRESS,
        stamp: Stamp { ms: wall.0, counter: 0 },
        writer: me,
        ancestors: Vec::new(),
        body: Some(body(cluster, true)),
    }
}
