//! Determines the advertised address: a fixed one, or the one that an interface, a range or the default route selects.
//!
//! Without the setting `listen`, a node listens on IPv6 only if it advertises an IPv6 address. The IP version is then
//! open, unless `advertise` is an address or a range, and the daemon fixes it with [`Settings::use_ip_version`].

use std::collections::BTreeSet;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use shoal_model::io::network::devices::MAX_NAME;
use shoal_model::spec::routes::range::IpRange;

pub use super::interfaces::is_container_interface;
use super::interfaces::{HostAddress, HostAddresses};
use super::layers::Sourced;
use super::parse::invalid;
use super::{Settings, SettingsError};

const VALID: &str = "an address with or without a port, an interface or a range, such as '10.0.0.5', 'eth1' or '10.0.0.0/16'";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IpVersion {
    V4,
    V6,
}

impl IpVersion {
    pub fn of(ip: IpAddr) -> Self {
        if ip.to_canonical().is_ipv4() { Self::V4 } else { Self::V6 }
    }

    /// Returns the version that all these `IP:PORT` targets have, or `None` if they differ or one is a name.
    pub fn common_to(targets: &[String]) -> Option<Self> {
        let mut versions =
            targets.iter().map(|target| Some(Self::of(target.parse::<SocketAddr>().ok()?.ip())));
        let first = versions.next()??;
        versions.all(|version| version == Some(first)).then_some(first)
    }

    fn wildcard(self) -> IpAddr {
        match self {
            Self::V4 => Ipv4Addr::UNSPECIFIED.into(),
            Self::V6 => Ipv6Addr::UNSPECIFIED.into(),
        }
    }
}

impl fmt::Display for IpVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::V4 => "IPv4",
            Self::V6 => "IPv6",
        })
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Selector {
    /// The source address of the default route, or else the host's only address.
    Auto,
    Interface(String),
    Range(IpRange),
}

/// Selects one of this host's addresses, at start-up and whenever they change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AddressRule {
    selector: Selector,
    /// The setting `advertise`, for error messages.
    setting: Sourced<String>,
    /// The address of the setting `listen`, or `None` if it has its default.
    listen: Option<IpAddr>,
}

/// The resolved settings `listen` and `advertise`.
#[derive(Debug)]
pub(super) struct PeerAddresses {
    pub listen: SocketAddr,
    pub advertise: SocketAddr,
    pub rule: Option<AddressRule>,
}

pub(super) fn resolve(
    setting: Sourced<String>,
    mut listen: SocketAddr,
    is_default_listen: bool,
    read_host: impl FnOnce() -> HostAddresses,
) -> Result<PeerAddresses, SettingsError> {
    let value = match &setting {
        Some((text, from)) => parse(text, listen.port())
            .map_err(|reason| invalid("advertise", text.as_str(), from.clone(), reason, VALID))?,
        None if listen.ip().is_unspecified() => Value::Selected(Selector::Auto),
        None => Value::Fixed(listen),
    };
    let (advertise, rule) = match value {
        Value::Fixed(address) => (address, None),
        Value::Selected(selector) => {
            let given = if is_default_listen { None } else { Some(listen.ip()) };
            let rule = AddressRule { selector, setting, listen: given };
            (SocketAddr::new(rule.select(None, &read_host())?, listen.port()), Some(rule))
        }
    };
    if is_default_listen {
        listen.set_ip(IpVersion::of(advertise.ip()).wildcard());
    }
    Ok(PeerAddresses { listen, advertise, rule })
}

enum Value {
    Fixed(SocketAddr),
    Selected(Selector),
}

fn parse(text: &str, default_port: u16) -> Result<Value, &'static str> {
    let bare = text.trim_start_matches('[').trim_end_matches(']');
    let address = text
        .parse::<SocketAddr>()
        .ok()
        .or_else(|| bare.parse::<IpAddr>().ok().map(|ip| SocketAddr::new(ip, default_port)));
    match address {
        Some(address) if address.ip().is_unspecified() || address.ip().is_multicast() => {
            Err("it is a wildcard or multicast address")
        }
        Some(address) if address.port() == 0 => Err("port 0 is not allowed"),
        Some(address) => Ok(Value::Fixed(address)),
        None if is_interface_name(text) => {
            Ok(Value::Selected(Selector::Interface(text.to_owned())))
        }
        None => match text.parse() {
            Ok(range) => Ok(Value::Selected(Selector::Range(range))),
            Err(()) => Err("it is not an address, an interface or a range"),
        },
    }
}

/// A letter is required, so that a mistyped address is not taken for an interface that has yet to appear.
fn is_interface_name(text: &str) -> bool {
    text.len() <= MAX_NAME
        && text.bytes().any(|byte| byte.is_ascii_alphabetic())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
}

impl Settings {
    /// Selects the address again, with this IP version. Does nothing if the settings determine the version.
    ///
    /// # Errors
    /// The host has no such address, or several. The settings are then unchanged.
    pub fn use_ip_version(&mut self, version: IpVersion) -> Result<(), SettingsError> {
        if let Some(rule) = &self.advertise_rule
            && rule.listen.is_none()
            && !matches!(rule.selector, Selector::Range(_))
            && IpVersion::of(self.advertise.ip()) != version
        {
            self.advertise.set_ip(rule.select(Some(version), &HostAddresses::read())?);
            self.listen.set_ip(version.wildcard());
        }
        Ok(())
    }
}

