//! The checks that a report lists, with their violation counts.

use super::fidelity::GossipMode;
use crate::checks::{Invariant, Violation};

/// The smaller set of checks for very large clusters, where no commands are issued.
const FLEET_CHECKS: [Invariant; 6] = [
    Invariant::MakeBeforeBreak,
    Invariant::FleetMoves,
    Invariant::Capacity,
    Invariant::FalseVerdicts,
    Invariant::ExactlyOnce,
    Invariant::ZoneSpread,
];

/// Checks that only one command performs.
const SPECIAL_CHECKS: [Invariant; 5] = [
    Invariant::FleetBoot,
    Invariant::InitialDeployment,
    Invariant::Recovery,
    Invariant::FleetMoves,
    Invariant::ZoneSpread,
];

/// Returns the checks of this kind of run, and any other that was violated, each with its violation count.
pub(super) fn tally(gossip_mode: GossipMode, violations: &[Violation]) -> Vec<(Invariant, usize)> {
    let is_listed = |check| match gossip_mode {
        GossipMode::Cohorts => FLEET_CHECKS.contains(&check),
        _ => !SPECIAL_CHECKS.contains(&check),
    };
    let count = |check| violations.iter().filter(|violation| violation.check == check).count();
    let rows = Invariant::ALL.iter().map(|check| (*check, count(*check)));
    rows.filter(|(check, count)| *count > 0 || is_listed(*check)).collect()
}
