//! `shoal up`: runs a node on this machine.

use std::io::IsTerminal;
use std::path::PathBuf;
use std::slice;

use clap::Args;
use shoal_daemon::ExitReason;
use shoal_settings::{PartialSettings, Settings, SettingsError, SettingsFile};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;
use tracing_subscriber::EnvFilter;

use crate::client::Client;
use crate::exit::{Code, Failure, Outcome};
use crate::maintenance;

/// Settings not given as flags come from SHOAL_* variables, then the settings file, then the defaults.
#[derive(Args, Clone, Debug)]
#[command(after_help = "\
Every setting can also be given as SHOAL_NAME, SHOAL_LISTEN, … or in a TOML file.

Examples:
  shoal up                                           start the first node of a cluster
  shoal token                                        print its join token
  shoal up --join 10.0.0.1:7946 --token-file FILE    start another node and join the cluster")]
pub(crate) struct UpFlags {
    /// Node name [default: the hostname]
    #[arg(long)]
    name: Option<String>,
    /// Address to listen on for other nodes [default: 0.0.0.0:7946]
    #[arg(long, value_name = "IP:PORT")]
    listen: Option<String>,
    /// Address advertised to other nodes [default: auto-detected]
    #[arg(long, value_name = "IP[:PORT]")]
    advertise: Option<String>,
    /// Address of any cluster member to join; repeatable
    #[arg(long, value_name = "HOST[:PORT]")]
    join: Vec<String>,
    /// The join token. Other users can read it in the process list: prefer --token-file
    #[arg(long)]
    token: Option<String>,
    /// Read the join token from a file, which keeps it out of the process list
    #[arg(long, value_name = "FILE")]
    token_file: Option<String>,
    /// Directory for persistent state [default: /var/lib/shoal]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<String>,
    /// API socket [default: unix:///run/shoal/docker.sock]
    #[arg(long, value_name = "ADDRESS")]
    api: Option<String>,
    /// Read-only API socket for tools in containers, or `none` [default: unix:///run/shoal/tools/read/docker.sock, unless
    /// --api is set]
    #[arg(long, value_name = "ADDRESS")]
    api_read: Option<String>,
    /// Address that serves the API over TLS to the users of `shoal user`, such as :2376 [default: disabled]
    #[arg(long, value_name = "[IP]:PORT")]
    api_tls: Option<String>,
    /// Further names or addresses by which clients reach the TLS API, separated by commas
    #[arg(long, value_name = "NAMES")]
    api_name: Option<String>,
    /// Lock this node's key with the key in this file, and unlock it with that at each start
    #[arg(long, value_name = "FILE")]
    unlock_key_file: Option<String>,
    /// `docker`, or `process` for plain child processes [default: docker]
    #[arg(long, value_name = "RUNTIME")]
    runtime: Option<String>,
    /// The Docker engine's socket [default: unix:///var/run/docker.sock]
    #[arg(long, value_name = "ADDRESS")]
    docker: Option<String>,
    /// Failure zone of this host; replicas are spread across zones first
    #[arg(long)]
    zone: Option<String>,
    /// A label of this host, for constraints on engine.labels.KEY
    #[arg(long, value_name = "KEY=VALUE")]
    label: Vec<String>,
    /// Timing profile for the network between nodes: `local` (one machine), `lan` or `wan` [default: lan]
    #[arg(long)]
    profile: Option<String>,
    /// CPU cores reserved for the host and unavailable to replicas
    #[arg(long, value_name = "CORES")]
    reserve_cpu: Option<String>,
    /// Memory reserved for the host and unavailable to replicas
    #[arg(long, value_name = "BYTES")]
    reserve_memory: Option<String>,
    /// Whether this node takes replicas from more heavily loaded nodes, for example after it rejoins [default: true]
    #[arg(long, value_name = "BOOL")]
    rebalance: Option<String>,
    /// Whether services may be privileged or use devices of this host [default: false]
    #[arg(long, value_name = "BOOL")]
    allow_privileged: Option<String>,
    /// Whether services that mount the Docker engine's socket get this node's API socket instead; with `read`, the
    /// read-only one [default: false]
    #[arg(long, value_name = "BOOL|read", num_args = 0..=1, default_missing_value = "true")]
    offer_api: Option<String>,
    /// Bandwidth limit for sending images to other hosts, in MB/s [default: no limit]
    #[arg(long, value_name = "MB")]
    image_rate: Option<String>,
    /// Bandwidth limit for outgoing volume replication, in MB/s [default: no limit]
    #[arg(long, value_name = "MB")]
    volume_rate: Option<String>,
    /// Whether this host keeps backups of images that no registry has [default: true]
    #[arg(long, value_name = "BOOL")]
    backup_images: Option<String>,
    /// Whether a small container protects the services' volumes from `docker system prune` [default: true]
    #[arg(long, value_name = "BOOL")]
    protect_volumes: Option<String>,
    /// Delete this host's conflict copies of volumes after this time, such as 30d [default: never]
    #[arg(long, value_name = "AGE")]
    conflict_expiry: Option<String>,
    /// Address that serves Prometheus metrics at /metrics [default: only the API socket]
    #[arg(long, value_name = "[IP]:PORT")]
    metrics: Option<String>,
    /// HTTP ingress address, for services with the label traefik.http.routers.NAME.rule [default: disabled]
    #[arg(long, value_name = "[IP]:PORT")]
    http: Option<String>,
    /// HTTPS ingress address [default: disabled]
    #[arg(long, value_name = "[IP]:PORT")]
    https: Option<String>,
    /// Timeout for idle client connections [default: 180]
    #[arg(long, value_name = "SECONDS")]
    http_idle: Option<String>,
    /// Directory with NAME.crt and NAME.key files for HTTPS
    #[arg(long, value_name = "DIR")]
    certificates: Option<String>,
    /// ACME CA that issues certificates for routes that request them: `letsencrypt`, `letsencrypt-staging`, or the URL
    /// of an ACME directory [default: none]
    #[arg(long, value_name = "CA")]
    acme: Option<String>,
    /// Agree to the CA's terms of service
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    acme_agree: Option<String>,
    /// Contact email address for the ACME account
    #[arg(long, value_name = "ADDRESS")]
    acme_mail: Option<String>,
    /// PEM file with the root certificate of the ACME server [default: the roots that this host trusts]
    #[arg(long, value_name = "FILE")]
    acme_ca: Option<String>,
    /// Provision and deprovision hosts on demand, keeping the member count in this range, such as 3..12 [default:
    /// disabled]
    #[arg(long, value_name = "MIN..MAX")]
    hosts: Option<String>,
    /// Executable that provisions and deprovisions hosts
    #[arg(long, value_name = "PATH")]
    hosts_hook: Option<String>,
    /// Member whose size, zone and labels new hosts are assumed to have [default: a generic host]
    #[arg(long, value_name = "NODE")]
    hosts_like: Option<String>,
    /// How long a host must be surplus before it is deprovisioned [default: 10m]
    #[arg(long, alias = "hosts-calm", value_name = "TIME")]
    hosts_scale_down_delay: Option<String>,
    /// Report which hosts would be provisioned without provisioning them
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    hosts_dry_run: Option<String>,
    /// Log level: `error`, `warn`, `info`, `debug`, `trace`, or filter directives [default: info]
    #[arg(long, value_name = "LEVEL")]
    log: Option<String>,
    /// Settings file [default: /etc/shoal/shoal.toml, if it exists]
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
}

