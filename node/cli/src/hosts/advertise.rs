//! The network through which the hosts of `shoal node add` reach each other. This module does no IO.
//!
//! A node advertises the address of its default route, which is the public one at many providers. Their private network is
//! recognised by its route, because its addresses may have a prefix of 32 bits, as at Hetzner.

use std::collections::BTreeSet;
use std::fmt;
use std::net::{IpAddr, SocketAddr};

use shoal_model::io::network::encryption::is_private;
use shoal_model::spec::routes::range::IpRange;
use shoal_settings::advertise::is_container_interface;

use super::probe::HostProbe;

/// A value of the setting `advertise` that can be the same on all hosts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Advertise {
    Interface(String),
    Range(IpRange),
}

impl Advertise {
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let is_name = text.bytes().any(|byte| byte.is_ascii_alphabetic())
            && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
        let reason = if is_address(text) {
            "an address must differ between hosts"
        } else if is_name {
            return Ok(Self::Interface(text.to_owned()));
        } else if let Ok(range) = text.parse() {
            return Ok(Self::Range(range));
        } else {
            "it is neither an interface nor a range"
        };
        Err(format!("{reason}: give an interface such as eth1, or a range such as 10.0.0.0/16"))
    }

    /// Fails if the host's node would not start with this value.
    pub(super) fn check(&self, probe: &HostProbe) -> Result<(), String> {
        let addresses = list_addresses(probe);
        // Without the program `ip`, only the node can tell.
        if addresses.is_empty() || self.find_address(probe).is_some() {
            return Ok(());
        }
        let found = addresses.iter().map(|(device, address)| format!("{address} on {device}"));
        Err(format!(
            "none of its addresses matches {self}. It has {}",
            Vec::from_iter(found).join(", ")
        ))
    }

    /// The host's first address in this network.
    pub(super) fn find_address(&self, probe: &HostProbe) -> Option<IpAddr> {
        let matches = |(device, address): &(&str, IpAddr)| match self {
            Self::Interface(name) => name.as_str() == *device,
            Self::Range(range) => range.contains(*address),
        };
        list_addresses(probe).into_iter().find(matches).map(|(_, address)| address)
    }
}

impl fmt::Display for Advertise {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Interface(name) => f.write_str(name),
            Self::Range(range) => write!(f, "{range}"),
        }
    }
}

/// Whether a value of `advertise` fits only one host.
pub(super) fn is_address(text: &str) -> bool {
    text.parse::<SocketAddr>().is_ok() || text.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
}

/// Describes a private network that all `hosts` are in, if some of them would not use it. `members` are the addresses that the
/// cluster's members advertise.
pub(super) fn describe_unused_network(
    hosts: &[(&str, &HostProbe)],
    members: &[IpAddr],
) -> Option<String> {
    let networks = Vec::from_iter(hosts.iter().map(|(_, probe)| list_private_networks(probe)));
    'ranges: for PrivateNetwork { range, .. } in networks.first()? {
        let (mut addresses, mut bypassing) = (BTreeSet::new(), Vec::new());
        for ((host, probe), own) in hosts.iter().zip(&networks) {
            let Some(network) = own.iter().find(|network| network.range == *range) else {
                continue 'ranges;
            };
            // A bridge for local guests has the same address on every host.
            if !addresses.insert(network.address) {
                continue 'ranges;
            }
            // A further address on the public interface, such as DigitalOcean's anchor, does not reach other hosts.
            // Without a default route, a node uses its only address, or refuses to start.
            let default_device = word_after(probe.fact("default_route"), "dev");
            let is_default = default_device.is_none_or(|device| device == network.device);
            let is_chosen = probe.fact("advertise") == "set" || members.contains(&network.address);
            if !is_default && !is_chosen {
                bypassing.push(*host);
            }
        }
        addresses.extend(members.iter().filter(|member| range.contains(**member)));
        if addresses.len() > 1 && !bypassing.is_empty() {
            return Some(format!(
                "the hosts share the private network {range}, but the cluster does not use it on {}. To change that, repeat this command with --advertise {range}",
                bypassing.join(", ")
            ));
        }
    }
    None
}

/// A route, and the host's own address in it.
struct PrivateNetwork<'a> {
    range: IpRange,
    device: &'a str,
    address: IpAddr,
}

