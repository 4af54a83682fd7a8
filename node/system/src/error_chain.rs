//! Formats library errors for operators. An error's own message often names only the layer that failed ("client error
//! (Connect)"); the actual reason is in its source chain.

use std::error::Error;
use std::io;

/// Formats an error with its source chain, skipping repeated messages.
pub fn with_causes(error: &dyn Error) -> String {
    let mut text = error.to_string();
    let mut next = error.source();
    while let Some(cause) = next {
        let more = cause.to_string();
        if !text.contains(&more) {
            text = format!("{text}: {more}");
        }
        next = cause.source();
    }
    text
}

/// Returns the underlying IO error if there is one, and otherwise the full chain. Meant for connection errors whose
/// destination the reader already knows.
pub fn root_cause(error: &(dyn Error + 'static)) -> String {
    let mut next = Some(error);
    while let Some(cause) = next {
        if let Some(system) = cause.downcast_ref::<io::Error>() {
            return system.to_string();
        }
        next = cause.source();
    }
    with_causes(error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("client error (Connect)")]
    struct Layer(#[source] io::Error);

    #[derive(Debug, thiserror::Error)]
    #[error("the client failed: {0}")]
    struct Outer(#[source] Layer);

    #[test]
    fn chain_has_no_repeats_and_root_cause_is_the_io_error() {
        let outer = Outer(Layer(io::Error::from_raw_os_error(13)));
        assert_eq!(
            with_causes(&outer),
            "the client failed: client error (Connect): Permission denied (os error 13)"
        );
        assert_eq!(root_cause(&outer), "Permission denied (os error 13)");
        assert_eq!(root_cause(&std::fmt::Error), std::fmt::Error.to_string());
    }
}
