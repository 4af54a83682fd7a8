//! Invariant checks. Safety is checked after every observation, time bounds once per second, and liveness after healing
//! ([`crate::run`]).
//!
//! A check receives each [`Observation`] together with the [`GroundTruth`] accumulated so far, and reports violations.
//! It also counts each case as judged or exempt ([`Coverage`]). Every check has a test that injects a violation.

mod adopted;
mod bundles;
mod capacity;
mod conflicts;
mod coverage;
mod data_loss;
mod deployments;
mod duplicates;
mod durable;
mod entries;
mod expelled;
mod fenced_moves;
mod fenced_takeovers;
mod files;
mod health;
mod history;
mod hosts;
mod images;
mod interrupted;
mod invariant;
mod jobs;
mod limits;
mod load;
mod lost_tasks;
mod make_before_break;
mod member_data;
mod member_shutdowns;
mod member_turns;
mod minority;
mod monotonic;
mod moves;
pub mod mutants;
mod networks;
mod outsiders;
mod previous;
mod provisional;
mod quiescence;
mod rebalancing;
mod removed;
mod resets;
mod responses;
mod sharing;
mod shutdown;
mod slow_hosts;
mod standbys;
mod start_order;
mod ticks;
mod truth;
mod updates;
mod verdicts;
mod volumes;
mod watches;

pub use coverage::{Cases, Coverage};
pub use entries::Entries;
pub use health::Health;
pub use invariant::{Floor, Invariant};
pub use truth::GroundTruth;

use crate::kernel::time::At;
use crate::world::observation::Observation;

/// A violated invariant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    pub at: At,
    pub check: Invariant,
    pub text: String,
}

impl std::fmt::Display for Violation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} at {}: {}", self.check, self.at, self.text)
    }
}

/// The violations reported by the checks.
#[derive(Debug, Default)]
pub struct Findings {
    pub violations: Vec<Violation>,
    /// The number of violations beyond the first few. They are only counted, since most are follow-on errors.
    pub more: u64,
    pub coverage: Coverage,
}

const MAX_KEPT: usize = 50;

impl Findings {
    /// Counts a case as judged or as exempt, and returns `is_judged`.
    pub fn applies(&mut self, check: Invariant, is_judged: bool) -> bool {
        self.coverage.add(check, Cases { judged: is_judged.into(), exempt: (!is_judged).into() });
        is_judged
    }

    /// Counts a case for which there is no exemption.
    pub fn judge(&mut self, check: Invariant) {
        self.applies(check, true);
    }

    /// Reports a violation.
    pub fn push(&mut self, at: At, check: Invariant, text: impl Into<String>) {
        // Always keep a check's first violation, so that repeats from one check cannot hide another.
        let known = self.violations.iter().any(|violation| violation.check == check);
        if self.violations.len() < MAX_KEPT || !known {
            self.violations.push(Violation { at, check, text: text.into() });
        } else {
            self.more += 1;
        }
    }

    pub fn count(&self) -> u64 {
        self.violations.len() as u64 + self.more
    }
}

pub trait Check: std::fmt::Debug {
    /// Handles an observation, which `truth` already includes.
    fn observe(
        &mut self,
        at: At,
        observation: &Observation,
        truth: &GroundTruth,
        findings: &mut Findings,
    );

    /// Called once per virtual second.
    fn tick(&mut self, at: At, truth: &GroundTruth, findings: &mut Findings) {
        let _ = (at, truth, findings);
    }

    /// Called when the run is over.
    fn end(&mut self, at: At, truth: &GroundTruth, findings: &mut Findings) {
        let _ = (at, truth, findings);
    }
}

/// All checks of a run and their shared ground truth.
#[derive(Debug)]
pub struct Checks {
    pub truth: GroundTruth,
    pub findings: Findings,
    checks: Vec<Box<dyn Check>>,
}

impl Default for Checks {
    fn default() -> Self {
        Self {
            truth: GroundTruth::default(),
            findings: Findings::default(),
            checks: vec![
                Box::new(duplicates::Duplicates::default()),
                Box::new(make_before_break::MakeBeforeBreak::default()),
                Box::new(durable::Durable::default()),
                Box::new(monotonic::Monotonic::default()),
                Box::<capacity::Capacity>::default(),
                Box::new(minority::Minority::default()),
                Box::new(removed::Removed::default()),
                Box::new(quiescence::Quiescence::default()),
                Box::new(verdicts::Verdicts::default()),
                Box::new(responses::Responses::default()),
                Box::new(adopted::Adopted::default()),
                Box::new(limits::Limits),
                Box::new(provisional::Provisional),
                Box::new(previous::PreviousRelease),
                Box::new(fenced_moves::FencedMoves),
                Box::new(fenced_takeovers::FencedTakeovers::default()),
                Box::new(moves::Moves::default()),
                Box::new(conflicts::Conflicts::default()),
                Box::new(expelled::Expelled::default()),
                Box::new(outsiders::Outsiders::default()),
                Box::new(jobs::Jobs::default()),
                Box::new(files::Files::default()),
                Box::new(networks::Networks),
                Box::new(lost_tasks::LostTasks::default()),
                Box::new(resets::Resets::default()),
                Box::new(images::Images),
                Box::new(load::Load::default()),
                Box::new(hosts::Hosts),
                Box::new(shutdown::Shutdowns::default()),
                Box::new(interrupted::InterruptedTasks::default()),
                Box::new(volumes::Volumes::default()),
                Box::new(bundles::Bundles::default()),
                Box::new(data_loss::DataLoss::default()),
                Box::new(standbys::Standbys::default()),
                Box::new(member_data::MemberData::default()),
                Box::new(member_shutdowns::MemberShutdowns::default()),
                Box::new(member_turns::MemberTurns::default()),
                Box::new(start_order::StartOrder::default()),
                Box::new(history::History::default()),
                Box::new(ticks::Ticks::default()),
                Box::new(sharing::Sharing),
                Box::new(rebalancing::Rebalancing::default()),
                Box::new(slow_hosts::SlowHosts::default()),
                Box::new(deployments::Deployments::default()),
                Box::new(updates::Updates::default()),
                Box::new(watches::Watches::default()),
            ],
        }
    }
}

impl Checks {
    /// Adds a check, which sees the observations from now on.
    pub fn add(&mut self, check: Box<dyn Check>) {
        self.checks.push(check);
    }

    pub fn observe(&mut self, at: At, observation: &Observation) {
        self.truth.observe(at, observation);
        for check in &mut self.checks {
            check.observe(at, observation, &self.truth, &mut self.findings);
        }
    }

    pub fn tick(&mut self, at: At) {
        for check in &mut self.checks {
            check.tick(at, &self.truth, &mut self.findings);
        }
    }

    pub fn end(&mut self, at: At) {
        for check in &mut self.checks {
            check.end(at, &self.truth, &mut self.findings);
        }
    }
}

#[cfg(test)]
mod tests;
