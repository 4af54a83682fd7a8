//! Writes record changes to disk and replicates them to peers. The write queue is in `queue`.

mod catch_up;
mod confirmation;
mod future;
pub(crate) mod pools;
pub(crate) mod queue;
pub(crate) mod rotation;
mod solo;
mod unstored;
pub(crate) mod voters;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use membership::clock::{Clock, Stamp};
use membership::id::NodeId;
use membership::member::MemberState;
use membership::message::Message;
use membership::record::{Key, Kind, Record};
use membership::registers::Registers;
use membership::time::{Instant, Now, Wall};
use serde::Serialize;
use shoal_model::io::command::{CommandError, CommandErrorKind, invalid, refused};
use shoal_model::io::{Effect, Notice, PersistId};
use shoal_model::slot::{SlotId, TemplateId};

use crate::env::Env;
use crate::peers::forwards_updates;
use crate::peers::state::Peers;
use crate::records::catch_up::{CatchUp, RejectedCompletions};
use crate::records::future::{FutureRecords, future_time};
use crate::records::queue::{
    Batch, Origin, RESEND_INTERVAL, Unconfirmed, Write, WriteQueue, name_of,
};
use crate::records::unstored::UnstoredRecords;
use crate::view::members::{Admission, AdmissionBody, MemberEntry};
use crate::view::{View, removals};

#[derive(Debug)]
pub(crate) struct Records {
    writes: WriteQueue,
    clock: Clock,
    /// When this process last saw each other member alive.
    last_alive: BTreeMap<NodeId, Wall>,
    catch_up: CatchUp,
    rejected: RejectedCompletions,
    future: FutureRecords,
    unstored: UnstoredRecords,
    solo: solo::SingleDiskRecords,
    voter_list: voters::VoterList,
}

impl Records {
    pub(crate) fn new(registers: &Registers, at: Instant) -> Self {
        Self {
            writes: WriteQueue::default(),
            clock: Clock::starting_after(registers.last_stamp()),
            last_alive: BTreeMap::new(),
            catch_up: CatchUp::at(at),
            rejected: RejectedCompletions::default(),
            future: FutureRecords::default(),
            unstored: UnstoredRecords::default(),
            solo: solo::SingleDiskRecords::default(),
            voter_list: voters::VoterList::default(),
        }
    }

    /// Whether writes are pending. A record drafted now could be based on a register that is about to change.
    pub(crate) fn busy(&self) -> bool {
        self.writes.busy()
    }

    /// Whether records with these ids are waiting for the disk and so are not in effect yet.
    pub(crate) fn has_pending(&self, kind: Kind, ids: &RangeInclusive<u128>) -> bool {
        self.writes.has_pending(kind, ids)
    }

    /// Queues a batch drafted by this node.
    pub(crate) fn push(&mut self, batch: Batch) {
        self.writes.push(batch);
    }

    /// Queues records that no command waits for.
    pub(crate) fn push_own(&mut self, records: Vec<Record>) {
        self.push(Batch { records, origin: Origin::Own });
    }

    pub(crate) fn next_write(
        &mut self,
        registers: &Registers,
        at: Instant,
    ) -> Option<(PersistId, Write)> {
        self.writes.take(registers, at)
    }

    /// Marks the store as failed.
    pub(crate) fn mark_store_failed(&mut self, at: Instant) {
        self.writes.mark_failed(at);
    }

    /// Whether a record that this node had to reject marks the slot as completed for this template.
    pub(crate) fn has_rejected_completion(
        &self,
        slot_id: SlotId,
        template: TemplateId,
        at: Instant,
    ) -> bool {
        self.rejected.contains(slot_id, template, at)
    }

    /// Whether a record that could not be stored removes the slot.
    pub(crate) fn has_unstored_removal(
        &self,
        slot_id: SlotId,
        registers: &Registers,
        at: Instant,
    ) -> bool {
        self.unstored.removes_slot(slot_id, registers, at)
    }

    /// The volume registers for which this node has failed to store a later record.
    pub(crate) fn outdated_volumes(&self, registers: &Registers, at: Instant) -> BTreeSet<Key> {
        self.unstored.outdated_volumes(registers, at)
    }

