//! Driving changes to the disks and out to the peers (`queue` has the queue, this file the flow).

mod doubt;
mod future;
pub(crate) mod queue;
mod solo;
mod unstored;

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use membership::clock::{Clock, Stamp};
use membership::id::NodeId;
use membership::member::MemberState;
use membership::message::Message;
use membership::record::{Key, Kind, Record};
use membership::registers::Registers;
use membership::time::{Instant, Now, Wall};
use serde::Serialize;

use crate::io::command::{CommandError, Refused, refused};
use crate::io::{Effect, Notice, PersistId};
use crate::node::Node;
use crate::records::doubt::{Doubt, Unread};
use crate::records::future::{FutureRecords, future_time};
use crate::records::queue::{
    Batch, OFFER_AGAIN, Origin, RecordName, Unconfirmed, Write, Writes, name_of,
};
use crate::records::unstored::Unstored;
use crate::slot::{Place, TemplateId};
use crate::view::members::{Admission, AdmissionBody, Known};
use crate::view::removals;

#[derive(Debug)]
pub(crate) struct Records {
    writes: Writes,
    clock: Clock,
    /// When each other member was alive last, as far as this process has seen.
    reached: BTreeMap<NodeId, Wall>,
    doubt: Doubt,
    unread: Unread,
    future: FutureRecords,
    unstored: Unstored,
    solo: solo::Solo,
}

impl Records {
    pub(crate) fn new(registers: &Registers, at: Instant) -> Self {
        Self {
            writes: Writes::default(),
            clock: Clock::starting_after(registers.last_stamp()),
            reached: BTreeMap::new(),
            doubt: Doubt::at(at),
            unread: Unread::default(),
            future: FutureRecords::default(),
            unstored: Unstored::default(),
            solo: solo::Solo::default(),
        }
    }

    /// A draft now could be made over a register that is about to change.
    pub(crate) fn busy(&self) -> bool {
        self.writes.busy()
    }

    /// Records with such ids have not reached the disk, and nothing goes by them yet.
    pub(crate) fn are_on_their_way(&self, kind: Kind, ids: &RangeInclusive<u128>) -> bool {
        self.writes.hold(kind, ids)
    }

    /// Queues what this node has drafted.
    pub(crate) fn push(&mut self, batch: Batch) {
        self.writes.push(batch);
    }

    pub(crate) fn next_write(
        &mut self,
        registers: &Registers,
        at: Instant,
    ) -> Option<(PersistId, Write)> {
        self.writes.take(registers, at)
    }

    /// A peer has these on its disk. Returns the commands that are safe with it.
    pub(crate) fn confirmed(&mut self, names: &[RecordName]) -> Vec<Unconfirmed> {
        self.solo.confirmed(names);
        self.writes.confirmed(names)
    }

    /// The store has failed.
    pub(crate) fn distrust(&mut self, at: Instant) {
        self.writes.distrust(at);
    }

    /// A record that this node may not take yet says that the work of this template is done there.
    pub(crate) fn has_unread_end(&self, place: Place, template: TemplateId, at: Instant) -> bool {
        self.unread.tells_of(place, template, at)
    }

    /// A record that the disk did not take says that nobody is to run the slot.
    pub(crate) fn is_dismissed(&self, place: Place, registers: &Registers, at: Instant) -> bool {
        self.unstored.dismiss(place, registers, at)
    }

    /// Since when it is known what has ended.
    pub(crate) fn doubt_ended(&self) -> Option<Instant> {
        self.doubt.over
    }

    pub(crate) fn next_wake(&self) -> Option<Instant> {
        self.writes.next_wake()
    }
}

