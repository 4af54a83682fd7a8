//! `shoal config`: replaces a config's content in place, which Docker has no command for. Configs are created, listed
//! and removed with `docker config`.

use std::io::Read;
use std::path::PathBuf;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::Subcommand;
use serde_json::json;

use crate::client::{Client, url_encode};
use crate::exit::{Failure, Outcome};
use crate::json::{items, text};
use crate::output::print_line;

/// Read limit. It exceeds the maximum config size, so the node rejects oversized content with its own message.
const MAX_BYTES: u64 = 2 * 1024 * 1024;

#[derive(Subcommand, Clone, Debug)]
pub(crate) enum ConfigCommand {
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

pub(crate) async fn run(client: &Client, command: ConfigCommand) -> Outcome {
    let ConfigCommand::Update { config, file, signal } = command;
    let content = read(&file).map_err(|error| {
        let text = format!("cannot read {}: {error}; nothing was changed", file.display());
        Failure::failed(text)
    })?;
    let mut path = format!("/shoal/v1/configs/{}/data", url_encode(&config));
    if let Some(signal) = &signal {
        path = format!("{path}?signal={}", url_encode(signal));
    }
    let response = client.post(&path, &json!({ "Data": STANDARD.encode(content) })).await?;
    let names: Vec<&str> = items(&response["services"]).map(text).collect();
    match names.as_slice() {
        [] => print_line(format!("{config}: no service uses it")),
        names => print_line(format!("{config}: updating the tasks of {}", names.join(", "))),
    }
}

fn read(file: &PathBuf) -> std::io::Result<Vec<u8>> {
    let mut content = Vec::new();
    if file.as_os_str() == "-" {
        std::io::stdin().take(MAX_BYTES).read_to_end(&mut content)?;
    } else {
        std::fs::File::open(file)?.take(MAX_BYTES).read_to_end(&mut content)?;
    }
    Ok(content)
}