    /// When this node last finished catching up on completions.
    pub(crate) fn caught_up_at(&self) -> Option<Instant> {
        self.catch_up.ended_at
    }

    pub(crate) fn next_wake(&self) -> Option<Instant> {
        self.writes.next_wake()
    }

    /// Drafts a record that supersedes the current one under the key. Returns `None` if the body is unchanged.
    ///
    /// # Errors
    /// Fails, with the reason, if peers would reject the record, or if it would overwrite a volume record that this
    /// node has failed to store.
    pub(crate) fn draft(
        &mut self,
        env: &Env,
        peers: &Peers,
        kind: Kind,
        id: u128,
        body: Option<Vec<u8>>,
        now: Now,
    ) -> Result<Option<Record>, CommandError> {
        let (key, wall, registers) = (Key { kind, id }, peers.wall(env, now), env.view.registers());
        // A restricted host notes only its own removal, which no peer accepts from it.
        if key != (Key { kind: Kind::Admission, id: env.me.0 }) {
            pools::require_member(&env.view)?;
        }
        if self.outdated_volumes(registers, now.at).contains(&key) {
            let text = "nothing was changed: this node could not write the volume's latest record to its disk";
            return Err(refused(CommandErrorKind::NotStored, text));
        }
        let future = registers.get(&key).and_then(|present| future_time(present.stamp, wall));
        // A register that a wrong clock has stamped must stay writable, without advancing this node's clock.
        let mut detached = Clock::default();
        let clock = if future.is_some() { &mut detached } else { &mut self.clock };
        let drafted = registers.draft(key, body, env.me, clock, future.unwrap_or(wall));
        drafted.map_err(|refusal| match refusal {
            membership::registers::Refusal::BodyTooLarge { bytes, limit, .. } => invalid(format!(
                "the object is too large: it takes {bytes} bytes with the earlier versions that it keeps, and the limit is {limit}. Move large values into configs or volumes. Nothing was changed"
            )),
            other => invalid(other.to_string()),
        })
    }

    /// Queues a record that this node originates, such as a rollout step or an admission.
    pub(crate) fn write_own<T: Serialize>(
        &mut self,
        env: &mut Env,
        peers: &Peers,
        kind: Kind,
        id: u128,
        body: &T,
        now: Now,
    ) {
        let Ok(bytes) = serde_json::to_vec(body) else { return };
        self.write_own_bytes(env, peers, Key { kind, id }, bytes, now);
    }

    /// Like [`Self::write_own`], for a body that is already encoded.
    pub(crate) fn write_own_bytes(
        &mut self,
        env: &mut Env,
        peers: &Peers,
        key: Key,
        bytes: Vec<u8>,
        now: Now,
    ) {
        // A restricted host, which belongs to a pool, cannot change the cluster's records.
        if env.view.own_pool().is_some() {
            return;
        }
        match self.draft(env, peers, key.kind, key.id, Some(bytes), now) {
            Ok(Some(record)) => {
                self.writes.push(Batch { records: vec![record], origin: Origin::Own });
            }
            Ok(None) => {}
            Err(error) => {
                let text = format!("an internal change by this node could not be written: {error}");
                env.warn(text);
            }
        }
    }

    /// Handles a finished write. Returns the batches that are now on disk.
    ///
    /// # Errors
    /// The write has failed. Returns the keys of the records that take effect nevertheless.
    pub(crate) fn on_write_finished(
        &mut self,
        env: &mut Env,
        id: PersistId,
        result: Result<(), String>,
        now: Now,
    ) -> Result<Vec<Batch>, Vec<Key>> {
        let was_failed = self.writes.is_failed();
        let ended = self.writes.finished(id, result.is_ok(), now.at);
        // The problem is announced when the store fails, and withdrawn with an empty list when it has recovered.
        let texts = match (&result, self.writes.is_failed()) {
            (Err(reason), true) if !was_failed => Some(vec![format!(
                "a disk write failed: this node accepts no changes until its store has been rewritten; other nodes still do. {reason}"
            )]),
            (Ok(()), false) if was_failed => Some(Vec::new()),
            _ => None,
        };
        let about = "this node's disk".to_owned();
        env.out.extend(texts.map(|texts| Effect::Notice(Notice::Problems { about, texts })));
        let Err(reason) = result else { return Ok(ended) };
        let mut applied = Vec::new();
        for batch in ended {
            // Node settings from peers are the only records that take effect without being on this disk.
            if matches!(batch.origin, Origin::Peer { .. }) {
                let kept =
                    batch.records.iter().filter(|record| env.view.keep_unstored_settings(record));
                applied.extend(kept.map(|record| record.key));
            }
            self.refuse_batch(env, batch, &reason, now.at);
        }
        Err(applied)
    }

