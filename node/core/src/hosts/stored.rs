//! The stored record of provisioned hosts.

use std::collections::BTreeMap;

use membership::id::NodeId;
use membership::registers::Registers;
use membership::time::Wall;
use serde::{Deserialize, Serialize};
use shoal_model::io::hosts::HostLists;
use shoal_model::reason::ProvisionReason;
use shoal_model::record_keys;

use crate::desired::typed_keys::TypedKey;

pub(super) const KEY: TypedKey<HostsRecord> = TypedKey::new(record_keys::PROVISIONED_HOSTS);

/// The body of a `Kind::Hosts` record. JSON, like all records that may gain fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct HostsRecord {
    pub v: u16,
    /// By name.
    pub hosts: BTreeMap<String, HostEntry>,
    /// The hook's last error.
    #[serde(rename = "trouble", default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct HostEntry {
    pub stage: HostStage,
    /// When the host entered this stage.
    pub since_ms: u64,
    #[serde(rename = "why")]
    pub reason: ProvisionReason,
    /// The member that has joined under this name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<NodeId>,
}

/// The lifecycle stage of a provisioned host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum HostStage {
    /// The host should exist.
    #[serde(rename = "wanted")]
    Desired,
    /// The host should still exist, and is being drained.
    Leaving,
    /// The host may be deleted.
    Gone,
}

impl HostsRecord {
    pub(super) fn read(registers: &Registers) -> Self {
        KEY.read(registers).unwrap_or_default()
    }

    pub(super) fn set(
        &mut self,
        name: &str,
        stage: HostStage,
        reason: ProvisionReason,
        wall: Wall,
    ) {
        let node = self.hosts.get(name).and_then(|entry| entry.node);
        let entry = HostEntry { stage, since_ms: wall.0, reason, node };
        self.hosts.insert(name.to_owned(), entry);
    }

    pub(super) fn lists(&self) -> HostLists {
        let names = |gone: bool| {
            let some =
                self.hosts.iter().filter(|(_, entry)| (entry.stage == HostStage::Gone) == gone);
            some.map(|(name, _)| name.clone()).collect()
        };
        HostLists { exist: names(false), gone: names(true) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoding_is_stable() {
        let mut body = HostsRecord { v: 1, error: Some("no".to_owned()), ..HostsRecord::default() };
        body.set("a", HostStage::Desired, ProvisionReason::Demand { text: "x".into() }, Wall(7));
        body.set("b", HostStage::Gone, ProvisionReason::Demand { text: "y".into() }, Wall(8));
        let text = r#"{"v":1,"hosts":{"a":{"stage":"wanted","since_ms":7,"why":"x"},"b":{"stage":"gone","since_ms":8,"why":"y"}},"trouble":"no"}"#;
        assert_eq!(serde_json::to_string(&body).unwrap(), text);
        assert_eq!(serde_json::from_str::<HostsRecord>(text).unwrap(), body);
        let lists = body.lists();
        assert_eq!((lists.exist, lists.gone), (["a".into()].into(), ["b".into()].into()));
    }
}
