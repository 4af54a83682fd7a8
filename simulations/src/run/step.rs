//! A fault or operator action at a fixed time: the unit that schedules consist of.

use serde::{Deserialize, Serialize};

use crate::run::faults::Fault;
use crate::run::operators::OperatorAction;

/// The action of a step.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[expect(clippy::large_enum_variant, reason = "a run has a few hundred steps")]
pub enum StepAction {
    Fault(Fault),
    /// An operator action, on the host with this index or the next active one.
    Operator {
        on: u32,
        act: OperatorAction,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RunStep {
    /// Since the start of the run.
    pub at_ms: u64,
    #[serde(rename = "do")]
    pub action: StepAction,
}
