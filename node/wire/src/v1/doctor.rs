//! The results of `shoal doctor`.

responses! {
    /// An entry of `GET /doctor`.
    pub struct Check {
        /// What was checked, such as "engine". Several entries may have the same subject.
        pub subject: String,
        /// "ok", "warning" or "failed".
        pub result: String,
        /// What was found, and for a problem what to change.
        pub text: String,
    }
}

impl Check {
    pub const OK: &str = "ok";
    pub const WARNING: &str = "warning";
    pub const FAILED: &str = "failed";

    pub fn ok(subject: &str, text: impl Into<String>) -> Self {
        Self { subject: subject.into(), result: Self::OK.into(), text: text.into() }
    }

    pub fn warning(subject: &str, text: impl Into<String>) -> Self {
        Self { result: Self::WARNING.into(), ..Self::ok(subject, text) }
    }

    pub fn failed(subject: &str, text: impl Into<String>) -> Self {
        Self { result: Self::FAILED.into(), ..Self::ok(subject, text) }
    }
}
