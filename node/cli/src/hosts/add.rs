//! `shoal node add`: installs hosts over ssh, and joins them to a cluster, which the [first one](super::first_host) may start.
//!
//! Each host is [probed](super::probe) first and only the missing steps run, so the command is idempotent and resumes after a
//! partial failure. All logins start from this machine, so the hosts need no ssh access to each other.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use shoal_settings::{DEFAULT_CONFIG, DEFAULT_DATA_DIR, SettingsFile, SharedSettings};
use shoal_wire::v1::{JoinToken, Member, Status};
use tokio::time::{Instant, sleep};

use super::probe::{HostProbe, LocalInfo, SetupStep};
use super::settings::{self, Merge};
use super::setup::{HostSetup, INSTALL_PATH, STARTED};
use super::ssh::{Ssh, SshTarget};
use super::{PROBE_SCRIPT, first_host, release, shell_quote};
use crate::client::Client;
use crate::exit::{Failure, Outcome};
use crate::host::{self, Selection};
use crate::output::{note, print_line};
use crate::status::find_removal;

const MAX_CONFIG_BYTES: u64 = 1 << 20;
/// How long a host may take to appear among the cluster's members.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_secs(2);
const ALREADY_MEMBER: &str = "is already a member";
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
    /// The member that the new hosts join [default: this node]
    #[arg(long, value_name = "HOST[:PORT]")]
    join: Option<String>,
    /// Install this file as /etc/shoal/shoal.toml on the new hosts [default: copy the member's settings for HTTP, ACME, the TLS API and timing]
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Serve ports 80 and 443 with certificates from Let's Encrypt, and accept its terms of service; also applies to listed members
    #[arg(long, value_name = "EMAIL", conflicts_with = "config", value_parser = parse_mail)]
    letsencrypt: Option<String>,
    /// A release directory with SHA256SUMS, or one archive or binary, for hosts without shoal [default: this binary, unless it is only a client]
    #[arg(long, value_name = "PATH")]
    from: Option<PathBuf>,
    /// Install no packages, and refuse a host without Docker
    #[arg(long)]
    no_install_docker: bool,
    /// SSH command and its options, separated by spaces
    #[arg(long, value_name = "COMMAND", default_value = "ssh")]
    ssh: String,
}

fn parse_mail(text: &str) -> Result<String, String> {
    if text.starts_with("root@") {
        Err("this looks like an ssh destination: put an email address before the hosts".to_owned())
    } else if text.contains('@') && !text.contains(char::is_whitespace) {
        Ok(text.to_owned())
    } else {
        Err("expected an email address, such as ops@example.org".to_owned())
    }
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

/// The cluster that the hosts join.
struct Cluster {
    id: String,
    member: String,
    token: String,
    settings: SharedSettings,
}

impl Cluster {
    async fn read(client: &Client, flags: &AddFlags) -> Result<Self, Failure> {
        let status: Status = client.get_as("/shoal/v1/status").await?;
        if let Some(removal) = find_removal(&status.warnings) {
            return Err(Failure::failed(format!(
                "{}: {removal}. To add hosts, name a member with --host",
                status.node.name
            )));
        }
        let JoinToken { token, join, settings, .. } = client.get_as("/shoal/v1/token").await?;
        if settings.is_none() && flags.config.is_none() {
            note(format!(
                "warning: {} runs an older shoal, so its settings are not copied. Pass --config if it has any",
                status.node.name
            ));
        }
        let member = flags.join.clone().unwrap_or(join);
        Ok(Self { id: status.cluster.id, member, token, settings: settings.unwrap_or_default() })
    }
}

struct Installer<'a> {
    flags: &'a AddFlags,
    ssh: Arc<Ssh>,
    /// The text of `--config`.
    config: Option<String>,
    /// `None` until the first host has started it.
    cluster: Option<Cluster>,
}

