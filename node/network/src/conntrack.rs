//! Deletes the conntrack entries of connections to replicas that no longer exist.
//!
//! The kernel pins each connection to its replica, possibly for days. If the replica's host crashes, clients would keep
//! sending until their own timeout. Once the entry is deleted, their next packet goes to a live replica, which resets
//! an unknown TCP connection. Datagrams simply continue there.
//!
//! A suspected host may still be alive, so only the entries that it has never answered are deleted. The client's next SYN
//! is then balanced again. A draining replica keeps such entries, because its answer may be on the way.
//!
//! A host that is down keeps the TCP connections that it has answered for as long as its addresses are awaited. When one is
//! lost, all its entries are deleted, as a client's or a server's, and the surviving ends are [reset](super::resets). When one is
//! back, those ends are only probed, because the host may have rebooted or have reset its own ends.
//!
//! A UDP flow that begins while its published port has no replica gets an untranslated entry, which every datagram refreshes. Such
//! entries are deleted when the port has a replica again.
//!
//! The name of a primary must not lead to any other replica. Its entries are deleted as soon as their replica is no primary,
//! and their TCP connections are [reset](super::resets). Connections by the replica's other names stay.
//!
//! Network policies do not filter known connections. If there are policies, all entries of a local task are therefore
//! deleted when it ends, so that they do not apply to the next task with its address.
//!
//! This uses `nfnetlink_conntrack` messages (linux/netfilter/nfnetlink_conntrack.h). An entry is deleted by sending the
//! kernel's own attribute bytes back unchanged.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::ops::RangeInclusive;

use membership::id::TaskId;
use rtnetlink::sys::{AsyncSocket, AsyncSocketExt, SocketAddr, TokioSocket};
use shoal_model::io::network::config::{Absence, DesiredNetworkConfig, Subnet};
use shoal_model::io::network::devices::bridge_name;
use shoal_model::slot::Protocol;

use super::NetworkError;
use super::nfnetlink::{
    ACK, DONE, DUMP, ERROR, FAMILY, HEADER, HEADERS, REQUEST, attributes, find, message, messages,
    read_status,
};
use super::resets::{End, Neighbor, probe};

/// The two request types used from the conntrack subsystem.
const GET: u16 = (1 << 8) | 1;
const DELETE: u16 = (1 << 8) | 2;

/// Attributes.
const TUPLE_ORIG: u16 = 1;
const TUPLE_REPLY: u16 = 2;
const STATUS: u16 = 3;
const PROTOINFO: u16 = 4;
const ID: u16 = 12;
const ZONE: u16 = 18;
const TUPLE_IP: u16 = 1;
const TUPLE_PROTO: u16 = 2;
const IP_SOURCE: u16 = 1;
const IP_DESTINATION: u16 = 2;
const PROTOCOL_NUMBER: u16 = 1;
const SOURCE_PORT: u16 = 2;
const DESTINATION_PORT: u16 = 3;
const PROTOINFO_TCP: u16 = 1;
const TCP_STATE: u16 = 1;
/// From `SYN_RECV` to `LAST_ACK`. In an earlier state the client repeats its SYN, and in a later one both ends have closed.
const OPEN_STATES: RangeInclusive<u8> = 2..=6;
const UDP: u8 = 17;
/// Status bits: a packet has come back, and the source or the destination is translated.
const SEEN_REPLY: u32 = 1 << 1;
const SRC_NAT: u32 = 1 << 4;
const DST_NAT: u32 = 1 << 5;

/// The addresses of live replicas, and the subnets that can contain replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct LiveReplicas {
    replicas: BTreeSet<Ipv4Addr>,
    /// The replicas on a suspected host that get no new connections.
    suspected: BTreeSet<Ipv4Addr>,
    /// The virtual IP of each primary, and the replicas that may keep connections through it.
    primaries: BTreeMap<Ipv4Addr, BTreeSet<Ipv4Addr>>,
    /// Each network's subnet, and the range within it that belongs to the engine, which publishes its own ports.
    subnets: Vec<(Subnet, Subnet)>,
    /// If there are network policies: the addresses of local tasks, and those that were just released.
    local: BTreeMap<Ipv4Addr, TaskId>,
    released: BTreeSet<Ipv4Addr>,
    awaited: BTreeSet<Ipv4Addr>,
    /// The published UDP ports that have a ready replica.
    udp_ports: BTreeSet<u16>,
}

