//! The daemon's settings: their sources, and their validation at start-up.
//!
//! There are four layers, in order of precedence: flags, `SHOAL_*` environment variables, the TOML file (`--config`, or
//! `/etc/shoal/shoal.toml` if it exists), and defaults. All errors are reported at once, each with the setting, its
//! value, its source and the valid values, so that a file can be fixed in one pass. Only the advertised address is looked
//! up again after [`Settings::layered`].

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use membership::member::Resources;
use membership::time::Millis;
use shoal_model::spec::routes::range::IpRange;
pub use shoal_model::timing::TimingProfile as Profile;
use shoal_secrets::secret_key::SecretKey;

mod access;
mod acme;
pub mod advertise;
mod declarations;
mod exposure;
mod hosts;
mod interfaces;
mod layers;
mod parse;
mod removed;
mod shared;

pub use acme::{AcmeDnsSettings, AcmeSettings};
use advertise::{AddressRule, PeerAddresses};
pub use declarations::PartialSettings;
pub use hosts::ProvisioningSettings;
use interfaces::HostAddresses;
pub use interfaces::ip_of;
use layers::{Layers, env_name, flag_name};
pub use layers::{SettingsFile, Source};
pub use removed::find_replacement;
pub use shared::SharedSettings;

/// The default address for peer connections.
pub const DEFAULT_LISTEN: &str = "0.0.0.0:7946";
pub const DEFAULT_DATA_DIR: &str = "/var/lib/shoal";
pub const DEFAULT_API: &str = "unix:///run/shoal/docker.sock";
pub const DEFAULT_API_READ: &str = "unix:///run/shoal/tools/read/docker.sock";
pub const DEFAULT_DOCKER: &str = "unix:///var/run/docker.sock";
/// The configuration file used without `--config`. It need not exist.
pub const DEFAULT_CONFIG: &str = "/etc/shoal/shoal.toml";
/// Maximum length of a node's name, zone or label, in bytes. They are part of the member profile that every node
/// receives.
pub const MAX_LABEL_BYTES: usize = 256;
/// Maximum number of labels on a node.
pub const MAX_LABELS: usize = 64;

/// The runtime that starts tasks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RuntimeKind {
    #[default]
    Docker,
    Process,
}

/// The join token. Never printed.
#[derive(Clone, PartialEq, Eq)]
pub struct Token(String);

impl Token {
    pub fn reveal(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Token(hidden)")
    }
}

