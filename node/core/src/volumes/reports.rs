//! Turns the reports of the replication state machine into records.

use std::collections::BTreeSet;

use membership::id::{NodeId, TaskId};
use membership::record::{Key, Record};
use membership::time::Now;
use shoal_model::io::command::{CommandError, Outcome, Reply, conflict, done};
use shoal_model::io::event::{Event, EventKind};
use shoal_model::io::problem::{Problem, ProblemKind, Subject};
use shoal_model::io::volumes::{Loss, Origin, Takeover, VolumeReport};
use shoal_model::io::{Effect, Notice};
use shoal_model::reason::{Reason, Remark, Wait};

use super::{joins, names};
use shoal_model::slot::short_reason;
use shoal_model::spec::Partition;

use crate::desired::conflict_copies::{ConflictCopyRecord, Measurements};
use crate::desired::writer_terms::{FailoverLoss, WriterTerm};
use crate::env::Env;
use crate::peers::state::Peers;
use crate::records::{Records, json_body};
use crate::tasks::Tasks;
use crate::tasks::own_slot::TaskRun;
use crate::volumes::lost_writes::LostWrites;
use crate::volumes::takeover::lacks_majority_for;
use crate::volumes::{
    ConfirmedTerm, VolumeReconciler, Volumes, own_slots_using, recorded_bundle, slot_of_term,
};

/// What this node has said about the failover with which it became a volume's writer.
#[derive(Clone, Debug)]
pub(super) struct ReportedLoss {
    pub(super) epoch: u64,
    /// The first task that has started on the remaining data. Later ones have lost nothing.
    pub(super) task: Option<TaskId>,
    /// The short form, for the status of the task.
    pub(super) remark: Remark,
    warning: String,
}

impl Volumes {
    /// The remark about lost writes, if `run` is the task that has failed over.
    pub(super) fn loss_remark(
        &mut self,
        volumes: &[String],
        epoch: u64,
        run: &TaskRun,
    ) -> Option<Reason> {
        let mut losses = self.lost.iter_mut().filter(|(volume, _)| volumes.contains(volume));
        let (_, loss) = losses.find(|(_, loss)| loss.epoch == epoch)?;
        if !run.is_unstarted() {
            loss.task.get_or_insert(run.id());
        }
        loss.task.is_none_or(|task| task == run.id()).then(|| short_reason(loss.remark.clone()))
    }

    /// Notes that a task's data is ready when the report arrives. Its command may wait long for a slow disk, and a promotion
    /// that is interrupted meanwhile must be repeated.
    pub(crate) fn on_report_received(&mut self, report: &VolumeReport) {
        if let VolumeReport::Ready { task, .. } = report {
            self.ready.extend(*task);
            self.stale = true;
        }
    }

    /// Handles a term that is now on two disks, which allows the task to start.
    ///
    /// # Errors
    /// Fails if the promotion was interrupted meanwhile. The volume was not in use then, and may have been changed.
    pub(crate) fn on_term_confirmed(
        &mut self,
        env: &mut Env,
        tasks: &Tasks,
        volumes: &[String],
        epoch: u64,
        task: Option<TaskId>,
    ) -> Result<(), CommandError> {
        self.check_uninterrupted(tasks, task)?;
        for volume in volumes {
            self.awaits_majority.remove(volume);
            if task.is_some() {
                self.confirmed_terms.insert(volume.clone(), ConfirmedTerm { epoch, task });
            }
            let users: BTreeSet<_> =
                own_slots_using(&env.view, tasks, volume).map(|slot_id| slot_id.service).collect();
            env.agenda.mark_dirty(users);
        }
        Ok(())
    }

    /// Fails if the task has not started, and its promotion has been interrupted since it reported the data as ready.
    fn check_uninterrupted(&self, tasks: &Tasks, task: Option<TaskId>) -> Result<(), CommandError> {
        let run = task.and_then(|task| tasks.run(tasks.slot_of(task)?));
        if run.is_some_and(|run| run.is_unstarted() && !self.ready.contains(&run.id())) {
            return Err(conflict("the promotion was interrupted"));
        }
        Ok(())
    }
}

