//! The replication jobs on a simulated disk.

use node::io::volumes::{Mark, Part};
use node::replication::{Failure, Inspection, Job, JobResult, Outcome, VolumeState};

use super::{Sloppy, World};
use crate::links::HostIx;
use crate::seen::{Data, Seen};
use crate::volumes::{Entry, Kept, NOTHING, Volume};

impl World {
    pub(super) fn run_on_disk(&mut self, ix: HostIx, volumes: &[String], job: &Job) -> JobResult {
        match job {
            Job::Inspect => {
                let volumes = volumes.iter().map(|name| self.inspect(ix, name)).collect();
                return Ok(Outcome::Inspected(Inspection { volumes, free: u64::MAX / 2 }));
            }
            Job::FindConflicts => return Ok(Outcome::Conflicts(self.listed_conflicts(ix))),
            Job::MarkWritten { epoch, create } => {
                let create = create.is_some() || self.sloppy == Some(Sloppy::TrustsItsFolder);
                for name in volumes {
                    if create {
                        self.hosts[ix.i()].volumes.here.entry(name.clone()).or_default();
                    }
                    self.volume(ix, name)?.set_mark(Some(Mark::Written { epoch: *epoch }));
                }
            }
            Job::Seal { position, fingerprints } => {
                for (name, fingerprint) in volumes.iter().zip(fingerprints) {
                    let volume = self.volume(ix, name)?;
                    if matches!(volume.mark, Some(Mark::Filling)) {
                        return Err("it is incomplete".into());
                    }
                    volume.set_mark(Some(Mark::Copy(*position)));
                    (volume.own, volume.seal) = (true, Some(*fingerprint));
                }
            }
            Job::Unmark { volume } => self.volume(ix, volume)?.set_mark(None),
            Job::KeepAsConflict { volume } => self.keep_as_conflict(ix, volume)?,
            Job::Restore { volume, from } => self.restore(ix, volume, from)?,
            Job::Remove => {
                for name in volumes {
                    if self.is_used(ix, name) {
                        return Err("the volume is in use".into());
                    }
                    if self.hosts[ix.i()]
                        .volumes
                        .here
                        .remove(name)
                        .is_some_and(|it| it.last != NOTHING)
                    {
                        self.became(ix, name, NOTHING);
                    }
                }
            }
            Job::MarkDismissed { conflict } => {
                let kept = self.hosts[ix.i()].volumes.kept.get_mut(conflict);
                kept.into_iter().for_each(|kept| kept.listed = false);
            }
            _ => return Err("this job needs a stream".into()),
        }
        Ok(Outcome::Done)
    }

    pub(super) fn volume(&mut self, ix: HostIx, name: &str) -> Result<&mut Volume, Failure> {
        self.hosts[ix.i()]
            .volumes
            .here
            .get_mut(name)
            .ok_or_else(|| "there is no such volume".into())
    }

    fn inspect(&self, ix: HostIx, name: &str) -> VolumeState {
        let host = &self.hosts[ix.i()];
        let mut state =
            host.volumes.here.get(name).map_or_else(VolumeState::default, |volume| VolumeState {
                exists: true,
                external: false,
                has_files: volume.last != NOTHING,
                mark: volume.mark,
                own: volume.own,
                fingerprint: volume.fingerprint,
                seal: volume.seal,
                former: volume.former.filter(|it| it.1 == volume.fingerprint).map(|it| it.0),
                in_use: self.is_used(ix, name),
                bytes: 0,
            });
        let duty = host.process.as_ref().and_then(|process| process.volumes.duties.get(name));
        match (self.sloppy, duty) {
            (Some(Sloppy::IgnoresSeals), _) => state.seal = state.seal.map(|_| state.fingerprint),
            (Some(Sloppy::TrustsItsFolder), Some(duty)) if duty.is_writer(host.id) => {
                let running = matches!(duty.part, Part::Writes { running: true, .. });
                if !running && state.mark.and_then(Mark::epoch) < Some(duty.epoch) {
                    (state.exists, state.seal) = (true, None);
                    state.mark = Some(Mark::Written { epoch: duty.epoch });
                }
            }
            _ => {}
        }
        state
    }

