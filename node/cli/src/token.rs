//! `shoal token`: prints the join token and the command that uses it.

use clap::{Args, ValueEnum};
use serde_json::{Value, json};

use crate::client::Client;
use crate::exit::Outcome;
use crate::output::{self, Format, note, print_line};
use crate::service::FormatFlag;

#[derive(Args, Clone, Debug)]
pub(crate) struct TokenFlags {
    /// Print a single-use join token instead, valid for one host and 15 minutes
    #[arg(long = "single-use", alias = "ticket")]
    ticket: bool,
    /// Generate a new join token first; the old token stops working, and existing members are unaffected
    #[arg(value_enum, value_name = "ACTION", conflicts_with = "ticket")]
    what: Option<TokenAction>,
    #[command(flatten)]
    format: FormatFlag,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum TokenAction {
    Rotate,
}

pub(crate) async fn run(client: &Client, flags: &TokenFlags) -> Outcome {
    let response = if flags.ticket {
        client.post("/shoal/v1/ticket", &json!({})).await?
    } else if flags.what == Some(TokenAction::Rotate) {
        client.post("/shoal/v1/token/rotate", &json!({})).await?
    } else {
        client.get("/shoal/v1/token").await?
    };
    if flags.format.format == Format::Json {
        return output::json(&response);
    }
    let text = |key: &str| response[key].as_str().unwrap_or_default().to_owned();
    let token_key = if flags.ticket { "ticket" } else { "token" };
    // Only the token goes to standard output, so that $(shoal token) works.
    print_line(text(token_key))?;
    note(format!(
        "\nOn another host where shoal is running, run this and paste the token above:\n  shoal join --token-file - {0}\nOr start shoal there with the token in a file with mode 0600:\n  shoal up --join {0} --token-file FILE\n{1}",
        text("join"),
        usage_note(flags.ticket, &response)
    ));
    Ok(())
}

fn usage_note(ticket: bool, response: &Value) -> String {
    if ticket {
        let minutes = response["minutes"].as_u64().unwrap_or(15);
        format!(
            "This token is valid for one host, for {minutes} minutes, and only when joining through this member."
        )
    } else {
        "Anyone with this token can join and control the cluster. `shoal token --single-use` prints a token that admits only one host."
            .to_owned()
    }
}
