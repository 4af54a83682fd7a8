//! The refusals of `placement` as details of a reason. That crate writes their text.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Why a host cannot take a replica. It continues a sentence about that host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Refusal {
    pub text: String,
    pub cause: RefusalCause,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RefusalCause {
    Cpu,
    Memory,
    /// A constraint on the other services that the host runs.
    Affinity,
    Other,
}

/// Why no host can take a replica. If hosts lack both CPU and memory, the cause is CPU.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Refusals(pub Refusal);

impl Refusal {
    /// Completes the sentence with the name of the host.
    #[must_use]
    pub fn about(self, host: &str) -> Self {
        Self { text: format!("{host} {}", self.text), ..self }
    }
}

impl From<&placement::Refusal> for Refusal {
    fn from(refusal: &placement::Refusal) -> Self {
        let cause = match refusal {
            placement::Refusal::Cpu { .. } => RefusalCause::Cpu,
            placement::Refusal::Memory { .. } => RefusalCause::Memory,
            placement::Refusal::Constraint { constraint } if constraint.starts_with("service.") => {
                RefusalCause::Affinity
            }
            _ => RefusalCause::Other,
        };
        Self { text: refusal.to_string(), cause }
    }
}

impl From<&placement::Pending> for Refusals {
    fn from(pending: &placement::Pending) -> Self {
        let cause = match (&pending.cpu, &pending.memory) {
            (Some(_), _) => RefusalCause::Cpu,
            (None, Some(_)) => RefusalCause::Memory,
            (None, None) => RefusalCause::Other,
        };
        Self(Refusal { text: pending.to_string(), cause })
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl fmt::Display for Refusals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
