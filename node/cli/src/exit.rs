//! Exit codes and error messages of commands.
//!
//! | code | meaning |
//! | --- | --- |
//! | 0 | success |
//! | 1 | rejected or failed; the message gives the cause and the resulting state |
//! | 2 | invalid usage; no request was sent |
//! | 3 | the change was accepted but has not converged (yet): timed out, paused or interrupted; for `plan`: replicas would stay pending; for `diff`: a difference; for `status --check` and `doctor`: only warnings |
//! | 4 | no shoal node could be reached |
//! | 128 + signal | [interrupted](crate::interrupt), unless one of the above applies |

use std::process::ExitCode;

use shoal_model::reason::wording;

use crate::client::ClientError;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Code {
    /// The reader of a stream has gone (`| head`). The command exits successfully and silently. This propagates like a
    /// failure so that cleanup still runs.
    BrokenPipe,
    Failed,
    Usage,
    NotConverged,
    Unreachable,
    /// The process ends by the signal that it has received.
    Interrupted,
    /// The exit code of the command that `shoal exec` or `shoal run` ran. No message is printed.
    Command(u8),
}

impl From<Code> for ExitCode {
    fn from(code: Code) -> Self {
        Self::from(match code {
            Code::BrokenPipe => 0,
            Code::Failed => 1,
            Code::Usage => 2,
            Code::NotConverged => 3,
            Code::Unreachable => 4,
            Code::Interrupted => 130,
            Code::Command(code) => code,
        })
    }
}

/// A command's error message and exit code.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub(crate) struct Failure {
    pub(crate) code: Code,
    pub(crate) message: String,
}

impl Failure {
    pub(crate) fn new(code: Code, message: impl Into<String>) -> Self {
        Self { code, message: message.into() }
    }

    pub(crate) fn failed(message: impl Into<String>) -> Self {
        Self::new(Code::Failed, message)
    }

    pub(crate) fn not_converged(message: impl Into<String>) -> Self {
        Self::new(Code::NotConverged, message)
    }

    /// Converts an error from writing to standard output.
    pub(crate) fn from_output_error(error: &std::io::Error) -> Self {
        let code = if error.kind() == std::io::ErrorKind::BrokenPipe {
            Code::BrokenPipe
        } else {
            Code::Failed
        };
        Self::new(code, format!("cannot write the output: {error}"))
    }

    pub(crate) fn usage(message: impl Into<String>) -> Self {
        Self::new(Code::Usage, message)
    }

    /// Adds a line that says which of the command's changes stay, and how to finish or undo them.
    pub(crate) fn with_state(self, state: impl AsRef<str>) -> Self {
        Self::new(self.code, format!("{self}\n{}", state.as_ref()))
    }

    /// Like [`Self::with_state`], for a step whose own claim that nothing was changed is not true of the whole command.
    pub(crate) fn after_change(self, state: impl AsRef<str>) -> Self {
        Self::new(self.code, wording::without_assurance(&self.message)).with_state(state)
    }
}

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Self {
        let code = match error {
            ClientError::Unreachable { .. }
            | ClientError::UnreachableTls { .. }
            | ClientError::UnreachableSsh { .. }
            | ClientError::OtherCluster(_)
            | ClientError::Denied(_) => Code::Unreachable,
            ClientError::Cancelled | ClientError::Abandoned => Code::Interrupted,
            _ => Code::Failed,
        };
        let failure = Self::new(code, error.to_string());
        match crate::host::describe_source(&failure.message) {
            Some(source) if code == Code::Unreachable => failure.with_state(source),
            _ => failure,
        }
    }
}

pub(crate) type Outcome = Result<(), Failure>;
