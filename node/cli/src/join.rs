//! `shoal join`: moves this machine's node into another cluster, provided that it is an empty single-node cluster.

use std::io::{IsTerminal, Read};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use daemon::api::v1::Status;
use files::TextError;
use gossip::{Ticket, Token};
use serde_json::json;
use tokio::time::Instant;

use crate::client::{Client, ClientError};
use crate::exit::{Failure, Outcome};
use crate::output::{note, print_line, short_id};
use crate::service::timeout;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Read limit, far larger than a token with any surrounding whitespace.
const MAX_TOKEN_BYTES: u64 = 64 * 1024;

#[derive(Args, Clone, Debug)]
#[command(after_help = "\
Run `shoal token` on a member. Then run this command here and paste the token:
  shoal join --token-file - host-a

A node that already has services or peers cannot join another cluster.")]
pub(crate) struct JoinFlags {
    /// Addresses of cluster members; one is enough
    #[arg(required = true, value_name = "HOST[:PORT]")]
    members: Vec<String>,
    /// The join token from `shoal token`, or a single-use token issued by the given member
    #[arg(long, env = "SHOAL_TOKEN", hide_env_values = true, conflicts_with = "token_file")]
    token: Option<String>,
    /// Read the token from a file, which keeps it out of the process list; `-` is standard input
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// How long to wait for the local node to start
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = timeout)]
    wait: Duration,
}

pub(crate) async fn run(client: &Client, flags: &JoinFlags) -> Outcome {
    let text = match (&flags.token, &flags.token_file) {
        (Some(token), _) => token.clone(),
        (None, Some(file)) => read(file)?,
        (None, None) => {
            return Err(Failure::usage(
                "no join token given: run `shoal token` on a member and pass the token with --token-file FILE, or `--token-file -` to paste it",
            ));
        }
    };
    let target = cluster_of(text.trim())?;
    let status = wait_for_status(client, flags.wait).await?;
    if target == Some(status.cluster.id) {
        return print_line("this node is already a member");
    }
    let body = json!({ "RemoteAddrs": flags.members, "JoinToken": text.trim() });
    client.post("/swarm/join", &body).await?;
    print_line(match target {
        Some(target) => format!("joined the cluster {}", short_id(&target)),
        None => "joined the cluster".to_owned(),
    })
}

/// Returns the id of a token's cluster. Single-use and rotated tokens do not reveal it to non-members, and yield
/// `None`.
fn cluster_of(text: &str) -> Result<Option<String>, Failure> {
    if Ticket::has_ticket_prefix(text) {
        return Ok(None);
    }
    let token = text.parse::<Token>().map_err(|error| {
        Failure::usage(format!(
            "invalid join token: {error}. Run `shoal token` on a member to print it"
        ))
    })?;
    Ok(Some(token.cluster().to_string()))
}

/// Returns the node's status, retrying for up to `wait` while the node is unreachable.
async fn wait_for_status(client: &Client, wait: Duration) -> Result<Status, Failure> {
    let deadline = Instant::now() + wait;
    loop {
        match client.get_as("/shoal/v1/status").await {
            Err(ClientError::Unreachable { .. }) if Instant::now() < deadline => {
                tokio::time::sleep(POLL_INTERVAL).await;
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
        let read = std::io::stdin().take(MAX_TOKEN_BYTES).read_to_end(&mut bytes);
        read.map_err(TextError::from).and_then(|_| files::decode(&bytes))
    } else {
        files::read_text(file, MAX_TOKEN_BYTES)
    };
    text.map_err(|error| {
        Failure::usage(format!("cannot read the token from {}: {error}", file.display()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_file_may_be_utf16_with_crlf() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let saved: Vec<u8> =
            "\u{feff}SHOAL-1-x\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
        std::fs::write(file.path(), saved).unwrap();
        assert_eq!(read(file.path()).unwrap(), "SHOAL-1-x\n");
        std::fs::write(file.path(), b"SHOAL-1-\0").unwrap();
        assert!(read(file.path()).unwrap_err().to_string().contains("not text"));
    }

    #[test]
    fn every_kind_of_token_is_accepted() {
        let token = Token::generate().unwrap();
        assert_eq!(cluster_of(&token.reveal()).unwrap(), Some(token.cluster().to_string()));
        for other in ["SHOAL-TICKET-0-0", "SHOAL-2-0-0"] {
            assert_eq!(cluster_of(other).unwrap(), None);
        }
        assert!(cluster_of("SWMTKN-1-x").is_err());
    }
}
