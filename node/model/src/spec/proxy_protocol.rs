//! HAProxy's PROXY protocol, which passes the client's address to a replica.
//!
//! A published port forwards to replicas on any host. Responses must return through the host that accepted the
//! connection, so a replica on another host sees that host's address instead of the client's. A service can opt in to
//! the PROXY protocol with [`LABEL`]. The accepting node then prefixes every connection to the service's published TCP
//! ports with a header, whichever replica receives it.

use std::net::{IpAddr, SocketAddr};

use crate::spec::{SpecError, SubmittedSpec, invalid};

/// Service label: `v1` or `v2` sends a [PROXY protocol header](docs/reference/networking.md#client-addresses) on
/// published TCP ports.
pub const LABEL: &str = "shoal.ingress.proxy-protocol";

/// The version of the PROXY protocol header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProxyProtocol {
    /// A line of text.
    V1,
    /// Binary.
    V2,
}

/// The signature that starts a version 2 header.
pub const SIGNATURE: [u8; 12] = *b"\r\n\r\n\0\r\nQUIT\n";
/// Version 2 with the PROXY command, as opposed to LOCAL.
pub const VERSION_AND_COMMAND: u8 = 0x21;
/// A stream over IPv4 or IPv6.
pub const TCP_V4: u8 = 0x11;
pub const TCP_V6: u8 = 0x21;

/// Reads [`LABEL`].
///
/// # Errors
/// Fails if the label has an unknown value.
pub fn parse(spec: &SubmittedSpec) -> Result<Option<ProxyProtocol>, SpecError> {
    match spec.label(LABEL) {
        None | Some("") => Ok(None),
        Some("v1") => Ok(Some(ProxyProtocol::V1)),
        Some("v2") => Ok(Some(ProxyProtocol::V2)),
        Some(other) => Err(invalid(format!("label {LABEL}: '{other}' is not one of v1, v2"))),
    }
}

impl ProxyProtocol {
    /// Returns the header for a connection from `client` to `server`.
    #[must_use]
    pub fn header(self, client: SocketAddr, server: SocketAddr) -> Vec<u8> {
        // Both addresses must be of one family. A dual-stack socket may report IPv4 addresses as IPv4-mapped IPv6.
        let (from, to) = match (client.ip().to_canonical(), server.ip().to_canonical()) {
            (IpAddr::V4(from), IpAddr::V6(to)) => (IpAddr::V6(from.to_ipv6_mapped()), to.into()),
            (IpAddr::V6(from), IpAddr::V4(to)) => (from.into(), IpAddr::V6(to.to_ipv6_mapped())),
            same => same,
        };
        match self {
            Self::V1 => {
                let family = if from.is_ipv4() { "TCP4" } else { "TCP6" };
                let (source, destination) = (client.port(), server.port());
                format!("PROXY {family} {from} {to} {source} {destination}\r\n").into_bytes()
            }
            Self::V2 => {
                let mut addresses = Vec::new();
                for address in [from, to] {
                    match address {
                        IpAddr::V4(v4) => addresses.extend(v4.octets()),
                        IpAddr::V6(v6) => addresses.extend(v6.octets()),
                    }
                }
                addresses.extend(client.port().to_be_bytes());
                addresses.extend(server.port().to_be_bytes());
                let family = if from.is_ipv4() { TCP_V4 } else { TCP_V6 };
                let mut header = SIGNATURE.to_vec();
                header.extend([VERSION_AND_COMMAND, family]);
                // 12 or 36 bytes.
                header.extend((addresses.len() as u16).to_be_bytes());
                header.extend(addresses);
                header
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn header(version: ProxyProtocol, client: &str, server: &str) -> Vec<u8> {
        version.header(client.parse().unwrap(), server.parse().unwrap())
    }

    #[test]
    fn v1_header_is_a_text_line() {
        let line = |client: &str, server: &str| {
            String::from_utf8(header(ProxyProtocol::V1, client, server)).unwrap()
        };
        assert_eq!(
            line("203.0.113.7:5000", "10.0.0.5:8080"),
            "PROXY TCP4 203.0.113.7 10.0.0.5 5000 8080\r\n"
        );
        assert_eq!(
            line("[::ffff:203.0.113.7]:5000", "[::ffff:10.0.0.5]:8080"),
            "PROXY TCP4 203.0.113.7 10.0.0.5 5000 8080\r\n"
        );
        assert_eq!(
            line("[2001:db8::7]:1", "[fd00::5]:2"),
            "PROXY TCP6 2001:db8::7 fd00::5 1 2\r\n"
        );
    }

    #[test]
    fn v2_header_matches_the_specification() {
        let v4 = header(ProxyProtocol::V2, "1.2.3.4:258", "5.6.7.8:772");
        assert_eq!(v4[..12], *b"\x0D\x0A\x0D\x0A\x00\x0D\x0A\x51\x55\x49\x54\x0A");
        assert_eq!(v4[12..], [0x21, 0x11, 0, 12, 1, 2, 3, 4, 5, 6, 7, 8, 1, 2, 3, 4]);
        let v6 = header(ProxyProtocol::V2, "[2001:db8::7]:1", "[fd00::5]:2");
        assert_eq!((v6.len(), &v6[12..16]), (52, &[0x21_u8, 0x21, 0, 36][..]));
        assert_eq!(v6[48..], [0, 1, 0, 2]);
    }

    #[test]
    fn the_label_has_two_values() {
        let of = |value: &str| parse(&SubmittedSpec::of(&json!({ "Labels": { LABEL: value } })));
        assert_eq!(of("v1"), Ok(Some(ProxyProtocol::V1)));
        assert_eq!(of("v2"), Ok(Some(ProxyProtocol::V2)));
        assert_eq!((of(""), parse(&SubmittedSpec::default())), (Ok(None), Ok(None)));
        assert!(of("v3").unwrap_err().to_string().contains("'v3' is not one of v1, v2"));
    }
}
