//! Property tests of the whole crate over generated clusters.

mod explaining;
mod hardware;
mod oracle;
mod planning;
mod rebalancing;
mod rosters;
mod sharing;
mod slow_hosts;
mod stateful;
mod what_if;
pub(crate) mod worlds;