    fn keep_as_conflict(&mut self, ix: HostIx, name: &str) -> Result<(), Failure> {
        let fingerprint = self.writes.next_fingerprint();
        let empty = Volume { fingerprint, ..Volume::default() };
        let last = std::mem::replace(self.volume(ix, name)?, empty).last;
        if self.sloppy == Some(Sloppy::KeepsNothing) {
            self.became(ix, name, NOTHING);
            return Ok(());
        }
        let conflict = format!("{name}.kept-{}", self.now.0 / 1_000);
        let kept = Kept { of: name.to_owned(), last, listed: true };
        self.hosts[ix.i()].volumes.kept.insert(conflict.clone(), kept);
        self.trace.note(self.now, true, format_args!("{ix} keeps {name} as {conflict}: {last}"));
        self.driver(ix)
            .into_iter()
            .for_each(|driver| _ = driver.conflicts.insert(conflict.clone()));
        let what = Data::Aside { kept: conflict };
        self.seen.push(Seen::Volume { host: ix, volume: name.to_owned(), what });
        Ok(())
    }

    fn restore(&mut self, ix: HostIx, name: &str, from: &str) -> Result<(), Failure> {
        if self.is_used(ix, name) {
            return Err("the volume is in use".into());
        }
        let last =
            self.hosts[ix.i()].volumes.kept.remove(from).ok_or("there is no such volume")?.last;
        if self.hosts[ix.i()].volumes.here.get(name).is_some_and(|volume| volume.last != NOTHING) {
            self.keep_as_conflict(ix, name)?;
        }
        let fingerprint = self.writes.next_fingerprint();
        self.hosts[ix.i()]
            .volumes
            .here
            .insert(name.to_owned(), Volume { last, fingerprint, ..Volume::default() });
        let what = Data::Promoted { kept: from.to_owned() };
        self.seen.push(Seen::Volume { host: ix, volume: name.to_owned(), what });
        Ok(())
    }

    fn listed_conflicts(&self, ix: HostIx) -> Vec<(String, String)> {
        let host = &self.hosts[ix.i()];
        let forgets = self.sloppy == Some(Sloppy::ForgetsWhatItKept);
        let is_new = |name: &String| {
            host.process.as_ref().is_some_and(|it| it.volumes.conflicts.contains(name))
        };
        let found = host
            .volumes
            .kept
            .iter()
            .filter(|(name, kept)| kept.listed && (!forgets || is_new(name)));
        found.map(|(name, kept)| (kept.of.clone(), name.clone())).collect()
    }

    /// Replaces a host's volume behind shoal's back, or removes it.
    pub fn spoil_volume(&mut self, ix: HostIx, name: &str, left: Option<Volume>) {
        let here = &mut self.hosts[ix.i()].volumes.here;
        here.remove(name);
        here.extend(left.map(|left| (name.to_owned(), left)));
        self.became(ix, name, left.map_or(NOTHING, |left| left.last));
    }

    /// A new term starts from this host's volume. `planned`: another host has handed it over, and still has the right content.
    pub(super) fn note_corruption(&mut self, ix: HostIx, name: &str, planned: bool) {
        let since = self.volume(ix, name).ok().and_then(|volume| volume.corrupt_since.take());
        if let Some(since) = since.filter(|_| planned) {
            let what = Data::StartsCorrupt { since };
            self.seen.push(Seen::Volume { host: ix, volume: name.to_owned(), what });
        }
    }

    /// A volume's content was replaced by something other than a container's write.
    pub(super) fn became(&mut self, ix: HostIx, name: &str, last: Entry) {
        let what = Data::Became { last };
        self.seen.push(Seen::Volume { host: ix, volume: name.to_owned(), what });
    }
}
