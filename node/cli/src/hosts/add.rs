//! `shoal node add`: installs hosts over ssh, and joins them to a cluster, which the [first one](super::first_host) may start.
//!
//! Each host is [probed](super::probe) first and only the missing steps run, so the command is idempotent and resumes after a
//! partial failure. All logins start from this machine, so the hosts need no ssh access to each other.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use clap::Args;
use shoal_settings::{DEFAULT_CONFIG, SharedSettings};
use shoal_wire::v1::{JoinToken, Member, Status};
use tokio::time::Instant;

use super::admission::{probe, wait_for_admission};
use super::advertise::{Advertise, describe_unused_network};
use super::config_file::read_config;
use super::probe::{HostProbe, LocalInfo, SetupStep};
use super::restart::Restart;
use super::settings::{self, Corrections, Merge};
use super::setup::{HostSetup, INSTALL_PATH};
use super::ssh::{Ssh, SshTarget};
use super::{checkup, first_host, is_current, mail, new_cluster, readdress, release};
use crate::client::Client;
use crate::exit::{Failure, Outcome};
use crate::host::{self, Failover, Selection};
use crate::output::{note, print_line};
use crate::project_ports;
use crate::rosters::remember_destination;

const TOKEN_PATH: &str = "/shoal/v1/token";
/// Prints those of its further arguments that exist, a marker, and then the file `$1`.
const READ_CONFIG: &str = r#"config="$1"; shift
for path; do if [ -e "$path" ]; then printf '%s\n' "$path"; fi; done
echo config=
if [ -e "$config" ]; then cat "$config"; fi"#;

#[derive(Args, Clone, Debug)]
pub(crate) struct AddFlags {
    /// SSH destinations; the user must be root or have passwordless sudo
    #[arg(required = true, value_name = "[USER@]HOST")]
    hosts: Vec<String>,
    /// Start a separate cluster with this name and store a context for it, whichever cluster other commands use
    #[arg(long, value_name = "NAME", conflicts_with = "join", value_parser = crate::clusters::parse_name)]
    new_cluster: Option<String>,
    /// The member that the new hosts join [default: this node]
    #[arg(long, value_name = "HOST[:PORT]")]
    join: Option<String>,
    /// Install this file as /etc/shoal/shoal.toml on the new hosts [default: copy the member's settings for HTTP, ACME, the TLS API and timing]
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Serve ports 80 and 443 with certificates from Let's Encrypt, and accept its terms of service; also applies to listed members
    #[arg(long, value_name = "EMAIL", conflicts_with = "config", value_parser = mail::parse)]
    letsencrypt: Option<String>,
    /// Let the hosts reach each other through this interface or address range, such as eth1 or 10.0.0.0/16; also applies to listed members [default: that of the cluster, or else the address of the default route]
    #[arg(long, value_name = "INTERFACE|RANGE", value_parser = Advertise::parse)]
    advertise: Option<Advertise>,
    /// A release directory with SHA256SUMS, or one archive or binary, for hosts without shoal [default: this binary, unless it is only a client]
    #[arg(long, value_name = "PATH")]
    from: Option<PathBuf>,
    /// Install no packages, and refuse a host without Docker
    #[arg(long)]
    no_install_docker: bool,
    /// Open the published ports of Compose projects on the hosts without a prompt
    #[arg(long, short = 'y')]
    yes: bool,
    /// SSH command and its options, separated by spaces
    #[arg(long, value_name = "COMMAND", default_value = "ssh")]
    ssh: String,
}

/// The cluster that the hosts join.
struct Cluster {
    client: Client,
    id: String,
    members: Vec<Member>,
    settings: SharedSettings,
    advertise: Option<Advertise>,
}

impl Cluster {
    async fn read(client: Client, flags: &AddFlags) -> Result<Self, Failure> {
        let status: Status = client.get_as("/shoal/v1/status").await?;
        if let Some(removal) = status.removal() {
            return Err(Failure::failed(format!(
                "{}: {removal}. To add hosts, name a member with --host",
                status.node.name
            )));
        }
        let JoinToken { settings, advertise, .. } = client.get_as(TOKEN_PATH).await?;
        let settings = settings.unwrap_or_default();
        if let (Some(_), Some(ca)) = (&flags.letsencrypt, settings.get("acme"))
            && ca != "letsencrypt"
        {
            return Err(Failure::failed(format!(
                "the cluster uses the CA {ca}, which --letsencrypt does not replace: leave the option out, or change `acme` in {DEFAULT_CONFIG} on each host"
            )));
        }
        let advertise = advertise.and_then(|text| Advertise::parse(&text).ok());
        Ok(Self { client, id: status.cluster.id, members: status.members, settings, advertise })
    }