impl UpFlags {
    fn settings(self) -> Result<Settings, Failure> {
        let env = |name: &str| std::env::var(name).ok();
        let file = SettingsFile::find(self.config.as_deref(), env)
            .map_err(|error| Failure::new(exit_code(slice::from_ref(&error)), error.to_string()))?;
        let non_empty = |list: Vec<String>| (!list.is_empty()).then_some(list);
        let flags = PartialSettings {
            name: self.name,
            listen: self.listen,
            advertise: self.advertise,
            join: non_empty(self.join),
            token: self.token,
            token_file: self.token_file,
            data_dir: self.data_dir,
            api: self.api,
            api_read: self.api_read,
            api_tls: self.api_tls,
            api_name: self.api_name,
            unlock_key_file: self.unlock_key_file,
            runtime: self.runtime,
            docker: self.docker,
            zone: self.zone,
            labels: non_empty(self.label),
            profile: self.profile,
            reserve_cpu: self.reserve_cpu,
            reserve_memory: self.reserve_memory,
            rebalance: self.rebalance,
            allow_privileged: self.allow_privileged,
            offer_api: self.offer_api,
            image_rate: self.image_rate,
            volume_rate: self.volume_rate,
            backup_images: self.backup_images,
            protect_volumes: self.protect_volumes,
            conflict_expiry: self.conflict_expiry,
            metrics: self.metrics,
            http: self.http,
            https: self.https,
            http_idle: self.http_idle,
            certificates: self.certificates,
            acme: self.acme,
            acme_agree: self.acme_agree,
            acme_mail: self.acme_mail,
            acme_ca: self.acme_ca,
            hosts: self.hosts,
            hosts_hook: self.hosts_hook,
            hosts_like: self.hosts_like,
            hosts_scale_down_delay: self.hosts_scale_down_delay,
            hosts_dry_run: self.hosts_dry_run,
            log: self.log,
        };
        Settings::layered(flags, env, file)
            .map_err(|errors| Failure::new(exit_code(&errors.0), errors.to_string()))
    }
}

