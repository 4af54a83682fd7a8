//! The prefixes that tell the kinds of tickets apart. A new host exchanges a ticket for the token.

use crate::trim_token;

pub const PREFIX: &str = "SHOAL-TICKET-";
pub const POOL_PREFIX: &str = "SHOAL-POOL-";
pub const ROTATED_PREFIX: &str = "SHOAL-2-";

/// Returns the prefix of a ticket or a rotated token. Does not validate the rest.
pub fn prefix_of(text: &str) -> Option<&'static str> {
    [PREFIX, ROTATED_PREFIX, POOL_PREFIX]
        .into_iter()
        .find(|prefix| trim_token(text).starts_with(prefix))
}

/// Returns whether `text` has the prefix of a single-use ticket, as opposed to a rotated token.
pub fn is_single_use(text: &str) -> bool {
    prefix_of(text).is_some_and(|prefix| prefix != ROTATED_PREFIX)
}
