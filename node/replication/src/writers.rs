//! The containers that write a volume. Anyone can start one on the engine, for example with `docker run`.
//!
//! No task starts beside such a second writer, and no data is replaced beneath it. Its writes are replicated if it runs on the
//! writer's host, and become a conflict copy on any other.
//!
//! A container with a label that declares it to share the volume holds up neither a task nor a round. The seals show whether it has
//! written. Only a copy that has to be rebuilt waits for it, because it would otherwise cause one conflict copy after another.

use shoal_model::io::volumes::VolumeMark;

use super::Context;
use super::bundle::Bundle;
use super::disk::Inspection;
use super::job::Job;

/// A running container that mounts a volume read-write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Writer {
    pub volume: String,
    /// The container's name.
    pub container: String,
    pub kind: WriterKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum WriterKind {
    /// A node has created it.
    Managed,
    /// Its label declares that it is meant to write the volume together with the tasks.
    Declared,
    /// Any other container, which is a second writer.
    Undeclared,
}

impl Writer {
    /// Tells the operator what is waiting for this container, and what to do.
    pub fn describe(&self) -> String {
        let Self { volume, container, .. } = self;
        format!(
            "container {container} writes volume {volume} outside the service. Stop and remove it; its writes are kept. To run both, give it :ro or the label shoal.shares-volumes=true"
        )
    }
}

impl Inspection {
    pub(super) fn second_writer(&self) -> Option<&Writer> {
        self.writers.iter().find(|writer| writer.kind == WriterKind::Undeclared)
    }

    /// Whether the volumes are in use, but only by containers that are meant to share them with a task.
    pub(super) fn has_only_declared_writers(&self) -> bool {
        !self.writers.is_empty()
            && self.writers.iter().all(|writer| writer.kind == WriterKind::Declared)
    }

    /// Whether a volume is in use by any other container.
    pub(super) fn has_exclusive_writer(&self) -> bool {
        self.any(|volume| volume.in_use) && !self.has_only_declared_writers()
    }

    /// The subject of a sentence about a volume that is in use.
    pub(super) fn name_writer(&self) -> String {
        let writer = self.writers.iter().max_by_key(|writer| writer.kind);
        writer.map_or("a container".to_owned(), |writer| format!("container {}", writer.container))
    }

    /// Continues a sentence about data that cannot be deleted or moved aside while it is in use.
    pub(super) fn describe_obstacle(&self) -> String {
        if self.any(|volume| volume.in_use) {
            format!(", for which {} has to stop", self.name_writer())
        } else {
            String::new()
        }
    }

    /// Explains why a standby copy receives nothing, if that is because it is in use. `is_kept`: it need not be moved aside.
    pub(super) fn describe_use_of_copy(&self, is_kept: bool) -> Option<String> {
        let is_shared = is_kept && self.position().is_some() && self.has_only_declared_writers();
        (self.any(|volume| volume.in_use) && !is_shared).then(|| {
            format!(
                "{} on this host is writing to the standby copy; when it has stopped, its changes become a conflict copy",
                self.name_writer()
            )
        })
    }
}

impl Bundle {
    /// Reports that final rounds keep failing, if a container may be the cause.
    pub(super) fn note_unsettled_volume(&mut self) {
        if let Some(inspection) =
            self.disk.peek().filter(|inspection| !inspection.writers.is_empty())
        {
            self.primary.read_problem = Some(format!(
                "{} writes the volume without a pause, so its last changes cannot be sent. Stop that container to let the service move",
                inspection.name_writer()
            ));
        }
    }

    /// Unmarks an incomplete copy that has a second writer. It has no seal that would show the writes later, so the next fill
    /// would overwrite them. Unmarked files become a conflict copy instead.
    pub(super) fn protect_writes_to_incomplete_copy(&mut self, context: &mut Context) {
        let Some((inspection, assignment)) = self.disk.peek().zip(self.assignment.as_ref()) else {
            return;
        };
        if inspection.second_writer().is_none() || assignment.is_writer(context.me) {
            return;
        }
        let mut volumes = inspection.volumes.iter().zip(&self.volumes);
        let incomplete =
            volumes.find(|(state, _)| state.in_use && state.mark == Some(VolumeMark::Filling));
        if let Some((_, volume)) = incomplete {
            self.start_on_disk(Job::Unmark { volume: volume.clone() }, context);
        }
    }
}