/// The addresses of absent hosts whose connections the next scan must deal with. Each is dealt with only once, because a
/// replaced task may still run and connect again.
#[derive(Debug, Default)]
pub(super) struct AbsenceChanges {
    /// Each with the bridge of its network.
    lost: BTreeMap<Ipv4Addr, String>,
    returned: BTreeSet<Ipv4Addr>,
}

impl AbsenceChanges {
    pub(super) fn since(
        before: &BTreeMap<Ipv4Addr, Absence>,
        config: &DesiredNetworkConfig,
    ) -> Self {
        let changed = config
            .absences
            .iter()
            .filter(|(address, absence)| before.get(address) != Some(absence));
        let lost =
            changed.filter(|(_, absence)| **absence == Absence::Lost).filter_map(|(address, _)| {
                let (id, _) =
                    config.networks.iter().find(|(_, one)| one.subnet.contains(*address))?;
                Some((*address, bridge_name(*id)))
            });
        let returned = before.keys().filter(|address| !config.absences.contains_key(address));
        Self { lost: lost.collect(), returned: returned.copied().collect() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.lost.is_empty() && self.returned.is_empty()
    }

    fn concerns(&self, end: End) -> bool {
        self.lost.contains_key(end.local.ip()) || self.returned.contains(end.local.ip())
    }

    fn neighbor(&self, end: &End) -> Option<Neighbor> {
        let bridge = self.lost.get(end.peer.ip())?.clone();
        Some(Neighbor { bridge, container: *end.local.ip(), lost: *end.peer.ip() })
    }
}

impl LiveReplicas {
    pub(super) fn from_config(config: &DesiredNetworkConfig, before: Option<&Self>) -> Self {
        let replicas = config.balanced_backends().map(|backend| backend.address).collect();
        let withdrawn =
            config.balanced_backends().filter(|backend| backend.is_suspected && !backend.ready);
        let suspected = withdrawn.map(|backend| backend.address).collect();
        let networks = config.networks.values();
        let subnets = networks.map(|n| (n.subnet, n.standalone_range)).collect();
        let mut primaries = BTreeMap::new();
        for endpoint in config.primary_endpoints() {
            if let Some(address) = endpoint.address {
                primaries.insert(
                    address,
                    endpoint.backends.iter().map(|backend| backend.address).collect(),
                );
            }
        }
        let awaited =
            config.absences.keys().copied().filter(|address| config.is_awaited(*address)).collect();
        let served = config.ingress.iter().filter(|port| {
            port.protocol == Protocol::Udp && port.backends.iter().any(|backend| backend.ready)
        });
        let udp_ports = served.map(|port| port.published).collect();
        let live =
            Self { replicas, suspected, primaries, subnets, awaited, udp_ports, ..Self::default() };
        let Some(rules) = &config.policies else { return live };
        let held = before.into_iter().flat_map(|before| &before.local);
        let ended = held.filter(|(address, task)| rules.local.get(*address) != Some(*task));
        let released = ended.map(|(address, _)| *address).collect();
        Self { local: rules.local.clone(), released, ..live }
    }

    /// Returns whether any replica in `before` no longer exists, has become suspected or is no longer a primary, or a UDP port
    /// has got its first replica.
    pub(super) fn lost_since(&self, before: &Self) -> bool {
        !self.released.is_empty()
            || !before.replicas.is_subset(&self.replicas)
            || self.suspected_since(before)
            || !self.udp_ports.is_subset(&before.udp_ports)
            || before.primaries.iter().any(|(address, replicas)| {
                replicas.iter().any(|replica| self.is_demoted(*address, *replica))
            })
    }

    /// Whether `address` is the virtual IP of a primary, and must not lead to the replica.
    fn is_demoted(&self, address: Ipv4Addr, replica: Ipv4Addr) -> bool {
        self.primaries.get(&address).is_some_and(|primaries| !primaries.contains(&replica))
    }

    pub(super) fn suspected_since(&self, before: &Self) -> bool {
        !self.suspected.is_subset(&before.suspected)
    }

