//! `shoal host`: adds and [upgrades](upgrade) hosts over ssh, and lists provisioned hosts.
//!
//! Each host is probed first ([`probe`]) and only the missing steps run, so `host add` is idempotent and resumes after
//! a partial failure. The new node starts as a single-node cluster and then runs `shoal join`. The token is passed on
//! standard input, so it appears in no file and no process list.

mod health;
mod probe;
mod release;
mod ssh;
mod upgrade;

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use shoal_api::v1::{JoinToken, ProvisionedHost, Provisioning, Status};
use shoal_settings::SettingsFile;

use crate::client::Client;
use crate::exit::{Failure, Outcome};
use crate::host::Selection;
use crate::output::{self, note, print_line};
use crate::service::FormatFlag;
use crate::{age, simulate};
use probe::{HostProbe, LocalInfo, SetupStep};
use ssh::SshTarget;

const PROBE_SCRIPT: &str = include_str!("probe.sh");
/// The Debian package's systemd unit. Its binary path is replaced on installation.
const UNIT: &str = include_str!("../../packaging/shoal.service");
const INSTALL_SCRIPT: &str = include_str!("../../packaging/install.sh");
const MAX_CONFIG_BYTES: u64 = 1 << 20;
/// Keeps an existing file as `shoal.toml~`.
const INSTALL_CONFIG: &str = r#"if cmp -s "$1.new" "$1"; then rm "$1.new"; else mv -b "$1.new" "$1"; fi
if systemctl is-active --quiet shoal.service; then systemctl restart shoal.service; fi"#;
const PACKAGED_PATH: &str = "/usr/bin/shoal";
const INSTALL_PATH: &str = "/usr/local/bin/shoal";
const OWN_BINARY: &str = "/proc/self/exe";
const INSTALL_FILE: &str = r#"chmod 644 "$1.new"; mv "$1.new" "$1""#;
/// Checks that the binary runs before installing it, because the host's C library may be too old.
const INSTALL_BINARY: &str = r#"chmod 755 "$1.new"
if ! output="$("$1.new" --version 2>&1)"; then
    rm "$1.new"
    echo "this build of shoal does not run there ($output): install a build for that system, then add the host again" >&2
    exit 1
fi
mv "$1.new" "$1""#;

#[derive(Subcommand, Clone, Debug)]
pub(crate) enum HostCommand {
    /// Install and start shoal on hosts over ssh, and join them to the cluster
    Add(AddFlags),
    /// Upgrade shoal over ssh, one host at a time, and stop at the first failure; containers keep running
    Upgrade(upgrade::UpgradeFlags),
    /// List automatically provisioned hosts and the reason for each
    #[command(visible_alias = "list")]
    Ls(FormatFlag),
}

#[derive(Args, Clone, Debug)]
pub(crate) struct AddFlags {
    /// SSH destinations; the user must be root or have passwordless sudo
    #[arg(required = true, value_name = "[USER@]HOST")]
    hosts: Vec<String>,
    /// The member that the new hosts join [default: this node]
    #[arg(long, value_name = "HOST[:PORT]")]
    join: Option<String>,
    /// Install this file as /etc/shoal/shoal.toml on the new hosts
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Install no packages, and refuse a host without Docker
    #[arg(long)]
    no_install_docker: bool,
    /// SSH command and its options, separated by spaces
    #[arg(long, value_name = "COMMAND", default_value = "ssh")]
    ssh: String,
}

pub(crate) async fn run(selection: &Selection, command: HostCommand) -> Outcome {
    let client = &selection.connect()?;
    match command {
        HostCommand::Add(flags) => add(client, &flags).await,
        HostCommand::Upgrade(flags) => Box::pin(upgrade::run(client, &flags)).await,
        HostCommand::Ls(flags) => {
            output::show(flags.format, client.get("/shoal/v1/hosts").await?, table)
        }
    }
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
        None => "no member has a provisioning hook (--hosts-hook)".to_owned(),
    });
    Ok(())
}

