//! `shoal join`: this machine's node moves into another cluster, if it is alone and has nothing.

use std::io::{IsTerminal, Read};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use files::TextError;
use gossip::{Ticket, Token};
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::client::{Client, ClientError};
use crate::exit::{Failure, Outcome};
use crate::output::{note, say, short};
use crate::service::duration;

const LOOK_EVERY: Duration = Duration::from_millis(250);
/// More than any token has, whatever stands around it.
const MOST_BYTES: u64 = 64 * 1024;

#[derive(Args, Clone, Debug)]
#[command(after_help = "\
On a member, `shoal token` prints the token. Enter this here, and paste it:
  shoal join --token-file - host-a

A node that has services or members of its own stays where it is.")]
pub(crate) struct JoinFlags {
    /// Members of the cluster; any one will do
    #[arg(required = true, value_name = "HOST[:PORT]")]
    members: Vec<String>,
    /// The cluster's token, as `shoal token` prints it, or a ticket of the member that is named
    #[arg(long, env = "SHOAL_TOKEN", hide_env_values = true, conflicts_with = "token_file")]
    token: Option<String>,
    /// A file that holds the token, which keeps it out of the list of processes; `-` is standard input
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// Wait so long for a node that is just starting
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = duration)]
    wait: i64,
}

pub(crate) async fn run(client: &Client, flags: &JoinFlags) -> Outcome {
    let text = match (&flags.token, &flags.token_file) {
        (Some(token), _) => token.clone(),
        (None, Some(file)) => read(file)?,
        (None, None) => {
            return Err(Failure::usage(
                "the cluster's token is missing: `shoal token` on a member prints it; give it with --token-file FILE, or `--token-file -` to paste it",
            ));
        }
    };
    let wanted = cluster_of(text.trim())?;
    let status = answering(client, flags.wait).await?;
    if wanted.as_deref() == Some(cluster(&status)) {
        return say("is a member already");
    }
    let body = json!({ "RemoteAddrs": flags.members, "JoinToken": text.trim() });
    client.post("/swarm/join", &body).await?;
    say(match wanted {
        Some(wanted) => format!("joined the cluster {}", short(&wanted)),
        None => "joined the cluster".to_owned(),
    })
}

/// Which cluster a token is of. Tickets, and tokens that were changed, say that to its members only.
fn cluster_of(text: &str) -> Result<Option<String>, Failure> {
    if Ticket::is_meant(text) {
        return Ok(None);
    }
    let token = text.parse::<Token>().map_err(|error| {
        Failure::usage(format!(
            "the token cannot be used: {error}. `shoal token` on a member prints it"
        ))
    })?;
    Ok(Some(token.cluster().to_string()))
}

fn cluster(status: &Value) -> &str {
    status["cluster"]["id"].as_str().unwrap_or_default()
}

/// What the node says of itself, once it answers.
async fn answering(client: &Client, wait: i64) -> Result<Value, Failure> {
    let until = Instant::now() + Duration::from_nanos(u64::try_from(wait).unwrap_or(0));
    loop {
        match client.get("/shoal/v1/status").await {
            Err(ClientError::Unreachable { .. }) if Instant::now() < until => {
                tokio::time::sleep(LOOK_EVERY).await;
            }
            other => return Ok(other?),
        }
    }
}

fn read(file: &Path) -> Result<String, Failure> {
    let text = if file == Path::new("-") && std::io::stdin().is_terminal() {
        note("Paste the token and press Enter:");
        let mut line = String::new();
        std::io::stdin().read_line(&mut line).map(|_| line).map_err(TextError::from)
    } else if file == Path::new("-") {
        let mut bytes = Vec::new();
        let read = std::io::stdin().take(MOST_BYTES).read_to_end(&mut bytes);
        read.map_err(TextError::from).and_then(|_| files::decode(&bytes))
    } else {
        files::read_text(file, MOST_BYTES)
    };
    text.map_err(|error| {
        Failure::usage(format!("cannot read the token from {}: {error}", file.display()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_file_is_read_as_people_save_it() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let saved: Vec<u8> =
            "\u{feff}SHOAL-1-x\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
        std::fs::write(file.path(), saved).unwrap();
        assert_eq!(read(file.path()).unwrap(), "SHOAL-1-x\n");
        std::fs::write(file.path(), b"SHOAL-1-\0").unwrap();
        assert!(read(file.path()).unwrap_err().to_string().contains("no text"));
    }

    #[test]
    fn every_kind_of_token_is_taken() {
        let token = Token::generate().unwrap();
        assert_eq!(cluster_of(&token.reveal()).unwrap(), Some(token.cluster().to_string()));
        for other in ["SHOAL-TICKET-0-0", "SHOAL-2-0-0"] {
            assert_eq!(cluster_of(other).unwrap(), None);
        }
        assert!(cluster_of("SWMTKN-1-x").is_err());
    }
}