    /// Stores the node settings that are in effect only in memory. The peers that sent them may have been lost since.
    pub(crate) fn store_unstored_settings(&mut self, env: &Env) {
        let members = env.view.members().iter();
        let records: Vec<Record> = members
            .filter_map(|(_, member)| member.unstored_settings.as_deref().cloned())
            .collect();
        if !records.is_empty() && !self.writes.is_failed() && !self.writes.busy() {
            self.writes
                .push(Batch { records, origin: Origin::Peer { from: env.me, confirm: false } });
        }
    }

    fn refuse_batch(&mut self, env: &mut Env, batch: Batch, reason: &str, at: Instant) {
        let text = format!(
            "nothing was changed: this node could not write the change to its disk: {reason}"
        );
        match batch.origin {
            Origin::Command { id, .. } => {
                let error = CommandError::new(CommandErrorKind::NotStored, text);
                env.out.push(Effect::Reply { id, result: Err(error) });
            }
            Origin::Own => env.warn(text),
            Origin::Peer { .. } => {
                env.warn(text);
                batch.records.iter().for_each(|record| self.rejected.note(record, at));
                self.unstored.note(batch.records, at);
            }
        }
    }

    /// Drops, from memory and disk, the tombstones that every member is known to have (the rule is in `membership`).
    ///
    /// A live member is assumed to have the records it last reported. Nothing is known about a down or unstable member
    /// since it was last alive. Members that have left or were removed are not waited for.
    pub(crate) fn forget_tombstones(&mut self, env: &mut Env, peers: &Peers, now: Now) {
        if env.view.is_shared_in_simulation() {
            return;
        }
        env.view.expire(now.wall);
        let others = env.view.members().iter().filter(|(id, k)| *id != env.me && k.belongs());
        let mut roots = Vec::new();
        // A restricted host passes on no records, so it cannot resurrect any.
        for (id, known) in others.filter(|_| env.view.own_pool().is_none()) {
            let is_alive = matches!(known.state, MemberState::Alive | MemberState::Draining);
            if is_alive {
                self.last_alive.insert(id, now.wall);
            }
            // Gossip about a member that this process never reached may be arbitrarily old.
            let at = self.last_alive.get(&id).copied().unwrap_or_default();
            // A root is a digest of all records. A restricted host has only some of them, and counts as up to date.
            let root = match known.pool {
                Some(_) => env.view.registers().root(),
                None => known.health.as_ref().map(|h| h.root).unwrap_or_default(),
            };
            roots.push((root, at));
        }
        if env.view.registers().expired_tombstones() == 0
            || peers.in_initial_sync()
            || self.writes.busy()
        {
            return;
        }
        let forgotten = env.view.collect_garbage(now.wall, roots);
        if !forgotten.is_empty() {
            env.out.push(Effect::Forget(forgotten));
        }
    }

    /// Writes this node's admission if it is missing or has a different name, address, fingerprint or timing profile.
    pub(crate) fn ensure_admitted(&mut self, env: &mut Env, peers: &Peers, now: Now) {
        if peers.in_initial_sync() || peers.is_leaving() || self.writes.busy() {
            return;
        }
        let members = env.view.members();
        let recorded = members.get(env.me).and_then(|member| member.admission.clone());
        let is_voter = members.get(env.me).is_some_and(MemberEntry::is_voter);
        // A new member is a learner, which cannot complete a majority, until it knows all the voters.
        let may_vote = is_voter
            || members.may_become_voter(env.me) && self.ensure_voters_known(env, peers, now.at);
        let body = own_admission(env, peers, recorded.as_ref(), may_vote, now);
        // A removal is final. The format's version and the pool are not for this node to correct.
        let is_settled = recorded.is_some_and(|recorded| {
            recorded.state == Admission::Removed
                || body == AdmissionBody { v: body.v, pool: None, ..recorded }
        });
        if !is_settled {
            self.write_own(env, peers, Kind::Admission, env.me.0, &body, now);
        }
    }