/// The validated settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// `--name`: the node's name, 1 to 256 bytes. Default: the hostname.
    pub name: String,
    /// `--listen`: the bind address of the QUIC endpoint. Default [`DEFAULT_LISTEN`], or `[::]` with the same port if
    /// the advertised address is IPv6.
    pub listen: SocketAddr,
    /// `--advertise`: the address at which peers reach this node. Default: the `listen` address unless it is a
    /// wildcard, else the source address of the default route, else this host's only address that is neither loopback
    /// nor on a container bridge. The port defaults to that of `listen`.
    pub advertise: SocketAddr,
    /// The rule that selected the advertised address, and that follows the host's addresses. `None` for a fixed address.
    pub advertise_rule: Option<AddressRule>,
    /// `--relay`: whether this node forwards packets between members that cannot reach each other. Default true.
    pub relay: bool,
    /// `--relay-rate`: the limit for those packets, in bytes per second. Default: unlimited.
    pub relay_rate: Option<u64>,
    /// `--join`: `host:port` of any members, tried in turn and retried indefinitely. Default: none.
    pub join: Vec<String>,
    /// `--token` or `--token-file`: the cluster's join token. Default: none.
    pub token: Option<Token>,
    /// A warning for each place where other users of this host can read the token.
    pub token_warnings: Vec<String>,
    /// `--data-dir`: the directory for persistent state. Default [`DEFAULT_DATA_DIR`].
    pub data_dir: PathBuf,
    /// `--api`: the Unix socket of the Docker-compatible API. Default [`DEFAULT_API`].
    pub api: PathBuf,
    /// `--runtime`: `docker` or `process`. Default `docker`.
    pub runtime: RuntimeKind,
    /// `--docker`: the engine's Unix socket. Default [`DEFAULT_DOCKER`].
    pub docker: PathBuf,
    /// `--zone`: replicas of a service are spread over zones first. Default: empty.
    pub zone: String,
    /// `--label key=value`: this host's own labels. Default: none. At most [`MAX_LABELS`].
    pub labels: BTreeMap<String, String>,
    /// `--profile`: `local`, `lan` or `wan`. Default `lan`.
    pub profile: Profile,
    /// `--reserve-cpu` (cores, decimal) and `--reserve-memory` (bytes, or with k, M, G, KiB, MiB, GiB): resources
    /// reserved for the host itself and subtracted from the declared capacity. Default 0.
    pub reserve: Resources,
    /// `--rebalance`: whether a returning node takes replicas from busier nodes, a few at a time and start-first.
    /// Default true.
    pub rebalance: bool,
    /// `--allow-privileged`: whether services may be privileged or use this host's devices (container labels
    /// `shoal.privileged` and `shoal.devices`). Anyone who can create services then has root on this host. Default
    /// false.
    pub allow_privileged: bool,
    /// `--offer-api`: the API socket that services get in place of the engine's, as management UIs and proxies written
    /// for Swarm expect. Default: none.
    pub offered_api: Option<PathBuf>,
    /// `--api-read`: the read-only socket. Default [`DEFAULT_API_READ`] if `api` has its default, or else none.
    pub api_read: Option<PathBuf>,
    /// `--api-tls`: the address of the TLS API. Default: none.
    pub api_tls: Option<SocketAddr>,
    /// `--api-name`: further names in its certificate.
    pub api_names: Vec<String>,
    /// `--unlock-key-file`: the key that locks this node's key. Default: none.
    pub unlock_key: Option<SecretKey>,
    /// `--image-rate`: bandwidth limit for sending images to other hosts, in bytes per second. Default: unlimited.
    pub image_rate: Option<u64>,
    /// `--volume-rate`: bandwidth limit for outgoing volume replication, in bytes per second. Default: unlimited.
    pub volume_rate: Option<u64>,
    /// `--backup-images`: whether this host keeps backups of images that are not public.
    pub backup_images: bool,
    /// `--image-expiry`: how long this host retains an unused image that shoal pulled. `None` means indefinitely.
    pub image_expiry: Option<Millis>,
    /// `--protect-volumes`: whether an anchor container protects volumes from `docker system prune`.
    pub protect_volumes: bool,
    /// `--rotate-logs`: whether containers without a log limit get a default one.
    pub rotate_logs: bool,
    /// `--conflict-expiry`: how long this host retains a conflict copy. `None` means indefinitely.
    pub conflict_expiry: Option<Millis>,
    /// `--metrics`: an address that serves Prometheus metrics, in addition to the API socket. Default: none.
    pub metrics: Option<SocketAddr>,
    /// `--http`, `--https`, `--http-idle` and `--certificates`: the listen addresses for services with HTTP routes, the
    /// idle connection timeout, and the certificate directory. Default: disabled.
    pub http: HttpSettings,
    /// `--acme`, `--acme-agree`, `--acme-mail` and `--acme-ca`: the ACME CA for routes that request certificates.
    /// Default: none.
    pub acme: Option<AcmeSettings>,
    /// `--hosts` and the `--hosts-*` flags: the provisioning hook and the bounds on the number of hosts. Default: none.
    pub hosts: Option<ProvisioningSettings>,
    /// `--address-hook`: the program that moves floating addresses in a cloud. Default: none.
    pub address_hook: Option<PathBuf>,
    /// `--log`: `error`, `warn`, `info`, `debug`, `trace`, or directives such as `info,gossip=debug`.
    /// Default `info`.
    pub log: String,
    /// Those of the above that a new member should get too.
    pub shared: SharedSettings,
}

/// Settings of the HTTP ingress.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HttpSettings {
    /// The HTTP listen address; `None` disables HTTP.
    pub plain: Option<SocketAddr>,
    /// The HTTPS listen address; `None` disables HTTPS.
    pub secure: Option<SocketAddr>,
    /// Whether `plain` was given as a bare `:PORT`, which includes IPv6 while the cluster accepts that.
    pub is_plain_dual_stack: bool,
    /// Likewise for `secure`.
    pub is_secure_dual_stack: bool,
    /// The certificate directory, with `NAME.crt` and `NAME.key` PEM files.
    pub certificates: Option<PathBuf>,
    /// Whether ACME is enabled, in which case HTTPS needs no certificate directory.
    pub acme: bool,
    /// Timeout for idle client connections. `None` selects the ingress's default.
    pub idle: Option<Duration>,
    /// The proxies whose forwarding headers are believed.
    pub trusted_proxies: Vec<IpRange>,
    /// The load balancers that may send a PROXY protocol header.
    pub proxy_protocol_from: Vec<IpRange>,
}

