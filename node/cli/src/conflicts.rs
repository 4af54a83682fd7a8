//! `shoal conflicts`: edits that lost to a concurrent edit, kept until they are dismissed.

use clap::Subcommand;
use serde_json::Value;

use crate::age;
use crate::client::{Client, url_encode};
use crate::exit::Outcome;
use crate::output::{self, Format, print_line};
use crate::service::{FormatFlag, try_each};

#[derive(Subcommand, Clone, Debug)]
pub(crate) enum ConflictsCommand {
    /// List conflicts
    #[command(visible_alias = "list")]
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
        ConflictsCommand::Ls(flags) => list(client, flags.format).await,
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

async fn list(client: &Client, format: Format) -> Outcome {
    let response = client.get("/shoal/v1/conflicts").await?;
    if format == Format::Json {
        return output::json(&response);
    }
    let text = |value: &Value, key: &str| value[key].as_str().unwrap_or_default().to_owned();
    let rows: Vec<Vec<String>> = response
        .as_array()
        .into_iter()
        .flatten()
        .map(|conflict| {
            vec![
                output::short_id(&text(conflict, "id")),
                age::ago(&text(conflict, "when")),
                text(conflict, "text"),
            ]
        })
        .collect();
    output::table(&["ID", "EDITED", "DESCRIPTION"], &rows)
}
