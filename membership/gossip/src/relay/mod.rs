//! Packet forwarding between members that have no direct path.
//!
//! Relaying happens below QUIC, so TLS stays end to end and every kind of connection works unchanged. QUIC addresses a
//! relayed peer by its [`Alias`], and the [`RelaySocket`] sends such packets to the current relay behind a short header.
//! A change of relay is invisible to the connection. Packets are not nested in the relay's QUIC connection, because a
//! handshake packet would not fit and two congestion controllers would interfere.
//!
//! A relay sees who talks to whom, when and how much. It forwards only between members that are connected to it:
//! nothing for removed, pending or restricted hosts, and to no other address. Each packet must come from a member's
//! address and carry a token derived from that member's TLS session. The token is not encrypted, so an attacker who can
//! read and forge packets on that path can use up the relay's rate limit; the receiver discards such packets. To find a
//! direct path, a node sends QUIC handshakes to private addresses that may belong to unrelated machines, which cannot
//! complete them.

mod header;
mod limit;
mod socket;
mod table;

pub(crate) use header::{Alias, LegToken};
pub use limit::RelayPolicy;
pub(crate) use socket::RelaySocket;
pub(crate) use table::Leg;
