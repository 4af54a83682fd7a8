//! [Adds](add) and [upgrades](upgrade) hosts over ssh, and lists provisioned hosts.

mod add;
mod admission;
mod advertise;
mod checkup;
mod config_file;
mod first_host;
mod health;
mod mail;
mod new_cluster;
mod probe;
mod readdress;
mod release;
mod restart;
mod settings;
mod setup;
mod ssh;
mod upgrade;

use std::path::Path;

use clap::Subcommand;
use shoal_wire::v1::{ProvisionedHost, Provisioning};

use crate::age;
use crate::client::Client;
use crate::exit::Outcome;
use crate::host::Selection;
use crate::output::{self, note};
use crate::service::FormatFlag;
pub(crate) use health::{is_current, is_up};
pub(crate) use settings::describe_differences;

const PROBE_SCRIPT: &str = include_str!("probe.sh");
const UPGRADE_SCRIPT: &str = include_str!("upgrade.sh");

#[derive(Subcommand, Clone, Debug)]
pub(crate) enum SetupCommand {
    /// Install and start shoal on hosts over ssh, and join them to the cluster; without a cluster, the first host starts one
    Add(Box<add::AddFlags>),
    /// Upgrade shoal over ssh, one host at a time, and stop at the first failure; containers keep running
    Upgrade(upgrade::UpgradeFlags),
}

pub(crate) async fn run(selection: &Selection, command: SetupCommand) -> Outcome {
    match command {
        SetupCommand::Add(flags) => Box::pin(add::run(selection, &flags)).await,
        SetupCommand::Upgrade(flags) => Box::pin(upgrade::run(selection, &flags)).await,
    }
}

pub(crate) async fn list_provisioned(client: &Client, flags: FormatFlag) -> Outcome {
    output::show(flags.format, client.get("/shoal/v1/hosts").await?, table)
}

fn table(Provisioning { provisioner, range, error, hosts }: Provisioning) -> Outcome {
    let row =
        |host: ProvisionedHost| vec![host.name, host.state, age::ago(&host.since), host.reason];
    let rows: Vec<Vec<String>> = hosts.into_iter().map(row).collect();
    output::table(&["HOST", "STATE", "SINCE", "REASON"], &rows)?;
    if let Some(error) = error {
        note(format!("cannot provision hosts: {error}"));
    }
    note(match provisioner {
        Some(name) => format!("{name} provisions hosts: {} members", range.unwrap_or_default()),
        None => "no member has a provisioning hook (--hosts-hook); `shoal node ls` lists all hosts"
            .to_owned(),
    });
    Ok(())
}

fn read_file(path: &Path) -> Result<Vec<u8>, String> {
    std::fs::read(path).map_err(|error| format!("cannot read {}: {error}", path.display()))
}

/// Returns the command line that runs a verb of `upgrade.sh` for the binary at `path`.
fn upgrade_command(sudo: &str, verb: &str, path: &str, arguments: &[&str]) -> String {
    // Dropbear closes the connection on a command of more than 9,000 bytes, so comments and indentation are left out.
    let lines = UPGRADE_SCRIPT.lines().map(str::trim_start).filter(|line| !line.starts_with('#'));
    let script = Vec::from_iter(lines).join("\n");
    let command = ["sh", "-c", &script, "sh", verb, path];
    format!("{sudo}{}", shell_words::join(command.iter().chain(arguments)))
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_upgrade_script_fits_into_a_command_for_dropbear() {
        let line = super::upgrade_command("sudo -n ", "configure", "/usr/local/bin/shoal", &[]);
        assert!(line.len() < 8_500, "{} bytes leave no room for the arguments", line.len());
    }
}
