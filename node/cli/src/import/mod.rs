//! `shoal import swarm`: reads the objects of a Swarm from a manager and creates them in this cluster.
//!
//! The Swarm is only read, and existing objects are left unchanged. The command can therefore be rerun, for example
//! after adding a secret or a flag, and creates only the missing objects. docs/guides/swarm.md describes when to
//! run it.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::{Args, Subcommand};
use serde_json::{Value, json};
use shoal_model::spec::files::AssetKind;
use zeroize::Zeroizing;

use crate::client::docker::{Asset, Document, Network, parse};
use crate::client::{Client, ClientError, Refusal};
use crate::exit::{Failure, Outcome};
use crate::host;
use crate::operation::{Ending, Operation, Tracker};
use crate::output::{self, Format, note};

mod translate;

use translate::{ExistingObjects, ImportAction, ImportItem, ImportOptions, ObjectKind, Swarm};

#[derive(Subcommand, Clone, Debug)]
pub(crate) enum ImportCommand {
    /// Import a Docker Swarm's networks, services and configs, and the secrets whose values you provide
    ///
    /// The Swarm is not modified. Objects that already exist here under the same name are left unchanged, so the
    /// command can be rerun.
    #[command(
        after_help = "Example:\n  shoal import swarm --dry-run\n  shoal import swarm --stopped --secrets ./secrets\n  shoal service scale web=5"
    )]
    Swarm(SwarmFlags),
}

#[derive(Args, Clone, Debug)]
pub(crate) struct SwarmFlags {
    /// Docker socket of a Swarm manager
    #[arg(long, value_name = "ADDRESS", default_value = "unix:///var/run/docker.sock")]
    from: String,
    /// Create replicated services with 0 replicas; start them later with `shoal service scale`
    #[arg(long)]
    stopped: bool,
    /// Directory with one file per secret, named after the secret; Swarm does not expose secret values
    #[arg(long, value_name = "DIR")]
    secrets: Option<PathBuf>,
    /// Do not attach services to their overlay networks
    #[arg(long)]
    without_networks: bool,
    /// Publish routing mesh ports in host mode instead, only on hosts that run a replica
    #[arg(long)]
    publish_on_hosts: bool,
    /// Show the planned changes without making them
    #[arg(long)]
    dry_run: bool,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    format: Format,
    /// Import only these services and their dependencies [default: everything]
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
}

pub(crate) async fn run(client: &Client, command: ImportCommand) -> Outcome {
    let ImportCommand::Swarm(flags) = command;
    let manager = Client::new(host::socket(Some(&flags.from), None)?);
    let swarm = read(&manager, &flags.from).await?;
    let mut existing = ExistingObjects {
        networks: network_ids(&client.networks(None).await?),
        services: client
            .services()
            .await?
            .iter()
            .map(|service| (service.name().to_owned(), service.id.clone()))
            .collect(),
        configs: asset_ids(&client.assets(AssetKind::Config, None).await?),
        secrets: asset_ids(&client.assets(AssetKind::Secret, None).await?),
    };
    let items = translate::plan(&swarm, &existing, &import_options(&flags, &swarm)?);
    let mut rows = Vec::with_capacity(items.len());
    if flags.dry_run {
        rows.extend(items.iter().map(|item| (item.clone(), dry_run_result(item))));
        return print_results(&rows, &flags);
    }
    let tracker = Tracker::begin(client, describe_operation(&flags)).await?;
    for item in items {
        let result = import_item(client, &item, flags.secrets.as_deref(), &mut existing).await;
        rows.push((item, result));
    }
    let results = || rows.iter().map(|(_, result)| result);
    let ending = if !results().any(|result| matches!(result, ImportResult::Skipped(_))) {
        Ending::Finished
    } else if results().any(|result| *result == ImportResult::Created) {
        Ending::Unfinished
    } else {
        Ending::Unchanged
    };
    tracker.end(ending).await;
    print_results(&rows, &flags)
}

