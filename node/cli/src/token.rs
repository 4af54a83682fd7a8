//! `shoal token`: what another machine needs to join.

use clap::{Args, ValueEnum};
use serde_json::{Value, json};

use crate::client::Client;
use crate::exit::Outcome;
use crate::output::{self, Format, note, say};
use crate::service::FormatFlag;

#[derive(Args, Clone, Debug)]
pub(crate) struct TokenFlags {
    /// Print a ticket instead: it lets one host in, within 15 minutes, and is worth nothing afterwards
    #[arg(long)]
    ticket: bool,
    /// Make another token first: the old one lets nobody in any more, and members stay members
    #[arg(value_enum, conflicts_with = "ticket")]
    what: Option<What>,
    #[command(flatten)]
    format: FormatFlag,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum What {
    Rotate,
}

pub(crate) async fn run(client: &Client, flags: &TokenFlags) -> Outcome {
    let answer = if flags.ticket {
        client.post("/shoal/v1/ticket", &json!({})).await?
    } else if flags.what == Some(What::Rotate) {
        client.post("/shoal/v1/token/rotate", &json!({})).await?
    } else {
        client.get("/shoal/v1/token").await?
    };
    if flags.format.format == Format::Json {
        return output::json(&answer);
    }
    let text = |key: &str| answer[key].as_str().unwrap_or_default().to_owned();
    let whose = if flags.ticket { "ticket" } else { "token" };
    // Alone on standard output, for $(shoal token).
    say(text(whose))?;
    note(format!(
        "\nOn another host where shoal is running, enter this and paste the line above:\n  shoal join --token-file - {0}\nOr start shoal there with the line in a file of mode 0600:\n  shoal up --join {0} --token-file FILE\n{1}",
        text("join"),
        remark(flags.ticket, &answer)
    ));
    Ok(())
}

fn remark(ticket: bool, answer: &Value) -> String {
    if ticket {
        let minutes = answer["minutes"].as_u64().unwrap_or(15);
        format!("It is good for one host, for {minutes} minutes, and at this member only.")
    } else {
        "Whoever has the token can join and command the cluster. `shoal token --ticket` prints one that lets a single host in."
            .to_owned()
    }
}
