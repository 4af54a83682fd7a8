//! The last step of a shutdown: the writer and its standbys inspect their copies once more.
//!
//! Periodic inspections are seconds apart. Without this step, the writer's host could go down relying on a standby copy
//! that was removed or changed since the last one.

use std::collections::BTreeSet;

use membership::id::NodeId;
use membership::time::Millis;
use shoal_model::io::volumes::VolumeRole;

use super::bundle::Bundle;
use super::disk::Ticket;
use super::job::{Job, JobResult, Outcome};
use super::message::{Request, Response};
use super::{Context, Owner};

/// Enough for an inspection on a slow host, and shorter than the time that the core waits for the recheck.
const RESPONSE_TIMEOUT: Millis = Millis(25_000);

#[derive(Debug, Default)]
pub(super) struct Recheck {
    /// The number of the core's request.
    number: u64,
    /// The inspection of this host's volumes.
    ticket: Ticket,
    /// The standbys that have not responded yet.
    pending: BTreeSet<NodeId>,
    /// The latest number that the core has acknowledged.
    pub(super) reported: u64,
}

impl Bundle {
    /// Starts a recheck if the core requests one. Returns its number when it is complete and not reported yet.
    pub(super) fn advance_recheck(&mut self, context: &mut Context) -> Option<u64> {
        let &VolumeRole::Primary { recheck: Some(number), .. } = self.role()? else { return None };
        if self.primary.recheck.number != number {
            let pending = self.primary.flushed().clone();
            for &to in &pending {
                let request = Request::Describe { volume: self.name() };
                let ask = Job::Ask { to, request, timeout: RESPONSE_TIMEOUT };
                context.start(&self.volumes, Owner::Recheck(number, to), ask);
            }
            let ticket = self.disk.ticket();
            self.primary.recheck = Recheck { number, ticket, pending, reported: 0 };
        }
        let recheck = &self.primary.recheck;
        let is_complete = recheck.reported != number
            && recheck.pending.is_empty()
            && self.disk.has_inspected_or_failed(recheck.ticket);
        is_complete.then_some(number)
    }

    /// Handles a standby's description of its copy. Unless that is still at the final round, the writer stops relying
    /// on it.
    pub(super) fn finish_recheck(&mut self, number: u64, member: NodeId, result: JobResult) {
        let primary = &mut self.primary;
        if primary.recheck.number != number || !primary.recheck.pending.remove(&member) {
            return;
        }
        // A standby that does not respond may have shut down too. Its confirmation stays valid.
        let Ok(Outcome::Response(response)) = result else { return };
        let position = match response {
            Response::Copy { position, .. } | Response::UndatedCopy { position } => Some(position),
            _ => None,
        };
        primary.note_position(member, position);
    }
}
