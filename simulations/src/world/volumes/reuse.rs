//! A former writer that builds its standby copy on the data that it has.

use shoal_model::io::volumes::{VolumeAssignment, VolumeMark};
use shoal_replication::{JobFailure, MIN_PARTIAL_BYTES};

use super::{VolumeBug, World};
use crate::models::links::HostIx;
use crate::models::volumes::NOTHING;

impl World {
    /// Whether the host has the volume as its task has left it, and knows that another host has become the writer since.
    pub(super) fn has_superseded_writes(&self, ix: HostIx, name: &str) -> bool {
        let host = &self.hosts[ix.i()];
        let mark = host.volumes.local.get(name).and_then(|volume| volume.mark);
        let Some(VolumeMark::Written { epoch }) = mark else { return false };
        let supersedes = |assignment: &VolumeAssignment| {
            assignment.epoch > epoch
                && !assignment.is_writer(host.id)
                && assignment.volumes.iter().any(|volume| volume.name == name)
        };
        host.process.iter().any(|process| process.volumes.assignments.values().any(supersedes))
    }

    /// The size of such a volume, which decides whether it is reused.
    pub(super) fn superseded_bytes(&self) -> u64 {
        if self.reuses_data { MIN_PARTIAL_BYTES } else { 0 }
    }

    /// Keeps the entries that a first round is about to overwrite. A bundle's first volume gets a partial copy, and the others whole ones.
    pub(super) fn keep_overwritten(
        &mut self,
        ix: HostIx,
        volumes: &[String],
    ) -> Result<(), JobFailure> {
        if self.volume_bug == Some(VolumeBug::OverwritesReusedData) {
            return Ok(());
        }
        for (index, name) in volumes.iter().enumerate() {
            if self.volume(ix, name)?.last != NOTHING {
                self.keep_as(ix, name, if index == 0 { "partial" } else { "kept" })?;
            }
        }
        Ok(())
    }
}
