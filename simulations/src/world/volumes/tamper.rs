//! What operators and disks do to volumes behind shoal's back.

use node::io::command::Command;
use node::io::volumes::{Mark, Part};
use serde::{Deserialize, Serialize};

use super::World;
use crate::links::HostIx;
use crate::seen::{Data, Seen};
use crate::time::Span;
use crate::volumes::{Kept, NOTHING};

/// How long writes stay in flight on a slow disk.
const IN_FLIGHT: Span = Span::secs(8);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum VolumeAct {
    /// `docker volume prune` on an engine without an anchor container.
    Prune,
    /// `docker run -v` changes the files: a migration on the idle writer's host, a misplaced restore anywhere else.
    Edit,
    /// `shoal volume import`.
    Import,
    /// `shoal volume take`.
    Take,
    /// The content of a standby copy changes, and its time stamps do not.
    Corrupt,
    /// For a few seconds, writes land without changing a time stamp.
    WritesInFlight,
}

impl VolumeAct {
    pub const ALL: [Self; 6] =
        [Self::Prune, Self::Edit, Self::Import, Self::Take, Self::Corrupt, Self::WritesInFlight];
}

impl World {
    /// Does it to the volume on one host, if that is possible. Returns the command that the host's node is to get for it.
    pub fn tamper(&mut self, ix: HostIx, name: &str, act: VolumeAct) -> Option<Command> {
        let now = self.now;
        self.trace.note(now, true, format_args!("{ix}: {act:?} of {name}"));
        let volume = name.to_owned();
        let see = |what| Seen::Volume { host: ix, volume: name.to_owned(), what };
        let part = self.driver(ix)?.duties.get(name)?.part.clone();
        // The engine may be about to start a container on it.
        let busy = self.is_used(ix, name)
            || matches!(part, Part::Begins(_) | Part::InUse | Part::Writes { running: true, .. });
        match act {
            VolumeAct::Take => return Some(Command::TakeVolume { name: volume }),
            VolumeAct::WritesInFlight => {
                self.volume(ix, name).ok()?.in_flight_until = now + IN_FLIGHT
            }
            _ if busy => return None,
            VolumeAct::Prune => {
                self.hosts[ix.i()].volumes.here.remove(name)?;
                self.seen.push(see(Data::Deleted));
            }
            VolumeAct::Corrupt => {
                let copy = self.volume(ix, name).ok().filter(|it| it.seal.is_some())?;
                copy.corrupt_since =
                    copy.corrupt_since.or(matches!(part, Part::Keeps { .. }).then_some(now));
            }
            VolumeAct::Edit => {
                let found =
                    *self.volume(ix, name).ok().filter(|it| it.mark != Some(Mark::Filling))?;
                let continues = matches!(part, Part::Writes { .. }) && !self.is_being_taken(name);
                if !continues {
                    self.seen.push(see(Data::Deleted));
                }
                let (entry, fingerprint) =
                    (self.writes.next_entry(), self.writes.next_fingerprint());
                let edited = self.volume(ix, name).ok()?;
                (edited.last, edited.fingerprint) = (entry, fingerprint);
                let after = if continues { found.last } else { NOTHING };
                self.seen.push(see(Data::Edited { entry, after }));
            }
            VolumeAct::Import => {
                let (entry, from) =
                    (self.writes.next_entry(), format!("{name}.kept-import-{}", now.0));
                let kept = Kept { of: volume.clone(), last: entry, listed: false };
                self.hosts[ix.i()].volumes.kept.insert(from.clone(), kept);
                self.seen.push(see(Data::Unpacked { entry, kept: from.clone() }));
                return Some(Command::PromoteVolume { name: volume, from });
            }
        }
        self.seen.push(Seen::Disturbed);
        None
    }

    /// Whether some host is being promoted to the volume's writer.
    fn is_being_taken(&self, name: &str) -> bool {
        let mut processes = self.hosts.iter().filter_map(|host| host.process.as_ref());
        processes.any(|it| {
            it.volumes.duties.get(name).is_some_and(|duty| matches!(duty.part, Part::Begins(_)))
        })
    }
}