/// The import of some services has its own name, so that it does not finish the import of everything.
fn describe_operation(flags: &SwarmFlags) -> Operation {
    let (name, objects) = match flags.services.as_slice() {
        [] => ("swarm-import".to_owned(), "all objects".to_owned()),
        [only] => (format!("swarm-import:{only}"), format!("service {only}")),
        [first, ..] => (format!("swarm-import:{first}"), format!("service {first} and others")),
    };
    let stopped = if flags.stopped { " --stopped" } else { "" };
    Operation {
        name,
        description: format!("the import of {objects} from a Swarm"),
        remedy: format!(
            "To finish it, run `shoal import swarm{stopped}` again with the same arguments. To undo it, remove the imported objects; the Swarm is unchanged"
        ),
        ..Operation::default()
    }
}

/// Reads all objects to import from a Swarm manager.
async fn read(manager: &Client, from: &str) -> Result<Swarm, Failure> {
    let unreachable = |reason: &str| {
        Failure::failed(format!("{reason}. Pass its socket with --from. Nothing was changed"))
    };
    let list = async |path: &str| match manager.get(path).await {
        Ok(list) => Ok(list),
        Err(ClientError::Refused { reason: Refusal::Unavailable, .. }) => {
            Err(Failure::failed(format!(
                "the engine at {from} is not a manager of a Swarm: run this on a manager, or pass a manager's socket with --from. Nothing was changed"
            )))
        }
        Err(ClientError::Unreachable { socket, reason }) => Err(unreachable(&format!(
            "cannot reach the Swarm's manager at unix://{}: {reason}",
            socket.display()
        ))),
        Err(error @ ClientError::Denied(_)) => Err(unreachable(&error.to_string())),
        Err(error) => Err(error.into()),
    };
    Ok(Swarm {
        services: parse(&list("/services").await?),
        networks: parse(&list("/networks").await?),
        configs: parse(&list("/configs").await?),
        secrets: parse(&list("/secrets").await?),
    })
}

fn asset_ids(assets: &[Asset]) -> BTreeMap<String, String> {
    assets.iter().map(|asset| (asset.name().to_owned(), asset.id.clone())).collect()
}

fn network_ids(networks: &[Document<Network>]) -> BTreeMap<String, String> {
    let shared = networks.iter().filter(|network| network.scope == "swarm");
    shared.map(|network| (network.name.clone(), network.id.clone())).collect()
}

fn import_options(flags: &SwarmFlags, swarm: &Swarm) -> Result<ImportOptions, Failure> {
    let mut import_options = ImportOptions {
        only: flags.services.clone(),
        stopped: flags.stopped,
        without_networks: flags.without_networks,
        publish_on_hosts: flags.publish_on_hosts,
        ..ImportOptions::default()
    };
    if let Some(dir) = &flags.secrets {
        if !dir.is_dir() {
            let text =
                format!("--secrets {}: no such directory; nothing was changed", dir.display());
            return Err(Failure::usage(text));
        }
        let names = swarm.secrets.iter().map(Asset::name);
        let known = names
            .filter(|name| translate::secret_file(dir, name).is_some_and(|file| file.is_file()));
        import_options.known_secrets = known.map(str::to_owned).collect();
    }
    Ok(import_options)
}

/// The result of importing one object.
#[derive(Clone, Debug, PartialEq, Eq)]
enum ImportResult {
    Created,
    WouldBeCreated,
    AlreadyExists,
    Skipped(String),
}

fn dry_run_result(item: &ImportItem) -> ImportResult {
    match &item.action {
        ImportAction::Create(_) => ImportResult::WouldBeCreated,
        ImportAction::Exists => ImportResult::AlreadyExists,
        ImportAction::Skip(reason) => ImportResult::Skipped(reason.clone()),
    }
}

