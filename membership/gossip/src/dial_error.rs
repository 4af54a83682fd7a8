//! Operator-facing errors for failed connection attempts.

use std::net::SocketAddr;

use membership::id::{CellId, NodeId};
use membership::wire::PREVIOUS_RELEASE;

/// The reason a connection attempt failed. The node keeps retrying.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DialError {
    #[error(
        "the name '{host}' cannot be resolved ({reason}): check the spelling and this host's DNS, or give an IP address"
    )]
    Resolve { host: String, reason: String },
    #[error(
        "no response from {addr}/udp: check that shoal is running there, that the address and port are correct, and that no firewall drops UDP. If that host is behind another site's NAT, join through a publicly reachable member"
    )]
    Unreachable { addr: SocketAddr },
    #[error(
        "the member at {addr} does not accept this node's token: it belongs to another cluster (or uses an unknown protocol version). Get the token with `shoal token` on that member"
    )]
    OtherToken { addr: SocketAddr },
    #[error(
        "the server at {addr} does not have this cluster's token: it belongs to another cluster, or is not a shoal node"
    )]
    NotAMember { addr: SocketAddr },
    #[error("the member at {addr} belongs to another cluster: no data was exchanged")]
    OtherCluster { addr: SocketAddr },
    #[error("the member at {addr} is in cell {theirs}, but this node is in cell {ours}: join a member of the same cell", theirs = .theirs.0, ours = .ours.0)]
    OtherCell { addr: SocketAddr, theirs: CellId, ours: CellId },
    #[error(
        "the member at {addr} supports protocol versions {theirs:?}, but this node supports {ours:?}: upgrade this node"
    )]
    Version { addr: SocketAddr, theirs: (u16, u16), ours: (u16, u16) },
    #[error(
        "the node at {addr} runs a shoal older than {PREVIOUS_RELEASE} (protocol {protocol}), so this node does not connect to it. Upgrade that host. A cluster of that version must be upgraded to {PREVIOUS_RELEASE} first, or else stop shoal on all hosts, replace the binaries and start it again"
    )]
    Outdated { addr: SocketAddr, protocol: u16 },
    #[error(
        "this node was removed from the cluster, according to the member at {addr}: remove its data directory to rejoin as a new node"
    )]
    Removed { addr: SocketAddr },
    #[error(
        "the member at {addr} rejected this node: the cluster token has been rotated since this node received it. If `shoal node ls` lists it as pending there, run `shoal node approve`. Otherwise restart it with an empty data directory and the token that `shoal token` prints on that member"
    )]
    StaleToken { addr: SocketAddr },
    #[error(
        "the node at {addr} was removed from this cluster, so this node will not connect to it. Join through another member"
    )]
    PeerRemoved { addr: SocketAddr },
    #[error(
        "the gossip group of the member at {addr} is full ({members} members) and accepts no more nodes: start a second cluster"
    )]
    Full { addr: SocketAddr, members: usize },
    #[error(
        "another running process uses this node's key and is connected to the member at {addr}: was the data directory copied? Each node needs its own"
    )]
    Superseded { addr: SocketAddr },
    #[error(
        "{addr} cannot be reached from this node's socket: it listens on only one address family. Join using an address of the other family. If the cluster has only IPv6, restart this node with --advertise set to its IPv6 address or range, and without --listen"
    )]
    AddressFamily { addr: SocketAddr },
    #[error("{addr} is this node's own address")]
    SelfDial { addr: SocketAddr },
    #[error("the node at {addr} is {found}, not {expected}: the address has been reassigned")]
    OtherNode { addr: SocketAddr, expected: NodeId, found: NodeId },
    #[error("the member at {addr} closed the connection: {reason}")]
    Closed { addr: SocketAddr, reason: String },
    #[error("this node is shutting down")]
    ShuttingDown,
}
