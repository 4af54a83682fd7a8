//! A cluster and its members as a client has last seen them, and the addresses that follow from that. This module does no IO.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};
use shoal_wire::v1::{ClusterIdentity, Member, TLS_API_LABEL};

/// Each further member costs a login, and several seconds if it is this machine that has lost its network.
const MAX_MEMBERS_TRIED: usize = 4;

/// The `ssh://` addresses that the user has given for members, by their ids.
pub type Destinations = BTreeMap<String, String>;

/// Clients store it, so its keys must stay.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Roster {
    /// The address by which the user names the cluster, in the form of `--host`.
    pub address: String,
    /// The id of the member that has last responded there.
    pub member: String,
    pub cluster: ClusterIdentity,
    /// Empty if the cluster has not been seen.
    pub members: Vec<KnownMember>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct KnownMember {
    pub id: String,
    pub name: String,
    ip: Option<IpAddr>,
    /// The `HOST:PORT` of its TLS API.
    tls: Option<String>,
    is_up: bool,
}

impl Roster {
    pub fn unknown(address: &str) -> Self {
        Self { address: address.to_owned(), ..Self::default() }
    }

    /// Reads the responses of the node at `address`. Returns `None` if it is restricted, pending or removed.
    pub(crate) fn new(
        address: String,
        cluster: ClusterIdentity,
        mut members: Vec<Member>,
    ) -> Option<Self> {
        members.retain(|member| {
            member.pool.is_none() && !matches!(member.state.as_str(), "left" | "pending")
        });
        let member = members.iter().find(|member| member.is_me)?.id.clone();
        let members = members.into_iter().map(|member| KnownMember {
            ip: member.addr.parse::<SocketAddr>().ok().map(|address| address.ip()),
            tls: member.host_labels.and_then(|mut labels| labels.remove(TLS_API_LABEL)),
            is_up: member.state != "down",
            id: member.id,
            name: member.name,
        });
        Some(Self { address, member, cluster, members: members.collect() })
    }

    /// A restored cluster has the id of the original. A stored roster may lack the lineage, but a restore also removes all
    /// former members.
    pub fn is_same_cluster(&self, other: &Self) -> bool {
        let is_shared = |member: &KnownMember| other.members.iter().any(|one| one.id == member.id);
        let has_lineages = self.cluster.lineage.is_some() && other.cluster.lineage.is_some();
        !self.contradicts(&other.cluster) && (has_lineages || self.members.iter().any(is_shared))
    }

    /// Whether the identity alone shows that a node is in another cluster.
    pub(crate) fn contradicts(&self, other: &ClusterIdentity) -> bool {
        let lineages = self.cluster.lineage.as_ref().zip(other.lineage.as_ref());
        self.cluster.id != other.id || lineages.is_some_and(|(ours, theirs)| ours != theirs)
    }

    /// Takes over what a member has reported, which may have responded at another address.
    pub fn update(&mut self, seen: Self) {
        if seen.address == self.address {
            self.member = seen.member;
        }
        (self.cluster, self.members) = (seen.cluster, seen.members);
    }

    /// Whether the roster's own address leads to a member that was down or has gone.
    pub(crate) fn is_address_stale(&self, given: &Destinations) -> bool {
        let responds_there = |member: &KnownMember| {
            member.is_up && self.list_addresses_of(member, given).contains(&self.address)
        };
        !self.member.is_empty() && !self.members.iter().any(responds_there)
    }

    /// Returns the addresses of members other than `excluded`, best first.
    pub(crate) fn list_addresses(&self, excluded: &str, given: &Destinations) -> Vec<String> {
        let mut members = Vec::from_iter(self.members.iter().filter(|one| one.id != excluded));
        members.sort_by_key(|one| (!one.is_up, !given.contains_key(&one.id), one.name.clone()));
        let lists = members.into_iter().map(|member| self.list_addresses_of(member, given));
        let lists = Vec::from_iter(lists.filter(|list| !list.is_empty()).take(MAX_MEMBERS_TRIED));
        let mut addresses = Vec::new();
        for rank in [0, 1] {
            for address in lists.iter().filter_map(|list| list.get(rank)) {
                if !addresses.contains(address) {
                    addresses.push(address.clone());
                }
            }
        }
        addresses
    }

    /// A derived address has the user, the port and the socket of the roster's own, and preferably also a name or an IP address
    /// like that one.
    fn list_addresses_of(&self, member: &KnownMember, given: &Destinations) -> Vec<String> {
        if member.id == self.member {
            return vec![self.address.clone()];
        }
        let (prefix, host, suffix) = split_around_host(&self.address);
        // The name comes from another machine, and ssh may pass it to a shell in a ProxyCommand.
        let name = is_host_name(&member.name).then_some(member.name.as_str());
        let mut addresses = Vec::new();
        if prefix == "tcp://" {
            let Some(tls) = &member.tls else { return addresses };
            let (_, advertised, port) = split_around_host(tls);
            if !is_ip(host) && is_ip(advertised) {
                addresses.extend(name.map(|name| format!("tcp://{name}{port}")));
            }
            addresses.push(format!("tcp://{tls}"));
        } else if let Some(destination) = given.get(&member.id) {
            addresses.push(destination.clone());
        } else {
            addresses.extend(name.map(|name| format!("{prefix}{name}{suffix}")));
            addresses.extend(member.ip.map(|ip| match ip {
                IpAddr::V4(ip) => format!("{prefix}{ip}{suffix}"),
                IpAddr::V6(ip) => format!("{prefix}[{ip}]{suffix}"),
            }));
            if is_ip(host) {
                addresses.reverse();
            }
        }
        addresses
    }
}

