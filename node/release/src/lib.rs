//! Rolls out a release of a stack, without IO.
//!
//! A driver, which is the CLI or the simulator, shows a [`Rollout`] the progress of the services, executes the [`Action`]s that it
//! asks for, and reports their results, until there is a [`Verdict`]. The cluster replaces the tasks of each service. This crate
//! decides when each spec is stored, when a service has failed, and whether the others go back.

mod convergence;
mod migrations;
mod replicas;
mod rollout;
mod step;
#[cfg(test)]
mod tests;
mod timeout;
mod verdict;
mod watch;

pub use convergence::{CRASH_LOOP_LIMIT, Convergence};
pub use migrations::wait_for_migrations;
pub use replicas::ReplicaCounts;
pub use rollout::{Action, Options, Rollout, WriteError};
pub use step::{Change, DeployStep, Work};
pub use timeout::{StartPeriod, Timeout};
pub use verdict::{DeployFailure, Verdict};
pub use watch::STABLE_TIME;