fn list_private_networks(probe: &HostProbe) -> Vec<PrivateNetwork<'_>> {
    let (addresses, mut networks) = (list_addresses(probe), Vec::new());
    for route in probe.fact("routes").split(';') {
        let destination = route.split(' ').next().unwrap_or_default();
        let Ok(range) = destination.parse::<IpRange>() else { continue };
        for &(device, address) in &addresses {
            if word_after(route, "dev") == Some(device)
                && range.contains(address)
                && is_private(address)
            {
                networks.push(PrivateNetwork { range, device, address });
            }
        }
    }
    networks
}

/// Returns the devices and addresses in lines such as `2: eth0 inet 10.0.0.2/24 ...`, except those for containers.
fn list_addresses(probe: &HostProbe) -> Vec<(&str, IpAddr)> {
    let mut addresses = Vec::new();
    for line in probe.fact("addresses").split(';') {
        if let [_, device, _, address, ..] = Vec::from_iter(line.split_whitespace())[..]
            && let Ok(address) = address.split('/').next().unwrap_or_default().parse()
            && !is_container_interface(device)
        {
            addresses.push((device, address));
        }
    }
    addresses
}

fn word_after<'a>(line: &'a str, keyword: &str) -> Option<&'a str> {
    line.split_whitespace().skip_while(|word| *word != keyword).nth(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A host with a public eth0, and with further addresses as `DEVICE ADDRESS ROUTE`. `N` stands for its number.
    fn host(number: u8, further: &[&str]) -> HostProbe {
        let (mut addresses, mut routes) =
            (String::new(), "default via 192.0.2.254 dev eth0;".to_owned());
        for entry in ["eth0 192.0.2.N/24 192.0.2.0/24"].iter().chain(further) {
            let entry = entry.replace('N', &number.to_string());
            let words = Vec::from_iter(entry.split(' '));
            addresses +=
                &format!("2: {}    inet {} scope global\\ valid_lft forever;", words[0], words[1]);
            routes += &format!("{} dev {} proto kernel scope link ;", words[2], words[0]);
        }
        HostProbe::parse(&format!(
            "addresses={addresses}\nroutes={routes}\ndefault_route=192.0.2.1 via 192.0.2.254 dev eth0 uid 0\n"
        ))
    }

    const PRIVATE: &str = "eth1 10.0.0.N/32 10.0.0.0/16";

    #[test]
    fn only_a_network_between_the_hosts_is_suggested() {
        let describe = |a: &[&str], b: &[&str]| {
            describe_unused_network(&[("a", &host(1, a)), ("b", &host(2, b))], &[])
        };
        let text = describe(&[PRIVATE], &[PRIVATE]).unwrap();
        assert!(text.contains("on a, b.") && text.ends_with("--advertise 10.0.0.0/16"), "{text}");
        assert_eq!(describe(&[PRIVATE], &[]), None);
        for other in [
            "docker0 172.17.0.N/16 172.17.0.0/16",
            "virbr0 192.168.122.1/24 192.168.122.0/24",
            "eth0 10.10.0.N/16 10.10.0.0/16",
            "eth1 198.51.100.N/24 198.51.100.0/24",
        ] {
            assert_eq!(describe(&[other], &[other]), None, "{other}");
            assert_eq!(describe(&[other, PRIVATE], &[other, PRIVATE]).as_ref(), Some(&text));
        }
    }

    #[test]
    fn a_single_host_is_compared_with_the_members() {
        let is_suggested = |members: &[&str]| {
            let members = Vec::from_iter(members.iter().map(|ip| ip.parse::<IpAddr>().unwrap()));
            describe_unused_network(&[("a", &host(3, &[PRIVATE]))], &members).is_some()
        };
        assert!(is_suggested(&["10.0.0.1"]));
        assert!(!is_suggested(&["192.0.2.1"]) && !is_suggested(&["10.0.0.1", "10.0.0.3"]));
    }

    #[test]
    fn a_value_must_fit_every_host() {
        for text in ["10.0.0.5", "10.0.0.5:7946", "[fd00::1]", "fd00::1", "10.0.0/8", "eth 1", ""] {
            assert!(Advertise::parse(text).is_err(), "{text}");
        }
        let check = |text: &str, probe: &HostProbe| Advertise::parse(text).unwrap().check(probe);
        let fresh = host(1, &[PRIVATE]);
        assert_eq!([check("eth1", &fresh), check("10.0.0.0/8", &fresh)], [Ok(()), Ok(())]);
        for text in ["eth2", "fd00::/8"] {
            assert!(check(text, &fresh).unwrap_err().contains("10.0.0.1 on eth1"), "{text}");
        }
    }
}
