//! A standby keeps a usable copy while it catches up, reports its true lag, and respects a volume that waits for its host.

use std::collections::BTreeMap;

use super::{Check, Findings, GroundTruth, Invariant};
use crate::kernel::time::{At, Span};
use crate::models::links::HostIx;
use crate::models::volumes::Entry;
use crate::world::observation::{Observation, StandbyEvent, VolumeChange};

/// Clocks drift, so an age may be too low by this much.
const TOLERANCE: Span = Span::secs(1);

#[derive(Debug, Default)]
pub(super) struct Standbys {
    /// The latest write of a container, by host and volume.
    writes: BTreeMap<(HostIx, String), Entry>,
    /// When an operator last changed each volume on any host, or its writes last escaped the time stamps.
    tampered: BTreeMap<String, At>,
}

impl Standbys {
    /// When the oldest write was made that the standby lacks of the writer's.
    fn first_missing(
        &self,
        truth: &GroundTruth,
        volume: &str,
        standby: HostIx,
        writer: HostIx,
    ) -> Option<At> {
        let held = truth.entries.last.get(&(standby, volume.to_owned()))?;
        let key = (writer, volume.to_owned());
        let newest =
            self.writes.get(&key).filter(|newest| truth.entries.last.get(&key) == Some(newest))?;
        let first = *truth.entries.beyond(*held, *newest)?.last()?;
        Some(truth.entries.get(first)?.at)
    }

    fn check(
        &self,
        at: At,
        (host, volume): (HostIx, &str),
        event: StandbyEvent,
        truth: &GroundTruth,
        findings: &mut Findings,
    ) {
        match event {
            StandbyEvent::BulkReceived { is_still_valid } => {
                findings.judge(Invariant::LastCopy);
                if !is_still_valid {
                    let text = format!(
                        "{host} gives up its valid copy of {volume} before it has a newer one"
                    );
                    findings.push(at, Invariant::LastCopy, text);
                }
            }
            StandbyEvent::MoveApproved { is_verified } => {
                findings.judge(Invariant::ScrubbedCopies);
                if !is_verified {
                    let text =
                        format!("{volume} may move although its copy on {host} is not verified");
                    findings.push(at, Invariant::ScrubbedCopies, text);
                }
            }
            // The check of lost data judges these.
            StandbyEvent::FollowsLightLoad { .. } | StandbyEvent::HasInterval(_) => {}
            StandbyEvent::TakesOverDamaged => {
                findings.judge(Invariant::ScrubbedCopies);
                let text = format!("{host} takes {volume} over although its scrub has failed");
                findings.push(at, Invariant::ScrubbedCopies, text);
            }
            StandbyEvent::ReportsLag { writer, lag } => {
                let Some(first) = self.first_missing(truth, volume, host, writer) else { return };
                let is_untouched =
                    self.tampered.get(volume).is_none_or(|when| *when + Span::secs(10) < first);
                // The lag then refers to whichever of the two machines sent the last round.
                let is_ambiguous = truth.has_clone(at, writer);
                if findings.applies(Invariant::ReportedLag, is_untouched && !is_ambiguous)
                    && at.since(first) > lag + TOLERANCE
                {
                    let text = format!(
                        "{host} reports a lag of {lag} for {volume}, but is {} behind",
                        at.since(first)
                    );
                    findings.push(at, Invariant::ReportedLag, text);
                }
            }
            StandbyEvent::BacksUp { writer, job_age } => {
                let is_comparable =
                    !self.tampered.contains_key(volume) && !truth.has_clone(at, writer);
                if findings.applies(Invariant::FreshBackups, is_comparable)
                    && let Some(first) = self.first_missing(truth, volume, host, writer)
                    && at.since(first) > job_age + TOLERANCE
                {
                    let text =
                        format!("{host} backs up {volume} without the last {}", at.since(first));
                    findings.push(at, Invariant::FreshBackups, text);
                }
            }
            StandbyEvent::BeginsWaitingTerm { writer } => {
                // A writer that has lost one volume of a bundle has nothing to wait for.
                if findings.applies(Invariant::WaitingVolumes, !self.tampered.contains_key(volume))
                    && let Some(first) = self.first_missing(truth, volume, host, writer)
                {
                    let text = format!(
                        "{host} takes {volume} without waiting for the last {} on {writer}",
                        at.since(first)
                    );
                    findings.push(at, Invariant::WaitingVolumes, text);
                }
            }
        }
    }
}

impl Check for Standbys {
    fn observe(
        &mut self,
        at: At,
        observation: &Observation,
        truth: &GroundTruth,
        findings: &mut Findings,
    ) {
        let Observation::Volume { host, volume, change } = observation else { return };
        match change {
            VolumeChange::Wrote { entry, .. } => {
                _ = self.writes.insert((*host, volume.clone()), *entry)
            }
            VolumeChange::Deleted | VolumeChange::Edited { .. } | VolumeChange::Hidden => {
                self.tampered.insert(volume.clone(), at);
            }
            VolumeChange::Standby(event) => {
                self.check(at, (*host, volume), *event, truth, findings)
            }
            _ => {}
        }
    }
}
