//! Which published ports a host keeps for its own programs.
//!
//! What a program of a host listens on stays that program's, whichever of the two came first: a published port that took
//! the connections of ssh would lock the operator out, and nobody would see why. The service is then reached by all
//! other hosts, and this one says what it keeps. A program may have a port on one address alone, as resolvers have 53 on
//! 127.0.0.53; then it keeps that address, and the service has the port on the others.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use crate::io::network::devices::NAMES_PORT;
use crate::io::network::picture::Picture;
use crate::slot::Protocol;

/// A socket of this host that takes connections or datagrams.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Listener {
    pub protocol: Protocol,
    pub port: u16,
    /// None: on every address of the host.
    pub address: Option<Ipv4Addr>,
    /// What listens there, where that is known.
    pub program: Option<String>,
}

/// Published ports that lead to no service on this host.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct WithheldPorts {
    /// On all addresses, and for whom.
    everywhere: BTreeMap<(Protocol, u16), Option<String>>,
    /// On one address.
    pub on_one: BTreeSet<(Ipv4Addr, Protocol, u16)>,
    /// What operators should know of it.
    pub complaints: Vec<String>,
}

impl WithheldPorts {
    /// `own` are this host's addresses on the networks of the cluster: its name server answers there.
    pub(crate) fn of(picture: &Picture, listening: &[Listener], own: &BTreeSet<Ipv4Addr>) -> Self {
        let mut kept = Self::default();
        // What begins with a header is listened on by shoal itself.
        for ingress in picture.ingress.iter().filter(|ingress| ingress.proxy.is_none()) {
            let port = (ingress.protocol, ingress.published);
            if ingress.published == NAMES_PORT {
                kept.on_one.extend(own.iter().map(|address| (*address, port.0, port.1)));
            }
            for one in listening.iter().filter(|one| (one.protocol, one.port) == port) {
                match one.address {
                    None => drop(kept.everywhere.insert(port, one.program.clone())),
                    Some(address) => {
                        kept.on_one.insert((address, port.0, port.1));
                        if !address.is_loopback() && !own.contains(&address) {
                            kept.complain(port, Some(address), one.program.as_deref());
                        }
                    }
                }
            }
        }
        for (port, program) in kept.everywhere.clone() {
            kept.complain(port, None, program.as_deref());
        }
        kept
    }

    /// Whether a port leads to no service, whatever address of the host is asked.
    pub(crate) fn has(&self, protocol: Protocol, port: u16) -> bool {
        self.everywhere.contains_key(&(protocol, port))
    }

    fn complain(&mut self, port: (Protocol, u16), at: Option<Ipv4Addr>, program: Option<&str>) {
        let (protocol, port) = (port.0.name(), port.1);
        let at = at.map(|address| format!(" at {address}")).unwrap_or_default();
        let whose = program.map_or_else(String::new, |program| format!(" ({program})"));
        self.complaints.push(format!(
            "the published port {port}/{protocol} is a program's of this host{at}{whose}: it keeps it, and the service is \
             reached by way of the other hosts. Publish another port, or stop the program: then the port is the \
             service's a few seconds later"
        ));
    }
}

#[cfg(test)]
mod tests {
    use membership::id::ServiceId;

    use super::*;
    use crate::io::network::picture::Ingress;
    use crate::spec::proxy_protocol::ProxyProtocol;

    fn published(protocol: Protocol, port: u16) -> Ingress {
        Ingress {
            service: ServiceId(3),
            protocol,
            published: port,
            target: 80,
            prefer_local: false,
            on_others: false,
            proxy: None,
            backends: Vec::new(),
        }
    }

    fn kept(ingress: Ingress, address: Option<&str>) -> WithheldPorts {
        let address = address.map(|text| text.parse().unwrap());
        let program = Some("sshd".to_owned());
        let port = ingress.published;
        let listening = [Listener { protocol: Protocol::Tcp, port, address, program }];
        let picture = Picture { ingress: vec![ingress], ..Picture::default() };
        WithheldPorts::of(&picture, &listening, &BTreeSet::from([Ipv4Addr::new(10, 1, 8, 1)]))
    }

    #[test]
    fn a_program_keeps_its_port_and_that_is_said() {
        let all = kept(published(Protocol::Tcp, 22), None);
        assert!(all.has(Protocol::Tcp, 22) && !all.has(Protocol::Udp, 22));
        assert!(all.complaints[0].contains("22/tcp") && all.complaints[0].contains("(sshd)"));
        let other = kept(published(Protocol::Udp, 22), None);
        assert_eq!(other, WithheldPorts::default());
        let itself = Ingress { proxy: Some(ProxyProtocol::V1), ..published(Protocol::Tcp, 22) };
        assert_eq!(kept(itself, None), WithheldPorts::default());
    }

    #[test]
    fn a_program_on_one_address_keeps_that_one() {
        let one = kept(published(Protocol::Tcp, 22), Some("192.168.2.1"));
        assert!(!one.has(Protocol::Tcp, 22));
        assert_eq!(one.on_one.len(), 1);
        assert!(one.complaints[0].contains("at 192.168.2.1"), "{:?}", one.complaints);
        // Nobody outside of the host would have reached that.
        let inside = kept(published(Protocol::Tcp, 22), Some("127.0.0.53"));
        assert_eq!((inside.on_one.len(), inside.complaints.len()), (1, 0));
    }

    #[test]
    fn containers_go_on_asking_for_names_where_a_service_has_port_53() {
        let names = (Ipv4Addr::new(10, 1, 8, 1), Protocol::Udp, 53);
        let kept = kept(published(Protocol::Udp, 53), None);
        assert!(kept.on_one.contains(&names) && kept.complaints.is_empty());
    }
}
