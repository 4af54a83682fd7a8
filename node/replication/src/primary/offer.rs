//! Decides which of this host's data other hosts may get, and describes it to a host that is about to become the writer.

use membership::id::NodeId;
use shoal_model::io::volumes::{Position, VolumeAssignment, VolumeMark, VolumeRole};

use super::{EXTERNAL, FinalState, Offer};
use crate::Context;
use crate::bundle::Bundle;
use crate::disk::Inspection;
use crate::message::Response;

const LOST_WRITES: &str = "replication has stopped, because writes did not reach the writer's disk (see `dmesg` there). Scale the service to 0, and run `shoal volume force-promote` on a standby to return to its copy, or on the writer to accept its data";
const DAMAGED_COPY: &str = "the copy on that host is damaged";

fn refuse(reason: &str) -> Offer {
    Offer::Refused(reason.to_owned())
}

impl Bundle {
    /// Determines the data that this host can send. `adopting` means that the other host requests data that is not
    /// replicated yet.
    pub(crate) fn offer(&mut self, adopting: bool, context: &mut Context) -> Offer {
        let replicated = self.assignment.as_ref().is_some_and(VolumeAssignment::has_writer);
        // Data is adopted exactly if the volume has no recorded writer, and both hosts must agree on that.
        if adopting == replicated {
            return refuse("that host has a different record of the volume");
        }
        let running = matches!(self.role(), Some(VolumeRole::Primary { running: true, .. }));
        match self.role() {
            Some(VolumeRole::Primary { .. }) if self.disk.is_damaged => return refuse(LOST_WRITES),
            _ if running && self.primary.unmarked.is_none() => return Offer::Live,
            Some(VolumeRole::InUse) => {
                return refuse("a task on that host is still stopping, or that host is a clone");
            }
            // This host is the recorded writer and is about to start another task, so the streams stay open.
            Some(VolumeRole::Promoting(promotion)) if promotion.last == Some(context.me) => {
                return Offer::Later;
            }
            _ => {}
        }
        let Some(inspection) = self.disk.current() else {
            return self.disk.error.clone().map_or(Offer::Later, Offer::Refused);
        };
        if inspection.any(|volume| volume.external) {
            return refuse(EXTERNAL);
        }
        // A host that waits for this data shows the reason with its task.
        if !running && let Some(writer) = inspection.second_writer() {
            return Offer::Refused(writer.describe());
        }
        match self.role() {
            // A task is running, but its volumes could not be marked so far.
            _ if running && inspection.has_exclusive_writer() => refuse(
                "the task runs on a volume that the engine created in place of the missing one; the standby copies are kept unchanged, and the next task starts from them",
            ),
            _ if running => Offer::Later,
            Some(VolumeRole::Primary { .. }) => self.offer_as_idle_writer(&inspection, context),
            _ => self.offer_copy(adopting, &inspection, context),
        }
    }

    /// The offer of the recorded writer while no task runs: the final state of its term.
    fn offer_as_idle_writer(&mut self, inspection: &Inspection, context: &mut Context) -> Offer {
        if !self.is_current(inspection) {
            refuse(
                "the volume is missing or outdated on the host that wrote it; the next task starts from a standby copy",
            )
        } else if inspection.has_exclusive_writer() || self.primary.unmarked.is_some() {
            Offer::Later
        } else {
            self.offer_final_state(self.epoch(), inspection, context)
        }
    }

    /// The offer of a host that is not the writer: its valid copy, or files that a new service adopts, which get the epoch 0.
    fn offer_copy(
        &mut self,
        adopting: bool,
        inspection: &Inspection,
        context: &mut Context,
    ) -> Offer {
        if inspection.has_exclusive_writer() {
            refuse("a container on that host is writing the volume")
        } else if inspection.is_damaged() {
            refuse(DAMAGED_COPY)
        } else if let Some(position) = inspection.position() {
            Offer::Final(position, inspection.fingerprints())
        } else if adopting && self.has_adoptable_data(inspection) {
            self.offer_final_state(0, inspection, context)
        } else {
            refuse("that host has no valid copy")
        }
    }

    /// Like [`Self::offer`]. A writer that has only older data left offers it to its successor, which may have found no
    /// better copy. So does one whose term was overruled.
    pub(crate) fn offer_to(
        &mut self,
        member: NodeId,
        adopting: bool,
        context: &mut Context,
    ) -> Offer {
        let offer = self.offer(adopting, context);
        let is_idle = matches!(self.role(), Some(VolumeRole::Primary { running: false, .. }));
        if matches!(offer, Offer::Refused(_))
            && !adopting
            && self.primary.successor == Some(member)
            && let Some(inspection) = self.disk.current()
            && (is_idle || self.has_overruled_writes(&inspection))
            && let Some(position) = self.older_position(&inspection, context)
        {
            return Offer::Final(position, inspection.fingerprints());
        }
        offer
    }

