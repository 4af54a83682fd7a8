//! Deletes the conntrack entries of connections to replicas that no longer exist.
//!
//! The kernel pins each connection to its replica, possibly for days. If the replica's host crashes, clients would keep
//! sending until their own timeout. Once the entry is deleted, their next packet goes to a live replica, which resets
//! an unknown TCP connection. Datagrams simply continue there.
//!
//! A suspected host may still be alive, so only the entries that it has never answered are deleted. The client's next SYN
//! is then balanced again. A draining replica keeps such entries, because its answer may be on the way.
//!
//! Network policies do not filter known connections. If there are policies, all entries of a local task are therefore
//! deleted when it ends, so that they do not apply to the next task with its address.
//!
//! This uses `nfnetlink_conntrack` messages (linux/netfilter/nfnetlink_conntrack.h). An entry is deleted by sending the
//! kernel's own attribute bytes back unchanged.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use membership::id::TaskId;
use rtnetlink::sys::{AsyncSocket, AsyncSocketExt, SocketAddr, TokioSocket};
use shoal_model::io::network::config::{DesiredNetworkConfig, Subnet};

use super::NetworkError;
use super::nfnetlink::{
    ACK, DONE, DUMP, ERROR, FAMILY, HEADER, HEADERS, REQUEST, attributes, message, messages,
};

/// The two request types used from the conntrack subsystem.
const GET: u16 = (1 << 8) | 1;
const DELETE: u16 = (1 << 8) | 2;

/// Attributes.
const TUPLE_ORIG: u16 = 1;
const TUPLE_REPLY: u16 = 2;
const STATUS: u16 = 3;
const ID: u16 = 12;
const ZONE: u16 = 18;
const TUPLE_IP: u16 = 1;
const IP_SOURCE: u16 = 1;
/// Status bits: a packet has come back, and the destination is translated.
const SEEN_REPLY: u32 = 1 << 1;
const DST_NAT: u32 = 1 << 5;

/// The addresses of live replicas, and the subnets that can contain replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct LiveReplicas {
    replicas: BTreeSet<Ipv4Addr>,
    /// The replicas on a suspected host that get no new connections.
    suspected: BTreeSet<Ipv4Addr>,
    /// Each network's subnet, and the range within it that belongs to the engine, which publishes its own ports.
    subnets: Vec<(Subnet, Subnet)>,
    /// If there are network policies: the addresses of local tasks, and those that were just released.
    local: BTreeMap<Ipv4Addr, TaskId>,
    released: BTreeSet<Ipv4Addr>,
}

impl LiveReplicas {
    pub(super) fn from_config(config: &DesiredNetworkConfig, before: Option<&Self>) -> Self {
        let replicas = config.balanced_backends().map(|backend| backend.address).collect();
        let withdrawn =
            config.balanced_backends().filter(|backend| backend.is_suspected && !backend.ready);
        let suspected = withdrawn.map(|backend| backend.address).collect();
        let networks = config.networks.values();
        let subnets = networks.map(|n| (n.subnet, n.standalone_range)).collect();
        let Some(rules) = &config.policies else {
            return Self { replicas, suspected, subnets, ..Self::default() };
        };
        let held = before.into_iter().flat_map(|before| &before.local);
        let ended = held.filter(|(address, task)| rules.local.get(*address) != Some(*task));
        let released = ended.map(|(address, _)| *address).collect();
        Self { replicas, suspected, subnets, local: rules.local.clone(), released }
    }

    /// Returns whether any replica in `before` no longer exists or has become suspected.
    pub(super) fn lost_since(&self, before: &Self) -> bool {
        !self.released.is_empty()
            || !before.replicas.is_subset(&self.replicas)
            || self.suspected_since(before)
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
pub(super) async fn delete_stale(live: &LiveReplicas) -> Result<usize, NetworkError> {
    let mut socket = TokioSocket::new(FAMILY).map_err(NetworkError::Netlink)?;
    socket.socket_mut().bind_auto().map_err(NetworkError::Netlink)?;
    let kernel = SocketAddr::new(0, 0);
    socket
        .send_to(&message(GET, REQUEST | DUMP, &[]), &kernel)
        .await
        .map_err(NetworkError::Netlink)?;
    let mut gone = Vec::new();
    'dump: loop {
        let (bytes, _) = socket.recv_from_full().await.map_err(NetworkError::Netlink)?;
        for (kind, body) in messages(&bytes) {
            match kind {
                DONE | ERROR => break 'dump,
                _ => gone.extend(key_if_stale(body, live)),
            }
        }
    }
    let mut deleted = 0;
    for key in gone {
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
fn key_if_stale(body: &[u8], live: &LiveReplicas) -> Option<Vec<u8>> {
    let (mut key, mut status, mut replica) = (Vec::new(), 0, None);
    let mut client = None;
    for (kind, value, raw) in attributes(body.get(HEADERS - HEADER..)?) {
        match kind {
            ID | ZONE => key.extend(raw),
            TUPLE_ORIG => client = source(value),
            TUPLE_REPLY => {
                replica = source(value);
                key.extend(raw);
            }
            STATUS => status = value.first_chunk().map_or(0, |bits| u32::from_be_bytes(*bits)),
            _ => {}
        }
    }
    let is_released = [client, replica].iter().flatten().any(|end| live.released.contains(end));
    let is_lost = |replica: Ipv4Addr| {
        live.is_gone(replica) || status & SEEN_REPLY == 0 && live.suspected.contains(&replica)
    };
    (is_released || status & DST_NAT != 0 && is_lost(replica?)).then_some(key)
}

fn source(tuple: &[u8]) -> Option<Ipv4Addr> {
    let (_, ip, _) = attributes(tuple).find(|(kind, ..)| *kind == TUPLE_IP)?;
    let (_, source, _) = attributes(ip).find(|(kind, ..)| *kind == IP_SOURCE)?;
    source.first_chunk::<4>().map(|bytes| Ipv4Addr::from(*bytes))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::nfnetlink::attribute;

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
