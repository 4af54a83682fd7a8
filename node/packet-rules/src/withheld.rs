//! Determines which published ports are left to processes on the host.
//!
//! A port that a host process listens on stays with that process, regardless of which came first: a published port that
//! captured ssh connections would lock the operator out with no visible cause. The service remains reachable through
//! all other hosts, and this host reports the withheld port. A process may listen on a single address, as resolvers do
//! on 127.0.0.53:53. It then keeps that address, and the service gets the port on the others.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use shoal_model::io::network::config::{DesiredNetworkConfig, Ingress};
use shoal_model::io::network::devices::DNS_PORT;
use shoal_model::slot::Protocol;

/// A listening TCP or bound datagram socket on this host.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Listener {
    pub protocol: Protocol,
    pub port: u16,
    /// `None` means all addresses of the host.
    pub address: Option<IpAddr>,
    /// The name of the listening process, if known.
    pub program: Option<String>,
}

/// Published ports that are not forwarded to a service on this host.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct WithheldPorts {
    /// Ports withheld on all addresses, with the name of the process.
    everywhere: BTreeMap<(Protocol, u16), Option<String>>,
    /// Ports withheld on a single address.
    pub per_address: BTreeSet<(IpAddr, Protocol, u16)>,
    /// Warnings for operators.
    pub warnings: Vec<String>,
}

impl WithheldPorts {
    /// `own` holds this host's addresses on cluster networks, where its name server listens.
    pub(crate) fn of(
        config: &DesiredNetworkConfig,
        listening: &[Listener],
        own: &BTreeSet<Ipv4Addr>,
    ) -> Self {
        let mut withheld = Self::default();
        // shoal itself listens on ports that use the PROXY protocol.
        for ingress in config.ingress.iter().filter(|ingress| ingress.proxy.is_none()) {
            let port = (ingress.protocol, ingress.published);
            if ingress.published == DNS_PORT {
                withheld
                    .per_address
                    .extend(own.iter().map(|address| (IpAddr::V4(*address), port.0, port.1)));
            }
            for listener in
                listening.iter().filter(|listener| (listener.protocol, listener.port) == port)
            {
                match listener.address {
                    None => drop(withheld.everywhere.insert(port, listener.program.clone())),
                    Some(address) if is_open_on(config, ingress, address) => {
                        withheld.per_address.insert((address, port.0, port.1));
                        // Clients of `localhost` try IPv6 first, and must still reach the process.
                        if address == Ipv4Addr::LOCALHOST && config.proxies_ipv6(ingress) {
                            withheld.per_address.insert((
                                Ipv6Addr::LOCALHOST.into(),
                                port.0,
                                port.1,
                            ));
                        }
                        let is_internal = address.is_loopback()
                            || matches!(address, IpAddr::V4(ipv4) if own.contains(&ipv4));
                        if ingress.is_private() || !is_internal {
                            withheld.warn(port, Some(address), listener.program.as_deref());
                        }
                    }
                    Some(_) => {}
                }
            }
        }
        for (port, program) in withheld.everywhere.clone() {
            withheld.warn(port, None, program.as_deref());
        }
        withheld
    }

    /// Whether the port is withheld on all addresses of the host.
    pub(crate) fn has(&self, protocol: Protocol, port: u16) -> bool {
        self.everywhere.contains_key(&(protocol, port))
    }

    fn warn(&mut self, port: (Protocol, u16), at: Option<IpAddr>, program: Option<&str>) {
        let (protocol, port) = (port.0.name(), port.1);
        let at = at.map(|address| format!(" at {address}")).unwrap_or_default();
        if program == Some("shoal") {
            return self.warnings.push(format!(
                "published port {port}/{protocol} is held by shoal itself on this host{at}, so its service gets no \
                 connections here. Publish another port or, if the ingress holds it, give the service a route"
            ));
        }
        let process = program.map_or_else(String::new, |program| format!(" ({program})"));
        self.warnings.push(format!(
            "published port {port}/{protocol} is in use by a process on this host{at}{process}: the process keeps it, and \
             the service is reachable through the other hosts. Publish another port, or stop the process; the \
             service then gets the port within a few seconds"
        ));
    }
}

/// Whether a published port would take the connections to this address of the host.
fn is_open_on(config: &DesiredNetworkConfig, port: &Ingress, address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => !port.is_private() || port.addresses.contains(&address),
        IpAddr::V6(_) => config.proxies_ipv6(port),
    }
}

#[cfg(test)]
mod tests {
    use membership::id::ServiceId;
    use shoal_model::spec::proxy_protocol::ProxyProtocol;

    use super::*;

    fn published(protocol: Protocol, port: u16) -> Ingress {
        Ingress {
            service: ServiceId(3),
            addresses: [].into(),
            is_unconfirmed: false,
            protocol,
            published: port,
            target: 80,
            prefer_local: false,
            on_other_networks: false,
            proxy: None,
            backends: Vec::new(),
        }
    }

    fn withheld(ingress: Ingress, address: Option<&str>) -> WithheldPorts {
        let address = address.map(|text| text.parse().unwrap());
        let program = Some("sshd".to_owned());
        let port = ingress.published;
        let listening = [Listener { protocol: Protocol::Tcp, port, address, program }];
        let config =
            DesiredNetworkConfig { ingress: vec![ingress], ..DesiredNetworkConfig::default() };
        WithheldPorts::of(&config, &listening, &BTreeSet::from([Ipv4Addr::new(10, 1, 8, 1)]))
    }

    #[test]
    fn host_process_keeps_its_port_with_a_warning() {
        let all = withheld(published(Protocol::Tcp, 22), None);
        assert!(all.has(Protocol::Tcp, 22) && !all.has(Protocol::Udp, 22));
        assert!(all.warnings[0].contains("22/tcp") && all.warnings[0].contains("(sshd)"));
        let other = withheld(published(Protocol::Udp, 22), None);
        assert_eq!(other, WithheldPorts::default());
        let proxied = Ingress { proxy: Some(ProxyProtocol::V1), ..published(Protocol::Tcp, 22) };
        assert_eq!(withheld(proxied, None), WithheldPorts::default());
    }

    #[test]
    fn process_bound_to_one_address_keeps_only_that_address() {
        let one = withheld(published(Protocol::Tcp, 22), Some("192.168.2.1"));
        assert!(!one.has(Protocol::Tcp, 22));
        assert_eq!(one.per_address.len(), 1);
        assert!(one.warnings[0].contains("at 192.168.2.1"), "{:?}", one.warnings);
        // No warning: a loopback address is unreachable from outside the host anyway.
        let inside = withheld(published(Protocol::Tcp, 22), Some("127.0.0.53"));
        assert_eq!((inside.per_address.len(), inside.warnings.len()), (1, 0));
    }

    #[test]
    fn a_private_port_is_contested_only_on_its_own_address() {
        let private =
            Ingress { addresses: [Ipv4Addr::LOCALHOST].into(), ..published(Protocol::Tcp, 22) };
        assert_eq!(withheld(private.clone(), Some("192.168.2.1")), WithheldPorts::default());
        assert!(withheld(private, Some("127.0.0.1")).warnings[0].contains("at 127.0.0.1"));
    }

    #[test]
    fn name_server_keeps_port_53_when_a_service_publishes_it() {
        let names = (IpAddr::from([10, 1, 8, 1]), Protocol::Udp, 53);
        let withheld = withheld(published(Protocol::Udp, 53), None);
        assert!(withheld.per_address.contains(&names) && withheld.warnings.is_empty());
    }
}
