//! Allowances: the exceptions that an admin makes to a namespace's policy.

use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;

use super::limits::Limit;

/// Maximum length of an allowance's value, in bytes.
const MAX_VALUE_BYTES: usize = 512;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AllowanceKind {
    Domain,
    Ports,
    Network,
    Secret,
    Config,
    Volume,
    Middleware,
    Image,
    Pool,
    Bind,
    Capability,
    Sysctl,
    VolumeDriver,
    LogDriver,
    SecretDriver,
    Max(Limit),
    NetworkOptions,
    Privileged,
    Process,
    HostPorts,
    Metadata,
    /// The labels that change a service's backups. They could fill a target, or shorten the retention.
    Backup,
    /// Turns off the [confinement](crate::io::network::confinement) of the namespace's tasks.
    Unconfined,
}

/// Each kind with its name, and an example of its value if it takes one.
const KINDS: [(AllowanceKind, &str, &str); 27] = [
    (AllowanceKind::Domain, "domain", "*.shop.example"),
    (AllowanceKind::Ports, "ports", "8000-8099"),
    (AllowanceKind::Network, "network", "proxy"),
    (AllowanceKind::Secret, "secret", "smtp"),
    (AllowanceKind::Config, "config", "ca-bundle"),
    (AllowanceKind::Volume, "volume", "media"),
    (AllowanceKind::Middleware, "middleware", "sso"),
    (AllowanceKind::Image, "image", "base/python"),
    (AllowanceKind::Pool, "pool", "edge"),
    (AllowanceKind::Bind, "bind", "/srv/shop"),
    (AllowanceKind::Capability, "cap", "NET_ADMIN"),
    (AllowanceKind::Sysctl, "sysctl", "net.core.somaxconn"),
    (AllowanceKind::VolumeDriver, "volume-driver", "rexray"),
    (AllowanceKind::LogDriver, "log-driver", "journald"),
    (AllowanceKind::SecretDriver, "secret-driver", "vault"),
    (AllowanceKind::Max(Limit::Objects), "max-objects", "10000"),
    (AllowanceKind::Max(Limit::Bytes), "max-bytes", "256MiB"),
    (AllowanceKind::Max(Limit::Replicas), "max-replicas", "50000"),
    (AllowanceKind::Max(Limit::Networks), "max-networks", "64"),
    (AllowanceKind::Max(Limit::ImageBytes), "max-image-bytes", "50GiB"),
    (AllowanceKind::NetworkOptions, "network-options", ""),
    (AllowanceKind::Privileged, "privileged", ""),
    (AllowanceKind::Process, "process", ""),
    (AllowanceKind::HostPorts, "host-ports", "9100-9110"),
    (AllowanceKind::Metadata, "metadata", ""),
    (AllowanceKind::Backup, "backup", ""),
    (AllowanceKind::Unconfined, "unconfined", ""),
];

/// The capabilities that a container gets by default, and those that affect only its own processes and network.
const CONFINED_CAPABILITIES: [&str; 17] = [
    "AUDIT_WRITE",
    "CHOWN",
    "DAC_OVERRIDE",
    "FOWNER",
    "FSETID",
    "KILL",
    "MKNOD",
    "NET_BIND_SERVICE",
    "SETFCAP",
    "SETGID",
    "SETPCAP",
    "SETUID",
    "SYS_CHROOT",
    "IPC_LOCK",
    "NET_ADMIN",
    "NET_RAW",
    "SYS_NICE",
];
/// How many of [`CONFINED_CAPABILITIES`] a task of a namespace has without an allowance.
const DEFAULT_CAPABILITIES: usize = 13;

/// One exception, written as `KIND` or `KIND=VALUE`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Allowance {
    pub kind: AllowanceKind,
    pub value: String,
}

impl Allowance {
    pub fn new(kind: AllowanceKind, value: impl Into<String>) -> Self {
        Self { kind, value: value.into() }
    }

    /// Whether this allowance covers a requested value of its kind.
    pub(super) fn covers(&self, requested: &str) -> bool {
        match self.kind {
            AllowanceKind::Domain => {
                let host = requested.strip_suffix('.').unwrap_or(requested).to_ascii_lowercase();
                let suffix = self.value.strip_prefix('*');
                is_host_name(host.strip_prefix("*.").unwrap_or(&host))
                    && suffix.map_or(host == self.value, |suffix| host.ends_with(suffix))
            }
            AllowanceKind::Ports => {
                let port = requested.parse().ok();
                port_range(&self.value).zip(port).is_some_and(|(range, port)| range.contains(&port))
            }
            // A writable bind mount includes the read-only one.
            AllowanceKind::Bind => {
                let ((path, read_only), allowed) = (bind_path(requested), bind_path(&self.value));
                path == allowed.0 && (read_only || !allowed.1)
            }
            _ => requested == self.value,
        }
    }

