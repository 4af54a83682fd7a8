//! The list of settings. An entry such as `data_dir` declares the flag `--data-dir` with its help, the variable
//! `SHOAL_DATA_DIR` and the file key `data_dir`.

use std::fmt;

use serde::Deserialize;

use super::layers::{Layers, Sourced, comma_separated, labels, one_or_more, scalar_text};

/// Defines [`PartialSettings`], and a method of [`Layers`] for each setting.
///
/// A setting is one string, unless it is followed by a type and the function that reads this type from the file.
macro_rules! settings {
    ($($(#[$flag:meta])* $name:ident $(: $kind:ty = $read:literal)?,)*) => {
        settings!(@typed $($(#[$flag])* $name [$($kind = $read,)? String = "scalar_text",])*);
    };
    (@typed $($(#[$flag:meta])* $name:ident [$kind:ty = $read:literal, $($unused:tt)*])*) => {
        /// One layer of settings as text, from the command line or the TOML file. Unknown keys are rejected, so that a
        /// typo cannot go unnoticed.
        #[derive(Clone, Default, PartialEq, Eq, Deserialize, clap::Args)]
        #[serde(deny_unknown_fields, default)]
        pub struct PartialSettings {
            $(
                #[arg(long)]
                $(#[$flag])*
                #[serde(deserialize_with = $read)]
                pub $name: Option<$kind>,
            )*
        }

        impl fmt::Debug for PartialSettings {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                let token = self.token.as_ref().map(|_| "hidden".to_owned());
                let shown = Self { token, ..self.clone() };
                f.debug_struct("PartialSettings")$(.field(stringify!($name), &shown.$name))*.finish()
            }
        }

        impl Layers<'_> {
            $(
                pub(super) fn $name(&self) -> Sourced<$kind> {
                    self.first(stringify!($name), |layer| layer.$name.clone())
                }
            )*
        }
    };
}

settings! {
    /// Node name [default: the hostname]
    name,
    /// Address to listen on for other nodes [default: 0.0.0.0:7946, and IPv6 too if the node advertises it]
    #[arg(value_name = "IP:PORT")]
    listen,
    /// Address advertised to other nodes, or the interface or range that has it [default: auto-detected]
    #[arg(value_name = "ADDRESS")]
    advertise,
    /// Whether this node forwards packets between members that cannot reach each other [default: true]
    #[arg(value_name = "BOOL")]
    relay,
    /// Bandwidth limit for relayed packets, in MB/s [default: no limit]
    #[arg(value_name = "MB")]
    relay_rate,
    /// Address of any cluster member to join; repeatable
    #[arg(value_name = "HOST[:PORT]")]
    join: Vec<String> = "one_or_more",
    /// The join token. Other users can read it in the process list: prefer --token-file
    token,
    /// Read the join token from a file, which keeps it out of the process list
    #[arg(value_name = "FILE")]
    token_file,
    /// Directory for persistent state [default: /var/lib/shoal]
    #[arg(value_name = "DIR")]
    data_dir,
    /// API socket [default: unix:///run/shoal/docker.sock]
    #[arg(value_name = "ADDRESS")]
    api,
    /// Read-only API socket for tools in containers, or `none` [default: unix:///run/shoal/tools/read/docker.sock, unless
    /// --api is set]
    #[arg(value_name = "ADDRESS")]
    api_read,
    /// Address that serves the API over TLS to the users of `shoal user`, such as :2376 [default: disabled]
    #[arg(value_name = "[IP]:PORT")]
    api_tls,
    /// Further names or addresses by which clients reach the TLS API, separated by commas
    #[arg(value_name = "NAMES")]
    api_name: String = "comma_separated",
    /// Lock this node's key with the key in this file, and unlock it with that at each start
    #[arg(value_name = "FILE")]
    unlock_key_file,
    /// `docker`, or `process` for plain child processes [default: docker]
    #[arg(value_name = "RUNTIME")]
    runtime,
    /// The Docker engine's socket [default: unix:///var/run/docker.sock]
    #[arg(value_name = "ADDRESS")]
    docker,
    /// Failure zone of this host; replicas are spread across zones first
    zone,
    /// A label of this host, for constraints on engine.labels.KEY
    #[arg(long = "label", value_name = "KEY=VALUE")]
    labels: Vec<String> = "labels",
    /// Timing profile for the network between nodes: `local` (one machine), `lan` or `wan` [default: lan]
    profile,
    /// CPU cores reserved for the host and unavailable to replicas
    #[arg(value_name = "CORES")]
    reserve_cpu,
    /// Memory reserved for the host and unavailable to replicas
    #[arg(value_name = "BYTES")]
    reserve_memory,
    /// Whether this node takes replicas from more heavily loaded nodes, for example after it rejoins [default: true]
    #[arg(value_name = "BOOL")]
    rebalance,
    /// Whether services may be privileged or use devices of this host [default: false]
    #[arg(value_name = "BOOL")]
    allow_privileged,
    /// Whether services that mount the Docker engine's socket get this node's API socket instead; with `read`, the
    /// read-only one [default: false]
    #[arg(value_name = "BOOL|read", num_args = 0..=1, default_missing_value = "true")]
    offer_api,
    /// Bandwidth limit for sending images to other hosts, in MB/s [default: no limit]
    #[arg(value_name = "MB")]
    image_rate,
    /// Bandwidth limit for outgoing volume replication, in MB/s [default: no limit]
    #[arg(value_name = "MB")]
    volume_rate,
    /// Whether this host keeps backups of images that are not public [default: true]
    #[arg(value_name = "BOOL")]
    backup_images,
    /// Remove images that shoal pulled when no service has referred to them for this time, or `never` [default: 1d]
    #[arg(value_name = "AGE")]
    image_expiry,
    /// Whether a small container protects the services' volumes from `docker system prune` [default: true]
    #[arg(value_name = "BOOL")]
    protect_volumes,
    /// Whether a container's log is limited to 100 MB if neither its service nor the engine sets a limit [default: true]
    #[arg(value_name = "BOOL")]
    rotate_logs,
    /// Delete this host's conflict copies of volumes after this time, such as 30d [default: never]
    #[arg(value_name = "AGE")]
    conflict_expiry,
    /// Address that serves Prometheus metrics at /metrics [default: only the API socket]
    #[arg(value_name = "[IP]:PORT")]
    metrics,
    /// HTTP ingress address, for services with the label traefik.http.routers.NAME.rule [default: disabled]
    #[arg(value_name = "[IP]:PORT")]
    http,
    /// HTTPS ingress address [default: disabled]
    #[arg(value_name = "[IP]:PORT")]
    https,
    /// Timeout for idle client connections [default: 180]
    #[arg(value_name = "SECONDS")]
    http_idle,
    /// Addresses and ranges of the HTTP proxies whose X-Forwarded-For and X-Forwarded-Proto are believed, comma-separated
    /// [default: none]
    #[arg(value_name = "RANGES")]
    trusted_proxies: String = "comma_separated",
    /// Addresses and ranges of the load balancers that may send a PROXY protocol header, comma-separated [default: none]
    #[arg(value_name = "RANGES")]
    proxy_protocol_from: String = "comma_separated",
    /// Directory with NAME.crt and NAME.key files for HTTPS
    #[arg(value_name = "DIR")]
    certificates,
    /// ACME CA that issues certificates for routes that request them: `letsencrypt`, `letsencrypt-staging`, or the URL
    /// of an ACME directory [default: none]
    #[arg(value_name = "CA")]
    acme,
    /// Agree to the CA's terms of service
    #[arg(value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    acme_agree,
    /// Contact email address for the ACME account
    #[arg(value_name = "ADDRESS")]
    acme_mail,
    /// PEM file with the root certificate of the ACME server [default: the roots that this host trusts]
    #[arg(value_name = "FILE")]
    acme_ca,
    /// Executable that adds and removes the TXT records of DNS-01 challenges, for wildcards and for hosts that the CA
    /// cannot reach [default: use HTTP-01]
    #[arg(value_name = "PATH")]
    acme_dns_hook,
    /// Comma-separated domains that the DNS hook is used for, with their subdomains [default: all]
    #[arg(value_name = "DOMAINS")]
    acme_dns_zones: String = "comma_separated",
    /// Comma-separated resolvers that see the public DNS, for DNS-01 [default: this host's]
    #[arg(value_name = "ADDRESSES")]
    acme_dns_resolvers: String = "comma_separated",
    /// Longest wait for a TXT record to reach the authoritative name servers [default: 5m]
    #[arg(value_name = "DURATION")]
    acme_dns_timeout,
    /// Provision and deprovision hosts on demand, keeping the member count in this range, such as 3..12 [default:
    /// disabled]
    #[arg(value_name = "MIN..MAX")]
    hosts,
    /// Executable that provisions and deprovisions hosts
    #[arg(value_name = "PATH")]
    hosts_hook,
    /// Member whose size, zone and labels new hosts are assumed to have [default: a generic host]
    #[arg(value_name = "NODE")]
    hosts_like,
    /// How long a host must be surplus before it is deprovisioned [default: 10m]
    #[arg(value_name = "TIME")]
    hosts_scale_down_delay,
    /// Report which hosts would be provisioned without provisioning them
    #[arg(value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    hosts_dry_run,
    /// Executable that moves a floating address at a cloud provider, or updates its DNS records
    #[arg(value_name = "PATH")]
    address_hook,
    /// Log level: `error`, `warn`, `info`, `debug`, `trace`, or filter directives [default: info]
    #[arg(value_name = "LEVEL")]
    log,
}