    /// Any member may order a certificate, so a wrong address must be corrected on all of them.
    fn warn_of_old_mail(&self, mail: &str, hosts: &[ProbedHost<'_>]) {
        let is_listed = |member: &Member| {
            let mut probes = hosts.iter().filter_map(|(_, probe)| probe.as_ref().ok());
            probes.any(|probe| probe.node_id() == member.id)
        };
        let others = self.members.iter().filter(|one| is_current(one) && !is_listed(one));
        let names = Vec::from_iter(others.map(|member| member.name.as_str())).join(", ");
        if !names.is_empty() && self.settings.get("acme_mail").is_some_and(|old| old != mail) {
            note(format!(
                "warning: the address for Let's Encrypt is not changed on {names}. To change it, list these hosts too"
            ));
        }
    }
}

/// A destination, and its state before the command has changed any host.
type ProbedHost<'a> = (&'a str, Result<HostProbe, String>);

struct Installer<'a> {
    flags: &'a AddFlags,
    ssh: Arc<Ssh>,
    /// The text of `--config`.
    config: Option<String>,
    corrections: Corrections,
    /// `None` until the first host has started it.
    cluster: Option<Cluster>,
    /// A member whose restart has begun and not succeeded. No other member restarts meanwhile.
    restarting: Option<String>,
    /// When a member last restarted with what may be a new address.
    moved_at: Option<Instant>,
    /// The hosts that `doctor` has found unable to serve.
    unusable: Vec<String>,
    /// The ids of the listed hosts that are members.
    admitted: Vec<String>,
}

pub(super) async fn run(selection: &Selection, flags: &AddFlags) -> Outcome {
    let mut installer = Installer::new(flags)?;
    if flags.new_cluster.is_none() && (!selection.is_default() || host::has_local_node()) {
        let client = selection.connect_with(&installer.ssh.command, Failover::AtStart).await?;
        installer.cluster = Some(Cluster::read(client.clone(), flags).await?);
        new_cluster::announce_existing(&client).await?;
    }
    let mut hosts: Vec<ProbedHost<'_>> = Vec::new();
    for host in &flags.hosts {
        hosts.push((host.as_str(), probe(&SshTarget::new(&installer.ssh, host)).await));
    }
    if let Some(name) = &flags.new_cluster {
        new_cluster::check(name, &hosts)?;
    }
    installer.check_network(&hosts).await?;
    let cluster = match installer.cluster.take() {
        Some(cluster) => cluster,
        None => {
            let client = Box::pin(installer.find_cluster(&mut hosts)).await?;
            if let Some(roster) = client.read_roster().await? {
                remember_destination(&roster.member, &roster.address);
            }
            if let Some(name) = &flags.new_cluster {
                new_cluster::set_name(&client, name).await?;
            }
            Cluster::read(client, flags).await?
        }
    };
    if let Some(mail) = &flags.letsencrypt {
        cluster.warn_of_old_mail(mail, &hosts);
    }
    // Members come first, because the others may be able to join only through a corrected address.
    let (members, others): (Vec<_>, Vec<_>) = hosts
        .into_iter()
        .partition(|(_, probe)| probe.as_ref().is_ok_and(|probe| probe.is_member_of(&cluster.id)));
    let client = cluster.client.clone();
    installer.cluster = Some(cluster);
    let mut failed = 0;
    for (host, probed) in members.into_iter().chain(others) {
        let login = SshTarget::new(&installer.ssh, host);
        let added = match probed {
            Ok(_) => Box::pin(installer.add(&client, &login)).await,
            Err(reason) => Err(reason),
        };
        match added {
            Ok(done) => print_line(format!("{host}: {}", done.join(", ")))?,
            Err(reason) => {
                note(format!("{host}: not added: {reason}"));
                failed += 1;
            }
        }
    }
    match &flags.new_cluster {
        Some(name) => new_cluster::save_context(&client, name).await?,
        None => selection.refresh_roster(&client).await?,
    }
    project_ports::offer(&client, &installer.admitted, flags.yes).await?;
    let mut problems = Vec::new();
    if failed > 0 {
        problems.push(format!(
            "{failed} of {} hosts were not added; run the same command again to resume",
            flags.hosts.len()
        ));
    }
    if !installer.unusable.is_empty() {
        problems.push(format!(
            "these hosts are members, but cannot serve: {}. Correct their failed checks, and run the same command again",
            installer.unusable.join(", ")
        ));
    }
    if problems.is_empty() { Ok(()) } else { Err(Failure::failed(problems.join("\n"))) }
}