    fn is_gone(&self, address: Ipv4Addr) -> bool {
        let ours = |(subnet, plain): &(Subnet, Subnet)| {
            within(*subnet, address) && !within(*plain, address)
        };
        !self.replicas.contains(&address) && self.subnets.iter().any(ours)
    }
}

fn within(range: Subnet, address: Ipv4Addr) -> bool {
    let shift = 32 - u32::from(range.prefix.min(32));
    let part = |address: Ipv4Addr| u32::from(address).checked_shr(shift).unwrap_or(0);
    part(range.first) == part(address)
}

/// Deletes the conntrack entries of replicas that no longer exist, and returns their number.
pub(super) async fn delete_stale(
    live: &LiveReplicas,
    changes: &AbsenceChanges,
) -> Result<usize, NetworkError> {
    let mut socket = TokioSocket::new(FAMILY).map_err(NetworkError::Netlink)?;
    socket.socket_mut().bind_auto().map_err(NetworkError::Netlink)?;
    let kernel = SocketAddr::new(0, 0);
    socket
        .send_to(&message(GET, REQUEST | DUMP, &[]), &kernel)
        .await
        .map_err(NetworkError::Netlink)?;
    let (mut gone, mut ends) = (Vec::new(), Vec::new());
    'dump: loop {
        let (bytes, _) = socket.recv_from_full().await.map_err(NetworkError::Netlink)?;
        for (kind, body) in messages(&bytes) {
            if [DONE, ERROR].contains(&kind) {
                read_status(body).map_err(NetworkError::Netlink)?;
                break 'dump;
            }
            gone.extend(key_if_stale(body, live, changes));
            ends.extend(ends_to_probe(body, live, changes));
        }
    }
    let deleted = delete(&socket, gone).await;
    // Also after an error, because the next scan cannot find the entries that were deleted.
    let neighbors = ends.iter().filter_map(|end| changes.neighbor(end)).collect();
    probe(ends, neighbors);
    deleted
}

async fn delete(socket: &TokioSocket, keys: Vec<Vec<u8>>) -> Result<usize, NetworkError> {
    let (kernel, mut deleted) = (SocketAddr::new(0, 0), 0);
    for key in keys {
        let request = message(DELETE, REQUEST | ACK, &key);
        socket.send_to(&request, &kernel).await.map_err(NetworkError::Netlink)?;
        let (bytes, _) = socket.recv_from_full().await.map_err(NetworkError::Netlink)?;
        // An entry that has already expired yields an error, which is harmless.
        let code = messages(&bytes).next().and_then(|(_, body)| body.first_chunk::<4>());
        deleted += usize::from(code == Some(&[0; 4]));
    }
    Ok(deleted)
}

/// Returns the attributes that identify a conntrack entry, if it is to be deleted.
///
/// The entry is identified by its reply tuple, which contains the replica's address. By the time of the deletion, the
/// client may have opened a connection from the same port to a live replica, and the kernel may reuse the ID for it.
fn key_if_stale(body: &[u8], live: &LiveReplicas, changes: &AbsenceChanges) -> Option<Vec<u8>> {
    let (mut key, mut status, mut replica) = (Vec::new(), 0, None);
    let (mut client, mut destination, mut port) = (None, None, None);
    for (kind, value, raw) in attributes(body.get(HEADERS - HEADER..)?) {
        match kind {
            ID | ZONE => key.extend(raw),
            TUPLE_ORIG => {
                client = address(value, IP_SOURCE);
                destination = address(value, IP_DESTINATION);
                port = udp_port(value);
            }
            TUPLE_REPLY => {
                replica = address(value, IP_SOURCE);
                key.extend(raw);
            }
            STATUS => status = value.first_chunk().map_or(0, |bits| u32::from_be_bytes(*bits)),
            _ => {}
        }
    }
    let has_ended = |end| live.released.contains(end) || changes.lost.contains_key(end);
    let is_released = [client, replica].iter().flatten().any(has_ended);
    let is_kept = |replica| live.awaited.contains(&replica) && open_ends(body).is_some();
    let is_lost = |replica: Ipv4Addr| {
        live.is_gone(replica) && !is_kept(replica)
            || destination.is_some_and(|destination| live.is_demoted(destination, replica))
            || status & SEEN_REPLY == 0 && live.suspected.contains(&replica)
    };
    let is_unserved = status & (SEEN_REPLY | SRC_NAT | DST_NAT) == 0
        && port.is_some_and(|port| live.udp_ports.contains(&port));
    (is_released || is_unserved || status & DST_NAT != 0 && is_lost(replica?)).then_some(key)
}

/// Returns both ends of a connection to a former primary, and the other end of one with a lost or returned address.
fn ends_to_probe(body: &[u8], live: &LiveReplicas, changes: &AbsenceChanges) -> Vec<End> {
    let Some([client, server]) = open_ends(body) else { return Vec::new() };
    let is_demoted = live.is_demoted(*client.peer.ip(), *server.local.ip());
    let pairs = [(client, server), (server, client)].into_iter();
    pairs.filter(|(_, other)| is_demoted || changes.concerns(*other)).map(|(end, _)| end).collect()
}

