//! Drafts the records that rotate the join token. [`crate::desired::trust`] has the rules.

use std::collections::BTreeSet;

use membership::feature::Feature;
use membership::id::NodeId;
use membership::record::{Kind, Record};
use membership::time::Now;
use shoal_model::io::command::CommandError;
use shoal_model::spec::files::RedactedBytes;

use crate::desired::trust::{LATEST_ROTATION, TrustRecord};
use crate::env::Env;
use crate::peers::state::Peers;
use crate::records::{Records, json_body};

impl Records {
    /// Drafts a rotation to the encrypted token `secret`, which revokes the nodes in `revokes`. Other members are not
    /// affected. Returns the records, and a warning if some members are too old to enforce them fully.
    pub(crate) fn draft_rotation(
        &mut self,
        env: &Env,
        peers: &Peers,
        secret: &RedactedBytes,
        revokes: BTreeSet<NodeId>,
        now: Now,
    ) -> Result<(Vec<Record>, Option<String>), CommandError> {
        let view = &env.view;
        let staying = || {
            view.members().iter().filter(|(id, member)| member.belongs() && !revokes.contains(id))
        };
        let older = staying().filter(|(_, member)| {
            let profile = if member.pool.is_none() { member.profile.as_ref() } else { None };
            profile.is_some_and(|profile| !profile.supports(Feature::AccessControl))
        });
        let older: Vec<String> = older.map(|(_, member)| member.name()).collect();
        let members = staying().map(|(id, _)| id).chain([env.me]);
        // A rotation lists the admitted members only if all of them can record approvals, which older ones cannot.
        let members = older.is_empty().then(|| members.collect());
        let rotation = view.trust().next_rotation(secret, now.wall.0, members, revokes);
        let latest =
            self.draft(env, peers, Kind::Entry, LATEST_ROTATION.id, json_body(&rotation)?, now)?;
        let body = json_body(&TrustRecord::Rotation(rotation))?.unwrap_or_default();
        let record = Record::immutable(env.cell, env.me, body);
        let warning = (!older.is_empty()).then(|| {
            format!(
                "{} run an older shoal, so a member that misses this rotation can still admit hosts with the old token. Upgrade them, then run `shoal token rotate`",
                older.join(", ")
            )
        });
        Ok(([record].into_iter().chain(latest).collect(), warning))
    }
}
