//! `shoal token`: prints the join token and the command that uses it.

use clap::{Args, ValueEnum};
use serde_json::json;
use shoal_wire::v1::JoinToken;

use crate::client::Client;
use crate::exit::Outcome;
use crate::nodes::list_behind_nat;
use crate::output::{self, note, print_line};
use crate::service::FormatFlag;

#[derive(Args, Clone, Debug)]
pub(crate) struct TokenFlags {
    /// Print a single-use join token instead, valid for one host and 15 minutes
    #[arg(long)]
    single_use: bool,
    /// Print a single-use join token for a restricted host, which runs only the services labelled shoal.pool=NAME
    #[arg(long, value_name = "NAME", value_parser = pool_name, conflicts_with = "action")]
    pool: Option<String>,
    /// Generate a new join token first; the old token stops working, and existing members are unaffected
    #[arg(value_enum, value_name = "ACTION", conflicts_with = "single_use")]
    action: Option<TokenAction>,
    #[command(flatten)]
    format: FormatFlag,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum TokenAction {
    Rotate,
}

fn pool_name(text: &str) -> Result<String, String> {
    shoal_model::spec::pool::check_name(text).map(|()| text.to_owned())
}

pub(crate) async fn run(client: &Client, flags: &TokenFlags) -> Outcome {
    let response = if let Some(pool) = &flags.pool {
        client.post(&format!("/shoal/v1/token/pool/{pool}"), &json!({})).await?
    } else if flags.single_use {
        client.post("/shoal/v1/token/single-use", &json!({})).await?
    } else if flags.action == Some(TokenAction::Rotate) {
        client.post("/shoal/v1/token/rotate", &json!({})).await?
    } else {
        client.get("/shoal/v1/token").await?
    };
    output::show(flags.format.format, response, print)?;
    // The token is valid whether or not this hint can be given.
    let behind_nat = list_behind_nat(client).await.unwrap_or_default();
    if behind_nat.iter().any(|member| member.path == "self") {
        note(
            "This node is behind NAT. A host at another site must join through a public address instead.",
        );
    }
    Ok(())
}

fn print(JoinToken { token, join, minutes, .. }: JoinToken) -> Outcome {
    // Only the token goes to standard output, so that $(shoal token) works.
    print_line(token)?;
    note(format!(
        "\nOn another host where shoal is running, run this and paste the token above:\n  shoal join --token-file - {join}\nOr start shoal there with the token in a file with mode 0600:\n  shoal up --join {join} --token-file FILE"
    ));
    note(match minutes {
        Some(minutes) => format!("This token is valid for one host, for {minutes} minutes, and only when joining through this member."),
        None => "Anyone with this token can join and control the cluster. `shoal token --single-use` prints a token that admits only one host.".to_owned(),
    });
    Ok(())
}
