//! Which slots does this node take, replace or give up?
//!
//! [`reconcile`] looks at one dirty service after the other; what it finds to do is in the other files, one reason each.
//! Each has functions from a [`case`] to [`step`]s, which are tested without a node, and gathers what those need to know.

mod attempt;
mod case;
pub(crate) mod even_out;
pub(crate) mod farewell;
mod give_way;
pub(crate) mod jobs;
pub(crate) mod misplaced;
pub(crate) mod once;
pub(crate) mod reconcile;
pub(crate) mod replace;
pub(crate) mod rollout;
mod room;
pub(crate) mod setbacks;
mod step;
pub(crate) mod take;
#[cfg(test)]
mod tests;
