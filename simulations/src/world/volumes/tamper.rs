//! Changes that operators and disks make to volumes without shoal's involvement.

use serde::{Deserialize, Serialize};
use shoal_model::io::command::Command;
use shoal_model::io::volumes::{VolumeMark, VolumeRole};

use super::World;
use crate::kernel::time::Span;
use crate::models::engine::EngineState;
use crate::models::links::HostIx;
use crate::models::volumes::{ConflictCopy, UNRELATED};
use crate::world::observation::{Observation, VolumeChange};

/// How long writes stay in flight on a slow disk.
pub const IN_FLIGHT: Span = Span::secs(8);
/// How long a container of Compose keeps running.
const SECOND_WRITER: Span = Span::secs(12);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum VolumeAct {
    /// `docker volume prune` on an engine without an anchor container.
    Prune,
    /// `docker run -v` changes the files: a migration on the idle writer's host, a misplaced restore anywhere else.
    Edit,
    /// `shoal volume import`.
    Import,
    /// `shoal volume force-promote`.
    Take,
    /// The content of a standby copy changes, and its time stamps do not.
    Corrupt,
    /// For a few seconds, writes land without changing a time stamp.
    WritesInFlight,
    /// `docker compose up` takes the place of the host's task, if there is one. It changes the files, and keeps running for a while.
    ComposeUp,
}

impl VolumeAct {
    pub const ALL: [Self; 7] = [
        Self::Prune,
        Self::Edit,
        Self::Import,
        Self::Take,
        Self::Corrupt,
        Self::WritesInFlight,
        Self::ComposeUp,
    ];
}

impl World {
    /// Applies the action to the volume on one host, if possible. Returns the command, if any, to send to that host's
    /// node.
    pub fn tamper(&mut self, ix: HostIx, name: &str, act: VolumeAct) -> Option<Command> {
        let now = self.now;
        self.trace.record(now, true, format_args!("{ix}: {act:?} of {name}"));
        let volume = name.to_owned();
        let observed = |change| Observation::Volume { host: ix, volume: name.to_owned(), change };
        let role = self.driver(ix)?.assignments.get(name)?.role.clone();
        // The engine may be about to start a container on it.
        let busy = self.is_used(ix, name)
            || matches!(
                role,
                VolumeRole::Promoting(_)
                    | VolumeRole::InUse
                    | VolumeRole::Primary { running: true, .. }
            );
        match act {
            VolumeAct::Take => return Some(Command::TakeVolume { name: volume }),
            VolumeAct::WritesInFlight => {
                self.volume(ix, name).ok()?.in_flight_until = now + IN_FLIGHT;
                self.observations.push(observed(VolumeChange::Hidden));
            }
            VolumeAct::ComposeUp => {
                let mut tasks = self.writers(ix);
                tasks.retain(|_, (volumes, ..)| volumes.contains(&volume));
                let is_replaceable = matches!(role, VolumeRole::Primary { .. })
                    && !tasks.is_empty()
                    && self.hosts[ix.i()].engine.state() == EngineState::Responsive;
                if busy && !is_replaceable {
                    return None;
                }
                for container in tasks.keys() {
                    self.with_engine(ix, |engine, rng, out| engine.kill(container, rng, out));
                }
                self.edit(ix, name, &role)?;
                let until = now + SECOND_WRITER;
                self.hosts[ix.i()].volumes.second_writers.insert(volume, until);
                self.observations.push(observed(VolumeChange::SecondWriter { until }));
            }
            _ if busy => return None,
            VolumeAct::Prune => {
                self.hosts[ix.i()].volumes.local.remove(name)?;
                self.observations.push(observed(VolumeChange::Deleted));
            }
            VolumeAct::Corrupt => {
                let copy = self.volume(ix, name).ok().filter(|volume| volume.seal.is_some())?;
                copy.corrupt_since =
                    copy.corrupt_since
                        .or(matches!(role, VolumeRole::Secondary { .. }).then_some(now));
            }
            VolumeAct::Edit => self.edit(ix, name, &role)?,
            VolumeAct::Import => {
                let (entry, from) =
                    (self.writes.next_entry(), format!("{name}.kept-import-{}", now.0));
                let copy = ConflictCopy { of: volume.clone(), last: entry, listed: false };
                self.hosts[ix.i()].volumes.conflict_copies.insert(from.clone(), copy);
                self.observations
                    .push(observed(VolumeChange::Unpacked { entry, conflict: from.clone() }));
                return Some(Command::PromoteVolume { name: volume, from });
            }
        }
        self.observations.push(Observation::Disturbed);
        None
    }

    /// Changes the files, unless the volume is missing or incomplete.
    fn edit(&mut self, ix: HostIx, name: &str, role: &VolumeRole) -> Option<()> {
        let observed = |change| Observation::Volume { host: ix, volume: name.to_owned(), change };
        let original = *self
            .volume(ix, name)
            .ok()
            .filter(|volume| volume.mark != Some(VolumeMark::Filling))?;
        let continues = matches!(role, VolumeRole::Primary { .. }) && !self.is_being_taken(name);
        if !continues {
            self.observations.push(observed(VolumeChange::Deleted));
        }
        let (entry, fingerprint) = (self.writes.next_entry(), self.writes.next_fingerprint());
        let edited = self.volume(ix, name).ok()?;
        (edited.last, edited.fingerprint) = (entry, fingerprint);
        let after = if continues { original.last } else { UNRELATED };
        self.observations.push(observed(VolumeChange::Edited { entry, after }));
        Some(())
    }

    /// Whether some host is being promoted to the volume's writer.
    fn is_being_taken(&self, name: &str) -> bool {
        self.processes().any(|process| {
            process
                .volumes
                .assignments
                .get(name)
                .is_some_and(|assignment| matches!(assignment.role, VolumeRole::Promoting(_)))
        })
    }
}