/// Splits `[SCHEME://][USER@]HOST[:PORT][/SOCKET]` before and after the host.
pub(crate) fn split_around_host(address: &str) -> (&str, &str, &str) {
    let scheme = address.find("://").map_or(0, |at| at + 3);
    let socket = address[scheme..].find('/').map_or(address.len(), |at| scheme + at);
    let start = address[..socket].rfind('@').map_or(scheme, |at| at + 1);
    let host = &address[start..socket];
    let length = match host.split_once(':') {
        _ if host.starts_with('[') => host.find(']').map_or(host.len(), |at| at + 1),
        Some((name, port)) if !port.contains(':') => name.len(),
        _ => host.len(),
    };
    (&address[..start], &host[..length], &address[start + length..])
}

fn is_ip(host: &str) -> bool {
    host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
}

fn is_host_name(name: &str) -> bool {
    name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The members are given as `NAME STATE IP`, and have their names as ids. The first one responds.
    fn read(address: &str, lineage: Option<&str>, members: &[&str]) -> Option<Roster> {
        let members = members.iter().enumerate().map(|(index, text)| {
            let words = Vec::from_iter(text.split(' '));
            Member {
                id: words[0].to_owned(),
                name: words[0].to_owned(),
                is_me: index == 0,
                state: words[1].to_owned(),
                addr: format!("{}:7946", words[2]),
                host_labels: Some(
                    [(TLS_API_LABEL.to_owned(), format!("{}:2377", words[2]))].into(),
                ),
                ..Member::default()
            }
        });
        let lineage = lineage.map(str::to_owned);
        let cluster = ClusterIdentity { id: "c1".into(), lineage, ..ClusterIdentity::default() };
        Roster::new(address.to_owned(), cluster, members.collect())
    }

    const A: &str = "a alive 10.0.0.1";
    const B: &str = "b alive 10.0.0.2";

    #[test]
    fn a_derived_address_keeps_the_user_the_port_and_the_socket() {
        for (address, other, expected) in [
            ("ssh://me@a:22/x:y", B, "ssh://me@b:22/x:y ssh://me@10.0.0.2:22/x:y"),
            ("ssh://192.0.2.1", B, "ssh://10.0.0.2 ssh://b"),
            ("ssh://me@[fd00::1]:22", "b alive [fd00::2]", "ssh://me@[fd00::2]:22 ssh://me@b:22"),
            ("ssh://me@fd00::1", "b alive [fd00::2]", "ssh://me@[fd00::2] ssh://me@b"),
            ("ssh://a", "$(reboot) alive 10.0.0.2", "ssh://10.0.0.2"),
            ("ssh://a", "b left 10.0.0.2", ""),
            ("tcp://a:2376", B, "tcp://b:2377 tcp://10.0.0.2:2377"),
            ("tcp://10.0.0.1:2376", B, "tcp://10.0.0.2:2377"),
        ] {
            let roster = read(address, None, &[A, other]).unwrap();
            assert_eq!(roster.list_addresses("a", &Destinations::new()).join(" "), expected);
        }
    }

    #[test]
    fn live_members_with_a_given_destination_come_first() {
        let roster = read("ssh://a", None, &[A, "b down x", "c alive x", "d alive x"]).unwrap();
        let given = ["b", "d"].map(|id| (id.to_owned(), format!("ssh://root@server-{id}")));
        let addresses = roster.list_addresses("a", &Destinations::from(given));
        assert_eq!(addresses, ["ssh://root@server-d", "ssh://c", "ssh://root@server-b"]);
    }

    #[test]
    fn an_address_is_stale_until_a_live_member_has_it_again() {
        let mut roster = read("ssh://a", None, &[A, B]).unwrap();
        let given = Destinations::from([("new".to_owned(), "ssh://a".to_owned())]);
        for (other, is_stale) in
            [("a down x", true), (A, false), ("c alive x", true), ("new alive x", false)]
        {
            roster.update(read("ssh://b", None, &[B, other]).unwrap());
            assert_eq!(roster.is_address_stale(&given), is_stale, "{other}");
        }
    }

    #[test]
    fn neither_a_drill_nor_a_removed_host_is_the_same_cluster() {
        let known = read("ssh://a", Some(""), &[A, B]).unwrap();
        let is_same = |lineage: Option<&str>, members: &[&str]| {
            read("ssh://b", lineage, members).is_some_and(|seen| known.is_same_cluster(&seen))
        };
        assert!(is_same(Some(""), &[B, A]) && is_same(None, &[B, A]));
        assert!(!is_same(Some("1f2e"), &[B]) && !is_same(None, &["spare alive x"]));
        assert!(!is_same(Some(""), &["b left x", A]));
        let mut other = known.clone();
        other.cluster.id = "c2".to_owned();
        assert!(!known.is_same_cluster(&other));
    }
}
