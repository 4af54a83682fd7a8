//! Requests new backups after a standby copy was repaired, because the recent ones may have been read from the damaged copy.

use shoal_handle::CoreHandle;
use shoal_model::io::backups::TargetChange;
use shoal_model::io::command::Command;
use shoal_system::clock::wall_now;
use tracing::{error, info};

pub(crate) async fn request_backups(core: CoreHandle, volumes: Vec<String>) {
    let all = core.read(|node| node.backup_series(wall_now())).await.unwrap_or_default();
    for series in all {
        if !series.series.starts_with("volume/") || !volumes.contains(&series.subject) {
            continue;
        }
        let to = series.target;
        match core.command(Command::BackupTarget(TargetChange::Run { name: to.clone() })).await {
            Ok(_) => info!(?volumes, to, "requested a backup of the repaired copy"),
            Err(error) => {
                error!(?volumes, to, %error, "cannot request a backup of the repaired copy")
            }
        }
    }
}