async fn import_item(
    client: &Client,
    item: &ImportItem,
    secrets: Option<&Path>,
    existing: &mut ExistingObjects,
) -> ImportResult {
    let ImportAction::Create(body) = &item.action else { return dry_run_result(item) };
    let body = match item.kind {
        ObjectKind::Secret if body["Driver"].is_null() => {
            with_secret_data(body.clone(), secrets, &item.name)
        }
        ObjectKind::Service => translate::with_ids(body.clone(), existing)
            .map_err(|missing| format!("it needs {missing}, which could not be created")),
        ObjectKind::Secret | ObjectKind::Config | ObjectKind::Network => Ok(body.clone()),
    };
    let created = match body {
        Ok(body) => client
            .submit(&format!("/{}s/create", item.kind.as_str()), &body)
            .await
            .map_err(|error| error.to_string()),
        Err(reason) => Err(reason),
    };
    match created {
        Ok(receipt) => {
            let known = match item.kind {
                ObjectKind::Secret => &mut existing.secrets,
                ObjectKind::Config => &mut existing.configs,
                ObjectKind::Network => &mut existing.networks,
                ObjectKind::Service => &mut existing.services,
            };
            let id = receipt.id().unwrap_or_default().to_owned();
            known.insert(item.name.clone(), id);
            ImportResult::Created
        }
        Err(reason) => ImportResult::Skipped(reason),
    }
}

/// Adds a secret's value to the request. The file is read only just before sending.
fn with_secret_data(mut body: Value, dir: Option<&Path>, name: &str) -> Result<Value, String> {
    let file = dir.and_then(|dir| translate::secret_file(dir, name));
    let file = file.ok_or("its value was not provided")?;
    let bytes = std::fs::read(&file).map(Zeroizing::new);
    let bytes = bytes.map_err(|error| format!("cannot read {}: {error}", file.display()))?;
    body["Data"] = json!(STANDARD.encode(&*bytes));
    Ok(body)
}

fn print_results(rows: &[(ImportItem, ImportResult)], flags: &SwarmFlags) -> Outcome {
    let result_text = |result: &ImportResult| match result {
        ImportResult::Created => "created".to_owned(),
        ImportResult::WouldBeCreated => "would be created".to_owned(),
        ImportResult::AlreadyExists => "there already".to_owned(),
        ImportResult::Skipped(_) => "left out".to_owned(),
    };
    let reason = |result: &ImportResult| match result {
        ImportResult::Skipped(reason) => Some(reason.clone()),
        _ => None,
    };
    if flags.format == Format::Json {
        let list = rows.iter().map(|(item, result)| {
            json!({
                "kind": item.kind.as_str(), "name": item.name, "result": result_text(result),
                "why": reason(result), "notes": item.notes,
            })
        });
        output::json(&list.collect())?;
    } else {
        let table: Vec<Vec<String>> = rows
            .iter()
            .map(|(item, result)| {
                vec![item.kind.as_str().to_owned(), item.name.clone(), result_text(result)]
            })
            .collect();
        output::table(&["KIND", "NAME", "RESULT"], &table)?;
        for (item, result) in rows {
            let (kind, name) = (item.kind.as_str(), &item.name);
            if let Some(reason) = reason(result) {
                note(format!("{kind} {name} is left out: {reason}"));
            } else if *result != ImportResult::AlreadyExists {
                item.notes.iter().for_each(|text| note(format!("{kind} {name} {text}")));
            }
        }
    }
    let skipped =
        rows.iter().filter(|(_, result)| matches!(result, ImportResult::Skipped(_))).count();
    match (skipped, flags.dry_run) {
        (0, _) => Ok(()),
        (skipped, true) => Err(Failure::failed(format!(
            "{skipped} of {} would be left out; nothing was changed",
            rows.len()
        ))),
        (skipped, false) => Err(Failure::failed(format!(
            "{skipped} of {} left out. The created objects are kept; fix the problems above and rerun the command to create the rest",
            rows.len()
        ))),
    }
}