/// The systemd unit does not restart shoal after a usage error.
fn exit_code(errors: &[SettingsError]) -> Code {
    if errors.iter().all(SettingsError::may_be_temporary) { Code::Failed } else { Code::Usage }
}

pub(crate) async fn run(flags: UpFlags) -> Outcome {
    let settings = flags.settings()?;
    log_to_stderr(&settings.log)?;
    let stop = CancellationToken::new();
    let client = Client::new(settings.api.clone());
    let (ready, mut is_ready) = oneshot::channel();
    let mut node = shoal_daemon::run(settings, stop.clone(), Box::new(move |_| _ = ready.send(())));
    let stopping = async {
        let signal = wait_for_stop_signal().await?;
        tracing::info!(signal, "received a stop signal");
        if is_ready.try_recv().is_ok() {
            // A second signal skips the remaining preparations.
            tokio::select! {
                () = maintenance::prepare_exit(&client) => {}
                _ = wait_for_stop_signal() => {}
            }
        }
        Ok::<(), Failure>(())
    };
    let ended = tokio::select! {
        ended = &mut node => ended,
        prepared = stopping => {
            prepared?;
            stop.cancel();
            node.await
        }
    };
    match ended {
        Ok(ExitReason::Stopped) => Ok(()),
        Ok(ExitReason::Left) => {
            tracing::info!("this node has left the cluster");
            Ok(())
        }
        Err(error) if error.is_setting() => Err(Failure::usage(error.to_string())),
        Err(error) => Err(Failure::failed(error.to_string())),
    }
}

/// Libraries that log routine events at `info` or `warn`: every DNS query, and every full transfer of gossip state.
const VERBOSE_LIBRARIES: [&str; 2] = ["chitchat", "hickory"];

/// Limits those libraries to errors, unless the directives name them or ask for `debug`.
fn with_quiet_libraries(directives: &str) -> String {
    let is_ordinary = |level: &str| matches!(&*level.trim().to_lowercase(), "info" | "warn");
    let is_ordinary = directives.split(',').any(is_ordinary);
    let quiet = VERBOSE_LIBRARIES.iter().filter(|name| is_ordinary && !directives.contains(**name));
    quiet.fold(directives.to_owned(), |all, name| format!("{all},{name}=error"))
}

fn log_to_stderr(directives: &str) -> Outcome {
    let filter = EnvFilter::try_new(with_quiet_libraries(directives)).map_err(|error| {
        Failure::usage(format!("log = '{directives}': {error}. Valid: error, warn, info, debug, trace, or directives such as info,gossip=debug"))
    })?;
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(std::io::stderr)
        .with_ansi(std::io::stderr().is_terminal())
        .fmt_fields(crate::escape::LogFields)
        .init();
    Ok(())
}

async fn wait_for_stop_signal() -> Result<&'static str, Failure> {
    let listen =
        |kind| signal(kind).map_err(|e| Failure::failed(format!("cannot listen for signals: {e}")));
    let (mut terminate, mut interrupt) =
        (listen(SignalKind::terminate())?, listen(SignalKind::interrupt())?);
    Ok(tokio::select! {
        _ = terminate.recv() => "SIGTERM",
        _ = interrupt.recv() => "SIGINT",
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn libraries_are_quiet_unless_enabled_explicitly() {
        assert_eq!(with_quiet_libraries("info"), "info,chitchat=error,hickory=error");
        assert_eq!(with_quiet_libraries("warn,chitchat=info"), "warn,chitchat=info,hickory=error");
        assert_eq!(with_quiet_libraries("debug"), "debug");
        assert_eq!(with_quiet_libraries("off"), "off");
    }
}
