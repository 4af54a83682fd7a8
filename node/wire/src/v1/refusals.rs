//! The codes of error responses. docs/reference/api.md lists them.

/// The response header with a [`Refusal::code`]. The body of an error stays exactly as in Docker's API.
pub const ERROR_CODE: &str = "shoal-error-code";

/// Why a node has not done what it was asked to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// A container is already in the requested state.
    NotModified,
    /// The credential is missing, or is not valid.
    Unauthenticated,
    Forbidden,
    /// The caller's namespace may not run one of the images.
    ImageForbidden,
    /// The object or the route does not exist.
    NotFound,
    /// The name is taken, the object is in use, or another command holds its lease.
    Conflict,
    /// Any other fault of the request.
    Invalid,
    /// The object has changed since the version that the update names.
    OutOfSequence,
    /// The node lacks the feature, for example because it runs plain processes.
    NotImplemented,
    /// The same request may succeed later.
    Unavailable,
    /// The node has stopped waiting for the work, which may still complete.
    TimedOut,
    /// Any other failure of the node.
    Failed,
}

impl Refusal {
    const ALL: [Self; 12] = [
        Self::NotModified,
        Self::Unauthenticated,
        Self::Forbidden,
        Self::ImageForbidden,
        Self::NotFound,
        Self::Conflict,
        Self::Invalid,
        Self::OutOfSequence,
        Self::NotImplemented,
        Self::Unavailable,
        Self::TimedOut,
        Self::Failed,
    ];

    pub fn code(self) -> &'static str {
        match self {
            Self::NotModified => "not-modified",
            Self::Unauthenticated => "unauthenticated",
            Self::Forbidden => "forbidden",
            Self::ImageForbidden => "image-forbidden",
            Self::NotFound => "not-found",
            Self::Conflict => "conflict",
            Self::Invalid => "invalid",
            Self::OutOfSequence => "out-of-sequence",
            Self::NotImplemented => "not-implemented",
            Self::Unavailable => "unavailable",
            Self::TimedOut => "timed-out",
            Self::Failed => "failed",
        }
    }

    /// Returns `None` for a code of a later version.
    pub fn from_code(code: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|refusal| refusal.code() == code)
    }

    /// The most general refusal with this HTTP status.
    pub fn from_status(status: u16) -> Self {
        match status {
            304 => Self::NotModified,
            401 => Self::Unauthenticated,
            403 => Self::Forbidden,
            404 => Self::NotFound,
            409 => Self::Conflict,
            400..=499 => Self::Invalid,
            501 => Self::NotImplemented,
            503 => Self::Unavailable,
            504 => Self::TimedOut,
            _ => Self::Failed,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_manual_lists_each_code() {
        let page = include_str!("../../../../docs/reference/api.md");
        for refusal in Refusal::ALL {
            assert!(page.contains(&format!("`{}`", refusal.code())), "{refusal:?}");
            assert_eq!(Refusal::from_code(refusal.code()), Some(refusal));
        }
    }
}
