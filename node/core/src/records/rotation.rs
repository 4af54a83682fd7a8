//! Drafts the records that rotate the join token. [`crate::desired::trust`] has the rules.

use std::collections::BTreeSet;

use membership::id::NodeId;
use membership::record::Record;
use membership::time::Now;
use shoal_model::io::command::CommandError;
use shoal_model::spec::files::RedactedBytes;

use crate::desired::trust::TrustRecord;
use crate::env::Env;
use crate::records::json_body;

/// Drafts a rotation to the encrypted token `secret`, which revokes the nodes in `revokes`. Other members are not affected.
pub(crate) fn draft_rotation(
    env: &Env,
    secret: &RedactedBytes,
    revokes: BTreeSet<NodeId>,
    now: Now,
) -> Result<Record, CommandError> {
    let members = env.view.members().iter();
    let staying = members.filter(|(id, member)| member.belongs() && !revokes.contains(id));
    let members = staying.map(|(id, _)| id).chain([env.me]).collect();
    let rotation = env.view.trust().next_rotation(secret, now.wall.0, members, revokes);
    let body = json_body(&TrustRecord::Rotation(rotation))?.unwrap_or_default();
    Ok(Record::immutable(env.cell, env.me, body))
}