/// A line of the report about a host, with the step that has changed the host, if any.
type Done = (Option<SetupStep>, String);

fn describe(done: Vec<Done>) -> Vec<String> {
    done.into_iter().map(|(_, text)| text).collect()
}

/// Adds the steps that a failure leaves in place.
fn with_steps(reason: String, done: &[Done]) -> String {
    let steps = Vec::from_iter(
        done.iter().filter(|(step, _)| step.is_some()).map(|(_, text)| text.as_str()),
    );
    if steps.is_empty() {
        return reason;
    }
    let undo = if done.iter().any(|(step, _)| matches!(step, Some(SetupStep::Start))) {
        ". Its node also starts at boot, until `systemctl disable --now shoal` there"
    } else {
        ""
    };
    format!("{reason}\nThese steps were done, and stay: {}{undo}", steps.join(", "))
}

impl<'a> Installer<'a> {
    fn new(flags: &'a AddFlags) -> Result<Self, Failure> {
        let config = flags.config.as_deref().map(read_config).transpose();
        let (config, advertise) = config.map_err(Failure::usage)?.unzip();
        release::check_source(flags.from.as_deref())?;
        let corrections = Corrections {
            mail: flags.letsencrypt.clone(),
            advertise: flags.advertise.clone().or(advertise.flatten()),
        };
        let ssh = Ssh::new(&flags.ssh);
        Ok(Self {
            flags,
            ssh,
            config,
            corrections,
            cluster: None,
            restarting: None,
            moved_at: None,
            unusable: Vec::new(),
            admitted: Vec::new(),
        })
    }

