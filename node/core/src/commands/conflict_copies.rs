//! Commands that maintain the records of conflict copies: an operator's removal, and the reports of the host that has the data.

use membership::record::Key;
use membership::time::Now;
use shoal_model::io::command::{CommandError, ConflictCopyChange, Outcome, done, not_found};
use shoal_model::io::event::{Event, EventKind};

use crate::commands::drafter::Drafter;
use crate::desired::conflict_copies::{self, ConflictCopyRecord, Discard, Measurements};
use crate::view::View;

/// New record bodies; `None` deletes the record.
type Writes = Vec<(Key, Option<Vec<u8>>)>;

impl Drafter<'_> {
    pub(crate) fn change_conflict_copy(&mut self, change: ConflictCopyChange, now: Now) -> Outcome {
        // The record of a deleted copy is read first, for the event that reports the deletion.
        let deleted = match change {
            ConflictCopyChange::Deleted { id } => Some(conflict_copy(&self.env.view, id)?),
            _ => None,
        };
        let writes = match change {
            ConflictCopyChange::Imported { volume, name } => {
                let copy = ConflictCopyRecord {
                    v: 1,
                    volume,
                    name,
                    host: self.env.me,
                    since_ms: now.wall.0,
                };
                let key = ConflictCopyRecord::key(self.env.me, &copy.name);
                let imported = Measurements { is_imported: true, ..Measurements::default() };
                vec![(key, Some(copy.stored_with(imported)))]
            }
            ConflictCopyChange::Measured { id, bytes, expires } => {
                let (copy, _) = conflict_copy(&self.env.view, id)?;
                let key = ConflictCopyRecord::key(copy.host, &copy.name);
                let measured = Measurements {
                    bytes,
                    expires_ms: expires.map(|wall| wall.0),
                    ..Measurements::read(self.env.view.registers(), key.id)
                };
                vec![(key, Some(copy.stored_with(measured)))]
            }
            ConflictCopyChange::Discard { id } => discard_conflict_copy(&self.env.view, id)?,
            ConflictCopyChange::Deleted { id } => forget_conflict_copy(&self.env.view, id)?,
        };
        let mut records = Vec::new();
        for (key, body) in writes {
            records.extend(self.draft(key.kind, key.id, body, now)?);
        }
        if let Some((copy, is_discarded)) = deleted {
            self.record_deletion(&copy, is_discarded, now);
        }
        Ok((records, done()))
    }

    fn record_deletion(&mut self, copy: &ConflictCopyRecord, is_discarded: bool, now: Now) {
        let (name, host) = (&copy.name, self.env.view.node_name(copy.host));
        let reason = if is_discarded {
            "an operator removed it"
        } else {
            "it expired, or was removed on that host"
        };
        let text = format!("conflict copy {name} on {host} was deleted: {reason}");
        let source = format!("deleted {} {name}", copy.host);
        let event = Event::new(source, now.wall, EventKind::ObjectRemoved, &copy.volume, &text);
        self.env.record(Event { node: Some(host), ..event }, None);
    }
}

/// Returns the record, and whether the copy has been discarded.
fn conflict_copy(view: &View, id: u128) -> Result<(ConflictCopyRecord, bool), CommandError> {
    let found = conflict_copies::with_discarded(view.registers()).find(|(other, ..)| *other == id);
    let text = "no such conflict copy: `shoal volume ls --conflicts` lists them";
    found.map(|(_, copy, is_discarded)| (copy, is_discarded)).ok_or_else(|| not_found(text))
}

/// Asks the host that keeps the diverged data to delete it. The copy's record stays until that host reports the
/// deletion.
fn discard_conflict_copy(view: &View, id: u128) -> Result<Writes, CommandError> {
    let (copy, _) = conflict_copy(view, id)?;
    if !view.members().get(copy.host).is_some_and(|host| host.is_member()) {
        // A host that is no longer a member will never report the deletion.
        return forget_conflict_copy(view, id);
    }
    Ok(vec![(Discard::key(&copy), Some(Discard { v: 1, discarded: copy }.stored()))])
}

/// Deletes the copy's record and any request to discard it. The data is not touched.
fn forget_conflict_copy(view: &View, id: u128) -> Result<Writes, CommandError> {
    let (copy, discarded) = conflict_copy(view, id)?;
    let discard = discarded.then(|| Discard::key(&copy));
    let keys = std::iter::once(ConflictCopyRecord::key(copy.host, &copy.name)).chain(discard);
    Ok(keys.map(|key| (key, None)).collect())
}
