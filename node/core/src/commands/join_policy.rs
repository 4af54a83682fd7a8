//! Token rotation, revocation and approval of hosts. [`crate::desired::trust`] has the rules.
//!
//! The driver encrypts a new token before it reaches this module, and enforces the resulting policy in the handshake.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::NodeId;
use membership::record::{Kind, Record};
use membership::time::Now;
use shoal_model::io::command::{Outcome, conflict, done};
use shoal_model::io::{Effect, JoinPolicy};
use shoal_model::spec::files::RedactedBytes;

use crate::commands::CommandState;
use crate::commands::drafter::Drafter;
use crate::desired::trust::Trust;
use crate::env::Env;
use crate::records::rotation::draft_rotation;
use crate::view::members::{Admission, AdmissionBody};

/// Derives the join policy from the records. Returns `None` if the token has never been rotated.
pub fn join_policy_of<'r>(records: impl Iterator<Item = &'r Record> + Clone) -> Option<JoinPolicy> {
    let admissions = records.clone().filter(|record| record.key.kind == Kind::Admission);
    policy(&Trust::read(records), admissions)
}

fn policy<'r>(trust: &Trust, admissions: impl Iterator<Item = &'r Record>) -> Option<JoinPolicy> {
    let (mut recorded, mut removed) = (BTreeMap::new(), BTreeSet::new());
    for record in admissions {
        let body = serde_json::from_slice(record.body.as_deref().unwrap_or_default());
        let Ok(AdmissionBody { state, since_ms, .. }) = body else { continue };
        recorded.insert(NodeId(record.key.id), (state == Admission::Left).then_some(since_ms));
        if state == Admission::Removed {
            removed.insert(NodeId(record.key.id));
        }
    }
    trust.join_policy(&recorded, &removed)
}

impl CommandState {
    /// Sends the join policy to the driver if the token has been rotated and the policy has changed.
    pub(crate) fn emit_join_policy(&mut self, env: &mut Env) {
        if env.view.is_shared_in_simulation() || env.view.trust().rotations() == 0 {
            return;
        }
        let admissions = env.view.registers().live(Kind::Admission).map(|(_, record)| record);
        let entry = policy(env.view.trust(), admissions);
        if entry != self.join_policy {
            self.join_policy.clone_from(&entry);
            env.out.push(Effect::JoinPolicy(entry));
        }
    }
}

impl Drafter<'_> {
    /// Rotates the join token, and revokes a node in the same record. Other members are not affected.
    pub(super) fn change_token(
        &self,
        secret: &RedactedBytes,
        revokes: Option<NodeId>,
        now: Now,
    ) -> Outcome {
        let revokes = revokes.into_iter().collect();
        Ok((vec![draft_rotation(self.env, secret, revokes, now)?], done()))
    }

    /// Removes a node, and rotates the token that it has.
    pub(super) fn revoke_node(
        &mut self,
        id: NodeId,
        force: bool,
        allow_partition: bool,
        secret: &RedactedBytes,
        now: Now,
    ) -> Outcome {
        let (removal, reply) = self.remove_node(id, force, allow_partition, now)?;
        let (mut records, _) = self.change_token(secret, Some(id), now)?;
        records.extend(removal);
        Ok((records, reply))
    }

    /// Admits a node without the current token. The node need not be known here.
    pub(super) fn approve_node(&mut self, id: NodeId) -> Outcome {
        let view = &self.env.view;
        if view.is_removed_member(id) || view.trust().revoked().contains(&id) {
            let text = format!(
                "node {id} was removed, which is final: join its host again with an empty data directory"
            );
            return Err(conflict(text));
        }
        if view.trust().is_approved(id) {
            let text =
                format!("node {id} is not pending: `shoal trust status` lists those that are");
            return Err(conflict(text));
        }
        Ok((vec![self.draft_immutable(&view.trust().approval(id))?], done()))
    }

    /// Records that this node has the current token. Only an admitted node receives a rotation.
    pub(crate) fn approve_self(&mut self) {
        let (view, me) = (&self.env.view, self.env.me);
        if view.trust().is_approved(me) || view.is_removed_member(me) {
            return;
        }
        let Ok(record) = self.draft_immutable(&view.trust().approval(me)) else { return };
        if !self.store.has_pending(Kind::Entry, &(record.key.id..=record.key.id)) {
            self.store.push_own(vec![record]);
        }
    }
}
