//! `shoal namespace`: namespaces, and the allowances that relax their policy.

use clap::{Args, Subcommand};
use serde_json::json;
use shoal_wire::v1::{Namespace, NamespaceUpdate, NewNamespace, Warnings};

use crate::client::{Client, decode, url_encode};
use crate::exit::{Failure, Outcome};
use crate::output::{self, note, print_line};
use crate::service::FormatFlag;
use crate::sharing::{self, ShareFlags};

const PATH: &str = "/shoal/v1/namespaces";

#[derive(Subcommand, Clone, Debug)]
pub(crate) enum NamespaceCommand {
    /// Add a namespace. It owns the services, secrets, configs, networks and volumes named NAME, NAME_* and NAME-*
    Add {
        /// The namespace's name
        name: String,
        #[command(flatten)]
        allow: AllowFlags,
    },
    /// Add or remove allowances
    Update {
        /// The namespace's name
        name: String,
        #[command(flatten)]
        allow: AllowFlags,
        /// Remove an allowance, written as in `shoal namespace ls`; repeatable
        #[arg(long, value_name = "KIND[=VALUE]")]
        deny: Vec<String>,
    },
    /// List namespaces with their allowances
    #[command(alias = "list")]
    Ls(FormatFlag),
    /// Set a namespace's weight, quota and priority limit, or list those with the reservations
    Share(ShareFlags),
    /// Remove a namespace. Its objects remain, and belong to admins
    #[command(alias = "remove")]
    Rm {
        /// The namespace's name
        name: String,
    },
}

#[derive(Args, Clone, Debug)]
pub(crate) struct AllowFlags {
    /// Allow HTTP routes for a host name, or with *. for those below it; repeatable
    #[arg(long, value_name = "NAME")]
    domain: Vec<String>,
    /// Allow publishing these ports; repeatable
    #[arg(long, value_name = "PORT[-PORT]")]
    ports: Vec<String>,
    /// Allow attaching to a network outside the namespace; repeatable
    #[arg(long, value_name = "NAME")]
    network: Vec<String>,
    /// Allow something else, such as bind=/srv/shop, host-ports=9100 or metadata. A refusal names the allowance; repeatable
    #[arg(long, value_name = "KIND[=VALUE]")]
    allow: Vec<String>,
}

impl AllowFlags {
    fn allowances(self) -> Vec<String> {
        let named = [("domain", self.domain), ("ports", self.ports), ("network", self.network)];
        let named = named
            .into_iter()
            .flat_map(|(kind, all)| all.into_iter().map(move |value| format!("{kind}={value}")));
        named.chain(self.allow).collect()
    }
}

pub(crate) async fn run(client: &Client, command: NamespaceCommand) -> Outcome {
    let path = |name: &str| format!("{PATH}/{}", url_encode(name));
    let (response, name) = match command {
        NamespaceCommand::Ls(flags) => {
            return output::show(flags.format, client.get(PATH).await?, |all: Vec<Namespace>| {
                let rows: Vec<_> = all
                    .into_iter()
                    .map(|namespace| vec![namespace.name, namespace.allow.join(" ")])
                    .collect();
                output::table(&["NAMESPACE", "ALLOWANCES"], &rows)
            });
        }
        NamespaceCommand::Share(flags) => return sharing::share(client, flags).await,
        NamespaceCommand::Add { name, allow } => {
            let request = NewNamespace { name, allow: allow.allowances() };
            (client.post(PATH, &json!(request)).await?, request.name)
        }
        NamespaceCommand::Update { name, allow, deny } => {
            let request = NamespaceUpdate { allow: allow.allowances(), deny };
            if request.allow.is_empty() && request.deny.is_empty() {
                return Err(Failure::usage(
                    "nothing to change: pass --allow, --deny, --domain, --ports or --network",
                ));
            }
            (client.post(&path(&name), &json!(request)).await?, name)
        }
        NamespaceCommand::Rm { name } => (client.delete(&path(&name)).await?, name),
    };
    decode::<Warnings>(response)?.warnings.iter().for_each(|text| note(format!("warning: {text}")));
    print_line(name)
}
