//! The replication jobs on a simulated disk.

use shoal_model::io::volumes::{VolumeMark, VolumeRole};
use shoal_replication::{
    Inspection, Job, JobFailure, JobResult, Outcome, VolumeState, Writer, WriterKind,
};

use super::{VolumeBug, World};
use crate::kernel::time::Span;
use crate::models::links::HostIx;
use crate::models::volumes::{ConflictCopy, Entry, NOTHING, Volume};
use crate::world::observation::{Observation, VolumeChange};

/// The minute that the manual allows, and the time for a slow final round.
const RECENT_STOP: Span = Span::secs(180);

impl World {
    pub(super) fn run_on_disk(&mut self, ix: HostIx, volumes: &[String], job: &Job) -> JobResult {
        match job {
            Job::Inspect => {
                self.observe_lag(ix, &volumes[0]);
                return Ok(Outcome::Inspected(Inspection {
                    volumes: volumes.iter().map(|name| self.inspect(ix, name)).collect(),
                    free: self.free_space(ix),
                    writers: volumes.iter().filter_map(|name| self.find_writer(ix, name)).collect(),
                }));
            }
            Job::FindConflicts => return Ok(Outcome::Conflicts(self.listed_conflicts(ix))),
            Job::MarkWritten { epoch, create, accept_damage } => {
                let create =
                    create.is_some() || self.volume_bug == Some(VolumeBug::AssumesVolumesIntact);
                for name in volumes {
                    if create {
                        self.hosts[ix.i()].volumes.local.entry(name.clone()).or_default();
                    }
                    self.volume(ix, name)?.set_mark(Some(VolumeMark::Written { epoch: *epoch }));
                    self.volume(ix, name)?.is_damaged &= !accept_damage;
                }
            }
            Job::Seal { position, fingerprints } => {
                self.require_space(ix)?;
                for (name, fingerprint) in volumes.iter().zip(fingerprints) {
                    let volume = self.volume(ix, name)?;
                    if matches!(volume.mark, Some(VolumeMark::Filling)) {
                        return Err("it is incomplete".into());
                    }
                    volume.set_mark(Some(VolumeMark::Copy(*position)));
                    (volume.own, volume.seal) = (true, Some(*fingerprint));
                }
            }
            Job::Unmark { volume } => self.volume(ix, volume)?.set_mark(None),
            Job::KeepAsConflict { volume } => self.keep_as_conflict(ix, volume)?,
            Job::Restore { volume, from } => self.restore(ix, volume, from)?,
            Job::Remove { fingerprints } => {
                let current = volumes.iter().map(|name| self.inspect(ix, name).fingerprint);
                if !current.eq(fingerprints.iter().copied()) {
                    return Err("the copy has just been changed".into());
                }
                for name in volumes {
                    if self.is_used(ix, name) {
                        return Err("the volume is in use".into());
                    }
                    if self.hosts[ix.i()]
                        .volumes
                        .local
                        .remove(name)
                        .is_some_and(|volume| volume.last != NOTHING)
                    {
                        self.report_replaced(ix, name, NOTHING);
                    }
                }
            }
            Job::MarkDismissed { conflict } => {
                let copy = self.hosts[ix.i()].volumes.conflict_copies.get_mut(conflict);
                copy.into_iter().for_each(|copy| copy.listed = false);
            }
            _ => return Err("this job needs a stream".into()),
        }
        Ok(Outcome::Done)
    }

    pub(super) fn volume(&mut self, ix: HostIx, name: &str) -> Result<&mut Volume, JobFailure> {
        self.hosts[ix.i()]
            .volumes
            .local
            .get_mut(name)
            .ok_or_else(|| "there is no such volume".into())
    }

    fn find_writer(&self, ix: HostIx, name: &str) -> Option<Writer> {
        let is_second = self.has_second_writer(ix, name)
            && self.volume_bug != Some(VolumeBug::TakesSecondWritersForTasks);
        let kind = if is_second { WriterKind::Undeclared } else { WriterKind::Managed };
        self.is_used(ix, name).then(|| Writer {
            volume: name.to_owned(),
            container: "writer".to_owned(),
            kind,
        })
    }

    fn inspect(&self, ix: HostIx, name: &str) -> VolumeState {
        let host = &self.hosts[ix.i()];
        let mut state =
            host.volumes.local.get(name).map_or_else(VolumeState::default, |volume| VolumeState {
                exists: true,
                external: false,
                has_image: false,
                has_files: volume.last != NOTHING,
                mark: volume.mark,
                own: volume.own,
                fingerprint: volume.fingerprint,
                seal: volume.seal,
                former: volume
                    .former
                    .filter(|former| former.1 == volume.fingerprint)
                    .map(|former| former.0),
                in_use: self.is_used(ix, name),
                is_damaged: volume.is_damaged && self.volume_bug != Some(VolumeBug::ForgetsDamage),
                has_skipped: false,
                bytes: if self.has_small_volumes { 4 << 10 } else { 4 << 30 },
            });
        if self.has_superseded_writes(ix, name) {
            state.bytes = self.superseded_bytes();
        }
        let assignment =
            host.process.as_ref().and_then(|process| process.volumes.assignments.get(name));
        match (self.volume_bug, assignment) {
            (Some(VolumeBug::IgnoresSeals), _) => {
                state.seal = state.seal.map(|_| state.fingerprint)
            }
            (Some(VolumeBug::AssumesVolumesIntact), Some(assignment))
                if assignment.is_writer(host.id) =>
            {
                let running = matches!(assignment.role, VolumeRole::Primary { running: true, .. });
                if !running && state.mark.and_then(VolumeMark::epoch) < Some(assignment.epoch) {
                    (state.exists, state.seal) = (true, None);
                    state.mark = Some(VolumeMark::Written { epoch: assignment.epoch });
                }
            }
            _ => {}
        }
        state
    }

