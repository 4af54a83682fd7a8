//! `shoal conflicts`: edits that lost to a concurrent edit, kept until they are dismissed.

use clap::Subcommand;
use shoal_wire::v1::Conflict;

use crate::age;
use crate::client::{Client, url_encode};
use crate::exit::Outcome;
use crate::output::{self, print_line, short_id};
use crate::service::{FormatFlag, try_each};

#[derive(Subcommand, Clone, Debug)]
pub(crate) enum ConflictsCommand {
    /// List conflicts
    #[command(alias = "list")]
    Ls(FormatFlag),
    /// Show a conflict as JSON, including the overwritten spec
    Show {
        /// Id or id prefix
        conflict: String,
    },
    /// Remove reviewed conflicts from the list
    Dismiss {
        /// Ids or id prefixes
        #[arg(required = true)]
        conflicts: Vec<String>,
    },
}

pub(crate) async fn run(client: &Client, command: ConflictsCommand) -> Outcome {
    match command {
        ConflictsCommand::Ls(flags) => {
            output::show(flags.format, client.get("/shoal/v1/conflicts").await?, table)
        }
        ConflictsCommand::Show { conflict } => output::json(
            &client.get(&format!("/shoal/v1/conflicts/{}", url_encode(&conflict))).await?,
        ),
        ConflictsCommand::Dismiss { conflicts } => {
            try_each(&conflicts, async |id: &String| {
                client.delete(&format!("/shoal/v1/conflicts/{}", url_encode(id))).await?;
                print_line(id)
            })
            .await
        }
    }
}

fn table(conflicts: Vec<Conflict>) -> Outcome {
    let rows =
        conflicts.into_iter().map(|copy| vec![short_id(&copy.id), age::ago(&copy.when), copy.text]);
    output::table(&["ID", "EDITED", "DESCRIPTION"], &rows.collect::<Vec<_>>())
}
