//! The maintenance page of a stack.

use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct NewMaintenancePage {
    /// Plain text for visitors. If it is empty, the page has a default.
    pub message: String,
}

responses! {
    pub struct MaintenancePage {
        pub stack: String,
        pub message: String,
        pub since: String,
    }
}