/// Reads a configuration file that is meant for several hosts.
fn read_config(path: &Path) -> Result<String, String> {
    let text = shoal_files::read_text(path, MAX_CONFIG_BYTES)
        .map_err(|error| format!("cannot read {}: {error}", path.display()))?;
    let file = SettingsFile::parse(path, &text).map_err(|error| error.to_string())?;
    if file.settings().name.is_some() || file.settings().advertise.is_some() {
        return Err(format!(
            "{} sets name or advertise, which must differ between hosts: set them on each host instead",
            path.display()
        ));
    }
    Ok(text)
}

async fn add(client: &Client, flags: &AddFlags) -> Outcome {
    let config = flags.config.as_deref().map(read_config).transpose().map_err(Failure::usage)?;
    let status: Status = client.get_as("/shoal/v1/status").await?;
    let JoinToken { token, join, .. } = client.get_as("/shoal/v1/token").await?;
    let local = LocalInfo {
        machine: std::env::consts::ARCH.to_owned(),
        version: shoal_daemon::SHOAL_VERSION.to_owned(),
        cluster: status.cluster.id,
        installs_docker: !flags.no_install_docker,
        config,
    };
    let member = flags.join.clone().unwrap_or(join);
    let mut failed = 0;
    for host in &flags.hosts {
        let login = SshTarget::new(&flags.ssh, host);
        match add_host(&login, &local, &member, &token).await {
            Ok(done) => print_line(format!("{host}: {done}"))?,
            Err(reason) => {
                note(format!("{host}: not added: {reason}"));
                failed += 1;
            }
        }
    }
    if failed == 0 {
        return Ok(());
    }
    Err(Failure::failed(format!(
        "{failed} of {} hosts were not added; run the same command again to resume",
        flags.hosts.len()
    )))
}

/// Runs the missing setup steps on one host, and returns a summary of them.
async fn add_host(
    login: &SshTarget,
    local: &LocalInfo,
    member: &str,
    token: &str,
) -> Result<String, String> {
    let probe = HostProbe::parse(&login.run("sh -s", PROBE_SCRIPT.as_bytes()).await?);
    let steps = probe.steps(local)?;
    if steps.is_empty() {
        let remark = if local.config.is_some() { "; its settings were not changed" } else { "" };
        return Ok(format!("is already a member{remark}"));
    }
    if let Some(version) = probe.installed_version().filter(|version| *version != local.version) {
        note(format!(
            "{}: keeping the installed shoal {version}, although this node runs {}",
            login.destination, local.version
        ));
    }
    let setup = HostSetup {
        login,
        sudo: probe.sudo(),
        binary: probe.path().unwrap_or(INSTALL_PATH),
        member,
        token,
        config: local.config.as_deref().unwrap_or_default(),
    };
    let mut done = Vec::new();
    for step in steps {
        done.push(setup.run_step(step).await?);
    }
    Ok(done.join(", "))
}

/// Context for the setup steps on one host.
struct HostSetup<'a> {
    login: &'a SshTarget,
    sudo: &'a str,
    /// Existing or future path of the binary on the host.
    binary: &'a str,
    member: &'a str,
    token: &'a str,
    config: &'a str,
}

