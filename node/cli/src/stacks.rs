//! `shoal stack`: lists stacks. `shoal deploy` and the docker CLI have the other commands.

use std::collections::BTreeMap;

use clap::Subcommand;
use serde::Serialize;
use serde_json::json;
use shoal_model::spec::schema::STACK_LABEL;

use crate::client::Client;
use crate::exit::{Failure, Outcome};
use crate::json::{items, service_spec};
use crate::output::{self, Format};
use crate::service::FormatFlag;

#[derive(Subcommand, Clone, Debug)]
pub(crate) enum StackCommand {
    /// List stacks with their numbers of services and replicas
    #[command(visible_alias = "list")]
    Ls(FormatFlag),
    #[command(external_subcommand)]
    Other(Vec<String>),
}

#[derive(Default, Serialize)]
struct Stack {
    name: String,
    services: usize,
    /// The replicas of the services that are not jobs.
    running: u64,
    desired: u64,
}

pub(crate) async fn run(client: &Client, command: StackCommand) -> Outcome {
    match command {
        StackCommand::Ls(flags) => list(client, flags.format).await,
        StackCommand::Other(words) => {
            let target = match client {
                Client::Remote(_) => "--context NAME".to_owned(),
                _ => format!("-H {}", client.address()),
            };
            Err(Failure::usage(format!(
                "there is no `shoal stack {}`, only `shoal stack ls`. `shoal deploy` deploys a Compose project, and the docker CLI has the other commands: `docker {target} stack --help`",
                words.first().map_or("", String::as_str)
            )))
        }
    }
}

async fn list(client: &Client, format: Format) -> Outcome {
    let mut stacks = BTreeMap::<String, Stack>::new();
    for service in items(&client.get("/services?status=true").await?) {
        let spec = service_spec(service);
        let Some(name) = spec.label(STACK_LABEL) else { continue };
        let stack = stacks.entry(name.to_owned()).or_default();
        name.clone_into(&mut stack.name);
        stack.services += 1;
        if !spec.mode.kind().is_job() {
            stack.running += service["ServiceStatus"]["RunningTasks"].as_u64().unwrap_or(0);
            stack.desired += service["ServiceStatus"]["DesiredTasks"].as_u64().unwrap_or(0);
        }
    }
    if format == Format::Json {
        return output::json(&json!(Vec::from_iter(stacks.values())));
    }
    let row = |Stack { name, services, running, desired }| {
        vec![name, services.to_string(), format!("{running}/{desired}")]
    };
    output::table(&["NAME", "SERVICES", "REPLICAS"], &Vec::from_iter(stacks.into_values().map(row)))
}
