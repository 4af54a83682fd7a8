//! Ends the membership of the hosts that the hook has deleted.

use std::collections::BTreeSet;

use membership::id::NodeId;
use membership::record::Record;
use membership::time::Now;

use super::stored::HostsRecord;
use super::{ProvisionerState, inventory};
use crate::env::Env;
use crate::peers::state::Peers;
use crate::records::Records;
use crate::records::rotation::draft_rotation;
use crate::view::members::Admission;

impl ProvisionerState {
    /// Removes deleted hosts, which would otherwise count towards the quorum size forever, and rotates the join token on
    /// their disks. A host that has never joined has no node, but may have received the token. Without a new token, the
    /// hosts stay in `body` until the hook's next call.
    pub(super) fn revoke_deleted(
        &mut self,
        env: &Env,
        peers: &Peers,
        store: &mut Records,
        body: &mut HostsRecord,
        deleted: &[(String, Option<NodeId>)],
        now: Now,
    ) -> Vec<Record> {
        let is_revoked = |id: NodeId| env.view.trust().revoked().contains(&id);
        let mut records = Vec::new();
        if !deleted.iter().all(|(_, node)| node.is_some_and(is_revoked)) {
            let Some(token) = self.next_token.take() else { return records };
            let ids = BTreeSet::from_iter(deleted.iter().filter_map(|(_, node)| *node));
            let Ok(rotation) = draft_rotation(env, &token, ids.clone(), now) else {
                return records;
            };
            records.push(rotation);
            for id in ids {
                records.extend(store.write_admission(env, peers, id, Admission::Removed, now));
            }
        }
        for (name, node) in deleted {
            body.hosts.remove(name);
            if let Some((key, _)) = node.map(|id| inventory::key_of(id).delete()) {
                records.extend(store.draft(env, peers, key.kind, key.id, None, now).ok().flatten());
            }
        }
        records
    }
}