    /// Rewrites overwritten removals, because the join policy and restricted hosts see only the winning record. All nodes
    /// write the same body, so these writes do not conflict.
    pub(crate) fn restore_removals(&mut self, env: &mut Env, peers: &Peers, now: Now) {
        if self.writes.busy() {
            return;
        }
        let overwritten: BTreeMap<_, _> =
            removals::overwritten(env.view.registers()).into_iter().collect();
        for (id, removal) in overwritten {
            self.write_own(env, peers, Kind::Admission, id.0, &removal, now);
        }
    }

    /// Marks a member as having left, or as removed. A removal is never overwritten.
    pub(crate) fn write_admission(
        &mut self,
        env: &Env,
        peers: &Peers,
        id: NodeId,
        state: Admission,
        now: Now,
    ) -> Option<Record> {
        let known = env.view.members().get(id).filter(|known| !known.is_removed())?;
        let body = AdmissionBody {
            v: 1,
            state,
            name: known.name(),
            addr: known.addr().unwrap_or(peers.profile().addr),
            since_ms: now.wall.0,
            learner: false,
            moved_to: None,
            fingerprint: known.recorded_fingerprint(),
            behind_nat: known.admission.as_ref().is_some_and(|admission| admission.behind_nat),
            timing_profile: None,
            needs_confirmed_ports: true,
            pool: known.pool.clone(),
        };
        let bytes = serde_json::to_vec(&body).ok()?;
        self.draft(env, peers, Kind::Admission, id.0, Some(bytes), now).ok().flatten()
    }

    /// Forwards a merged batch to peers. `changed` is whether it changed any register on this node. Only for a
    /// command's batch are the peers asked to confirm that they have stored it.
    pub(crate) fn forward_batch(
        &mut self,
        env: &mut Env,
        peers: &Peers,
        batch: Batch,
        changed: bool,
        now: Now,
    ) {
        match batch.origin {
            Origin::Own => peers.push_records(env, &batch.records, false, None),
            Origin::Peer { from, confirm } => {
                if confirm {
                    // A record may have been superseded in the meantime.
                    let is_stored = |record: &&Record| can_confirm(&env.view, record);
                    let names = batch.records.iter().filter(is_stored).map(name_of).collect();
                    env.send(from, Message::Stored(names));
                }
                if forwards_updates(&env.view) && changed {
                    peers.push_records(env, &batch.records, false, Some(from));
                }
            }
            Origin::Command { id, reply } => {
                let waiting = Unconfirmed {
                    id,
                    reply,
                    missing: batch.records.iter().map(name_of).collect(),
                    stored_on: BTreeMap::new(),
                    records: batch.records,
                    deadline: now.at + env.settings.store_deadline,
                    resend_at: now.at + RESEND_INTERVAL,
                };
                waiting.offer(env, peers);
                // Reply only after the member states are updated for this batch of inputs: a member that was down may
                // be alive again and must then store the records.
                self.writes.unconfirmed.push(waiting);
            }
        }
    }

    /// Validates records from a peer and queues them to be stored, merged and forwarded. With `confirm`, the peer waits
    /// to hear that they are on this node's disk.
    pub(crate) fn on_records(
        &mut self,
        env: &mut Env,
        peers: &Peers,
        from: NodeId,
        records: Vec<Record>,
        confirm: bool,
        now: Now,
    ) {
        // A removed member may have sent these before its connection was closed.
        if env.view.is_removed_member(from) {
            return;
        }
        let mut new = Vec::new();
        let mut known = Vec::new();
        let wall = peers.wall(env, now);
        for record in records {
            let present = env.view.registers().get(&record.key);
            let accepted_future = self.future.validation_time(&record, present, wall, now.at);
            let checked = record.check(accepted_future.unwrap_or(wall));
            if checked.is_ok() {
                // A stamp from the future does not advance the clock.
                let _ = self.clock.observe(record.stamp, wall);
            }
            match checked {
                Err(reason) => {
                    self.rejected.note(&record, now.at);
                    // The record may mark a job's slot as completed. Do not request it again right away, because it
                    // would be rejected again.
                    self.catch_up = self.catch_up.restart(now.at);
                    let sender = env.view.node_name(from);
                    env.warn(format!("a record that node {sender} sent was refused: {reason}"));
                }
                Ok(()) if env.view.registers().would_change(&record) => new.push(record),
                Ok(()) if can_confirm(&env.view, &record) => known.push(name_of(&record)),
                Ok(()) => {}
            }
        }
        if confirm && !known.is_empty() {
            env.send(from, Message::Stored(known));
        }
        if !new.is_empty() {
            // If the queue is full the batch is dropped. The sender or anti-entropy delivers it again.
            let _ =
                self.writes.push(Batch { records: new, origin: Origin::Peer { from, confirm } });
        }
    }

