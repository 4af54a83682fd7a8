//! Reads the problems that exist only as sentences, in stored events, alerts and errors.
//!
//! No other module may match on the wording of a problem. Released versions have stored these words, so they must stay.

/// Splits the error about a stored spec into what is wrong and the rest, which may quote a label's value.
pub fn spec_error(error: &str) -> (&str, Option<&str>) {
    error.split_once(": ").map_or((error, None), |(summary, rest)| (summary, Some(rest)))
}

/// What has happened, according to the alert about a deploy.
pub fn deploy_event(text: &str) -> &str {
    text.split(": ").next().unwrap_or_default()
}

/// Whether a stored warning makes sense only with the name of the node that recorded it.
pub fn refers_to_observer(warning: &str) -> bool {
    warning.contains("this node")
}
