//! The record in which a provisioned host lists the volumes that may have data which no other host has.
//!
//! The provisioner cannot ask a host that is down, and the cluster has no other record of a volume whose service was removed.

use std::collections::BTreeSet;

use membership::id::NodeId;
use membership::time::Now;
use serde::{Deserialize, Serialize};
use shoal_model::record_keys;
use shoal_model::spec::volumes::is_writable;

use crate::desired::services::Service;
use crate::desired::typed_keys::TypedKey;
use crate::env::Env;
use crate::peers::state::Peers;
use crate::records::Records;
use crate::view::View;
use crate::volumes::may_expand_to;

/// Limits each list. One name is enough to keep the host.
const MAX_NAMES: usize = 256;

#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Inventory {
    /// The volumes with files that are not replicated.
    pub local: BTreeSet<String>,
    /// The replicated volumes whose writer it is. Their own records remember only the latest failover.
    pub written: BTreeSet<String>,
    /// The last attempt to list the host's volumes has failed, so `local` may be incomplete.
    pub is_outdated: bool,
}

impl Inventory {
    pub(super) fn may_have_local_data(&self) -> bool {
        self.is_outdated || !self.local.is_empty()
    }
}

pub(super) fn key_of(host: NodeId) -> TypedKey<Inventory> {
    TypedKey::new(record_keys::host_volumes(host))
}

pub(super) fn read(view: &View, host: NodeId) -> Inventory {
    key_of(host).read(view.registers()).unwrap_or_default()
}

/// Like [`read`], for a host that was provisioned. One that has never listed its volumes may have any.
pub(super) fn of_provisioned(view: &View, host: NodeId) -> Inventory {
    let stored = key_of(host).read(view.registers());
    stored.unwrap_or(Inventory { is_outdated: true, ..Inventory::default() })
}

/// When the host last changed its record, or 0.
pub(super) fn changed_ms(view: &View, host: NodeId) -> u64 {
    view.registers().get(&key_of(host).untyped()).map_or(0, |record| record.stamp.ms)
}

/// Updates this host's record. If the engine has not listed the volumes that have files, the previous list stays, and is
/// marked as outdated.
pub(super) fn update(
    env: &mut Env,
    peers: &Peers,
    store: &mut Records,
    with_files: Option<&[String]>,
    now: Now,
) {
    if store.busy() || peers.in_initial_sync() {
        return;
    }
    let (view, stored) = (&env.view, of_provisioned(&env.view, env.me));
    let terms = || view.writer_terms().iter();
    let replicated = BTreeSet::from_iter(terms().map(|term| &term.volume));
    let local = with_files.map(|names| {
        let local = names.iter().filter(|name| {
            !replicated.contains(name)
                && !view.services().volume_users().any(|service| accepts_loss(service, name))
        });
        local.take(MAX_NAMES).cloned().collect()
    });
    let written = terms().filter(|term| term.writer == env.me).map(|term| term.volume.clone());
    let current = Inventory {
        is_outdated: local.is_none(),
        local: local.unwrap_or_else(|| stored.local.clone()),
        written: written.take(MAX_NAMES).collect(),
    };
    if current != stored {
        let key = key_of(env.me).untyped();
        store.write_own(env, peers, key.kind, key.id, &current, now);
    }
}

/// Whether the service gives the volume the label `shoal.copies=0`, or writes it for its host or for one task only. A global
/// service that merely reads a volume may be backing up another service's data.
fn accepts_loss(service: &Service, volume: &str) -> bool {
    let Some(spec) = service.active() else { return false };
    spec.plain_volumes().into_iter().any(|source| {
        let is_persistent = spec.persistent_volumes().any(|name| name == source);
        let is_scratch = is_writable(&service.task_template, source)
            && (spec.mode.is_global() || !is_persistent);
        may_expand_to(source, volume) && (is_scratch || spec.has_copies_label(source))
    })
}
