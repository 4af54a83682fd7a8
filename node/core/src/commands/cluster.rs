//! Commands that change nodes and cluster-wide settings, or dismiss conflicts.

use std::sync::Arc;

use membership::id::NodeId;
use membership::member::MemberState;
use membership::record::Kind;
use membership::time::{Instant, Now};
use serde_json::Value;
use shoal_model::io::answers::Availability;
use shoal_model::io::command::{
    CommandError, Outcome, Reply, conflict, done, invalid, not_found, require_version,
};
use shoal_model::record_keys;
use shoal_model::spec::objects::NodeSpec;

use crate::commands::drafter::Drafter;
use crate::commands::sharing::check_node_labels;
use crate::desired::conflict_copies::ConflictCopyRecord;
use crate::desired::{edits, ipv6_ingress};
use crate::hosts::data::describe_losses;
use crate::records::json_body;
use crate::view::View;
use crate::view::members::{Admission, NodeSettings};
use crate::view::quorum::Quorum;

impl Drafter<'_> {
    /// Dismisses a conflict, along with the conflicts about ancestors of its losing edit.
    pub(super) fn dismiss_conflict(&mut self, id: u128, now: Now) -> Outcome {
        // The id may instead name a conflict copy: volume data that diverged, and that one host keeps. Only its record
        // is deleted.
        if ConflictCopyRecord::all(self.env.view.registers()).any(|(copy_id, _)| copy_id == id) {
            let record = self.draft(Kind::Volume, id, None, now)?;
            return Ok((record.into_iter().collect(), done()));
        }
        let open = self.env.view.open_conflicts();
        let Some(conflict) = open.into_iter().find(|c| c.id.id == id) else {
            let text = "no such conflict: `shoal conflicts ls` lists them";
            return Err(not_found(text));
        };
        let mut records = Vec::new();
        for key in std::iter::once(conflict.id).chain(conflict.covers) {
            records.extend(self.draft(key.kind, key.id, None, now)?);
        }
        Ok((records, done()))
    }

    pub(super) fn update_node(
        &mut self,
        id: NodeId,
        version: u64,
        spec: &Value,
        now: Now,
    ) -> Outcome {
        let Some(known) = self.env.view.members().get(id).filter(|k| k.belongs()) else {
            return Err(not_found(format!("node {id} not found")));
        };
        require_version(crate::view::members::node_version(known), version)?;
        let settings = NodeSettings::parse(spec, known.settings.stamp).map_err(invalid)?;
        check_node_labels(known, &settings)?;
        if let Some(pool) = &known.pool
            && NodeSpec::from(spec).role == "manager"
        {
            let text = format!(
                "{} is a restricted host of pool {pool}, and cannot be promoted: remove it, and join it with a member's token",
                known.name()
            );
            return Err(invalid(text));
        }
        // `keeps_daemon_sets` marks a drain by eviction, which leaves the pods of DaemonSets running. Clients cannot
        // see the field, so they omit it. An edit of the labels keeps it, and a repeated drain ends it.
        let mut spec = spec.clone();
        if known.settings.keeps_daemon_sets
            && settings.availability == Availability::Drain
            && settings.labels != known.settings.labels
        {
            edits::keep_daemon_sets(&mut spec);
        }
        let body = json_body(&spec)?;
        let record = self.draft(Kind::NodeSettings, id.0, body, now)?;
        Ok((record.into_iter().collect(), done()))
    }

    pub(super) fn remove_node(
        &mut self,
        id: NodeId,
        force: bool,
        allow_partition: bool,
        now: Now,
    ) -> Outcome {
        let Some(known) = self.env.view.members().get(id) else {
            return Err(not_found(format!("node {id} not found")));
        };
        if id == self.env.me {
            let text = format!("node {id} is this node: use `shoal leave` on it");
            return Err(invalid(text));
        }
        let is_running = !matches!(known.state, MemberState::Down | MemberState::Left);
        if is_running && !force {
            let text = format!(
                "node {id} is not down and can't be removed: run `shoal leave` on it, or use --force"
            );
            return Err(invalid(text));
        }
        if !allow_partition {
            require_no_partition(&self.env.view, id, now.at)?;
        }
        let mut remaining = Quorum::default();
        for (other, member) in self.env.view.members().iter().filter(|(other, _)| *other != id) {
            remaining.add(member.suffrage(), member.counts_as_alive(other == self.env.me));
        }
        let mut warnings = Vec::from_iter(self.env.view.quorum_warning(remaining));
        let losses = describe_losses(&self.env.view, &[id].into());
        warnings.extend(
            losses.iter().map(|loss| format!("{loss}. The cluster has given that data up")),
        );
        let record = self.store.write_admission(self.env, self.peers, id, Admission::Removed, now);
        Ok((record.into_iter().collect(), Reply::Done { warnings }))
    }

    pub(super) fn update_cluster(&mut self, version: u64, spec: &Value, now: Now) -> Outcome {
        let key = record_keys::CLUSTER_SPEC;
        let current = self.env.view.registers().get(&key).map_or(0, |r| r.stamp.index());
        require_version(current, version)?;
        let record = self.draft(Kind::Cluster, 0, json_body(spec)?, now)?;
        Ok((record.into_iter().collect(), done()))
    }

    /// Switching off also writes a record, which then wins against one that this node has not received yet.
    pub(super) fn set_ipv6_ingress(&mut self, is_enabled: bool, now: Now) -> Outcome {
        let key = record_keys::IPV6_INGRESS;
        let body = ipv6_ingress::body(self.env.cluster_id, is_enabled);
        Ok((Vec::from_iter(self.draft(key.kind, key.id, Some(body), now)?), done()))
    }
}

/// Fails if members behind NAT would be cut off without `id`.
pub(super) fn require_no_partition(
    view: &View,
    id: NodeId,
    at: Instant,
) -> Result<(), CommandError> {
    let cut_off = view.cut_off_without(id, at);
    if cut_off.is_empty() {
        return Ok(());
    }
    let (name, cut_off) = (view.node_name(id), cut_off.join(", "));
    // If nobody would be cut off once all waiting times have passed, the answer is only not known yet.
    if view.cut_off_without(id, Instant(u64::MAX)).is_empty() {
        return Err(conflict(format!(
            "it is not known yet whether {cut_off} can reach the other members without {name}, so nothing was changed. Try again in a minute. To proceed anyway, run `shoal node rm --force --allow-partition {name}` on a member that stays"
        )));
    }
    Err(conflict(format!(
        "without {name}, NAT would cut {cut_off} off from the other members, so nothing was changed. First connect {cut_off} to another publicly reachable member, or remove the hosts that you no longer need. To proceed anyway, run `shoal node rm --force --allow-partition {name}` on a member that stays"
    )))
}

/// Returns the version and content of the stored cluster spec.
pub(crate) fn cluster_spec(view: &View) -> (u64, Option<Arc<Value>>) {
    let key = record_keys::CLUSTER_SPEC;
    let record = view.registers().get(&key);
    let spec = record.and_then(|r| r.body.as_deref()).and_then(|b| serde_json::from_slice(b).ok());
    (record.map_or(0, |r| r.stamp.index()), spec.map(Arc::new))
}
