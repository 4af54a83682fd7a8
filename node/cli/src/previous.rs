//! What the CLI needs only to work with shoal 0.7.0.

/// Its `shoal node add` passes this name of `--timeout` to `shoal join` on the new host, which may have a later version.
pub(crate) const JOIN_TIMEOUT_FLAG: &str = "wait";
