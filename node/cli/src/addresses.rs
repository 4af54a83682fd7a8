//! `shoal address`: floating addresses.

use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::json;
use shoal_model::spec::floating::Address;
use shoal_wire::v1::{AddressInfo, AddressSettings};
use tokio::time::{Instant, sleep};

use crate::client::{Client, url_encode};
use crate::exit::{Failure, Outcome};
use crate::output::{self, Colour, note, print_line};
use crate::service::FormatFlag;

const ROOT: &str = "/shoal/v1/addresses";
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long `add` waits at least. A second holder at another site appears a moment after the first.
const SETTLE_TIME: Duration = Duration::from_secs(4);
const HOLDER_TIMEOUT: Duration = Duration::from_secs(20);
/// Leaves time for a second candidate after a hook that hangs.
const HOOK_TIMEOUT: Duration = Duration::from_secs(75);

#[derive(Subcommand, Clone, Debug)]
pub(crate) enum AddressCommand {
    /// Add a floating address, or replace its method and constraints
    Add(AddFlags),
    /// List floating addresses and their holders
    #[command(alias = "list")]
    Ls(FormatFlag),
    /// Remove a floating address
    #[command(alias = "remove")]
    Rm {
        /// The IP address or DNS name
        address: String,
    },
}

#[derive(Args, Clone, Debug)]
pub(crate) struct AddFlags {
    /// An unused IPv4 address, or a name for the method dns
    address: String,
    /// How the address moves: arp on a LAN; provider or dns through the hosts' --address-hook
    #[arg(long, default_value = "arp")]
    method: String,
    /// Use only hosts that match, such as node.zone==home; repeatable
    #[arg(long)]
    constraint: Vec<String>,
    /// Do not wait until a host holds the address
    #[arg(short, long)]
    detach: bool,
}

pub(crate) async fn run(client: &Client, command: AddressCommand) -> Outcome {
    match command {
        AddressCommand::Add(flags) => add(client, flags).await,
        AddressCommand::Ls(flags) => output::show(flags.format, client.get(ROOT).await?, print),
        AddressCommand::Rm { address } => {
            client.delete(&format!("{ROOT}/{}", url_encode(&address))).await?;
            print_line(address)
        }
    }
}

async fn add(client: &Client, flags: AddFlags) -> Outcome {
    let parsed = Address::parse(&flags.method, &flags.address).map_err(Failure::usage)?;
    let (address, path) = (parsed.to_string(), format!("{ROOT}/{parsed}"));
    let is_new = find(client, &address).await?.is_none();
    let settings = AddressSettings { method: flags.method, constraints: flags.constraint };
    client.post(&path, &json!(settings)).await?;
    if flags.detach {
        return print_line(address);
    }
    let stays = format!("{address} stays until `shoal address rm {address}`");
    let with_state = |failure: Failure| failure.with_state(&stays);
    let Some(info) = wait_for_holder(client, &parsed).await.map_err(with_state)? else {
        return Err(Failure::failed(format!("{address} has been removed meanwhile")));
    };
    let problems = info.problems.join("\n  ");
    match info.holders.as_slice() {
        [holder] if info.is_served => {
            info.problems.iter().for_each(|problem| note(format!("warning: {problem}")));
            print_line(format!("{address} is held by {holder}"))?;
            describe_records(&info).map_or(Ok(()), print_line)
        }
        holders if is_new && holders.len() != 1 => {
            client.delete(&path).await.map_err(|error| with_state(error.into()))?;
            Err(Failure::failed(format!("{address} was removed again, because:\n  {problems}")))
        }
        _ => Err(Failure::not_converged(format!("{stays}, but:\n  {problems}"))),
    }
}

async fn find(client: &Client, address: &str) -> Result<Option<AddressInfo>, Failure> {
    let all: Vec<AddressInfo> = client.get_as(ROOT).await?;
    Ok(all.into_iter().find(|info| info.address == address))
}

/// Returns the address's last state, or `None` if it is gone.
async fn wait_for_holder(
    client: &Client,
    address: &Address,
) -> Result<Option<AddressInfo>, Failure> {
    let started = Instant::now();
    sleep(SETTLE_TIME).await;
    loop {
        let Some(info) = find(client, &address.to_string()).await? else { return Ok(None) };
        let awaits_hook = !matches!(address, Address::Arp(_)) && !info.standbys.is_empty();
        let timeout = if awaits_hook { HOOK_TIMEOUT } else { HOLDER_TIMEOUT };
        if info.is_served || info.is_paused || started.elapsed() >= timeout {
            return Ok(Some(info));
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn describe_records(info: &AddressInfo) -> Option<String> {
    if info.records.is_empty() {
        return None;
    }
    let records = Vec::from_iter(info.records.iter().map(ToString::to_string));
    Some(format!("{} should resolve to {}", info.address, records.join(", ")))
}

fn print(addresses: Vec<AddressInfo>) -> Outcome {
    let list = |items: &[String]| if items.is_empty() { "-".to_owned() } else { items.join(", ") };
    let records = Vec::from_iter(addresses.iter().filter_map(describe_records));
    let (mut rows, mut problems) = (Vec::new(), Vec::new());
    for info in addresses {
        rows.push(vec![
            info.address,
            info.method,
            list(&info.holders),
            list(&info.standbys),
            list(&info.constraints),
        ]);
        problems.extend(info.problems);
    }
    output::table(&["ADDRESS", "METHOD", "HOLDER", "STANDBYS", "CONSTRAINTS"], &rows)?;
    output::section("DNS", Colour::Green, &records)?;
    output::section("Problems", Colour::Red, &problems)
}