/// Returns the client's and the server's end, if the entry is that of an open TCP connection.
fn open_ends(body: &[u8]) -> Option<[End; 2]> {
    let entry = body.get(HEADERS - HEADER..)?;
    let state = find(find(find(entry, PROTOINFO)?, PROTOINFO_TCP)?, TCP_STATE)?.first()?;
    let (client, replica) = (sender(find(entry, TUPLE_ORIG)?)?, sender(find(entry, TUPLE_REPLY)?)?);
    OPEN_STATES.contains(state).then_some([client, replica])
}

/// The destination port of a tuple, if it is one of UDP.
fn udp_port(tuple: &[u8]) -> Option<u16> {
    let is_udp = find(find(tuple, TUPLE_PROTO)?, PROTOCOL_NUMBER)? == [UDP];
    is_udp.then_some(sender(tuple)?.peer.port())
}

/// The end that sends the packets of a tuple.
fn sender(tuple: &[u8]) -> Option<End> {
    let socket = |address_kind, port_kind| {
        let port = find(find(tuple, TUPLE_PROTO)?, port_kind)?.first_chunk()?;
        Some(SocketAddrV4::new(address(tuple, address_kind)?, u16::from_be_bytes(*port)))
    };
    Some(End {
        local: socket(IP_SOURCE, SOURCE_PORT)?,
        peer: socket(IP_DESTINATION, DESTINATION_PORT)?,
    })
}

