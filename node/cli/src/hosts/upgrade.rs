//! `shoal node upgrade`: a rolling upgrade that the client drives over ssh.
//!
//! The new binary is first staged and tried on every host. The hosts then restart one by one, and the cluster must
//! [recover](super::health) in between. A host that already runs the same bytes is skipped, so the command resumes after a failure.
//! Nodes never replace themselves, because one bad binary could then break all hosts at once.
//!
//! On a member, the command needs root or passwordless `sudo` locally. Without the Debian package, the systemd unit
//! stays as it is. `shoal-simulate` comes from the release, or from beside a single binary; if there is none, a host
//! keeps its own. A single file is installed without a checksum.

use std::net::{SocketAddr, UdpSocket};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use membership::wire::{MIN_PROTOCOL_VERSION, PREVIOUS_RELEASE};
use shoal_wire::v1::{Member, Status};

use super::health::{self, Problems, Subject};
use super::probe::{HostProbe, Installation};
use super::release::{self, Artifact, ArtifactKind, Version};
use super::restart::{describe_absence, observe, wait_until_healthy, wait_until_idle};
use super::ssh::{Ssh, SshTarget};
use super::{PROBE_SCRIPT, read_file, upgrade_command};
use crate::client::Client;
use crate::escape;
use crate::exit::{Failure, Outcome};
use crate::host::{Failover, Selection};
use crate::interrupt;
use crate::nodes::list_behind_nat;
use crate::output::{note, print_line};
use crate::service::timeout;
use crate::simulate::{self, SIMULATOR};

/// How long a problem at the start may last before the upgrade is refused. A host may just have joined or restarted.
const START_GRACE: Duration = Duration::from_secs(30);

#[derive(Args, Clone, Debug)]
pub(crate) struct UpgradeFlags {
    /// SSH destinations, in the order of their upgrade [default: the addresses of all members, this node last]
    #[arg(value_name = "[USER@]HOST")]
    hosts: Vec<String>,
    /// A release directory with SHA256SUMS, or one archive, Debian package or binary [default: this binary, unless it is only a client]
    #[arg(long, value_name = "PATH")]
    from: Option<PathBuf>,
    /// SSH user for the members' addresses; it must be root or have passwordless sudo
    #[arg(long, default_value = "root", conflicts_with = "hosts")]
    user: String,
    /// SSH command and its options, separated by spaces
    #[arg(long, value_name = "COMMAND", default_value = "ssh")]
    ssh: String,
    /// How long the cluster may take to recover after each host
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = timeout)]
    timeout: Duration,
    /// Start although members are down, copies are not in sync or services are failing, and do not wait for backups, restores, deploys and `shoal run`; new problems still stop the upgrade
    #[arg(long)]
    force: bool,
    /// Accept a version that is older than the running one
    #[arg(long)]
    allow_downgrade: bool,
}

/// A member, and the way to run `upgrade.sh` on it.
struct Host {
    member: Member,
    login: SshTarget,
    sudo: &'static str,
    installed: Installation,
}

impl Host {
    async fn probe(login: &SshTarget, members: &[Member]) -> Result<Self, String> {
        let facts = login.run("sh -s", PROBE_SCRIPT.as_bytes()).await.map_err(|reason| {
            format!("{reason}\nTo log in differently, pass --user, or list each host as USER@HOST")
        })?;
        let probe = HostProbe::parse(&facts);
        let installed = probe.installation()?;
        let member = members.iter().find(|member| member.id == installed.node);
        let member = member.ok_or("its node is not a member of this cluster")?.clone();
        Ok(Self { member, login: login.clone(), sudo: probe.sudo(), installed })
    }

    async fn run(&self, verb: &str, arguments: &[&str], input: &[u8]) -> Result<String, String> {
        let line = upgrade_command(self.sudo, verb, &self.installed.path, arguments);
        self.login.run(&line, input).await
    }

    /// Copies the new binary to the host and tries it. Returns its version, or `None` if the node already runs it.
    async fn stage(&self, flags: &UpgradeFlags) -> Result<Option<String>, String> {
        let source = release::choose_source(flags.from.as_deref())?;
        let Artifact { path, kind, sha256 } = Artifact::select(source, &self.installed)?;
        let arguments = [kind.name(), sha256.as_deref().unwrap_or_default()];
        let output = self.run("stage", &arguments, &read_file(&path)?).await?;
        if kind == ArtifactKind::Binary
            && let Some(simulator) = simulate::find_beside(&path)
        {
            self.run("stage-simulator", &[], &read_file(&simulator)?).await?;
        }
        // A login script may print lines of its own.
        let Some((_, version)) = output.trim().split_once("staged=") else { return Ok(None) };
        let running = &self.installed.version;
        if Version::parse(version)? < Version::parse(running)? && !flags.allow_downgrade {
            return Err(format!(
                "it runs {running}, which is newer than {version}: check --from, or pass --allow-downgrade"
            ));
        }
        Ok(Some(version.to_owned()))
    }