/// An invalid or missing setting.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SettingsError {
    #[error("{setting} = '{value}' (from {from}): {reason}. Valid: {valid}")]
    Invalid {
        setting: &'static str,
        value: String,
        from: Source,
        reason: String,
        valid: &'static str,
    },
    #[error(
        "{setting} has no value: {reason}. Set it with {}, {} or in the configuration file",
        flag_name(setting),
        env_name(setting)
    )]
    Missing { setting: &'static str, reason: String },
    #[error("advertise = '{value}' (from {from}): {reason}")]
    NoSingleAddress { value: String, from: Source, reason: String },
    #[error("{from} sets {setting}, which no longer exists: rename it to {replacement}")]
    Removed { setting: String, from: Source, replacement: String },
    #[error("both token and token_file are set (from {0}): set only one of them")]
    TwoTokens(Source),
    #[error("cannot read the configuration file {}: {reason}", path.display())]
    FileUnreadable { path: PathBuf, reason: String },
    #[error("the configuration file {} is not valid: {reason}", path.display())]
    FileInvalid { path: PathBuf, reason: String },
}

impl SettingsError {
    /// Whether the error can go away without a change of the settings, as a late mount or network interface does.
    pub fn may_be_temporary(&self) -> bool {
        matches!(
            self,
            Self::FileUnreadable { .. }
                | Self::NoSingleAddress { .. }
                | Self::Invalid { setting: "token_file" | "unlock_key_file", .. }
                | Self::Missing { setting: "advertise" | "name", .. }
        )
    }
}

/// All errors in the settings. shoal has not started and has changed nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SettingsErrors(pub Vec<SettingsError>);

impl fmt::Display for SettingsErrors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "shoal was not started: ")?;
        match self.0.as_slice() {
            [only] => write!(f, "{only}"),
            all => {
                write!(f, "{} settings are invalid:", all.len())?;
                all.iter().try_for_each(|error| write!(f, "\n  {error}"))
            }
        }
    }
}

impl std::error::Error for SettingsErrors {}

impl Settings {
    /// Merges the layers and validates the result. Reads the token file, the hostname and, if the advertised address is not
    /// fixed, the interface addresses. Sends no network traffic.
    ///
    /// # Errors
    /// [`SettingsErrors`] lists every problem found.
    pub fn layered(
        flags: PartialSettings,
        env: impl Fn(&str) -> Option<String>,
        file: Option<SettingsFile>,
    ) -> Result<Self, SettingsErrors> {
        let layers = Layers { flags, env: &env, file };
        let mut problems = Problems(removed::check_environment(&env));
        match Self::check(&layers, &mut problems) {
            Some(settings) if problems.0.is_empty() => Ok(settings),
            _ => Err(SettingsErrors(problems.0)),
        }
    }

