//! The page with which the ingress answers all requests for a stack during maintenance.
//!
//! It has a record of its own and is no part of the services' specs, so no deploy or rollback changes it.

use membership::time::Wall;
use serde::{Deserialize, Serialize};

/// The body of a maintenance page's record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MaintenancePage {
    pub v: u16,
    pub stack: String,
    /// Plain text for visitors. May be empty.
    pub message: String,
    pub since: Wall,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_format_is_fixed() {
        let json = r#"{"v":1,"stack":"shop","message":"Back at noon","since":5}"#;
        let page: MaintenancePage = serde_json::from_str(json).unwrap();
        assert_eq!(serde_json::to_string(&page).unwrap(), json);
    }
}