impl Node {
    /// A record over what stands under a key now; `None` when that says the same already.
    ///
    /// # Errors
    /// When peers would refuse it, in words.
    pub(crate) fn draft(
        &mut self,
        kind: Kind,
        id: u128,
        body: Option<Vec<u8>>,
        now: Now,
    ) -> Result<Option<Record>, CommandError> {
        let (key, wall, registers) = (Key { kind, id }, self.wall(now), self.view.registers());
        let future = registers.get(&key).and_then(|present| future_time(present.stamp, wall));
        // A register that a wrong clock has stamped must stay writable, without taking this node's clock along.
        let mut detached = Clock::default();
        let clock = if future.is_some() { &mut detached } else { &mut self.records.clock };
        let drafted = registers.draft(key, body, self.me, clock, future.unwrap_or(wall));
        drafted.map_err(|e| CommandError::new(Refused::Invalid, e.to_string()))
    }

    /// Queues records of this node's own making (a steward's step, an admission).
    pub(crate) fn write_own<T: Serialize>(&mut self, kind: Kind, id: u128, body: &T, now: Now) {
        let Ok(bytes) = serde_json::to_vec(body) else { return };
        self.write_own_bytes(Key { kind, id }, bytes, now);
    }

    /// As [`Self::write_own`], for a body that is no JSON.
    pub(crate) fn write_own_bytes(&mut self, key: Key, bytes: Vec<u8>, now: Now) {
        match self.draft(key.kind, key.id, Some(bytes), now) {
            Ok(Some(record)) => {
                self.records.writes.push(Batch { records: vec![record], origin: Origin::Own });
            }
            Ok(None) => {}
            Err(error) => {
                let text = format!("a change of this node's own could not be written: {error}");
                self.out.push(Effect::Notice(Notice::Warning { text }));
            }
        }
    }

    /// A write has ended. Returns the batches that are on the disk by it.
    pub(crate) fn written(
        &mut self,
        id: PersistId,
        result: Result<(), String>,
        now: Now,
    ) -> Vec<Batch> {
        let distrusted = self.records.writes.distrusted();
        let ended = self.records.writes.finished(id, result.is_ok(), now.at);
        let texts = match (&result, self.records.writes.distrusted()) {
            (Err(reason), true) if !distrusted => Some(vec![format!(
                "this node's disk failed a write: until everything that this node knows is written anew it takes no change, other nodes do. {reason}"
            )]),
            (Ok(()), false) if distrusted => Some(Vec::new()),
            _ => None,
        };
        let about = "this node's disk".to_owned();
        self.out.extend(texts.map(|texts| Effect::Notice(Notice::Trouble { about, texts })));
        let Err(reason) = result else { return ended };
        for batch in ended {
            self.refuse_batch(batch, &reason, now.at);
        }
        Vec::new()
    }

    fn refuse_batch(&mut self, batch: Batch, reason: &str, at: Instant) {
        let text = format!("nothing was changed: this node's disk did not take it: {reason}");
        match batch.origin {
            Origin::Command { id, .. } => {
                let error = CommandError::new(Refused::NotStored, text);
                self.out.push(Effect::Reply { id, result: Err(error) });
            }
            Origin::Own => self.out.push(Effect::Notice(Notice::Warning { text })),
            Origin::Peer { .. } => {
                self.out.push(Effect::Notice(Notice::Warning { text }));
                batch.records.iter().for_each(|record| self.records.unread.refused(record, at));
                self.records.unstored.note(batch.records, at);
            }
        }
    }

    /// Ends the wait for a second disk where its time is over. Returns what is safe without one, for nobody else is alive.
    pub(crate) fn end_waiting(&mut self, now: Now) -> Vec<Unconfirmed> {
        if self.records.writes.unconfirmed.is_empty() {
            return Vec::new();
        }
        if self.view.members().other_live(self.me).next().is_none() {
            let safe = self.records.writes.take_where(|_| true);
            self.records.solo.note(&safe);
            return safe;
        }
        for late in self.records.writes.take_where(|u| u.deadline <= now.at) {
            let text = format!(
                "saved on this node only: no second node confirmed it within {}. It is copied when another node can be reached; until then it is lost if this disk fails",
                self.settings.store_deadline
            );
            let error = CommandError::new(Refused::NotStored, text);
            self.out.push(Effect::Reply { id: late.id, result: Err(error) });
        }
        Vec::new()
    }

