//! `shoal network`: manages overlay networks on hosts without the docker CLI. See docs/guides/networking.md.

use clap::{Args, Subcommand};
use serde_json::{Map, Value, json};

use crate::client::{Client, filters, url_encode};
use crate::exit::Outcome;
use crate::json::{items, text};
use crate::output::{self, Format, print_line, short_id};
use crate::service::{FormatFlag, label, try_each};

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
            let created = client.post("/networks/create", &spec(&flags)).await?;
            print_line(text(&created["Id"]))
        }
        NetworkCommand::Ls(flags) => list(client, flags.format).await,
        NetworkCommand::Inspect { networks } => {
            let mut all = Vec::with_capacity(networks.len());
            for network in &networks {
                let path = format!("/networks/{}?scope=swarm", url_encode(network));
                all.push(client.get(&path).await?);
            }
            output::json(&Value::Array(all))
        }
        NetworkCommand::Rm { networks } => {
            try_each(&networks, async |network: &String| {
                // Delete by id: the local engine may have its own network with the same name.
                let path = format!("/networks/{}?scope=swarm", url_encode(network));
                let found = client.get(&path).await?;
                let id = found["Id"].as_str().unwrap_or(network);
                client.delete(&format!("/networks/{}", url_encode(id))).await?;
                print_line(network)
            })
            .await
        }
    }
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
    let filter = json!({ "scope": ["swarm"], "driver": ["overlay"] });
    let networks = client.get(&format!("/networks?{}", filters(&filter))).await?;
    if format == Format::Json {
        return output::json(&networks);
    }
    let rows: Vec<Vec<String>> = items(&networks).map(row).collect();
    output::table(&["ID", "NAME", "SUBNET", "USED FOR", "TRANSPORT"], &rows)
}

fn row(network: &Value) -> Vec<String> {
    let usage = match (&network["Ingress"], &network["Attachable"], &network["Internal"]) {
        (Value::Bool(true), _, _) => "published ports",
        (_, Value::Bool(true), Value::Bool(true)) => "services, containers; internal",
        (_, Value::Bool(true), _) => "services, containers",
        (_, _, Value::Bool(true)) => "services; internal",
        _ => "services",
    };
    let (options, subnet) = (&network["Options"], &network["IPAM"]["Config"][0]["Subnet"]);
    // Older nodes report only the option's released name.
    let transport = options.get("shoal.network.transport").unwrap_or(&options["shoal.network.way"]);
    let id = short_id(text(&network["Id"]));
    [id.as_str(), text(&network["Name"]), text(subnet), usage, text(transport)]
        .map(str::to_owned)
        .into()
}
