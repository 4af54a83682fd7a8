//! Error responses in Docker's format: a status code and `{"message": "..."}`. A header adds shoal's [code](Refusal).
//!
//! The docker CLI prints the message verbatim and branches only on the status, mostly on 404. The content type must be
//! exactly `application/json`, or the CLI prints the raw body. Every 501 contains "not supported": `docker inspect`
//! tries the next object type only after a 404 or those words.

use axum::body::Body;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use serde_json::json;
use shoal_model::io::command::{CommandError, CommandErrorKind};
use shoal_wire::v1::{ERROR_CODE, Refusal};

/// An error response.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub(crate) struct ApiError {
    pub(crate) status: StatusCode,
    pub(crate) message: String,
    refusal: Refusal,
}

impl ApiError {
    pub(crate) fn new(status: StatusCode, message: impl Into<String>) -> Self {
        Self { status, message: message.into(), refusal: Refusal::from_status(status.as_u16()) }
    }

    /// Gives the error a more specific code than that of its status.
    pub(crate) fn with_code(self, refusal: Refusal) -> Self {
        Self { refusal, ..self }
    }

    pub(crate) fn bad_request(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, message)
    }

    pub(crate) fn forbidden(message: impl Into<String>) -> Self {
        Self::new(StatusCode::FORBIDDEN, message)
    }

    pub(crate) fn conflict(message: impl Into<String>) -> Self {
        Self::new(StatusCode::CONFLICT, message)
    }

    pub(crate) fn not_found(kind: &str, reference: &str) -> Self {
        Self::new(StatusCode::NOT_FOUND, format!("{kind} {reference} not found"))
    }

    pub(crate) fn no_such_page() -> Self {
        Self::new(StatusCode::NOT_FOUND, "page not found")
    }

    /// A 501 for the feature `feature`; `instead` gives the reason or an alternative.
    pub(crate) fn unsupported(feature: &str, instead: &str) -> Self {
        Self::new(
            StatusCode::NOT_IMPLEMENTED,
            format!("{feature} is not supported by shoal: {instead}"),
        )
    }

    pub(crate) fn unavailable(message: impl Into<String>) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, message)
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let body = Body::from(json!({ "message": self.message }).to_string());
        // The audit log reads the error from the response's extensions.
        let headers = [("content-type", "application/json"), (ERROR_CODE, self.refusal.code())];
        (self.status, headers, axum::Extension(self), body).into_response()
    }
}

impl From<CommandError> for ApiError {
    fn from(error: CommandError) -> Self {
        let status = match error.kind {
            CommandErrorKind::Invalid => StatusCode::BAD_REQUEST,
            CommandErrorKind::Forbidden => StatusCode::FORBIDDEN,
            CommandErrorKind::NotFound => StatusCode::NOT_FOUND,
            CommandErrorKind::Conflict => StatusCode::CONFLICT,
            // Docker's own status for a stale version; docker-py and Terraform read the text.
            CommandErrorKind::OutOfSequence => {
                return Self::new(StatusCode::INTERNAL_SERVER_ERROR, error.message)
                    .with_code(Refusal::OutOfSequence);
            }
            CommandErrorKind::NotSupported => StatusCode::NOT_IMPLEMENTED,
            CommandErrorKind::NotStored | CommandErrorKind::Busy => StatusCode::SERVICE_UNAVAILABLE,
        };
        Self::new(status, error.message)
    }
}
