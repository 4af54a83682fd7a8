//! A fenced replica that moves between two healthy hosts stops before it starts again.

use shoal_model::spec::Partition;

use super::{Check, Findings, GroundTruth, Invariant};
use crate::kernel::time::{At, Span};
use crate::world::format::ShortSlot;
use crate::world::impairments::Component;
use crate::world::observation::Observation;

/// After this time without a fault, two hosts agree on each other's state.
const CALM: Span = Span::secs(30);
/// Two hosts may claim an open slot at the same time. After this time, each knows of the other's task.
const PROPAGATION: Span = Span::secs(15);

#[derive(Debug)]
pub(super) struct FencedMoves;

impl Check for FencedMoves {
    fn observe(
        &mut self,
        at: At,
        observation: &Observation,
        truth: &GroundTruth,
        findings: &mut Findings,
    ) {
        let Observation::Start { host, slot_id, view: Some(view), .. } = observation else {
            return;
        };
        if view.partition != Partition::Fenced || view.global {
            return;
        }
        let is_calm = |other| {
            let needed = [Component::Process, Component::Engine];
            truth.health.is_pair_calm((*host, other), &needed, at - CALM..)
                && !truth.has_clone(at, other)
        };
        // A move is a start of a slot that has run on another host.
        let earlier = truth.last_ready.get(slot_id).into_iter().flat_map(|hosts| hosts.keys());
        let mut hosts = truth
            .holders(*slot_id)
            .into_iter()
            .chain(earlier.copied())
            .filter(|other| other != host)
            .peekable();
        if hosts.peek().is_none() {
            return;
        }
        let is_judged = !truth.has_clone(at, *host) && hosts.any(is_calm);
        if !findings.applies(Invariant::FencedMoves, is_judged) {
            return;
        }
        // An operator who removes a member by force declares that it is gone, so nobody waits for it.
        let is_removed =
            |other| truth.processes.get(&other).is_some_and(|id| !view.members.contains(id));
        let rival = truth.tasks.values().find(|task| {
            task.slot_id == *slot_id
                && task.host != *host
                && task.fenced
                && task.ready
                && at.since(task.since) > PROPAGATION
                && is_calm(task.host)
                && !is_removed(task.host)
        });
        if let Some(rival) = rival {
            let slot = ShortSlot(*slot_id);
            let text = format!("{host} starts {slot} (fenced) while {} runs it", rival.host);
            findings.push(at, Invariant::FencedMoves, text);
        }
    }
}
