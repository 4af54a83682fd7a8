//! The faults of random runs: one at a time, or as overlapping mixes.

use super::{FAULT_FREE_MS, FaultDensity, RunStep, Schedule, StepAction, UP_MS};
use crate::kernel::rng::{SimRng, Stream};
use crate::kernel::time::Span;
use crate::run::faults::{FailureDomains, Fault, KINDS, Kind, Mix};

/// The faults that cause a failover. Three in four of the faults of a sparse run are among them.
const OUTAGES: [Kind; 7] = [
    Kind::Crash,
    Kind::PowerLoss,
    Kind::Minority,
    Kind::Halves,
    Kind::KillShoal,
    Kind::Freeze,
    Kind::Shutdown,
];

impl Schedule {
    pub(super) fn draw_faults(&mut self, density: FaultDensity) {
        let mut rng = SimRng::new(self.seed, Stream::Faults);
        match density {
            FaultDensity::None => {}
            FaultDensity::Sparse => self.draw_sparse(&mut rng),
            FaultDensity::Dense => self.draw_mix(&Mix::draw(&mut rng), &mut rng),
        }
        if self.count_faults().contains_key(&Kind::JoinStorm) {
            self.spare = self.spare.max(rng.between(1, u64::from(self.hosts)) as u32);
        }
    }

    /// Adds the faults of `mixes` more random mixes. Most bugs need several faults at once, so each run finds more.
    pub fn add_fault_mixes(&mut self, mixes: u32) {
        for number in 1..=mixes {
            let mut rng = SimRng::new(self.seed.rotate_left(number), Stream::ExtraFaults);
            self.draw_mix(&Mix::draw(&mut rng), &mut rng);
        }
        self.steps.sort_by_key(|step| step.at_ms);
    }

    /// Adds a fault of one of these kinds about once a minute.
    pub(super) fn draw_occasional(&mut self, kinds: &[Kind], rng: &mut SimRng) {
        let mut at_ms = UP_MS + FAULT_FREE_MS + rng.below(60_000);
        while at_ms < self.heal_ms {
            self.add_fault(at_ms, self.draw_fault(kinds, rng));
            at_ms += rng.between(1_000, 100_000);
        }
    }

    /// Adds one fault of a kind that lasts long, near the beginning.
    pub(super) fn draw_early(&mut self, kind: Kind, rng: &mut SimRng) {
        let at_ms = UP_MS + FAULT_FREE_MS + rng.below(30_000);
        self.add_fault(at_ms, self.draw_fault(&[kind], rng));
    }

    fn draw_sparse(&mut self, rng: &mut SimRng) {
        let mut at_ms = UP_MS + FAULT_FREE_MS + rng.between(5_000, 20_000);
        while at_ms < self.heal_ms {
            let kinds: &[Kind] = if rng.below(4) == 0 { &KINDS } else { &OUTAGES };
            let mut fault = self.draw_fault(kinds, rng);
            // Long enough for every kind of failover, and short enough to leave time for further faults.
            fault.lasts_ms = fault.lasts_ms.min(50_000);
            let next_ms = at_ms + fault.lasts_ms + rng.between(15_000, 30_000);
            self.add_fault(at_ms, fault);
            at_ms = next_ms;
        }
    }

    fn draw_mix(&mut self, mix: &Mix, rng: &mut SimRng) {
        // In a short run, every kind of the mix must still occur.
        let phase = Span::ms(self.heal_ms.saturating_sub(UP_MS + FAULT_FREE_MS));
        for (kind, longest) in &mix.rates {
            let mut at_ms =
                UP_MS + FAULT_FREE_MS + rng.span(Span::ZERO, phase.min(*longest)).as_ms();
            while at_ms < self.heal_ms {
                self.add_fault(at_ms, self.draw_fault(&[*kind], rng));
                at_ms += Mix::pause(*longest, rng).as_ms();
            }
        }
    }

    fn draw_fault(&self, kinds: &[Kind], rng: &mut SimRng) -> Fault {
        let domains = FailureDomains::of(self.spec(false).hosts.iter().take(self.hosts as usize));
        Fault::draw(kinds[rng.index(kinds.len())], &domains, rng)
    }

    pub(super) fn add_fault(&mut self, at_ms: u64, fault: Fault) {
        self.steps.push(RunStep { at_ms, action: StepAction::Fault(fault) });
    }
}