fn address(tuple: &[u8], kind: u16) -> Option<Ipv4Addr> {
    find(find(tuple, TUPLE_IP)?, kind)?.first_chunk::<4>().map(|bytes| Ipv4Addr::from(*bytes))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::nfnetlink::attribute;

    fn key_if_stale(body: &[u8], live: &LiveReplicas) -> Option<Vec<u8>> {
        super::key_if_stale(body, live, &AbsenceChanges::default())
    }

    fn connection(replica: [u8; 4], status: u32) -> Vec<u8> {
        let nested = 1 << 15;
        let ip = attribute(IP_SOURCE, &replica);
        let reply = attribute(TUPLE_IP | nested, &ip);
        let mut body = vec![0; HEADERS - HEADER];
        body.extend(attribute(TUPLE_ORIG | nested, b"who asked"));
        body.extend(attribute(TUPLE_REPLY | nested, &reply));
        body.extend(attribute(STATUS, &status.to_be_bytes()));
        body.extend(attribute(ID, &[1, 2, 3, 4]));
        body
    }

    #[test]
    fn a_udp_flow_that_has_missed_its_port_begins_again() {
        let entry = |protocol: u8, status: u32| {
            let ip = [IP_SOURCE, IP_DESTINATION].map(|kind| attribute(kind, &[192, 0, 2, 1]));
            let ports = [SOURCE_PORT, DESTINATION_PORT].map(|kind| attribute(kind, &[0, 53]));
            let ports = [attribute(PROTOCOL_NUMBER, &[protocol]), ports.concat()].concat();
            let tuple =
                [attribute(TUPLE_IP, &ip.concat()), attribute(TUPLE_PROTO, &ports)].concat();
            let (tuple, status) =
                (attribute(TUPLE_ORIG, &tuple), attribute(STATUS, &status.to_be_bytes()));
            [vec![0; HEADERS - HEADER], tuple, status].concat()
        };
        let served = LiveReplicas { udp_ports: [53].into(), ..live() };
        assert!(served.lost_since(&live()) && key_if_stale(&entry(UDP, 0), &served).is_some());
        assert!(key_if_stale(&entry(UDP, 0), &live()).is_none());
        for (protocol, status) in [(6, 0), (UDP, SEEN_REPLY), (UDP, SRC_NAT)] {
            assert!(key_if_stale(&entry(protocol, status), &served).is_none());
        }
    }

    fn live() -> LiveReplicas {
        let range = |third, prefix| Subnet { first: Ipv4Addr::new(10, 1, third, 0), prefix };
        let replicas = BTreeSet::from([Ipv4Addr::new(10, 1, 9, 2)]);
        LiveReplicas {
            replicas,
            subnets: vec![(range(0, 16), range(8, 25))],
            ..LiveReplicas::default()
        }
    }

    #[test]
    fn only_entries_of_removed_replicas_are_selected() {
        let named = |replica, status| key_if_stale(&connection(replica, status), &live());
        // The original tuple is omitted, because it would also match the client's next connection.
        let replica = attribute(TUPLE_IP | (1 << 15), &attribute(IP_SOURCE, &[10, 1, 9, 3]));
        let mut key = attribute(TUPLE_REPLY | (1 << 15), &replica);
        key.extend(attribute(ID, &[1, 2, 3, 4]));
        assert_eq!(named([10, 1, 9, 3], DST_NAT | 8), Some(key));
        assert_eq!(named([10, 1, 9, 2], DST_NAT), None);
        // No DNAT, the engine's own DNAT, and an unrelated subnet.
        assert_eq!(named([10, 1, 9, 3], 8), None);
        assert_eq!(named([10, 1, 8, 3], DST_NAT), None);
        assert_eq!(named([10, 2, 9, 3], DST_NAT), None);
    }

    #[test]
    fn a_suspected_replica_loses_only_the_connections_that_it_has_not_answered() {
        let silent = LiveReplicas { suspected: live().replicas, ..live() };
        assert!(silent.lost_since(&live()) && !silent.lost_since(&silent));
        let is_deleted =
            |status| key_if_stale(&connection([10, 1, 9, 2], status), &silent).is_some();
        assert_eq!([DST_NAT, DST_NAT | SEEN_REPLY, 0].map(is_deleted), [true, false, false]);
    }

    fn socket(text: &str) -> SocketAddrV4 {
        text.parse().unwrap()
    }

    fn tuple(kind: u16, End { local, peer }: End) -> Vec<u8> {
        let ip = [
            attribute(IP_SOURCE, &local.ip().octets()),
            attribute(IP_DESTINATION, &peer.ip().octets()),
        ];
        let ports = [
            attribute(SOURCE_PORT, &local.port().to_be_bytes()),
            attribute(DESTINATION_PORT, &peer.port().to_be_bytes()),
        ];
        let parts = [attribute(TUPLE_IP, &ip.concat()), attribute(TUPLE_PROTO, &ports.concat())];
        attribute(kind, &parts.concat())
    }

    #[test]
    fn a_former_primary_loses_only_its_connections_through_the_name_of_the_primary() {
        const ESTABLISHED: u8 = 3;
        const TIME_WAIT: u8 = 7;
        let (client, replica) = (socket("10.1.9.7:40000"), socket("10.1.9.2:5432"));
        let (of_primary, of_service) = (socket("10.1.0.5:5432"), socket("10.1.0.6:5432"));
        let ends = |peer| [End { local: client, peer }, End { local: replica, peer: client }];
        let entry = |destination, state: u8| {
            let [original, reply] = ends(destination);
            let state = attribute(PROTOINFO_TCP, &attribute(TCP_STATE, &[state]));
            [
                vec![0; HEADERS - HEADER],
                tuple(TUPLE_ORIG, original),
                tuple(TUPLE_REPLY, reply),
                attribute(STATUS, &(DST_NAT | SEEN_REPLY).to_be_bytes()),
                attribute(PROTOINFO, &state),
            ]
            .concat()
        };
        let leading_to =
            |replicas| LiveReplicas { primaries: [(*of_primary.ip(), replicas)].into(), ..live() };
        let (before, after) = (leading_to(live().replicas), leading_to(BTreeSet::new()));
        assert!(after.lost_since(&before) && !before.lost_since(&after));
        let open = entry(of_primary, ESTABLISHED);
        assert!(key_if_stale(&open, &before).is_none() && key_if_stale(&open, &after).is_some());
        let probed = |entry: &[u8]| ends_to_probe(entry, &after, &AbsenceChanges::default());
        assert_eq!(probed(&open), ends(of_primary));
        assert_eq!(probed(&entry(of_primary, TIME_WAIT)), []);
        let other = entry(of_service, ESTABLISHED);
        assert_eq!((key_if_stale(&other, &after), probed(&other)), (None, Vec::new()));
    }

    #[test]
    fn truncated_messages_do_not_panic() {
        let body = connection([10, 1, 9, 3], DST_NAT);
        let mut raw = message(GET, 0, &body[4..]);
        raw.extend(message(DONE, 0, &[]));
        assert_eq!(messages(&raw).map(|(kind, _)| kind).collect::<Vec<_>>(), [GET, DONE]);
        for end in 0..raw.len() {
            for (_, body) in messages(&raw[..end]) {
                let _ = key_if_stale(body, &live());
            }
            let _ = key_if_stale(&raw[..end], &live());
        }
        // A zero length must not cause an infinite loop.
        assert_eq!(messages(&[0; 64]).count(), 0);
        assert_eq!(attributes(&[0; 64]).count(), 0);
    }
}