impl AddressRule {
    /// The interface or the range that the setting names, which can be the same on other hosts.
    pub fn network(&self) -> Option<String> {
        match &self.selector {
            Selector::Auto => None,
            Selector::Interface(name) => Some(name.clone()),
            Selector::Range(range) => Some(range.to_string()),
        }
    }

    /// Returns the address to advertise now, if it differs from `advertised`.
    ///
    /// An address that still exists is kept when the host gains others, such as a second network or a tunnel. The
    /// `first` address is preferred once it returns: its link may have been down, and the interim address may be
    /// unreachable for peers.
    pub fn changed_address(&self, first: IpAddr, advertised: IpAddr) -> Option<IpAddr> {
        self.next(first, advertised, &HostAddresses::read())
    }

    fn next(&self, first: IpAddr, advertised: IpAddr, host: &HostAddresses) -> Option<IpAddr> {
        let exists = |ip: &IpAddr| self.matches(host).any(|address| address.ip == *ip);
        let next = match [first, advertised].into_iter().find(exists) {
            Some(kept) => kept,
            None => self.select(Some(IpVersion::of(advertised)), host).ok().filter(exists)?,
        };
        (next != advertised).then_some(next)
    }

    fn matches<'a>(&'a self, host: &'a HostAddresses) -> impl Iterator<Item = &'a HostAddress> {
        host.all.iter().filter(move |address| match &self.selector {
            Selector::Auto => true,
            Selector::Interface(name) => address.device == *name,
            Selector::Range(range) => range.contains(address.ip),
        })
    }

    /// Whether the node would listen on this address. `version` applies if `listen` has its default.
    fn listens_on(&self, ip: IpAddr, version: Option<IpVersion>) -> bool {
        match self.listen {
            None => version.is_none_or(|version| version == IpVersion::of(ip)),
            Some(listen) if listen.is_unspecified() => listen.is_ipv6() || ip.is_ipv4(),
            Some(listen) => listen == ip,
        }
    }

    /// Prefers a default route, then IPv4, and on each interface its permanent address.
    fn select(
        &self,
        version: Option<IpVersion>,
        host: &HostAddresses,
    ) -> Result<IpAddr, SettingsError> {
        if self.selector == Selector::Auto
            && let Some(routed) = host.routed.iter().find(|ip| self.listens_on(**ip, version))
        {
            return Ok(*routed);
        }
        let (mut usable, excluded): (Vec<&HostAddress>, Vec<&HostAddress>) =
            self.matches(host).partition(|address| self.listens_on(address.ip, version));
        if usable.iter().any(|address| address.ip.is_ipv4()) {
            usable.retain(|address| address.ip.is_ipv4());
        }
        let mut best = usable.clone();
        best.retain(|address| !usable.iter().any(|other| other.outranks(address)));
        let distinct = BTreeSet::from_iter(best.iter().map(|address| address.ip));
        let reason = match distinct.first() {
            Some(only) if distinct.len() == 1 => return Ok(*only),
            Some(_) => self.explain_several(&best),
            None => self.explain_none(version, &excluded, host),
        };
        Err(match self.setting.clone() {
            Some((value, from)) => SettingsError::NoSingleAddress { value, from, reason },
            None => SettingsError::Missing { setting: "advertise", reason },
        })
    }

    fn explain_several(&self, found: &[&HostAddress]) -> String {
        let found = list(found.iter().copied());
        if self.selector == Selector::Auto {
            format!(
                "this host has no default route and several addresses ({found}), so shoal cannot determine which one the other nodes can reach"
            )
        } else {
            format!(
                "several addresses match ({found}). Name one of them, or a range that contains only one"
            )
        }
    }

    fn explain_none(
        &self,
        version: Option<IpVersion>,
        excluded: &[&HostAddress],
        host: &HostAddresses,
    ) -> String {
        if !excluded.is_empty() {
            let found = list(excluded.iter().copied());
            if let Some(listen) = self.listen {
                return format!(
                    "the setting listen ({listen}) excludes all matching addresses ({found}): remove or change it"
                );
            }
            if let Some(version) = version {
                return format!(
                    "this node or the member to join uses {version}, but no such address was found, only {found}. To change the IP version, advertise an address or a range"
                );
            }
        }
        let problem = match self.selector {
            Selector::Auto => {
                return "this host has no default route and no address but loopback, so the other nodes could not reach it".to_owned();
            }
            Selector::Interface(_) => "the interface is missing, is down or has no address yet",
            Selector::Range(_) => "no interface that is up has an address in this range",
        };
        if host.all.is_empty() {
            return format!("{problem}. Bring the network up");
        }
        format!("{problem}. Bring the network up, or choose from {}", list(host.all.iter()))
    }
}

fn list<'a>(addresses: impl Iterator<Item = &'a HostAddress>) -> String {
    let described = addresses.map(|address| format!("{} on {}", address.ip, address.device));
    Vec::from_iter(described).join(", ")
}

#[cfg(test)]
mod tests;
