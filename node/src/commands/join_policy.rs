//! The join policy after the cluster's join token has been rotated.
//!
//! The new token is stored in a record, and the driver encrypts it before it reaches this module. The policy also lists
//! the existing members, which do not need the new token.

use std::collections::BTreeSet;

use membership::feature::Feature;
use membership::id::NodeId;
use membership::record::{Key, Kind, Record};
use membership::time::Now;
use serde::{Deserialize, Serialize};

use crate::commands::CommandState;
use crate::commands::drafter::Drafter;
use crate::env::Env;
use crate::io::command::{CommandErrorKind, Outcome, done, refused};
use crate::io::{Effect, JoinPolicy};
use crate::records::json_body;
use crate::spec::files::RedactedBytes;
use crate::view::members::{Admission, AdmissionBody};

const KEY: Key = Key { kind: Kind::Entry, id: 0 };

/// The body of a `Kind::Entry` record.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct JoinTokenBody {
    v: u16,
    /// The encrypted token.
    secret: Vec<u8>,
    since_ms: u64,
}

/// Derives the join policy from the records. Returns `None` if the token has never been rotated.
pub fn join_policy_of<'r>(records: impl Iterator<Item = &'r Record> + Clone) -> Option<JoinPolicy> {
    let entry = records.clone().find(|record| record.key == KEY)?;
    let body: JoinTokenBody = serde_json::from_slice(entry.body.as_deref()?).ok()?;
    let mut members = BTreeSet::new();
    for record in records.filter(|record| record.key.kind == Kind::Admission) {
        let admission = record.body.as_deref();
        let admission = admission.and_then(|b| serde_json::from_slice::<AdmissionBody>(b).ok());
        let is_admitted = admission.is_some_and(|admission| match admission.state {
            Admission::Admitted => true,
            // A member that left after the rotation may rejoin.
            Admission::Left => admission.since_ms >= body.since_ms,
            Admission::Removed => false,
        });
        if is_admitted {
            members.insert(NodeId(record.key.id));
        }
    }
    Some(JoinPolicy { secret: RedactedBytes::new(body.secret), members })
}

impl CommandState {
    /// Sends the join policy to the driver if the token has been rotated and the policy has changed.
    pub(crate) fn emit_join_policy(&mut self, env: &mut Env) {
        let registers = env.view.registers();
        if env.view.is_shared() || registers.get(&KEY).is_none() {
            return;
        }
        let relevant = registers.live(Kind::Entry).chain(registers.live(Kind::Admission));
        let records: Vec<&Record> = relevant.map(|(_, record)| record).collect();
        let entry = join_policy_of(records.into_iter());
        if entry != self.join_policy {
            self.join_policy.clone_from(&entry);
            env.out.push(Effect::JoinPolicy(entry));
        }
    }
}

impl Drafter<'_> {
    /// Rotates the join token. Existing members are not affected.
    pub(crate) fn change_token(&mut self, secret: &RedactedBytes, now: Now) -> Outcome {
        let old = self.env.view.members().lacking(Feature::TokenRotation);
        if !old.is_empty() {
            let text = format!(
                "the token cannot be changed while members run an older shoal that does not support token rotation: upgrade {}. Nothing was changed",
                old.join(", ")
            );
            return Err(refused(CommandErrorKind::Conflict, text));
        }
        let body = JoinTokenBody { v: 1, secret: secret.bytes().to_vec(), since_ms: now.wall.0 };
        let record = self.draft(KEY.kind, KEY.id, json_body(&body)?, now)?;
        Ok((record.into_iter().collect(), done()))
    }
}
