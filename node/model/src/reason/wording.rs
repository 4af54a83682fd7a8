//! The few phrases that a client has to recognise in the errors, warnings and states of the API, which are free text.

/// Removes from an error the assurance that nothing was changed, which may not be true of a whole command.
pub fn without_assurance(error: &str) -> String {
    error.replace(". Nothing was changed", "")
}

/// Removes the advice that follows the first sentence of an error.
pub fn without_advice(error: &str) -> &str {
    error.split_once(". ").map_or(error, |(first, _)| first)
}

/// The reason of a standby copy that is in sync while the writer term does not record that yet. The API has released these words.
pub const NOT_YET_RECORDED: &str = "whole, and about to be written down";

pub fn is_unrecorded_copy(reason: &str) -> bool {
    reason == NOT_YET_RECORDED
}

/// Part of the warning about a route that is closed. A deploy receives its warnings as text.
pub const CLOSED_ROUTE: &str = "responds with 503 and forwards no requests";

pub fn is_about_closed_route(warning: &str) -> bool {
    warning.contains(CLOSED_ROUTE)
}
