//! `shoal trust`: revoked and pending hosts, how far revocations have spread, and the CA of the TLS API.

use std::time::Duration;

use clap::Subcommand;
use shoal_wire::v1::{Host, Trust, WhoAmI};

use crate::client::Client;
use crate::exit::{Failure, Outcome};
use crate::output::{self, print_line};
use crate::service::FormatFlag;

const PATH: &str = "/shoal/v1/trust";
/// A revocation normally reaches all members before the second query.
const CONFIRMATION_QUERIES: usize = 4;
const QUERY_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Subcommand, Clone, Debug)]
pub(crate) enum TrustCommand {
    /// Show revoked and pending hosts, and the members that have not confirmed every revocation
    Status(FormatFlag),
    /// Print the certificate with which clients verify the TLS API
    Ca,
    /// Replace the CA of the TLS API. Clients keep working, and trust the old CA until `shoal login --refresh`
    RotateCa,
}

pub(crate) async fn run(client: &Client, command: TrustCommand) -> Outcome {
    if let TrustCommand::Status(flags) = command {
        return status(client, flags).await;
    }
    if matches!(command, TrustCommand::Ca) {
        return print_ca(client).await;
    }
    client.post("/shoal/v1/ca/rotate", &serde_json::json!({})).await?;
    print_ca(client).await.map_err(|failure| {
        failure.with_state("The CA was replaced. `shoal trust ca` prints the new one")
    })
}

async fn print_ca(client: &Client) -> Outcome {
    let ca = client.get_as::<WhoAmI>("/shoal/v1/whoami").await?.ca;
    let missing = || {
        Failure::failed(
            "this node has no CA: it is created with the first invitation or token of a user, on members only",
        )
    };
    print_line(ca.ok_or_else(missing)?.trim_end())
}

async fn status(client: &Client, flags: FormatFlag) -> Outcome {
    output::show(flags.format, client.get(PATH).await?, |trust: Trust| {
        print_line(format!("Token rotations: {}", trust.rotations))?;
        print_line(format!("Revoked hosts:   {}", names(&trust.revoked)))?;
        print_line(format!("Pending hosts:   {}", names(&trust.pending)))?;
        print_line(format!("Unconfirmed by:  {}", names(&trust.unconfirmed)))
    })
}

fn names(hosts: &[Host]) -> String {
    let names = hosts.iter().map(|host| if host.name.is_empty() { &*host.id } else { &*host.name });
    if hosts.is_empty() { "none".to_owned() } else { Vec::from_iter(names).join(", ") }
}

/// Fails with exit code 3 unless every member has the revocations that the node has.
pub(crate) async fn confirm_revocation(client: &Client) -> Outcome {
    let mut unconfirmed = Vec::new();
    for query in 0..CONFIRMATION_QUERIES {
        if query > 0 {
            tokio::time::sleep(QUERY_INTERVAL).await;
        }
        let trust: Trust = client.get_as(PATH).await.map_err(|error| {
            Failure::from(error).with_state(
                "The revocation is stored. `shoal trust status` shows whether all members have it",
            )
        })?;
        unconfirmed = trust.unconfirmed;
        if unconfirmed.is_empty() {
            return Ok(());
        }
    }
    let text = format!(
        "the revocation is stored, but not confirmed by {}. It takes effect there as soon as they reach another member; `shoal trust status` shows when",
        names(&unconfirmed)
    );
    Err(Failure::not_converged(text))
}