impl HostSetup<'_> {
    async fn run_step(&self, step: SetupStep) -> Result<String, String> {
        let sudo = self.sudo;
        match step {
            SetupStep::Binary => {
                // The simulator comes first, because this step is not repeated once the host has shoal.
                if let Some(simulator) = simulate::find_beside(Path::new(OWN_BINARY)) {
                    let path = Path::new(self.binary).with_file_name(simulate::SIMULATOR);
                    self.write(&path.to_string_lossy(), INSTALL_BINARY, &read_file(&simulator)?)
                        .await?;
                }
                self.write(self.binary, INSTALL_BINARY, &read_file(Path::new(OWN_BINARY))?).await?;
                Ok(format!("binary copied to {}", self.binary))
            }
            SetupStep::Docker | SetupStep::FirewallTools => {
                let packages = if step == SetupStep::Docker { "Docker" } else { "firewall tools" };
                note(format!("{}: installing {packages}", self.login.destination));
                let line = format!("{sudo}sh -s -- --only-packages");
                self.login.run(&line, INSTALL_SCRIPT.as_bytes()).await?;
                Ok(format!("{packages} installed"))
            }
            SetupStep::Config => {
                self.write("/etc/shoal/shoal.toml", INSTALL_CONFIG, self.config.as_bytes()).await?;
                Ok("configured".to_owned())
            }
            SetupStep::Unit => {
                let unit = unit_for(self.binary);
                self.write("/etc/systemd/system/shoal.service", INSTALL_FILE, unit.as_bytes())
                    .await?;
                Ok("service installed".to_owned())
            }
            SetupStep::Start => {
                let reload = format!("{sudo}systemctl daemon-reload");
                let line = format!("{reload} && {sudo}systemctl enable --now shoal.service");
                self.login.run(&line, b"").await?;
                Ok("started".to_owned())
            }
            SetupStep::Join => {
                let line = format!(
                    "{sudo}{} --host unix:///run/shoal/docker.sock join --wait 60s --token-file - {}",
                    shell_quote(self.binary),
                    shell_quote(self.member)
                );
                let output = self.login.run(&line, self.token.as_bytes()).await?;
                Ok(output.trim().to_owned())
            }
        }
    }

    /// Writes `PATH.new` and runs `install` on it, so that an interrupted copy replaces nothing.
    async fn write(&self, path: &str, install: &str, content: &[u8]) -> Result<(), String> {
        let script = shell_quote(&format!(
            r#"set -e; mkdir -p "${{1%/*}}"; umask 077; cat >"$1.new"; {install}"#
        ));
        let line = format!("{}sh -c {script} sh {}", self.sudo, shell_quote(path));
        self.login.run(&line, content).await.map(drop)
    }
}

fn read_file(path: &Path) -> Result<Vec<u8>, String> {
    std::fs::read(path).map_err(|error| format!("cannot read {}: {error}", path.display()))
}

/// Returns the package's unit, changed to start the binary at `path`.
fn unit_for(path: &str) -> String {
    let escaped = path.replace('%', "%%");
    UNIT.replace(
        PACKAGED_PATH,
        &if path.contains(' ') { format!("\"{escaped}\"") } else { escaped },
    )
}

/// Quotes any string as a single word for the remote shell.
fn shell_quote(word: &str) -> String {
    format!("'{}'", word.replace('\'', "'\\''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unit_uses_the_installed_path() {
        assert!(unit_for(INSTALL_PATH).contains("ExecStart=/usr/local/bin/shoal up\n"));
        assert!(unit_for("/opt/100% b/shoal").contains("ExecStart=\"/opt/100%% b/shoal\" up\n"));
        assert_eq!(shell_quote("a'b"), r"'a'\''b'");
    }

    #[test]
    fn config_with_a_typo_or_a_setting_for_one_host_is_refused() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for (text, cause) in [("htp = ':80'", "htp"), ("name = 'h0'", "differ between hosts")] {
            std::fs::write(file.path(), text).unwrap();
            assert!(read_config(file.path()).unwrap_err().contains(cause), "{text}");
        }
    }

    #[tokio::test]
    async fn binary_that_does_not_run_is_not_installed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("it's shoal");
        let binary = path.to_str().unwrap();
        let login = SshTarget::local("host");
        let setup =
            HostSetup { login: &login, sudo: "", binary, member: "", token: "", config: "" };

        let broken = b"#!/bin/sh\necho GLIBC_2.34 not found >&2; exit 1";
        let error = setup.write(binary, INSTALL_BINARY, broken).await.unwrap_err();
        assert!(error.contains("does not run there (GLIBC_2.34 not found)"), "{error}");
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);

        setup.write(binary, INSTALL_BINARY, b"#!/bin/sh\necho joined").await.unwrap();
        assert_eq!(setup.run_step(SetupStep::Join).await, Ok("joined".to_owned()));
    }
}
