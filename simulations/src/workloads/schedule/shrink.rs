//! Shrinks a failing run to a minimal one: fewer faults and commands, fewer hosts, less time.
//!
//! Uses delta debugging (Zeller and Hildebrandt, "Simplifying and Isolating Failure-Inducing Input", 2002): removes
//! ever smaller parts of the list as long as the run still violates the same check.

use super::{RunStep, Schedule, StepAction};
use crate::checks::Invariant;
use crate::metrics::Outcome;
use crate::models::node_core::CoreFactory;

/// Returns the first check that the run violated.
pub fn failure(outcome: &Outcome) -> Option<Invariant> {
    outcome.violations.first().map(|violation| violation.check)
}

/// The result of shrinking.
#[derive(Clone, Debug)]
pub struct Shrunk {
    pub schedule: Schedule,
    pub outcome: Outcome,
    /// The number of runs used.
    pub runs: u32,
}

struct Shrinker<'a> {
    factory: &'a dyn Fn() -> CoreFactory,
    check: Invariant,
    best: Schedule,
    outcome: Outcome,
    runs: u32,
    max_runs: u32,
}

/// Shrinks `schedule`, which failed with `outcome`, using at most `max_runs` runs. Returns `None` if it did not fail.
pub fn shrink(
    schedule: &Schedule,
    outcome: Outcome,
    max_runs: u32,
    factory: &dyn Fn() -> CoreFactory,
) -> Option<Shrunk> {
    let check = failure(&outcome)?;
    let mut shrinker =
        Shrinker { factory, check, best: schedule.clone(), outcome, runs: 0, max_runs };
    shrinker.trim_idle_time();
    loop {
        let before = shrinker.best.clone();
        shrinker.drop_steps();
        shrinker.drop_hosts();
        shrinker.drop_sites();
        shrinker.weaken_faults();
        shrinker.trim_idle_time();
        if shrinker.best == before || shrinker.runs >= max_runs {
            break;
        }
    }
    Some(Shrunk { schedule: shrinker.best, outcome: shrinker.outcome, runs: shrinker.runs })
}

impl Shrinker<'_> {
    /// Keeps a candidate if it still fails in the same way.
    fn try_one(&mut self, candidate: Schedule) -> bool {
        if candidate == self.best || self.runs >= self.max_runs {
            return false;
        }
        self.runs += 1;
        let outcome = candidate.run(false, (self.factory)());
        let same = outcome.violations.iter().any(|violation| violation.check == self.check);
        if same {
            self.best = candidate;
            self.outcome = outcome;
        }
        same
    }

    fn drop_steps(&mut self) {
        let mut part = self.best.steps.len().div_ceil(2);
        while part > 0 {
            let mut from = 0;
            while from < self.best.steps.len() {
                let mut candidate = self.best.clone();
                let to = (from + part).min(candidate.steps.len());
                candidate.steps.drain(from..to);
                if !self.try_one(candidate) {
                    from = to;
                }
            }
            part = if part == 1 { 0 } else { part.div_ceil(2) };
        }
    }

    fn drop_hosts(&mut self) {
        let without_spare = Schedule { spare: 0, ..self.best.clone() };
        self.try_one(without_spare);
        while self.best.hosts > 1 && self.best.spare == 0 {
            let mut candidate = self.best.clone();
            candidate.hosts -= 1;
            candidate.fit();
            if !self.try_one(candidate) {
                break;
            }
        }
        for plain in [
            Schedule { zones: 0, ..self.best.clone() },
            Schedule { per_rack: 0, ..self.best.clone() },
            Schedule { clocks_off_ms: 0, ..self.best.clone() },
            Schedule { events_lost: 0, ..self.best.clone() },
            Schedule { start_fails: 0, ..self.best.clone() },
            Schedule { local_images: false, ..self.best.clone() },
        ] {
            let merged = Schedule { steps: self.best.steps.clone(), ..plain };
            self.try_one(merged);
        }
    }

    /// Makes the hosts of one site after another public.
    fn drop_sites(&mut self) {
        for site in (0..self.best.sites.len()).rev() {
            let mut candidate = self.best.clone();
            candidate.sites.remove(site);
            self.try_one(candidate);
        }
    }

    /// Shorter faults, fewer replicas.
    fn weaken_faults(&mut self) {
        for n in 0..self.best.steps.len() {
            for _ in 0..3 {
                let mut candidate = self.best.clone();
                let Some(step) = candidate.steps.get_mut(n) else { return };
                step.weaken();
                if !self.try_one(candidate) {
                    break;
                }
            }
        }
    }

    /// Heals soon after the last step and shortens idle periods.
    fn trim_idle_time(&mut self) {
        let last = self.best.steps.last().map_or(0, |step| step.at_ms);
        for rest_ms in [1_000, 30_000, 120_000] {
            let heal_ms = (last.max(super::UP_MS) + rest_ms).min(self.best.heal_ms);
            if self.try_one(Schedule { heal_ms, ..self.best.clone() }) {
                break;
            }
        }
        for n in 0..self.best.steps.len() {
            let before = if n == 0 { super::UP_MS } else { self.best.steps[n - 1].at_ms };
            let gap = self.best.steps[n].at_ms.saturating_sub(before);
            if gap < 2_000 {
                continue;
            }
            let mut candidate = self.best.clone();
            candidate.steps[n..].iter_mut().for_each(|step| step.at_ms -= gap / 2);
            candidate.heal_ms -= gap / 2;
            self.try_one(candidate);
        }
    }
}

impl Schedule {
    /// Removes references to missing hosts and caps replicas at the number that fit.
    fn fit(&mut self) {
        let hosts = self.hosts;
        self.steps.retain_mut(|step| match &mut step.action {
            StepAction::Fault(fault) => {
                let had = fault.hosts.len();
                fault.hosts.retain(|host| *host < hosts);
                had == 0 || !fault.hosts.is_empty()
            }
            StepAction::Operator { on, act } => {
                *on = (*on).min(hosts.saturating_sub(1));
                if let crate::run::operators::OperatorAction::Create { draft, .. } = act {
                    draft.fit(u64::from(hosts));
                }
                true
            }
        });
    }
}

impl RunStep {
    fn weaken(&mut self) {
        match &mut self.action {
            StepAction::Fault(fault) => fault.lasts_ms /= 2,
            StepAction::Operator {
                act: crate::run::operators::OperatorAction::Create { draft, .. },
                ..
            } => {
                draft.replicas = draft.replicas.div_ceil(2);
            }
            StepAction::Operator { .. } => {}
        }
    }
}
