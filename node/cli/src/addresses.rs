//! `shoal address`: floating addresses.

use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::json;
use shoal_api::v1::{AddressInfo, AddressSettings};
use shoal_model::spec::floating::Address;
use tokio::time::{Instant, sleep};

use crate::client::{Client, url_encode};
use crate::exit::{Failure, Outcome};
use crate::output::{self, Colour, print_line};
use crate::service::FormatFlag;

const ROOT: &str = "/shoal/v1/addresses";
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long `add` waits at least. A second holder at another site appears a moment after the first.
const SETTLE_TIME: Duration = Duration::from_secs(4);
const HOLDER_TIMEOUT: Duration = Duration::from_secs(20);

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
    let address =
        Address::parse(&flags.method, &flags.address).map_err(Failure::usage)?.to_string();
    let settings = AddressSettings { method: flags.method, constraints: flags.constraint };
    client.post(&format!("{ROOT}/{address}"), &json!(settings)).await?;
    if flags.detach {
        return print_line(address);
    }
    let deadline = Instant::now() + HOLDER_TIMEOUT;
    sleep(SETTLE_TIME).await;
    loop {
        let all: Vec<AddressInfo> = client.get_as(ROOT).await?;
        let Some(info) = all.into_iter().find(|info| info.address == address) else {
            return Err(Failure::failed(format!("{address} has been removed meanwhile")));
        };
        if let [holder] = info.holders.as_slice()
            && info.problems.is_empty()
        {
            print_line(format!("{address} is held by {holder}"))?;
            return describe_records(&info).map_or(Ok(()), print_line);
        }
        if Instant::now() >= deadline {
            return Err(Failure::not_converged(format!(
                "{address} was added, and stays until `shoal address rm {address}`, but:\n  {}",
                info.problems.join("\n  ")
            )));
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