    // Every setting is parsed before the first `?`, so that all problems are found.
    fn check(layers: &Layers, problems: &mut Problems) -> Option<Self> {
        let name = problems.collect(parse::name(layers.name()));
        let listen = problems.collect(parse::listen(layers.listen()));
        let addresses = listen.and_then(|listen| {
            let (value, is_default) = (layers.advertise(), layers.listen().is_none());
            problems.collect(advertise::resolve(value, listen, is_default, HostAddresses::read))
        });
        let join = problems.collect(parse::join(layers.join()));
        let token = problems.collect(parse::token(layers.token(), layers.token_file()));
        let data_dir = problems.collect(parse::dir("data_dir", layers.data_dir()));
        let api = problems.collect(parse::unix_socket("api", layers.api(), DEFAULT_API));
        let runtime = problems.collect(parse::runtime(layers.runtime()));
        let docker =
            problems.collect(parse::unix_socket("docker", layers.docker(), DEFAULT_DOCKER));
        let zone = problems.collect(parse::zone(layers.zone()));
        let labels = problems.collect(parse::labels(layers.labels()));
        let profile = problems.collect(parse::profile(layers.profile()));
        let cpu_milli = problems.collect(parse::cores(layers.reserve_cpu()));
        let memory_bytes = problems.collect(parse::bytes(layers.reserve_memory()));
        let rebalance = problems.collect(parse::boolean("rebalance", layers.rebalance(), true));
        let allow_privileged =
            problems.collect(parse::boolean("allow_privileged", layers.allow_privileged(), false));
        let api_read = problems.collect(access::read_socket(layers.api_read(), api.as_deref()));
        let offered =
            access::offered_socket(layers.offer_api(), api.clone(), api_read.clone().flatten());
        let offered_api = problems.collect(offered);
        let api_tls = problems.collect(parse::optional_listen("api_tls", layers.api_tls()));
        let api_names = problems.collect(access::names(layers.api_name()));
        let unlock_key = problems.collect(access::unlock_key(layers.unlock_key_file()));
        let relay = problems.collect(parse::boolean("relay", layers.relay(), true));
        let relay_rate = problems.collect(parse::rate("relay_rate", layers.relay_rate()));
        let image_rate = problems.collect(parse::rate("image_rate", layers.image_rate()));
        let volume_rate = problems.collect(parse::rate("volume_rate", layers.volume_rate()));
        let backup_images =
            problems.collect(parse::boolean("backup_images", layers.backup_images(), true));
        let protect_volumes =
            problems.collect(parse::boolean("protect_volumes", layers.protect_volumes(), true));
        let conflict_expiry =
            problems.collect(parse::expiry("conflict_expiry", layers.conflict_expiry(), "never"));
        let image_expiry =
            problems.collect(parse::expiry("image_expiry", layers.image_expiry(), "1d"));
        let rotate_logs =
            problems.collect(parse::boolean("rotate_logs", layers.rotate_logs(), true));
        let metrics = problems.collect(parse::optional_listen("metrics", layers.metrics()));
        let plain = problems.collect(parse::optional_listen("http", layers.http()));
        let secure = problems.collect(parse::optional_listen("https", layers.https()));
        let idle = problems.collect(parse::http_idle(layers.http_idle()));
        let trusted_proxies =
            problems.collect(parse::ranges("trusted_proxies", layers.trusted_proxies()));
        let proxy_protocol_from =
            problems.collect(parse::ranges("proxy_protocol_from", layers.proxy_protocol_from()));
        let acme = problems.collect(acme::parse_acme(layers, plain.flatten()));
        let has_acme = layers.acme().is_some();
        let https_without_acme = secure.flatten().filter(|_| !has_acme);
        let certificates =
            problems.collect(parse::certificates(layers.certificates(), https_without_acme));
        let hosts = problems.collect(hosts::hosts(layers));
        let address_hook = layers.address_hook().map(|path| parse::dir("address_hook", Some(path)));
        let address_hook = problems.collect(address_hook.transpose());
        let log = problems.collect(parse::log(layers.log()));
        let PeerAddresses { listen, advertise, rule: advertise_rule } = addresses?;
        Some(Self {
            name: name?,
            listen,
            advertise,
            advertise_rule,
            join: join?,
            token: token?,
            token_warnings: exposure::warnings(layers),
            data_dir: data_dir?,
            api: api?,
            runtime: runtime?,
            docker: docker?,
            zone: zone?,
            labels: labels?,
            profile: profile?,
            reserve: Resources { cpu_milli: cpu_milli?, memory_bytes: memory_bytes? },
            rebalance: rebalance?,
            relay: relay?,
            relay_rate: relay_rate?,
            allow_privileged: allow_privileged?,
            offered_api: offered_api?,
            api_read: api_read?,
            api_tls: api_tls?,
            api_names: api_names?,
            unlock_key: unlock_key?,
            image_rate: image_rate?,
            volume_rate: volume_rate?,
            backup_images: backup_images?,
            protect_volumes: protect_volumes?,
            conflict_expiry: conflict_expiry?,
            image_expiry: image_expiry?,
            rotate_logs: rotate_logs?,
            metrics: metrics?,
            http: HttpSettings {
                plain: plain?,
                secure: secure?,
                is_plain_dual_stack: parse::is_bare_port(layers.http()),
                is_secure_dual_stack: parse::is_bare_port(layers.https()),
                certificates: certificates?,
                acme: has_acme,
                idle: idle?,
                trusted_proxies: trusted_proxies?,
                proxy_protocol_from: proxy_protocol_from?,
            },
            acme: acme?,
            hosts: hosts?,
            address_hook: address_hook?,
            log: log?,
            shared: layers.shared(),
        })
    }
}

struct Problems(Vec<SettingsError>);

impl Problems {
    fn collect<T>(&mut self, result: Result<T, SettingsError>) -> Option<T> {
        result.map_err(|problem| self.0.push(problem)).ok()
    }
}

#[cfg(test)]
mod tests;