    /// Returns a stamp later than all stamps that this node has seen.
    pub(crate) fn stamp(&mut self, env: &Env, peers: &Peers, now: Now) -> Stamp {
        let wall = peers.wall(env, now);
        self.clock.tick(wall)
    }

    /// Like [`Self::stamp`], and also later than `other`.
    pub(crate) fn stamp_after(
        &mut self,
        env: &Env,
        peers: &Peers,
        other: Stamp,
        now: Now,
    ) -> Stamp {
        let wall = peers.wall(env, now);
        self.clock.tick_after(other, wall)
    }

    /// Returns an epoch that is greater than `after`, and than every earlier reading of this node's clock.
    pub(crate) fn next_epoch(&mut self, env: &Env, peers: &Peers, after: u64, now: Now) -> u64 {
        self.clock.next_epoch(peers.wall(env, now)).max(after.saturating_add(1))
    }

    /// Like [`Self::next_epoch`], for a writer term. Copies are identified by epoch and round, so two writers must not
    /// choose the same epoch. They would whenever `after` is ahead of their clocks, so each process adds a pseudorandom
    /// offset of its own, which amounts to at most 16 ms.
    pub(crate) fn next_term_epoch(
        &mut self,
        env: &Env,
        peers: &Peers,
        after: u64,
        now: Now,
    ) -> u64 {
        let offset = (env.me.0 as u64 ^ env.started.wall.0) & 0xffff;
        self.next_epoch(env, peers, after, now).saturating_add(offset)
    }
}

/// The admission (the record of its membership) that this node should have, given the recorded one.
fn own_admission(
    env: &Env,
    peers: &Peers,
    recorded: Option<&AdmissionBody>,
    may_vote: bool,
    now: Now,
) -> AdmissionBody {
    let profile = peers.profile();
    // The address and the fingerprint tell a member from its clone, so they change only when that is safe.
    let keeps_identity = |admission: &&AdmissionBody| {
        admission.state == Admission::Admitted
            && (!peers.may_change_addr(env, now.at)
                || admission.addr == profile.addr && peers.awaits_router(env, now.at))
    };
    let (addr, fingerprint) = match recorded.filter(keeps_identity) {
        Some(admission) => (admission.addr, admission.fingerprint),
        None => (profile.addr, peers.fingerprint()),
    };
    AdmissionBody {
        v: 1,
        state: Admission::Admitted,
        name: profile.name.clone(),
        addr,
        since_ms: recorded.map_or(now.wall.0, |admission| admission.since_ms),
        learner: !may_vote,
        moved_to: (profile.addr != addr).then_some(profile.addr),
        fingerprint,
        behind_nat: recorded.is_some_and(|admission| admission.behind_nat)
            || peers.is_nat_confirmed() && !env.view.has_recorded_nat(),
        timing_profile: Some(env.settings.profile),
        needs_confirmed_ports: recorded.is_none_or(|earlier| {
            earlier.needs_confirmed_ports || earlier.state != Admission::Admitted
        }),
        pool: None,
    }
}

/// Whether this node may confirm a peer's record as stored. A writer term that has lost is never confirmed: its task would
/// start before its node hears of the other writer.
fn can_confirm(view: &View, record: &Record) -> bool {
    view.registers().can_confirm(record) && !view.writer_terms().is_superseded(record)
}

pub(crate) fn json_body<T: Serialize>(value: &T) -> Result<Option<Vec<u8>>, CommandError> {
    serde_json::to_vec(value).map(Some).map_err(|e| invalid(e.to_string()))
}
