//! Who may join once the cluster's token has been changed.
//!
//! The new token is a record; the driver seals it before it comes in here. With it goes who is a member already: those need not
//! know it.

use std::collections::BTreeSet;

use membership::id::NodeId;
use membership::record::{Key, Kind, Record};
use membership::time::Now;
use serde::{Deserialize, Serialize};

use crate::io::command::{Outcome, Refused, done, refused};
use crate::io::{Effect, Entry};
use crate::node::Node;
use crate::spec::files::Content;
use crate::view::members::{Admission, AdmissionBody};

/// Members of an older version cannot read the record.
const SINCE_PROTOCOL: u16 = 7;
const KEY: Key = Key { kind: Kind::Entry, id: 0 };

/// The body of a `Kind::Entry` record.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Body {
    v: u16,
    /// The token, sealed.
    secret: Vec<u8>,
    since_ms: u64,
}

/// What the records say of who may join; `None` where the token has never been changed.
pub fn entry_of<'r>(records: impl Iterator<Item = &'r Record> + Clone) -> Option<Entry> {
    let entry = records.clone().find(|record| record.key == KEY)?;
    let body: Body = serde_json::from_slice(entry.body.as_deref()?).ok()?;
    let mut members = BTreeSet::new();
    for record in records.filter(|record| record.key.kind == Kind::Admission) {
        let admission = record.body.as_deref();
        let admission = admission.and_then(|b| serde_json::from_slice::<AdmissionBody>(b).ok());
        let stays = admission.is_some_and(|admission| match admission.state {
            Admission::Admitted => true,
            // Who has left since may come back.
            Admission::Left => admission.since_ms >= body.since_ms,
            Admission::Removed => false,
        });
        if stays {
            members.insert(NodeId(record.key.id));
        }
    }
    Some(Entry { secret: Content::new(body.secret), members })
}

impl Node {
    /// Another token for those who join from now on. Members stay members.
    pub(crate) fn change_token(&mut self, secret: &Content, now: Now) -> Outcome {
        let old = self.view.members().older_than(SINCE_PROTOCOL);
        if !old.is_empty() {
            let text = format!(
                "the token cannot be changed while members run an older shoal, which does not know of it: upgrade {}. Nothing was changed",
                old.join(", ")
            );
            return Err(refused(Refused::Conflict, text));
        }
        let body = Body { v: 1, secret: secret.bytes().to_vec(), since_ms: now.wall.0 };
        let record = self.draft(KEY.kind, KEY.id, Self::body(&body)?, now)?;
        Ok((record.into_iter().collect(), done()))
    }

    /// Tells the driver whom to let in, where not everybody is who knows the first token.
    pub(crate) fn tell_entry(&mut self) {
        let registers = self.view.registers();
        if self.view.is_shared() || registers.get(&KEY).is_none() {
            return;
        }
        let about = registers.live(Kind::Entry).chain(registers.live(Kind::Admission));
        let records: Vec<&Record> = about.map(|(_, record)| record).collect();
        let entry = entry_of(records.into_iter());
        if entry != self.commands.entry {
            self.commands.entry.clone_from(&entry);
            self.out.push(Effect::Entry(entry));
        }
    }
}
