//! `shoal network`: manages overlay networks on hosts without the docker CLI. See docs/guides/networking.md.

use clap::{Args, Subcommand, ValueEnum};
use serde_json::{Map, Value, json};
use shoal_model::spec::objects::NetworkSpec;
use shoal_wire::v1::Ipv6Ingress;

use crate::client::docker::{Document, Network};
use crate::client::{Client, Filters, url_encode};
use crate::exit::Outcome;
use crate::output::{self, Format, print_line, short_id};
use crate::service::{FormatFlag, label, try_each};

const IPV6_PATH: &str = "/shoal/v1/ipv6";

#[derive(Subcommand, Clone, Debug)]
pub(crate) enum NetworkCommand {
    /// Create an overlay network that spans all hosts
    #[command(
        after_help = "Example:\n  shoal network create back\n  shoal service create --name web --network back nginx"
    )]
    Create(CreateFlags),
    /// List overlay networks and their transports
    #[command(alias = "list")]
    Ls(FormatFlag),
    /// Show networks in detail, as JSON
    Inspect {
        /// Names, ids or id prefixes
        #[arg(required = true, value_name = "NETWORK")]
        networks: Vec<String>,
    },
    /// Remove networks that no service uses
    #[command(alias = "remove")]
    Rm {
        /// Names, ids or id prefixes
        #[arg(required = true, value_name = "NETWORK")]
        networks: Vec<String>,
    },
    /// Show or set whether the HTTP ingress and published TCP ports accept IPv6 clients
    #[command(after_help = "Firewall rules for IPv4 do not apply to these clients.")]
    Ipv6 {
        /// The new setting for all hosts [default: print the current one]
        setting: Option<Switch>,
    },
}

#[derive(ValueEnum, Clone, Copy, Debug)]
pub(crate) enum Switch {
    On,
    Off,
}

#[derive(Args, Clone, Debug)]
pub(crate) struct CreateFlags {
    /// Allow standalone containers (docker run) to attach
    #[arg(long)]
    attachable: bool,
    /// Block external access from the network
    #[arg(long)]
    internal: bool,
    /// Subnet in CIDR notation, such as 10.1.0.0/16 [default: a free subnet]
    #[arg(long, value_name = "CIDR")]
    subnet: Option<String>,
    /// Driver option: encrypted or encrypted=false [default: encrypted if any host has a non-private address]
    #[arg(long, short = 'o', value_name = "KEY[=VALUE]", value_parser = label)]
    opt: Vec<(String, String)>,
    /// Set a label on the network
    #[arg(long, value_name = "KEY=VALUE", value_parser = label)]
    label: Vec<(String, String)>,
    /// Name of the network
    #[arg(value_name = "NAME")]
    name: String,
}

pub(crate) async fn run(client: &Client, command: NetworkCommand) -> Outcome {
    match command {
        NetworkCommand::Create(flags) => {
            let created = client.submit("/networks/create", &spec(&flags)).await?;
            print_line(created.id().unwrap_or_default())
        }
        NetworkCommand::Ls(flags) => list(client, flags.format).await,
        NetworkCommand::Inspect { networks } => {
            let mut all = Vec::with_capacity(networks.len());
            for network in &networks {
                all.push(client.network(network).await?);
            }
            output::json(&json!(all))
        }
        NetworkCommand::Rm { networks } => {
            try_each(&networks, async |network: &String| {
                // Delete by id: the local engine may have its own network with the same name.
                let found = client.network(network).await?;
                client.delete(&format!("/networks/{}", url_encode(&found.id))).await?;
                print_line(network)
            })
            .await
        }
        NetworkCommand::Ipv6 { setting } => switch_ipv6(client, setting).await,
    }
}

async fn switch_ipv6(client: &Client, setting: Option<Switch>) -> Outcome {
    let is_enabled = match setting {
        None => client.get_as::<Ipv6Ingress>(IPV6_PATH).await?.is_enabled,
        Some(Switch::On) => {
            client.post(IPV6_PATH, &json!({})).await?;
            true
        }
        Some(Switch::Off) => {
            client.delete(IPV6_PATH).await?;
            false
        }
    };
    print_line(if is_enabled { "on" } else { "off" })
}

/// Builds the same request as `docker network create -d overlay`.
fn spec(flags: &CreateFlags) -> Value {
    let map = |pairs: &[(String, String)]| -> Map<String, Value> {
        pairs.iter().map(|(key, value)| (key.clone(), json!(value))).collect()
    };
    let ranges: Vec<Value> = flags.subnet.iter().map(|range| json!({ "Subnet": range })).collect();
    json!({
        "Name": flags.name,
        "Driver": "overlay",
        "Scope": "",
        "IPAM": { "Driver": "default", "Options": {}, "Config": ranges },
        "Internal": flags.internal,
        "Attachable": flags.attachable,
        "Ingress": false,
        "ConfigOnly": false,
        "ConfigFrom": null,
        "Options": map(&flags.opt),
        "Labels": map(&flags.label),
    })
}

async fn list(client: &Client, format: Format) -> Outcome {
    let filters = Filters::by("scope", ["swarm"]).and("driver", ["overlay"]);
    let networks = client.networks(Some(&filters)).await?;
    if format == Format::Json {
        return output::json(&json!(networks));
    }
    let rows = Vec::from_iter(networks.iter().map(row));
    output::table(&["ID", "NAME", "SUBNET", "USED FOR", "TRANSPORT"], &rows)
}

fn row(network: &Document<Network>) -> Vec<String> {
    let NetworkSpec { ingress, attachable, internal, options, ipam, .. } = network.settings();
    let usage = match (ingress, attachable, internal) {
        (true, _, _) => "published ports",
        (_, true, true) => "services, containers; internal",
        (_, true, false) => "services, containers",
        (_, false, true) => "services; internal",
        (_, false, false) => "services",
    };
    let subnet = ipam.config.first().map_or("", |range| &range.subnet);
    let transport = options.get("shoal.network.transport").map_or("", String::as_str);
    [short_id(&network.id).as_str(), &network.name, subnet, usage, transport]
        .map(str::to_owned)
        .into()
}
