//! The result of a finished run: its trace, violations and metrics.

use super::RunMetrics;
use crate::checks::{Coverage, Violation};
use crate::kernel::time::Span;
use crate::world::Traffic;

/// How a run ended.
#[derive(Clone, Debug)]
pub struct Outcome {
    pub seed: u64,
    pub trace: String,
    pub violations: Vec<Violation>,
    pub count: u64,
    pub coverage: Coverage,
    pub metrics: RunMetrics,
    pub traffic: Traffic,
    pub hosts: usize,
    pub lasted: Span,
}

impl Outcome {
    /// The last line of a run.
    pub fn line(&self) -> String {
        format!("seed {} trace {} violations {}", self.seed, self.trace, self.count)
    }
}