    /// Whether both allowances cover one host name or port, which only one service can have.
    pub fn overlaps(&self, other: &Self) -> bool {
        match (self.kind, other.kind) {
            (AllowanceKind::Domain, AllowanceKind::Domain) => {
                self.covers(&other.value) || other.covers(&self.value)
            }
            (AllowanceKind::Ports, AllowanceKind::Ports) => {
                port_range(&self.value).zip(port_range(&other.value)).is_some_and(|(own, other)| {
                    own.start() <= other.end() && other.start() <= own.end()
                })
            }
            _ => false,
        }
    }

    /// Whether a deployer may be able to become root on a host with this allowance.
    pub fn may_give_root(&self) -> bool {
        match self.kind {
            AllowanceKind::Capability => !CONFINED_CAPABILITIES.contains(&self.value.as_str()),
            AllowanceKind::Network => self.value == "host",
            AllowanceKind::Bind
            | AllowanceKind::VolumeDriver
            | AllowanceKind::NetworkOptions
            | AllowanceKind::Privileged
            // A host's user data can contain the join token.
            | AllowanceKind::Metadata
            | AllowanceKind::Process => true,
            _ => false,
        }
    }
}

/// Returns a capability's name as the engine reads it: in upper case, with an optional prefix.
pub(super) fn capability(name: &str) -> String {
    let name = name.to_ascii_uppercase();
    name.strip_prefix("CAP_").map_or_else(|| name.clone(), str::to_owned)
}

/// Whether a task has the capability anyway. Stacks drop all capabilities and add some of these back.
pub(super) fn is_default_capability(name: &str) -> bool {
    CONFINED_CAPABILITIES[..DEFAULT_CAPABILITIES].contains(&name)
}

/// Splits `PATH` or `PATH:ro` into the path without trailing slashes, and whether it is read-only.
fn bind_path(text: &str) -> (&str, bool) {
    let path = text.strip_suffix(":ro");
    (path.unwrap_or(text).trim_end_matches('/'), path.is_some())
}

pub(super) fn port_range(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    Some(first.parse().ok()?..=last.parse().ok()?)
        .filter(|range| *range.start() > 0 && !range.is_empty())
}

fn is_host_name(text: &str) -> bool {
    let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    text.split('.').all(|label| !label.is_empty() && label.bytes().all(is_valid))
}

impl FromStr for Allowance {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (name, value) = text.split_once('=').unwrap_or((text, ""));
        let Some((kind, _, example)) = KINDS.into_iter().find(|(_, known, _)| *known == name)
        else {
            let names = KINDS.map(|(_, name, _)| name).join(", ");
            return Err(format!("'{}' is not one of {names}", name.escape_debug()));
        };
        if example.is_empty() && text != name {
            return Err(format!("{name} takes no value"));
        }
        let value = match kind {
            AllowanceKind::Domain => value.trim_end_matches('.').to_ascii_lowercase(),
            AllowanceKind::Capability => capability(value),
            _ => value.to_owned(),
        };
        let is_valid = match kind {
            _ if example.is_empty() => true,
            _ if value.len() > MAX_VALUE_BYTES || value.contains(char::is_control) => false,
            // A tenant controls the values of placeholders.
            _ if value.contains("{{") => false,
            AllowanceKind::Domain => is_host_name(value.strip_prefix("*.").unwrap_or(&value)),
            AllowanceKind::Ports | AllowanceKind::HostPorts => port_range(&value).is_some(),
            AllowanceKind::Bind => value.starts_with('/'),
            AllowanceKind::Max(limit) => limit.parse(&value).is_some(),
            _ => !value.is_empty() && !value.contains(char::is_whitespace),
        };
        if !is_valid {
            return Err(format!(
                "'{}' is not valid: write it like {name}={example}",
                text.escape_debug()
            ));
        }
        Ok(Self { kind, value })
    }
}

impl fmt::Display for Allowance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = KINDS.iter().find(|(kind, ..)| *kind == self.kind).map_or("", |entry| entry.1);
        f.write_str(name)?;
        if self.value.is_empty() { Ok(()) } else { write!(f, "={}", self.value) }
    }
}