    pub(crate) fn offer_again(&mut self, now: Now) {
        self.offer_solo_records(now.at);
        let mut offers = Vec::new();
        for waiting in &mut self.records.writes.unconfirmed {
            if waiting.offer_at <= now.at {
                waiting.offer_at = now.at + OFFER_AGAIN;
                offers.push(waiting.records.clone());
            }
        }
        for records in offers {
            self.spread_records(&records, true, None);
        }
    }

    /// Forgets the tombstones that every member is known to hold (`membership`'s rule), here and on the disk.
    ///
    /// A member that is alive is believed to hold what it last said; of one that is down or unstable
    /// nothing is known since it was alive last. Who has left or was removed is not waited for.
    pub(crate) fn forget_tombstones(&mut self, now: Now) {
        if self.view.is_shared() {
            return;
        }
        self.view.expire(now.wall);
        let others = self.view.members().iter().filter(|(id, k)| *id != self.me && k.belongs());
        let mut heard = Vec::new();
        for (id, known) in others {
            let reached = matches!(known.state, MemberState::Alive | MemberState::Draining);
            if reached {
                self.records.reached.insert(id, now.wall);
            }
            // What others tell of one that this process never reached may be from any time.
            let at = self.records.reached.get(&id).copied().unwrap_or_default();
            heard.push((known.health.as_ref().map(|h| h.root).unwrap_or_default(), at));
        }
        if self.view.registers().waiting_to_be_forgotten() == 0
            || self.peers.is_settling()
            || self.records.writes.busy()
        {
            return;
        }
        let forgotten = self.view.collect_garbage(now.wall, heard);
        if !forgotten.is_empty() {
            self.out.push(Effect::Forget(forgotten));
        }
    }

    /// Writes this node's admission where it is missing or says another name or address.
    pub(crate) fn ensure_admitted(&mut self, now: Now) {
        if self.peers.is_settling() || self.peers.is_leaving() || self.records.writes.busy() {
            return;
        }
        let known = self.view.members().get(self.me).and_then(|k| k.admission.clone());
        let members = self.view.members();
        let is_voter = members.get(self.me).is_some_and(Known::is_voter);
        let learner = !is_voter && !members.may_become_voter(self.me);
        let same = known.as_ref().is_some_and(|a| {
            a.state == Admission::Admitted
                && a.learner == learner
                && a.name == self.peers.profile().name
                && a.addr == self.peers.profile().addr
        });
        if same || known.as_ref().is_some_and(|a| a.state == Admission::Removed) {
            return;
        }
        let body = AdmissionBody {
            v: 1,
            state: Admission::Admitted,
            name: self.peers.profile().name.clone(),
            addr: self.peers.profile().addr,
            since_ms: known.map_or(now.wall.0, |a| a.since_ms),
            learner,
        };
        self.write_own(Kind::Admission, self.me.0, &body, now);
    }

    /// Writes overwritten removals again, for members of older versions, which go by the winning record alone. All nodes write
    /// the same body, so these writes do not conflict.
    pub(crate) fn restore_removals(&mut self, now: Now) {
        if self.records.writes.busy() {
            return;
        }
        let overwritten: BTreeMap<_, _> =
            removals::overwritten(self.view.registers()).into_iter().collect();
        for (id, removal) in overwritten {
            self.write_own(Kind::Admission, id.0, &removal, now);
        }
    }

    /// Marks a member as having left, or as removed. A removal is never overwritten.
    pub(crate) fn write_admission(
        &mut self,
        id: NodeId,
        state: Admission,
        now: Now,
    ) -> Option<Record> {
        let known = self.view.members().get(id).filter(|known| !known.is_removed())?;
        let body = AdmissionBody {
            v: 1,
            state,
            name: known.name(),
            addr: known.addr().unwrap_or(self.peers.profile().addr),
            since_ms: now.wall.0,
            learner: false,
        };
        let bytes = serde_json::to_vec(&body).ok()?;
        self.draft(Kind::Admission, id.0, Some(bytes), now).ok().flatten()
    }

