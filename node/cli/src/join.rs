//! `shoal join`: moves this machine's node into another cluster, provided that it is an empty single-node cluster.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use join_token::{Token, ticket_prefix};
use serde_json::json;
use shoal_wire::v1::Status;
use tokio::time::Instant;

use crate::client::{Client, ClientError};
use crate::exit::{Failure, Outcome};
use crate::output::{print_line, short_id};
use crate::secret_input;
use crate::service::timeout;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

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
    #[arg(long = "timeout", alias = crate::previous::JOIN_TIMEOUT_FLAG, value_name = "DURATION", default_value = "0s", value_parser = timeout)]
    wait: Duration,
}

pub(crate) async fn run(client: &Client, flags: &JoinFlags) -> Outcome {
    let text = match (&flags.token, &flags.token_file) {
        (Some(token), _) => token.clone(),
        (None, Some(file)) => secret_input::read(file, "token")?.to_string(),
        (None, None) => {
            return Err(Failure::usage(
                "no join token given: run `shoal token` on a member and pass the token with --token-file FILE, or `--token-file -` to paste it",
            ));
        }
    };
    let target = cluster_of(text.trim())?;
    let status = wait_for_status(client, flags.wait).await?;
    if let Some(removal) = status.removal() {
        return Err(Failure::failed(removal));
    }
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
    if ticket_prefix::prefix_of(text).is_some() {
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

#[cfg(test)]
mod tests {
    use super::*;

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