    /// For a host that already runs the new binary. It may lack the simulator, or have another one.
    async fn install_simulator(&self) -> Outcome {
        let name = &self.member.name;
        let output = self.run("install-simulator", &[], b"").await;
        let output = output.map_err(|reason| Failure::failed(format!("{name}: {reason}")))?;
        if output.contains("simulator=installed") {
            note(format!("{name}: installed {SIMULATOR}"));
        }
        Ok(())
    }

    /// Restarts the node with the staged binary, and waits until the cluster has no problems beyond the `known` ones.
    async fn activate(
        &self,
        client: &Client,
        known: &Problems,
        flags: &UpgradeFlags,
    ) -> Result<(), String> {
        let limit = flags.timeout;
        if !flags.force {
            wait_until_idle(client, &self.member.id, limit).await.map_err(|work| {
                format!("it was not restarted, because {work}. Wait, or pass --force")
            })?;
        }
        let is_new = |subject: &Subject| !health::is_known(subject, known);
        wait_until_healthy(client, limit, is_new, |_| None)
            .await
            .map_err(|problems| format!("it was not restarted, because:{problems}"))?;
        let kind =
            if self.installed.is_packaged { ArtifactKind::Package } else { ArtifactKind::Binary };
        self.run("activate", &[kind.name()], b"").await?;
        let absence = |status: &Status| describe_absence(&self.member, status);
        wait_until_healthy(client, limit, is_new, absence).await.map_err(|problems| {
            if interrupt::check().is_err() {
                return "it has the new version, but the wait for its return was interrupted".to_owned();
            }
            format!(
                "it has the new version, but the cluster did not recover within {} s:{problems}\nIts previous binary is {}.previous",
                limit.as_secs(),
                self.installed.path
            )
        })
    }
}

pub(super) async fn run(selection: &Selection, flags: &UpgradeFlags) -> Outcome {
    release::choose_source(flags.from.as_deref()).map_err(Failure::usage)?;
    let ssh = Ssh::new(&flags.ssh);
    let client = &selection.connect_with(&ssh.command, Failover::AtStart).await?;
    release::check_source(flags.from.as_deref())?;
    let (status, known) = check_start(client, flags).await?;
    if flags.hosts.is_empty()
        && let Some(member) = list_behind_nat(client)
            .await?
            .iter()
            .find(|member| member.path != "self" || !client.is_local())
    {
        let reason = "it is behind NAT, so its address may belong to another machine here. List the ssh destinations of all hosts";
        return Err(not_started(&member.name, reason));
    }
    let current = status.members.iter().filter(|member| health::is_current(member));
    let (up, absent): (Vec<&Member>, Vec<&Member>) =
        current.partition(|member| health::is_up(member));
    let mut hosts: Vec<Host> = Vec::new();
    for login in logins(&ssh, up, flags, client.is_local()) {
        let probed = Host::probe(&login, &status.members).await;
        let host = probed.map_err(|reason| not_started(&login.destination, &reason))?;
        if hosts.iter().any(|other| other.member.id == host.member.id) {
            return Err(not_started(&host.member.name, "two destinations lead to it"));
        }
        hosts.push(host);
    }
    let outcome = upgrade_all(client, &hosts, known, flags).await;
    for host in &hosts {
        if let Err(reason) = interrupt::shield(host.run("discard", &[], b"")).await {
            note(format!("{}: cannot remove the staged files: {reason}", host.member.name));
        }
    }
    outcome?;
    if absent.is_empty() || !flags.hosts.is_empty() {
        return Ok(());
    }
    let names = Vec::from_iter(absent.iter().map(|member| member.name.as_str())).join(", ");
    Err(Failure::not_converged(format!(
        "unreachable members were not upgraded: {names}. Run the command again when they are back"
    )))
}

/// Refuses an unhealthy cluster. Returns its status, and the problems that the upgrade tolerates.
async fn check_start(client: &Client, flags: &UpgradeFlags) -> Result<(Status, Problems), Failure> {
    // A service or an address that is already failing must not prevent an upgrade, which may be its fix.
    let blocks = |subject: &Subject| {
        !flags.force && matches!(subject, Subject::Member { .. } | Subject::Volume { .. })
    };
    // Without a node, fail at once.
    client.get("/shoal/v1/status").await?;
    let waited = wait_until_healthy(client, START_GRACE.min(flags.timeout), blocks, |_| None).await;
    interrupt::check()?;
    waited.map_err(|problems| {
        Failure::failed(format!(
            "the cluster is not healthy:{problems}\nNo host was changed. Correct that first, or pass --force"
        ))
    })?;
    let (status, mut known) = observe(client).await?;
    check_versions(&status)?;
    known.retain(|subject, _| !blocks(subject));
    Ok((status, known))
}

/// An upgraded host would refuse a member from before the previous release, which would split the cluster.
fn check_versions(status: &Status) -> Outcome {
    let is_unsupported = |member: &&Member| {
        health::is_up(member)
            && member.protocol_version.is_some_and(|version| version < MIN_PROTOCOL_VERSION)
    };
    let Some(member) = status.members.iter().find(is_unsupported) else { return Ok(()) };
    let reason = format!(
        "it runs a shoal from before {PREVIOUS_RELEASE}. Upgrade all hosts with `shoal node upgrade` of that release first"
    );
    Err(not_started(&member.name, &reason))
}