    /// Whether this host has written the files in a later term than the recorded one, whose record has won nevertheless.
    fn has_overruled_writes(&self, inspection: &Inspection) -> bool {
        matches!(self.role(), Some(VolumeRole::Secondary { .. } | VolumeRole::Idle { .. }))
            && inspection.written().is_some_and(|written| written.epoch > self.epoch())
    }

    /// The position of the data that a writer has in place of its term's: a copy, or its own writes of an earlier term.
    fn older_position(
        &mut self,
        inspection: &Inspection,
        context: &mut Context,
    ) -> Option<Position> {
        if inspection.any(|volume| volume.in_use || volume.external || volume.is_damaged) {
            return None;
        }
        let Some(written) = inspection.written() else { return inspection.position() };
        let has_files = inspection.any(|volume| volume.has_files);
        has_files.then(|| self.final_position(written.epoch, inspection, context))
    }

    fn offer_final_state(
        &mut self,
        epoch: u64,
        inspection: &Inspection,
        context: &mut Context,
    ) -> Offer {
        Offer::Final(self.final_position(epoch, inspection, context), inspection.fingerprints())
    }

    /// The position of the volumes' present content within a term. It stays the same while the files do: it is that of their seal, or
    /// the one that was assigned to these fingerprints. Other content gets a round above all earlier ones.
    fn final_position(
        &mut self,
        epoch: u64,
        inspection: &Inspection,
        context: &mut Context,
    ) -> Position {
        let fingerprints = inspection.fingerprints();
        let is_unsealed = inspection.any(|volume| volume.seal.is_none());
        let sealed = if is_unsealed { None } else { inspection.position() };
        if let Some(position) = sealed.filter(|position| position.epoch == epoch) {
            return position;
        }
        let known = self.primary.final_state.take();
        let known = known
            .filter(|known| known.position.epoch == epoch && known.fingerprints == fingerprints);
        let state = known.unwrap_or_else(|| {
            // The new round must outrank the copy that these files were before they changed.
            for volume in &inspection.volumes {
                if let Some(VolumeMark::Copy(position)) = volume.mark
                    && position.epoch == epoch
                {
                    context.round = context.round.max(position.round);
                }
            }
            let position = context.next_position(epoch);
            FinalState { position, fingerprints, confirmed: false, sealed: false }
        });
        self.primary.final_state.insert(state).position
    }

    /// Whether the volume has files that a new service can start from. Leftovers of a removed volume do not count.
    pub(crate) fn has_adoptable_data(&self, inspection: &Inspection) -> bool {
        inspection.any(|volume| {
            volume.has_files && volume.mark != Some(VolumeMark::Filling) && !self.is_removed(volume)
        })
    }

    /// The response to a `Describe` request.
    pub(crate) fn describe(
        &mut self,
        to: NodeId,
        inspection: &Inspection,
        context: &mut Context,
    ) -> Response {
        if !self.is_writer(context.me) {
            return self.describe_copy(to, inspection, context);
        }
        if !self.is_current(inspection) {
            self.primary.successor = Some(to);
            return Response::Missing { position: self.older_position(inspection, context) };
        }
        // A planned move starts on this response, so the data counts as a copy only once it has been sealed as one.
        match self.offer(false, context) {
            Offer::Final(position, _) if self.is_sealed(position, inspection) => {
                Response::Copy { position, lost_ms: 0 }
            }
            _ => Response::Data,
        }
    }

    /// The response of a host that is not the recorded writer.
    fn describe_copy(
        &mut self,
        to: NodeId,
        inspection: &Inspection,
        context: &Context,
    ) -> Response {
        // Without a writer, a damaged copy counts as data, so that the volume does not start empty.
        let has_writer = self.assignment.as_ref().is_some_and(VolumeAssignment::has_writer);
        if has_writer && inspection.is_damaged() && inspection.position().is_some() {
            return Response::Refused(DAMAGED_COPY.to_owned());
        }
        let is_unusable = inspection.has_exclusive_writer()
            || inspection.any(|volume| volume.is_damaged || self.is_removed(volume));
        let valid = if is_unusable { None } else { inspection.position() };
        let Some(position) = valid else {
            if self.has_overruled_writes(inspection) {
                self.primary.successor = Some(to);
            }
            // Data that waits to be reused is older than the recorded term, and must not be taken for a successor's.
            return match self.has_adoptable_data(inspection) && !self.has_reusable_data(inspection)
            {
                true => Response::Data,
                false => Response::Refused("that host has no copy".to_owned()),
            };
        };
        match self.standby.age(position, None, context.now.at) {
            Some(lost) => Response::Copy { position, lost_ms: lost.0 },
            None => Response::UndatedCopy { position },
        }
    }

    /// Whether the files are marked on disk as a copy at `position`. A failed attempt counts too, so that an unwritable
    /// disk does not prevent a move away from it.
    fn is_sealed(&self, position: Position, inspection: &Inspection) -> bool {
        let tried = |state: &FinalState| state.position == position && state.sealed;
        inspection.position() == Some(position)
            || self.primary.final_state.as_ref().is_some_and(tried)
    }
}