pub(super) async fn run(selection: &Selection, flags: &AddFlags) -> Outcome {
    let config = flags.config.as_deref().map(read_config).transpose().map_err(Failure::usage)?;
    release::check_source(flags.from.as_deref())?;
    let mut installer = Installer { flags, ssh: Ssh::new(&flags.ssh), config, cluster: None };
    let mut hosts = Vec::from_iter(flags.hosts.iter().map(String::as_str));
    let client = if selection.is_default() && !host::has_local_node() {
        installer.find_cluster(&mut hosts).await?
    } else {
        selection.connect_with(&installer.ssh.command)?
    };
    let cluster = Cluster::read(&client, flags).await?;
    if let (Some(_), Some(ca)) = (&flags.letsencrypt, cluster.settings.get("acme"))
        && ca != "letsencrypt"
    {
        return Err(Failure::failed(format!(
            "the cluster uses the CA {ca}, which --letsencrypt does not replace: leave the option out, or change `acme` in {DEFAULT_CONFIG} on each host"
        )));
    }
    installer.cluster = Some(cluster);
    let mut failed = 0;
    for host in hosts {
        let login = SshTarget::new(&installer.ssh, host);
        let added = async {
            let before = probe(&login).await?;
            let done = installer.set_up(&login, &before).await?;
            let admitted = wait_for_admission(&client, &login, before).await;
            admitted.map_err(|reason| with_steps(reason, &done))?;
            Ok::<_, String>(done)
        };
        match added.await {
            Ok(done) => print_line(format!("{host}: {}", done.join(", ")))?,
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

async fn probe(login: &SshTarget) -> Result<HostProbe, String> {
    Ok(HostProbe::parse(&login.run("sh -s", PROBE_SCRIPT.as_bytes()).await?))
}

/// The host's own word is not enough: one that was removed while it was cut off still takes itself for a member.
async fn wait_for_admission(
    client: &Client,
    login: &SshTarget,
    mut host: HostProbe,
) -> Result<(), String> {
    let (deadline, mut pause) = (Instant::now() + ADMISSION_TIMEOUT, Duration::ZERO);
    loop {
        host.check_not_removed()?;
        let members: Vec<Member> = client
            .get_as("/shoal/v1/members")
            .await
            .map_err(|error| format!("cannot check that it has joined: {error}"))?;
        let checked = check_admission(&members, host.node_id());
        if checked.is_ok() || Instant::now() >= deadline {
            return checked;
        }
        sleep(std::mem::replace(&mut pause, POLL_INTERVAL)).await;
        // The node may have started, or got another id, since the last probe.
        host = probe(login).await?;
    }
}

fn check_admission(members: &[Member], id: &str) -> Result<(), String> {
    match members.iter().find(|member| member.id == id) {
        Some(member) if member.state == "pending" => {
            Err(format!("it waits for `shoal node approve {}`", member.name))
        }
        Some(member) if member.state != "left" => Ok(()),
        _ => Err(format!(
            "the cluster does not list its node as a member: see `shoal status` there. If the host was removed, stop shoal there, move {DEFAULT_DATA_DIR} aside, and add it again"
        )),
    }
}

/// Adds the steps that a failure leaves in place.
fn with_steps(reason: String, done: &[String]) -> String {
    let steps = Vec::from_iter(
        done.iter().map(String::as_str).filter(|step| !step.starts_with(ALREADY_MEMBER)),
    );
    if steps.is_empty() {
        return reason;
    }
    let undo = if steps.contains(&STARTED) {
        ". Its node also starts at boot, until `systemctl disable --now shoal` there"
    } else {
        ""
    };
    format!("{reason}\nThese steps were done, and stay: {}{undo}", steps.join(", "))
}

impl Installer<'_> {
    /// Connects to the cluster of one of the hosts, and remembers it. A host that starts the cluster is removed from the list.
    async fn find_cluster(&self, hosts: &mut Vec<&str>) -> Result<Client, Failure> {
        let not_started = |reason: String| {
            Failure::failed(format!(
                "{reason}\nNo cluster was started. Correct that and run the same command again, or name an existing cluster with --host"
            ))
        };
        let mut probes = Vec::new();
        for host in &self.flags.hosts {
            probes.push((host.as_str(), probe(&SshTarget::new(&self.ssh, host)).await));
        }
        let (first, probe) = first_host::choose(&probes).map_err(not_started)?;
        let login = SshTarget::new(&self.ssh, first);
        if !probe.is_in_use() {
            let done = self.set_up(&login, probe).await;
            let mut done = done.map_err(|reason| not_started(format!("{first}: {reason}")))?;
            done.push("runs a new cluster".to_owned());
            print_line(format!("{first}: {}", done.join(", ")))?;
            hosts.retain(|host| *host != first);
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

    /// Runs the missing setup steps on one host, and describes them.
    async fn set_up(&self, login: &SshTarget, probe: &HostProbe) -> Result<Vec<String>, String> {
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
        let config = match &self.config {
            Some(_) if is_member => None,
            Some(text) => Some(text.clone()),
            None => merge_settings(login, probe, &self.wanted_settings(is_member)).await?,
        };
        local.configures = config.is_some();
        let mut done = Vec::new();
        if is_member {
            let remark = if self.config.is_some() { "; its settings were not changed" } else { "" };
            done.push(format!("{ALREADY_MEMBER}{remark}"));
        } else if let Some(version) = probe.installed_version()
            && version != local.version
        {
            note(format!(
                "{}: keeping the installed shoal {version}, although this is version {}",
                login.destination, local.version
            ));
        }
        let setup = HostSetup {
            login,
            sudo: probe.sudo(),
            binary: probe.path().unwrap_or(INSTALL_PATH),
            from: self.flags.from.as_deref(),
            machine: probe.machine(),
            member: cluster.map_or("", |cluster| &cluster.member),
            token: cluster.map_or("", |cluster| &cluster.token),
            config: config.as_deref().unwrap_or_default(),
        };
        let steps = probe.steps(&local)?;
        for step in &steps {
            let finished =
                setup.run_step(*step).await.map_err(|reason| with_steps(reason, &done))?;
            done.push(finished);
        }
        // A join waits by itself. Members must restart one at a time.
        if matches!(steps.last(), Some(SetupStep::Config | SetupStep::Start)) {
            setup.wait_for_node().await.map_err(|reason| {
                let backup = format!(". Any previous settings are in {DEFAULT_CONFIG}~");
                with_steps(reason, &done) + if local.configures { &backup } else { "" }
            })?;
        }
        Ok(done)
    }

    /// A member gets only the settings for HTTPS, and only on request. The cluster's values take precedence over the defaults.
    fn wanted_settings(&self, is_member: bool) -> SharedSettings {
        let https = self.flags.letsencrypt.as_deref().map(settings::for_letsencrypt);
        let mut wanted = https.clone().unwrap_or_default();
        wanted.extend(self.cluster.iter().flat_map(|cluster| cluster.settings.clone()));
        if is_member {
            wanted.retain(|key, _| {
                https.as_ref().is_some_and(|https| https.contains_key(key) || key == "acme_ca")
            });
        }
        wanted
    }
}

/// Returns the host's configuration with the `wanted` settings, or `None` if it stays as it is.
async fn merge_settings(
    login: &SshTarget,
    probe: &HostProbe,
    wanted: &SharedSettings,
) -> Result<Option<String>, String> {
    let host = &login.destination;
    if wanted.is_empty() {
        return Ok(None);
    }
    if !probe.can_be_configured() {
        let keys = Vec::from_iter(wanted.keys().map(String::as_str)).join(", ");
        note(format!(
            "warning: {host}: its node does not run under systemd, so set {keys} by hand"
        ));
        return Ok(None);
    }
    let words = ["sh", "-c", READ_CONFIG, "sh", DEFAULT_CONFIG].into_iter();
    let words = Vec::from_iter(words.chain(settings::paths(wanted)).map(shell_quote));
    let output = login.run(&format!("{}{}", probe.sudo(), words.join(" ")), b"").await?;
    let (present, config) =
        output.split_once("config=\n").ok_or("cannot read its configuration file")?;
    let Merge { config, omissions } =
        settings::merge(wanted, config, &Vec::from_iter(present.lines()))?;
    for omission in omissions {
        note(format!("warning: {host}: it does not get the setting {omission}"));
    }
    Ok(config)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn config_with_a_typo_or_a_setting_for_one_host_is_refused() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for (text, cause) in [("htp = ':80'", "htp"), ("name = 'h0'", "differ between hosts")] {
            std::fs::write(file.path(), text).unwrap();
            assert!(read_config(file.path()).unwrap_err().contains(cause), "{text}");
        }
    }

    #[test]
    fn a_host_is_added_only_once_the_cluster_lists_it_as_a_member() {
        let check = |id: &str, state: &str| {
            check_admission(
                &[Member { id: id.into(), state: state.into(), ..Member::default() }],
                "n1",
            )
        };
        assert_eq!(check("n1", "alive"), Ok(()));
        assert!(check("n2", "alive").unwrap_err().contains("If the host was removed"));
        assert!(check("n1", "left").is_err());
        assert!(check("n1", "pending").unwrap_err().contains("shoal node approve"));
    }

    #[test]
    fn a_failure_lists_the_steps_that_stay() {
        let describe = |step: &str| with_steps("refused".to_owned(), &[step.to_owned()]);
        assert_eq!(describe(ALREADY_MEMBER), "refused");
        assert!(describe("Docker installed").ends_with("stay: Docker installed"));
        assert!(describe(STARTED).contains("systemctl disable --now shoal"));
    }
}
