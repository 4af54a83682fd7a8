//! `shoal secret` and `shoal config`. Only a config can be replaced in place, which Docker has no command for.

use std::io::{self, IsTerminal, Read};
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::Subcommand;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use shoal_model::spec::files::AssetKind;
use zeroize::Zeroizing;

use crate::client::docker::{Asset, Service, parse};
use crate::client::{Client, ConfigUpdate, url_encode};
use crate::exit::{Failure, Outcome};
use crate::output::{self, Format, print_line};
use crate::service::{FormatFlag, try_each};
use crate::{age, secret_input};

/// Read limit. It exceeds the maximum size, so the node rejects oversized content with its own message.
const MAX_BYTES: u64 = 2 * 1024 * 1024;

#[derive(Subcommand, Clone, Debug)]
pub(crate) enum AssetCommand {
    /// Create one from a file or from standard input
    Create {
        /// The name by which services refer to it
        name: String,
        /// File with the exact content; - reads standard input, and on a terminal asks for a secret without showing it
        #[arg(default_value = "-")]
        file: PathBuf,
        /// Set a label, such as shoal.keys=env
        #[arg(long, short = 'l', value_name = "KEY=VALUE", value_parser = crate::service::label)]
        label: Vec<(String, String)>,
    },
    /// List them with the services that use them
    #[command(alias = "list")]
    Ls(FormatFlag),
    /// Remove those that no service uses
    #[command(alias = "remove")]
    Rm {
        /// Names, ids or id prefixes
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
    },
}

#[derive(Subcommand, Clone, Debug)]
pub(crate) enum ConfigCommand {
    #[command(flatten)]
    Common(AssetCommand),
    /// Replace a config's content, and update the file in running tasks
    ///
    /// The file is rewritten in place, without recreating containers. Use --signal to make the tasks reload it.
    Update {
        /// Name, id or id prefix
        config: String,
        /// File with the new content; - reads standard input
        file: PathBuf,
        /// Signal to send to each task whose file was replaced, such as HUP
        #[arg(long)]
        signal: Option<String>,
    },
}

#[derive(Serialize, Deserialize)]
struct Row {
    id: String,
    name: String,
    created: String,
    services: Vec<String>,
}

pub(crate) async fn run(client: &Client, kind: AssetKind, command: AssetCommand) -> Outcome {
    let collection = format!("/{}s", kind.name());
    match command {
        AssetCommand::Create { name, file, label } => {
            let is_typed =
                kind == AssetKind::Secret && file == Path::new("-") && io::stdin().is_terminal();
            let content = if is_typed { secret_input::ask_hidden(&name)? } else { read(&file)? };
            let body = json!({ "Name": name, "Labels": Value::from_iter(label), "Data": STANDARD.encode(&*content) });
            client.post(&format!("{collection}/create"), &body).await?;
            print_line(name)
        }
        AssetCommand::Ls(flags) => list(client, kind, flags.format).await,
        AssetCommand::Rm { names } => {
            try_each(&names, async |name| {
                client.delete(&format!("{collection}/{}", url_encode(name))).await?;
                print_line(name)
            })
            .await
        }
    }
}

async fn list(client: &Client, kind: AssetKind, format: Format) -> Outcome {
    let (assets, services) = tokio::try_join!(client.assets(kind, None), client.services())?;
    let specs = Vec::from_iter(services.iter().map(Service::fields));
    let describe = |asset: &Asset| {
        let id = asset.id.as_str();
        let users = specs.iter().filter(|spec| {
            spec.task_template
                .files()
                .unwrap_or_default()
                .iter()
                .any(|file| file.id.to_string() == id)
        });
        Row {
            id: id.to_owned(),
            name: asset.name().to_owned(),
            created: asset.created_at.clone(),
            services: users.map(|spec| spec.name.clone()).collect(),
        }
    };
    let mut rows = Vec::from_iter(assets.iter().map(describe));
    rows.sort_by(|one, other| one.name.cmp(&other.name));
    output::show(format, json!(rows), |rows: Vec<Row>| {
        let cells = |row: Row| vec![row.name, age::ago(&row.created), row.services.join(",")];
        output::table(
            &["NAME", "CREATED", "SERVICES"],
            &Vec::from_iter(rows.into_iter().map(cells)),
        )
    })
}

pub(crate) async fn run_for_configs(client: &Client, command: ConfigCommand) -> Outcome {
    let (config, file, signal) = match command {
        ConfigCommand::Common(command) => return run(client, AssetKind::Config, command).await,
        ConfigCommand::Update { config, file, signal } => (config, file, signal),
    };
    let content = read(&file)?;
    let mut path = format!("/shoal/v1/configs/{}/data", url_encode(&config));
    if let Some(signal) = &signal {
        path = format!("{path}?signal={}", url_encode(signal));
    }
    let response = client.post(&path, &json!({ "Data": STANDARD.encode(&*content) })).await?;
    match parse::<ConfigUpdate>(&response).services.as_slice() {
        [] => print_line(format!("{config}: no service uses it")),
        names => print_line(format!("{config}: updating the tasks of {}", names.join(", "))),
    }
}

fn read(file: &Path) -> Result<Zeroizing<Vec<u8>>, Failure> {
    let result = if file == Path::new("-") {
        secret_input::read_input(MAX_BYTES)?
    } else {
        let mut content = Zeroizing::new(Vec::new());
        let file = std::fs::File::open(file);
        file.and_then(|file| file.take(MAX_BYTES).read_to_end(&mut content)).map(|_| content)
    };
    result.map_err(|error| {
        Failure::failed(format!("cannot read {}: {error}; nothing was changed", file.display()))
    })
}
