//! The decisions about a task's [lifecycle](crate::spec::lifecycle) that a runtime executes beside the node.
//!
//! A host runs hundreds of probes a second, and few of them change anything. A runtime therefore drives these state machines
//! itself, and reports a task to the core as one container whose state summarises all its containers and probes.

pub mod pod;
pub mod primary;
pub mod probing;
pub mod slow_start;

use crate::io::runtime::{ContainerHealth, ContainerState, ObservedContainer};
use crate::reason::Reason;

/// Why a running task must not get traffic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Problem {
    /// The task keeps running.
    Unready(Reason),
    /// The task must be replaced.
    Failed(Reason),
}

impl Problem {
    pub fn unready(reason: impl Into<Reason>) -> Self {
        Self::Unready(reason.into())
    }

    pub fn failed(reason: impl Into<Reason>) -> Self {
        Self::Failed(reason.into())
    }

    pub fn reason(&self) -> &Reason {
        let (Self::Unready(reason) | Self::Failed(reason)) = self;
        reason
    }

    /// Adds the problem to the report of a running container, unless that already shows an equal or worse one.
    pub fn apply(self, found: &mut ObservedContainer) {
        use ContainerHealth::{Unhealthy, Unready};
        let ContainerState::Running { health } = &mut found.state else { return };
        (*health, found.detail) = match (self, *health) {
            (_, Unhealthy) | (Self::Unready(_), Unready) => return,
            (Self::Unready(reason), _) => (Unready, Some(reason)),
            (Self::Failed(reason), _) => (Unhealthy, Some(reason)),
        };
    }
}
