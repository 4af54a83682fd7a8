//! Backup targets, and the state of their series.

use serde::{Deserialize, Serialize};
use shoal_model::io::backups::TargetSettings;

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NewBackupTarget {
    pub settings: TargetSettings,
    pub repository: shoal_backups::Target,
}

responses! {
    pub struct BackupTarget {
        pub settings: TargetSettings,
        pub location: String,
        pub paused: bool,
    }

    pub struct BackupSeries {
        pub target: String,
        pub series: String,
        pub state: String,
        pub last: Option<LastBackup>,
        pub due: Option<String>,
        pub problem: Option<String>,
    }

    pub struct LastBackup {
        pub started: String,
        pub host: String,
        pub bytes: u64,
    }
}