impl VolumeReconciler<'_> {
    pub(crate) fn on_volume_report(&mut self, report: VolumeReport, now: Now) -> Outcome {
        let mut records = Vec::new();
        match report {
            VolumeReport::Ready { volumes, epoch, task, after, mut origin, at } => {
                // The time of the first missing write is calculated back from the term's beginning, which is now.
                origin.lost = origin.lost.map(|loss| loss.extended_by(now.at.since(at)));
                self.volumes.missing.retain(|volume, _| !volumes.contains(volume));
                return self.begin_term(&volumes, (epoch, after), task, origin, now);
            }
            VolumeReport::Waiting { volume, epoch, reason } => {
                if let Some(slot_id) = slot_of_term(&self.env.view, self.tasks, &volume, epoch)
                    && let Some(run) = self.tasks.run(slot_id).filter(|run| run.is_unstarted())
                {
                    self.tasks.wait_for(slot_id, run.id(), Wait::Data, reason, now);
                }
            }
            VolumeReport::Copied { volume, epoch, to } => {
                let update =
                    |term: &WriterTerm| WriterTerm { in_sync: &to & &term.copies, ..term.clone() };
                records = self.update_term(&volume, epoch, update, now)?;
            }
            VolumeReport::CopiedNewVolumes { volume, epoch } => {
                let update = |term: &WriterTerm| WriterTerm {
                    joined_empty: BTreeSet::new(),
                    ..term.clone()
                };
                records = self.update_term(&volume, epoch, update, now)?;
            }
            VolumeReport::Flushed { volume, to, .. } => {
                self.volumes.flushed.insert(volume, to);
                self.volumes.stale = true;
            }
            VolumeReport::Rechecked { volume, number } => {
                if number == self.volumes.last_recheck {
                    self.volumes.stale |= self.volumes.rechecking.remove(&volume);
                }
            }
            VolumeReport::Verified { volume, .. } => {
                for (slot_id, planned) in
                    self.volumes.moves.iter_mut().filter(|entry| entry.1.volume == volume)
                {
                    planned.verified = true;
                    self.env.agenda.mark_dirty([slot_id.service]);
                }
            }
            VolumeReport::Missing { volume, epoch } => {
                let users = self.env.view.services().volume_users();
                let users = users
                    .filter(|service| service.bundles.contains_key(&volume))
                    .map(|service| service.id);
                self.env.agenda.mark_dirty(users);
                self.volumes.missing.insert(volume, epoch);
            }
            VolumeReport::Measured { volume, epoch, is_small } => {
                self.volumes.note_size(self.env, self.tasks, volume, epoch, is_small);
            }
            VolumeReport::Full { volume, member } => {
                self.volumes.full.insert((volume.clone(), member), now.at);
                let term = self.env.view.writer_terms().get(&volume);
                let slot_id = term
                    .and_then(|term| slot_of_term(&self.env.view, self.tasks, &volume, term.epoch));
                self.env.agenda.mark_dirty(slot_id.map(|slot_id| slot_id.service));
            }
            VolumeReport::ConflictCopy { volume, conflict } => {
                return self.record_conflict_copy(volume, conflict, now);
            }
            VolumeReport::RestoreFailed { volume, reason } => {
                self.volumes.takeovers.remove(&volume);
                self.volumes.stale = true;
                self.env.warn(format!("volume {volume} was not restored: {reason}"));
            }
        }
        Ok((records, done()))
    }

    /// Drafts a change of this node's term `epoch`, for all volumes of the bundle.
    fn update_term(
        &mut self,
        volume: &str,
        epoch: u64,
        update: impl Fn(&WriterTerm) -> WriterTerm,
        now: Now,
    ) -> Result<Vec<Record>, CommandError> {
        if !self.is_term_current(volume, now) {
            return Err(conflict(format!(
                "another host may have become the writer of volume {volume}"
            )));
        }
        let mut bundle = recorded_bundle(&self.env.view, volume);
        bundle.retain(|term| term.writer == self.env.me && term.epoch == epoch);
        let bundle = Vec::from_iter(bundle.into_iter().map(update));
        draft_terms(self.env, self.peers, self.store, &bundle, now)
    }

    /// Records and announces a conflict copy on this host, unless it has a record already. The reply tells whether an operator
    /// has dismissed it.
    fn record_conflict_copy(&mut self, volume: String, name: String, now: Now) -> Outcome {
        let key = ConflictCopyRecord::key(self.env.me, &name);
        if let Some(record) = self.env.view.registers().get(&key) {
            let reply = if record.is_tombstone() { Reply::Dismissed } else { done() };
            return Ok((Vec::new(), reply));
        }
        let text = format!(
            "volume {volume} had data on {} that no other host has: it is kept there as the conflict copy {name} (shoal conflicts ls)",
            self.env.view.node_name(self.env.me)
        );
        self.env.out.push(Effect::Notice(Notice::Conflict { text }));
        let copy =
            ConflictCopyRecord { v: 1, volume, name, host: self.env.me, since_ms: now.wall.0 };
        let body = if copy.is_partial() {
            Some(copy.stored_with(Measurements::default()))
        } else {
            json_body(&copy)?
        };
        let record = self.store.draft(self.env, self.peers, key.kind, key.id, body, now)?;
        Ok((Vec::from_iter(record), done()))
    }

    /// Whether this node may update its term. The update would overwrite a later term that it has not received.
    pub(super) fn is_term_current(&self, volume: &str, now: Now) -> bool {
        let view = &self.env.view;
        self.volumes.has_lease(view, volume, now.at).unwrap_or_else(|| {
            !self.peers.may_lack_records(now.at) && !lacks_majority_for(view, volume)
        })
    }

    /// Records this node as the writer of volumes whose data is here. `after` is the epoch of the term that the promotion
    /// has continued from, and the new term begins only if that is still the recorded one.
    fn begin_term(
        &mut self,
        volumes: &[String],
        (epoch, after): (u64, u64),
        task: Option<TaskId>,
        origin: Origin,
        now: Now,
    ) -> Outcome {
        let first = volumes.first().cloned().unwrap_or_default();
        let recorded = recorded_bundle(&self.env.view, &first);
        // The promotion was requested either by a takeover or by a slot's task, and that must still be waiting for it.
        let pending = self.volumes.takeovers.get(&first).filter(|pending| pending.epoch == epoch);
        let operator_takeover = pending.and_then(|pending| pending.takeover.clone());
        let slot_id = volumes
            .iter()
            .find_map(|volume| slot_of_term(&self.env.view, self.tasks, volume, epoch));
        let slot_id = slot_id.filter(|slot_id| {
            task.is_some() && self.tasks.run(*slot_id).map(|run| run.id()) == task
        });
        // The promotion has chosen its data by the records of that time, so they must still have that epoch and bundle.
        let unchanged = recorded.first().map_or(0, |term| term.epoch) == after
            && (recorded.is_empty() || names(&recorded) == volumes);
        if !unchanged || slot_id.is_none() && pending.is_none() {
            let text = format!("this node is no longer to become the writer of volume {first}");
            return Err(conflict(text));
        }
        self.volumes.check_uninterrupted(self.tasks, task)?;
        let service = slot_id.and_then(|slot_id| {
            Some((self.env.view.services().get(slot_id.service)?, slot_id.slot))
        });
        // Volumes of the recorded bundle that the slot no longer uses are split off into a bundle of their own.
        let used =
            service.map_or_else(|| volumes.to_vec(), |(service, slot)| service.volumes_of(slot));
        let unused: Vec<String> =
            volumes.iter().filter(|volume| !used.contains(volume)).cloned().collect();
        // An operator has chosen this data, and a former writer that restarts without a majority must not displace it.
        let bundle = self.env.view.services().mounted_bundle(&first);
        let leaves_unfenced_writer = bundle.is_some_and(|bundle| bundle.policy.is_unfenced)
            && recorded.iter().any(|term| term.writer != self.env.me);
        let is_new_generation = operator_takeover.is_some()
            && (leaves_unfenced_writer
                || self.env.view.services().member_group_with(&first).is_some());
        // The record itself may make the bundle `available`, and a repeated promotion still needs the majority.
        let on_majority = task.is_some()
            && (bundle.is_some_and(|bundle| bundle.partition != Partition::Available)
                || self.volumes.awaits_majority.contains(&first));
        let is_restore = matches!(operator_takeover, Some(Takeover::Restore { .. }));
        let term = |volume: &String| {
            let before = recorded.iter().copied().find(|term| term.volume == *volume);
            let mut term = WriterTerm::begin(before, volume, self.env.me, epoch, now.wall);
            term.continue_from(before, origin);
            term.loss = failover_loss(before, origin).or(term.loss);
            term.generation = term.generation.saturating_add(is_new_generation.into());
            term.follows_replacement &= !is_restore;
            if origin.replaced {
                term.earlier_failover = None;
            }
            joins::rebundle(
                &self.env.view,
                &mut term,
                if used.contains(volume) { &used } else { &unused },
            );
            // The record of a volume that was left behind still lists its former bundle.
            let separate = term.bundle.iter().filter(|volume| !volumes.contains(volume));
            term.joined.extend(separate.map(|volume| (volume.clone(), epoch)));
            term
        };
        let mut terms: Vec<WriterTerm> = volumes.iter().map(term).collect();
        if let [new] = &mut terms[..]
            && recorded.is_empty()
        {
            let partners = joins::admit(&self.env.view, new, &used, origin.is_empty);
            terms.extend(partners);
        }
        let previous_writer = recorded.first().map(|term| term.writer);
        for term in &mut terms {
            term.absent = super::absent_hosts::find(self.env, &term.volume, now.at);
            let fenced =
                self.volumes.fencing_to_record(self.env, &term.volume, on_majority, now.at);
            term.fenced = fenced.or(term.fenced);
        }
        let mut records = draft_terms(self.env, self.peers, self.store, &terms, now)?;
        if on_majority {
            self.volumes.awaits_majority.insert(first.clone());
        }
        if let Some(Takeover::Restore { from, .. }) = operator_takeover {
            record_replacement(self.env, &first, epoch, now);
            let key = ConflictCopyRecord::key(self.env.me, &from);
            if self.env.view.registers().get(&key).is_some_and(|record| !record.is_tombstone()) {
                records
                    .extend(self.store.draft(self.env, self.peers, key.kind, key.id, None, now)?);
            }
        }
        self.report_loss(first, &terms, epoch, origin, previous_writer);
        self.volumes.stale = true;
        Ok((records, Reply::WriterTerm { volumes: volumes.to_vec(), epoch, task, on_majority }))
    }

    /// Warns if the new `terms` of a bundle lack writes of the previous writer, or withdraws the warning if the data was
    /// replaced. `first` is the bundle's first volume.
    fn report_loss(
        &mut self,
        first: String,
        terms: &[WriterTerm],
        epoch: u64,
        origin: Origin,
        previous_writer: Option<NodeId>,
    ) {
        if let (Some(loss), Some(previous)) = (origin.lost, previous_writer) {
            let (volume, writer) = (first.clone(), self.env.view.node_name(previous));
            let remark = match (loss, self.env.view.members().holds_claims(previous)) {
                (Loss::AtMost(span), true) => {
                    Remark::OutdatedVolume { volume, writer, span: span.to_string() }
                }
                (Loss::Unknown, true) => Remark::OutdatedVolumeOfUnknownAge { volume, writer },
                (Loss::AtMost(span), false) => {
                    Remark::LostWriter { volume, writer, span: span.to_string() }
                }
                (Loss::Unknown, false) => Remark::LostWriterOfUnknownAge { volume, writer },
            };
            let lost = terms.first().and_then(|term| LostWrites::of(&self.env.view, term));
            let warning = lost.as_ref().map_or_else(|| remark.to_string(), LostWrites::to_string);
            // The instance lets the status recognise a warning that repeats a loss which it lists.
            let problem =
                Problem::new(ProblemKind::HostWarning, Subject::Volume(first.clone()), &warning)
                    .with_instance(lost.map(|lost| lost.summary).unwrap_or_default());
            self.env.out.push(Effect::Notice(Notice::Warning(problem)));
            self.volumes.lost.insert(first, ReportedLoss { epoch, task: None, remark, warning });
        } else if origin.replaced
            // The other volumes of a bundle still lack the writes.
            && terms.len() == 1
            && let Some(loss) = self.volumes.lost.remove(&first)
        {
            self.env.out.push(Effect::Notice(Notice::WarningWithdrawn { text: loss.warning }));
        }
    }
}

