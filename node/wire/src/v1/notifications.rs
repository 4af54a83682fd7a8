//! Notification targets and silences.

use serde::{Deserialize, Serialize};
use shoal_model::io::notifications::NotificationSettings;

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[expect(missing_debug_implementations, reason = "the URL is a credential")]
pub struct NewNotificationTarget {
    pub settings: NotificationSettings,
    pub url: String,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub deploys: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NewSilence {
    pub seconds: u64,
}

responses! {
    pub struct Notifications {
        pub targets: Vec<NotificationTarget>,
        pub silences: Vec<Silence>,
    }

    pub struct NotificationTarget {
        pub settings: NotificationSettings,
        /// The name of the format in `settings`.
        pub format: String,
        pub origin: String,
        pub deploys: bool,
        pub paused: bool,
        pub last_message: Option<String>,
        pub error: Option<String>,
    }

    pub struct Silence {
        pub subject: String,
        pub until: String,
    }

    pub struct NotificationTest {
        pub sender: String,
        pub error: Option<String>,
    }
}