    /// Hands a batch that was merged on to the others. `is_news`: it has changed something here.
    pub(crate) fn pass_on(&mut self, batch: Batch, is_news: bool, now: Now) {
        match batch.origin {
            Origin::Own => self.spread_records(&batch.records, false, None),
            Origin::Peer { from, confirm } => {
                if confirm {
                    // Another may have taken the place of one meanwhile.
                    let held = |record: &&Record| self.view.registers().answer_for(record);
                    let names = batch.records.iter().filter(held).map(name_of).collect();
                    self.send(from, Message::Stored(names));
                }
                if self.passes_on() && is_news {
                    self.spread_records(&batch.records, false, Some(from));
                }
            }
            Origin::Command { id, reply } => {
                self.spread_records(&batch.records, true, None);
                let waiting = Unconfirmed {
                    id,
                    reply,
                    missing: batch.records.iter().map(name_of).collect(),
                    records: batch.records,
                    deadline: now.at + self.settings.store_deadline,
                    offer_at: now.at + OFFER_AGAIN,
                };
                // Answered once what came together with this is judged: who was down may be alive, and have to store it.
                self.records.writes.unconfirmed.push(waiting);
            }
        }
    }

    /// Records from a peer: checked, put on disk, merged, passed on.
    pub(crate) fn on_records(
        &mut self,
        from: NodeId,
        records: Vec<Record>,
        confirm: bool,
        now: Now,
    ) {
        // They were sent before its connection was closed.
        if self.view.is_removed_member(from) {
            return;
        }
        let mut new = Vec::new();
        let mut known = Vec::new();
        let wall = self.wall(now);
        for record in records {
            let present = self.view.registers().get(&record.key);
            let verdict = self.records.future.judge(&record, present, wall, now.at);
            let checked = record.check(verdict.unwrap_or(wall));
            if checked.is_ok() {
                // A stamp from the future leaves the clock as it is.
                let _ = self.records.clock.observe(record.stamp, wall);
            }
            match checked {
                Err(reason) => {
                    self.records.unread.refused(&record, now.at);
                    // It may be the word that a slot of a job has ended. Not asked for at once: it would be
                    // refused again.
                    self.records.doubt = self.records.doubt.again(now.at);
                    let text = format!("a record that node {from} sent was refused: {reason}");
                    self.out.push(Effect::Notice(Notice::Warning { text }));
                }
                Ok(()) if self.view.registers().would_change(&record) => new.push(record),
                Ok(()) if self.view.registers().answer_for(&record) => known.push(name_of(&record)),
                Ok(()) => {}
            }
        }
        if confirm && !known.is_empty() {
            self.send(from, Message::Stored(known));
        }
        if !new.is_empty() {
            // Without room the batch is dropped: the sender offers it again, or anti-entropy does.
            let _ = self
                .records
                .writes
                .push(Batch { records: new, origin: Origin::Peer { from, confirm } });
        }
    }

    /// A stamp after all that this node has seen.
    pub(crate) fn stamp(&mut self, now: Now) -> Stamp {
        let wall = self.wall(now);
        self.records.clock.tick(wall)
    }

    /// The same, and after `other`.
    pub(crate) fn stamp_after(&mut self, other: Stamp, now: Now) -> Stamp {
        let wall = self.wall(now);
        self.records.clock.tick_after(other, wall)
    }

    /// A number above all that this node has drawn, also in earlier processes.
    pub(crate) fn rising_number(&mut self, now: Now) -> u64 {
        let wall = self.wall(now);
        self.records.clock.rise(wall)
    }

    pub(crate) fn body<T: Serialize>(value: &T) -> Result<Option<Vec<u8>>, CommandError> {
        serde_json::to_vec(value).map(Some).map_err(|e| refused(Refused::Invalid, e.to_string()))
    }
}