    fn keep_as_conflict(&mut self, ix: HostIx, name: &str) -> Result<(), JobFailure> {
        self.keep_as(ix, name, "kept")
    }

    /// Moves the volume's entries into a conflict copy, whose name has `kind` in it.
    pub(super) fn keep_as(&mut self, ix: HostIx, name: &str, kind: &str) -> Result<(), JobFailure> {
        let fingerprint = self.writes.next_fingerprint();
        let empty = Volume { fingerprint, ..Volume::default() };
        let last = std::mem::replace(self.volume(ix, name)?, empty).last;
        if self.volume_bug == Some(VolumeBug::DeletesConflictCopies) {
            self.report_replaced(ix, name, NOTHING);
            return Ok(());
        }
        let conflict = format!("{name}.{kind}-{}", self.now.0 / 1_000);
        let copy = ConflictCopy { of: name.to_owned(), last, listed: true };
        self.hosts[ix.i()].volumes.conflict_copies.insert(conflict.clone(), copy);
        self.log(format_args!("{ix} keeps {name} as {conflict}: {last}"));
        self.driver(ix)
            .into_iter()
            .for_each(|driver| _ = driver.conflicts.insert(conflict.clone()));
        let change = VolumeChange::ConflictCopy { conflict };
        self.observations.push(Observation::Volume { host: ix, volume: name.to_owned(), change });
        Ok(())
    }

    fn restore(&mut self, ix: HostIx, name: &str, from: &str) -> Result<(), JobFailure> {
        if self.is_used(ix, name) {
            return Err("the volume is in use".into());
        }
        let last = self.hosts[ix.i()]
            .volumes
            .conflict_copies
            .remove(from)
            .ok_or("there is no such volume")?
            .last;
        if self.hosts[ix.i()].volumes.local.get(name).is_some_and(|volume| volume.last != NOTHING) {
            self.keep_as_conflict(ix, name)?;
        }
        let fingerprint = self.writes.next_fingerprint();
        self.hosts[ix.i()]
            .volumes
            .local
            .insert(name.to_owned(), Volume { last, fingerprint, ..Volume::default() });
        let change = VolumeChange::Promoted { conflict: from.to_owned() };
        self.observations.push(Observation::Volume { host: ix, volume: name.to_owned(), change });
        Ok(())
    }

    fn listed_conflicts(&self, ix: HostIx) -> Vec<(String, String)> {
        let host = &self.hosts[ix.i()];
        let forgets = self.volume_bug == Some(VolumeBug::LosesConflictCopies);
        let is_new = |name: &String| {
            host.process.as_ref().is_some_and(|process| process.volumes.conflicts.contains(name))
        };
        let copies = host
            .volumes
            .conflict_copies
            .iter()
            .filter(|(name, copy)| copy.listed && (!forgets || is_new(name)));
        copies.map(|(name, copy)| (copy.of.clone(), name.clone())).collect()
    }

    /// Replaces or removes a host's volume without shoal's involvement.
    pub fn overwrite_volume(&mut self, ix: HostIx, name: &str, left: Option<Volume>) {
        let here = &mut self.hosts[ix.i()].volumes.local;
        here.remove(name);
        here.extend(left.map(|left| (name.to_owned(), left)));
        self.report_replaced(ix, name, left.map_or(NOTHING, |left| left.last));
    }

    /// A new term starts from this host's volume. `planned`: another host has handed it over, and still has the right
    /// content.
    pub(super) fn note_corruption(&mut self, ix: HostIx, name: &str, planned: bool) {
        // A running task with a sized volume relies on the scrub, which has a check of its own, and which a shutdown skips.
        // One with a hash cache counts as running only if it has stopped without a planned move, and so without a reread.
        let mut live_times = self.hosts.iter().filter_map(|host| host.volumes.live_at.get(name));
        let was_running = live_times.any(|at| self.now.since(*at) < RECENT_STOP);
        let compared_at = self.volume(ix, name).ok().and_then(|volume| volume.compared_at);
        let since = self.volume(ix, name).ok().and_then(|volume| volume.corrupt_since.take());
        if let Some(since) = since
            && planned
            && (!was_running || compared_at > Some(since))
        {
            let change = VolumeChange::StartsCorrupt { since };
            self.observations.push(Observation::Volume {
                host: ix,
                volume: name.to_owned(),
                change,
            });
        }
    }

    /// A volume's content was replaced by something other than a container's write.
    pub(super) fn report_replaced(&mut self, ix: HostIx, name: &str, last: Entry) {
        let change = VolumeChange::Replaced { last };
        self.observations.push(Observation::Volume { host: ix, volume: name.to_owned(), change });
    }
}