    /// Refuses a value of `advertise` that does not fit a host. Without one, warns of a private network that is not used.
    async fn check_network(&self, hosts: &[ProbedHost<'_>]) -> Outcome {
        let reached = hosts.iter().filter_map(|(host, probe)| Some((*host, probe.as_ref().ok()?)));
        let reached = Vec::from_iter(reached);
        if let Some(advertise) = &self.corrections.advertise {
            let refuse = |reason| Failure::failed(format!("{reason}\nNo host was changed"));
            for (host, probe) in &reached {
                advertise.check(probe).map_err(|reason| refuse(format!("{host}: {reason}")))?;
            }
            return readdress::check_reachable(&self.ssh, advertise, &reached)
                .await
                .map_err(refuse);
        }
        let members = match &self.cluster {
            Some(Cluster { advertise: Some(_), .. }) => return Ok(()),
            Some(cluster) => Vec::from_iter(cluster.members.iter().map(|one| one.addr.as_str())),
            None => Vec::from_iter(reached.iter().flat_map(|(_, probe)| probe.member_addresses())),
        };
        let members = members.iter().filter_map(|address| address.parse::<SocketAddr>().ok());
        let members = Vec::from_iter(members.map(|address| address.ip()));
        if let Some(text) = describe_unused_network(&reached, &members) {
            note(format!("warning: {text}"));
        }
        Ok(())
    }

    /// Connects to the cluster of one of the hosts, and remembers it. A host that starts the cluster is removed from the list.
    async fn find_cluster(&mut self, hosts: &mut Vec<ProbedHost<'_>>) -> Result<Client, Failure> {
        let not_started = |reason: String| {
            Failure::failed(format!(
                "{reason}\nNo cluster was started. Correct that and run the same command again, or name an existing cluster with --host"
            ))
        };
        let (first, probe) = first_host::choose(hosts).map_err(not_started)?;
        let login = SshTarget::new(&self.ssh, first);
        let first = login.destination.as_str();
        if !probe.is_in_use() {
            let done = self.set_up(&login, probe).await;
            let mut done =
                describe(done.map_err(|reason| not_started(format!("{first}: {reason}")))?);
            done.push("runs a new cluster".to_owned());
            done.extend(self.check_host(&login, probe).await);
            print_line(format!("{first}: {}", done.join(", ")))?;
            hosts.retain(|(host, _)| *host != first);
        }
        let client = Client::over_ssh(&self.ssh.command, first.trim_start_matches("ssh://"))
            .map_err(|error| {
                Failure::failed(format!(
                    "{error}\nThen run the same command again to add the other hosts"
                ))
            })?;
        host::remember(&client.address());
        Ok(client)
    }

    /// Sets up a host and waits until the cluster lists it. Describes the steps.
    async fn add(&mut self, client: &Client, login: &SshTarget) -> Result<Vec<String>, String> {
        // The earlier hosts may have taken long, or may have been this one under another name.
        let before = probe(login).await?;
        let done = self.set_up(login, &before).await?;
        let admitted = wait_for_admission(client, login, before.clone()).await;
        self.admitted.push(admitted.map_err(|reason| with_steps(reason, &done))?);
        let mut lines = describe(done);
        lines.extend(self.check_host(login, &before).await);
        Ok(lines)
    }

    /// Returns a remark for the host's result line.
    async fn check_host(&mut self, login: &SshTarget, probe: &HostProbe) -> Option<String> {
        let verdict = checkup::run(login, probe).await;
        if !verdict.can_serve {
            self.unusable.push(login.destination.clone());
        }
        verdict.remark
    }

    /// Runs the missing setup steps on one host, and describes them.
    async fn set_up(&mut self, login: &SshTarget, probe: &HostProbe) -> Result<Vec<Done>, String> {
        let cluster = self.cluster.as_ref();
        let is_member = cluster.is_some_and(|cluster| probe.is_member_of(&cluster.id));
        let copies_itself = cfg!(feature = "node") && self.flags.from.is_none();
        let mut local = LocalInfo {
            machine: copies_itself.then(|| std::env::consts::ARCH.to_owned()),
            version: crate::SHOAL_VERSION.to_owned(),
            cluster: cluster.map(|cluster| cluster.id.clone()),
            installs_docker: !self.flags.no_install_docker,
            configures: false,
        };
        // An unmet prerequisite explains more than a failure to read the configuration.
        probe.steps(&local)?;
        let corrections =
            if is_member { self.corrections.clone() } else { self.inherit_network(login, probe) };
        let config = match &self.config {
            Some(text) if !is_member => {
                Some(corrections.apply(text)?.config.unwrap_or_else(|| text.clone()))
            }
            _ => {
                merge_settings(login, probe, &self.wanted_settings(is_member), &corrections).await?
            }
        };
        local.configures = config.is_some();
        let mut done = Vec::new();
        if is_member {
            let is_ignored = self.config.is_some() && config.is_none();
            let remark = if is_ignored { "; its settings were not changed" } else { "" };
            done.push((None, format!("is already a member{remark}")));
        } else if let Some(version) = probe.installed_version()
            && version != local.version
        {
            note(format!(
                "{}: keeping the installed shoal {version}, although this is version {}",
                login.destination, local.version
            ));
        }
        // The address to join through may have been corrected since the command began.
        let JoinToken { token, join, .. } = match cluster {
            Some(cluster) if !is_member => {
                cluster.client.get_as(TOKEN_PATH).await.map_err(|error| error.to_string())?
            }
            _ => JoinToken::default(),
        };
        let setup = HostSetup {
            login,
            sudo: probe.sudo(),
            binary: probe.path().unwrap_or(INSTALL_PATH),
            from: self.flags.from.as_deref(),
            machine: probe.machine(),
            member: self.flags.join.as_deref().unwrap_or(&join),
            token: &token,
            config: config.as_deref().unwrap_or_default(),
        };
        let steps = probe.steps(&local)?;
        let client = match cluster {
            Some(cluster) if is_member && local.configures => &cluster.client,
            _ => return run_steps(&setup, &steps, done).await,
        };
        if let Some(other) = &self.restarting {
            return Err(format!(
                "its settings were not changed, because the restart of {other} has failed"
            ));
        }
        if let Some(moved_at) = self.moved_at {
            let profile = cluster.and_then(|cluster| cluster.settings.get("profile"));
            readdress::wait_for_leases(client, profile.map(String::as_str), moved_at).await?;
        }
        let restart = Restart::prepare(client, probe.node_id()).await?;
        self.restarting = Some(login.destination.clone());
        let done = run_steps(&setup, &steps, done).await?;
        self.moved_at = corrections.advertise.is_some().then(Instant::now);
        restart.finish(client).await.map_err(|reason| with_backup(reason, &done))?;
        self.restarting = None;
        Ok(done)
    }

    /// Adds the cluster's `advertise` to the corrections for a new host, unless the command or the host's file has a value.
    fn inherit_network(&self, login: &SshTarget, probe: &HostProbe) -> Corrections {
        let (host, mut corrections) = (&login.destination, self.corrections.clone());
        let keeps_own = self.config.is_none() && probe.fact("advertise") == "set";
        if let Some(Cluster { advertise: Some(advertise), .. }) = &self.cluster
            && corrections.advertise.is_none()
            && !keeps_own
        {
            match advertise.check(probe) {
                Ok(()) => corrections.advertise = Some(advertise.clone()),
                Err(reason) => note(format!(
                    "warning: {host}: the cluster uses the network {advertise}, but {reason}. It advertises the address of its default route, unless you repeat this command with --advertise"
                )),
            }
        }
        corrections
    }

    /// A member gets only the settings for HTTPS, and only on request. The cluster's values take precedence over the defaults,
    /// but not over the address that the command names.
    fn wanted_settings(&self, is_member: bool) -> SharedSettings {
        let https = self.flags.letsencrypt.as_deref().map(settings::for_letsencrypt);
        let mut wanted = https.clone().unwrap_or_default();
        wanted.extend(self.cluster.iter().flat_map(|cluster| cluster.settings.clone()));
        if let Some(mail) = &self.flags.letsencrypt {
            wanted.insert("acme_mail".to_owned(), mail.clone());
        }
        if is_member {
            wanted.retain(|key, _| {
                https.as_ref().is_some_and(|https| https.contains_key(key) || key == "acme_ca")
            });
        }
        wanted
    }
}

/// Adds the descriptions of the `steps` to `done`, and returns when the node is running.
async fn run_steps(
    setup: &HostSetup<'_>,
    steps: &[SetupStep],
    mut done: Vec<Done>,
) -> Result<Vec<Done>, String> {
    for step in steps {
        let finished = setup.run_step(*step).await.map_err(|reason| with_steps(reason, &done))?;
        done.push((Some(*step), finished));
    }
    // A join waits by itself.
    if matches!(steps.last(), Some(SetupStep::Config | SetupStep::Start)) {
        setup.wait_for_node().await.map_err(|reason| with_backup(reason, &done))?;
    }
    Ok(done)
}

/// Like [`with_steps`], for a failure that new settings may have caused.
fn with_backup(reason: String, done: &[Done]) -> String {
    let text = with_steps(reason, done);
    if done.iter().any(|(step, _)| matches!(step, Some(SetupStep::Config))) {
        format!("{text}. Any previous settings are in {DEFAULT_CONFIG}~")
    } else {
        text
    }
}

/// Returns the host's configuration with the `wanted` settings and the `corrections`, or `None` if it stays as it is.
async fn merge_settings(
    login: &SshTarget,
    probe: &HostProbe,
    wanted: &SharedSettings,
    corrections: &Corrections,
) -> Result<Option<String>, String> {
    let host = &login.destination;
    let mut keys = Vec::from_iter(wanted.keys().map(String::as_str));
    // `wanted` already has the address for Let's Encrypt.
    if corrections.advertise.is_some() {
        keys.push("advertise");
    }
    if keys.is_empty() {
        return Ok(None);
    }
    if !probe.can_be_configured() {
        let keys = keys.join(", ");
        note(format!(
            "warning: {host}: its node does not run under systemd, so set {keys} by hand"
        ));
        return Ok(None);
    }
    let words = ["sh", "-c", READ_CONFIG, "sh", DEFAULT_CONFIG].into_iter();
    let line = shell_words::join(words.chain(settings::paths(wanted)));
    let output = login.run(&format!("{}{line}", probe.sudo()), b"").await?;
    let (present, config) =
        output.split_once("config=\n").ok_or("cannot read its configuration file")?;
    let corrected = corrections.apply(config)?;
    let config = corrected.config.as_deref().unwrap_or(config);
    let Merge { config, omissions } =
        settings::merge(wanted, config, &Vec::from_iter(present.lines()))?;
    for omission in corrected.omissions.iter().chain(&omissions) {
        note(format!("warning: {host}: it does not get the setting {omission}"));
    }
    Ok(config.or(corrected.config))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_lists_the_steps_that_stay() {
        let describe =
            |step, text: &str| with_steps("refused".to_owned(), &[(step, text.to_owned())]);
        assert_eq!(describe(None, "is already a member"), "refused");
        assert!(
            describe(Some(SetupStep::Docker), "Docker installed")
                .ends_with("stay: Docker installed")
        );
        assert!(
            describe(Some(SetupStep::Start), "started").contains("systemctl disable --now shoal")
        );
    }
}