/// Only the new writer knows what a failover has lost, but any member may have to report it.
fn failover_loss(before: Option<&WriterTerm>, origin: Origin) -> Option<FailoverLoss> {
    let at_most = match origin.lost? {
        Loss::AtMost(span) => Some(span),
        Loss::Unknown => None,
    };
    Some(FailoverLoss { writer: before?.writer, at_most })
}

/// Drafts the records that name the writer and the standbys of each volume. The caller has to queue them.
pub(crate) fn draft_terms(
    env: &Env,
    peers: &Peers,
    store: &mut Records,
    terms: &[WriterTerm],
    now: Now,
) -> Result<Vec<Record>, CommandError> {
    let mut records = Vec::new();
    for term in terms {
        // A volume that is created again after its removal must not lose against the record of an earlier generation.
        let latest = env.view.writer_terms().latest(WriterTerm::key(&term.volume).id);
        let removed = latest.filter(|latest| latest.removed).map_or(0, |latest| latest.generation);
        let mut term = WriterTerm { generation: term.generation.max(removed), ..term.clone() };
        term.has_member_writes |= env.view.services().member_group_with(&term.volume).is_some();
        for (key, body) in term.records() {
            records.extend(store.draft(env, peers, key.kind, key.id, Some(body), now)?);
        }
    }
    Ok(records)
}

/// The registers that a report may write.
pub(crate) fn report_keys(report: &VolumeReport) -> Vec<Key> {
    match report {
        VolumeReport::Ready { volumes, .. } => {
            volumes.iter().map(|volume| WriterTerm::key(volume)).collect()
        }
        _ => Vec::new(),
    }
}

fn record_replacement(env: &mut Env, volume: &str, epoch: u64, now: Now) {
    let host = env.view.node_name(env.me);
    let text = format!(
        "volume {volume} had its data replaced on {host} by a restore, an import or a conflict copy"
    );
    let source = format!("{volume} {epoch}");
    let event = Event::new(source, now.wall, EventKind::ObjectUpdated, volume, &text);
    env.record(Event { node: Some(host), ..event }, None);
}