fn not_started(host: &str, reason: &str) -> Failure {
    Failure::failed(format!("cannot upgrade {host}: {reason}\nNo host was changed"))
}

/// This machine needs no ssh if it runs the node that is asked. That node comes last, so that the old version judges the new one for as long as possible.
fn logins(
    ssh: &Arc<Ssh>,
    mut members: Vec<&Member>,
    flags: &UpgradeFlags,
    is_node_local: bool,
) -> Vec<SshTarget> {
    let ip = |member: &Member| member.addr.parse::<SocketAddr>().map(|address| address.ip());
    let is_local = |member: &Member| {
        is_node_local && member.is_me && ip(member).is_ok_and(|ip| UdpSocket::bind((ip, 0)).is_ok())
    };
    let by_destination = |host: &String| {
        if members.iter().any(|member| member.name == *host && is_local(member)) {
            SshTarget::local(host)
        } else {
            SshTarget::new(ssh, host)
        }
    };
    if !flags.hosts.is_empty() {
        return flags.hosts.iter().map(by_destination).collect();
    }
    members.sort_by_key(|member| (member.is_me, member.name.clone()));
    let by_address = |member: &Member| {
        if is_local(member) {
            return SshTarget::local(&member.name);
        }
        let host = ip(member).map_or_else(|_| member.name.clone(), |ip| ip.to_string());
        SshTarget::new(ssh, &format!("{}@{host}", flags.user))
    };
    members.into_iter().map(by_address).collect()
}

async fn upgrade_all(
    client: &Client,
    hosts: &[Host],
    mut known: Problems,
    flags: &UpgradeFlags,
) -> Outcome {
    let (mut outdated, mut current) = (Vec::new(), Vec::new());
    for host in hosts {
        let name = &host.member.name;
        match host.stage(flags).await.map_err(|reason| not_started(name, &reason))? {
            Some(version) => {
                note(format!("{name}: copied and checked the new binary"));
                outdated.push((host, version));
            }
            None => {
                print_line(format!("{name}: already runs {}", host.installed.version))?;
                current.push(host);
            }
        }
    }
    if !outdated.is_empty() && !current.is_empty() && !flags.force {
        let counts = |subject: &Subject| !subject.counts_only_if_new();
        let waited = wait_until_healthy(client, START_GRACE.min(flags.timeout), counts, |_| None);
        waited.await.map_err(|problems| {
            Failure::failed(format!(
                "some hosts already run the new version, which may have caused these problems:{problems}\nNo host was changed. Correct that first, or pass --force"
            ))
        })?;
        known.retain(|subject, _| subject.counts_only_if_new());
    }
    for host in current {
        host.install_simulator().await?;
    }
    if outdated.is_empty() {
        return Ok(());
    }
    for (_, text) in known.iter().filter(|(subject, _)| !subject.counts_only_if_new()) {
        note(escape::line(&format!("ignoring an existing problem: {text}")));
    }
    for (done, (host, version)) in outdated.iter().enumerate() {
        let name = &host.member.name;
        host.activate(client, &known, flags).await.map_err(|reason| {
            Failure::failed(format!(
                "the upgrade stopped at {name}: {reason}\n{done} of {} hosts were upgraded before it. Correct the cause, then run the command again to resume",
                outdated.len()
            ))
        })?;
        print_line(format!("{name}: now runs {version}"))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;
    use crate::hosts::UPGRADE_SCRIPT as SCRIPT;

    #[test]
    fn a_member_from_before_the_previous_release_prevents_the_upgrade() {
        let check = |state: &str, version: u16| {
            let member = json!({"name": "h1", "state": state, "protocol_version": version});
            check_versions(&from_value(json!({"members": [member]})).unwrap())
        };
        let unsupported = MIN_PROTOCOL_VERSION - 1;
        assert!(check("alive", MIN_PROTOCOL_VERSION).is_ok() && check("left", unsupported).is_ok());
        assert!(check("alive", unsupported).unwrap_err().message.contains("cannot upgrade h1"));
    }

    #[test]
    fn the_staged_files_stay_while_an_activation_is_using_them() {
        let directory = tempfile::tempdir().unwrap();
        let staged = directory.path().join("shoal.upgrade");
        std::fs::create_dir(&staged).unwrap();
        // The activation's first call of systemctl tries to discard the files. It then fails, because no node is running.
        let systemctl = r#"systemctl() { sh -c "$SCRIPT" sh discard "$binary"; }"#;
        let run = |verb: &str| {
            let mut command = std::process::Command::new("sh");
            command.arg("-c").arg(format!("{systemctl}\n{SCRIPT}")).args(["sh", verb]);
            command.arg(directory.path().join("shoal")).env("SCRIPT", SCRIPT).output().unwrap()
        };
        let errors = String::from_utf8(run("activate").stderr).unwrap();
        assert!(errors.contains("still in progress") && staged.exists(), "{errors}");
        assert!(run("discard").status.success() && !staged.exists());
    }
}
