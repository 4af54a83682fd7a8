//! Certificates that an authority issues by ACME (RFC 8555) for the host names of HTTP routes.
//!
//! Everything about them is records: the account with the authority, one order for each name that is on its way, one
//! certificate for each name. So every node serves with them and answers the authority's questions, whoever ordered,
//! and whoever comes next goes on with an order where the last one left it. Keys are sealed before they come in here.
//!
//! ```text
//! routes (labels) ──> asked for ─┐
//! records ──> stored.rs: Kept ───┼─> due.rs: what is to be done for whom, and when ──> Errand ──> the driver
//!      ^                         │                                                                  │
//!      └── order.rs: one node of those that can order, by hash; everybody has the answer first <── News
//! ```
//!
//! The driver (`daemon::acme`) runs one errand at a time and comes back with [`News`] as a command.

mod due;
mod order;
mod stored;

pub(crate) use order::Issuing;
