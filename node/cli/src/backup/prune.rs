//! `shoal backup prune`: confirms a changed retention, or the smaller size of a series.

use clap::Args;
use serde_json::json;
use shoal_model::units::format_size;
use shoal_wire::v1::{BackupPruning, PrunedBackup};

use super::schedule::target_path;
use crate::client::{Client, decode};
use crate::exit::Outcome;
use crate::output::{self, note};
use crate::prompt;

#[derive(Args, Clone, Debug)]
pub(super) struct PruneFlags {
    /// The target's name
    target: String,
    /// A series, as in `shoal backup status` [default: all]
    series: Option<String>,
    /// Accept that the series has become much smaller: end its alert, and stop keeping its last large backup
    #[arg(long, requires = "series")]
    accept_size: bool,
    /// Also delete the old backups of other clusters, such as a drill or the cluster that this one was restored from
    #[arg(long)]
    other_clusters: bool,
    /// Do not ask, but delete only if this is the number of backups
    #[arg(long, value_name = "N")]
    confirm: Option<usize>,
}

pub(super) async fn run(client: &Client, flags: PruneFlags) -> Outcome {
    let PruneFlags { target, series, accept_size, other_clusters, confirm } = flags;
    let path = format!("{}/prune", target_path(&target));
    let mut request = BackupPruning { series, accept_size, other_clusters, confirm };
    let backups: Vec<PrunedBackup> = decode(client.post_and_wait(&path, &json!(request)).await?)?;
    let count = backups.len();
    if count > 0 {
        let row = |PrunedBackup { id, series, taken, bytes, cluster }| {
            vec![id, taken, format_size(bytes), cluster, series]
        };
        let rows = Vec::from_iter(backups.into_iter().map(row));
        output::table(&["ID", "TAKEN", "SIZE", "CLUSTER", "SERIES"], &rows)?;
    }
    if confirm.is_none() {
        if count > 0 {
            let question = format!("Delete these backups ({count})?");
            prompt::confirm(
                client,
                &question,
                "nothing was deleted",
                &format!("--confirm {count}"),
            )
            .await?;
        }
        request.confirm = Some(count);
        client.post_and_wait(&path, &json!(request)).await?;
    }
    note(format!("Backups deleted: {count}. From now on, only the current retention applies."));
    Ok(())
}
