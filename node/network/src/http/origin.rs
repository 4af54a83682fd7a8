//! The address and scheme of a request's client: those of the connection, or those that a trusted proxy reports.
//!
//! Each proxy appends its peer to `X-Forwarded-For`, so the client is the rightmost entry that is not a trusted proxy. The
//! entries to its left are the client's own claims, and do not reach the replica.

use std::net::{IpAddr, SocketAddr};

use hyper::header::{HeaderMap, HeaderValue};
use shoal_model::spec::routes::range::IpRange;

use super::head::{FORWARDED_FOR, FORWARDED_PROTO, list_items};

/// Maximum number of entries that are read from `X-Forwarded-For`.
const MAX_HOPS: usize = 16;

pub(super) struct Origin {
    pub(super) address: IpAddr,
    /// Whether the client uses HTTPS.
    pub(super) secure: bool,
    /// The entries of a trusted proxy's `X-Forwarded-For`, from right to left.
    pub(super) hops: Vec<IpAddr>,
    /// The replica's `X-Real-Ip`.
    pub(super) real_ip: Option<HeaderValue>,
    /// The replica's `X-Forwarded-For`.
    pub(super) forwarded_for: Option<HeaderValue>,
}

pub(super) fn is_in(ranges: &[IpRange], address: IpAddr) -> bool {
    ranges.iter().any(|range| range.contains(address))
}

impl Origin {
    pub(super) fn new(address: IpAddr, secure: bool) -> Self {
        let address = address.to_canonical();
        let real_ip = HeaderValue::try_from(address.to_string()).ok();
        Self { address, secure, hops: Vec::new(), forwarded_for: real_ip.clone(), real_ip }
    }

    /// Returns the origin that a request's headers report, if this one is a trusted proxy.
    pub(super) fn forwarded(&self, headers: &HeaderMap, trusted: &[IpRange]) -> Option<Box<Self>> {
        if !is_in(trusted, self.address) {
            return None;
        }
        let hops: Vec<IpAddr> =
            list_items(headers, FORWARDED_FOR).rev().map_while(parse_hop).take(MAX_HOPS).collect();
        let (mut client, mut chain) = (self.address, self.address.to_string());
        for hop in &hops {
            (client, chain) = (*hop, format!("{hop}, {chain}"));
            if !is_in(trusted, client) {
                break;
            }
        }
        let secure =
            list_items(headers, FORWARDED_PROTO).next_back().map_or(self.secure, |scheme| {
                scheme.eq_ignore_ascii_case(b"https") || scheme == b"wss"
            });
        Some(Box::new(Self {
            hops,
            forwarded_for: chain.try_into().ok(),
            ..Self::new(client, secure)
        }))
    }
}

/// Some load balancers add the client's port.
fn parse_hop(entry: &[u8]) -> Option<IpAddr> {
    let text = std::str::from_utf8(entry).ok()?;
    let address = text.parse().or_else(|_| text.parse().map(|socket: SocketAddr| socket.ip()));
    address.ok().map(|address| address.to_canonical())
}
