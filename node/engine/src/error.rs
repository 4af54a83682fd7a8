//! The errors of typed engine calls, classified by what the caller can do about them.

use std::time::Duration;

use bollard::errors::Error as BollardError;
use shoal_system::error_chain::root_cause;

/// Why an engine call failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    #[error("the Docker engine is not responding: {0}")]
    Unavailable(String),
    #[error("the Docker engine did not {operation} within {} s", deadline.as_secs())]
    Timeout { operation: &'static str, deadline: Duration },
    /// The engine responded with an error.
    #[error("{message}")]
    Refused { status: u16, message: String },
    #[error("cannot parse the Docker engine's response: {0}")]
    BadResponse(String),
    /// A container was not started yet, because nothing would stop it from writing without a lease.
    #[error("this host has no lease for its fenced volume, or the lease keeper is unavailable")]
    NoLease,
    /// A container can never be started on this host, for this reason.
    #[error("its volume is fenced, but {0}")]
    CannotFence(&'static str),
}

impl CallError {
    pub fn is_missing(&self) -> bool {
        matches!(self, Self::Refused { status: 404, .. })
    }

    pub fn is_conflict(&self) -> bool {
        matches!(self, Self::Refused { status: 409, .. })
    }

    // The engine tells the following errors apart only by their text.

    pub fn is_name_taken(&self) -> bool {
        self.is_conflict() && self.to_string().contains("already in use by container")
    }

    pub fn is_network_name_taken(&self) -> bool {
        matches!(self, Self::Refused { message, .. } if message.contains("network with name") && message.contains("already exists"))
    }

    pub fn is_image_missing(&self) -> bool {
        let text = self.to_string().to_ascii_lowercase();
        self.is_missing() && (text.contains("no such image") || text.contains("manifest"))
    }

    pub fn is_network_missing(&self) -> bool {
        let text = self.to_string().to_ascii_lowercase();
        text.contains("network") && text.contains("not found")
    }

    pub fn is_network_in_use(&self) -> bool {
        matches!(self, Self::Refused { message, .. } if message.contains("active endpoints"))
    }

    pub fn is_already_connected(&self) -> bool {
        matches!(self, Self::Refused { message, .. } if message.contains("already exists in network"))
    }

    pub fn from_bollard(error: BollardError) -> Self {
        match error {
            BollardError::DockerResponseServerError { status_code, message } => {
                Self::Refused { status: status_code, message: message.trim().to_owned() }
            }
            BollardError::DockerStreamError { error } => {
                Self::Refused { status: 500, message: error.trim().to_owned() }
            }
            error @ (BollardError::JsonDataError { .. } | BollardError::JsonSerdeError { .. }) => {
                Self::BadResponse(error.to_string())
            }
            other => Self::Unavailable(root_cause(&other)),
        }
    }
}
