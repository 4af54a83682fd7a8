//! Reads the PROXY protocol header (versions 1 and 2) with which a load balancer names the client of a connection.

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use shoal_model::spec::proxy_protocol::{SIGNATURE, TCP_V4, TCP_V6, VERSION_AND_COMMAND};
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;

const V1_PREFIX: &[u8] = b"PROXY ";
/// The longest header of version 1. The addresses of version 2 end earlier.
const MAX_V1_BYTES: usize = 107;
/// The length of the fixed part of version 2.
const V2_BYTES: usize = 16;
/// Version 2 with the command LOCAL, which health checks use.
const V2_LOCAL: u8 = 0x20;
/// A socket with unread bytes is always readable, so the rest of a split header has to be polled.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Debug, PartialEq, Eq)]
enum Parsed {
    Absent,
    Incomplete,
    Header { bytes: usize, client: Option<IpAddr> },
}

/// Consumes the header, if there is one, and returns the client that it names. The caller sets the timeout.
pub(super) async fn read(stream: &mut TcpStream) -> io::Result<Option<IpAddr>> {
    let mut start = [0; MAX_V1_BYTES];
    loop {
        let length = stream.peek(&mut start).await?;
        match parse(&start[..length]).ok_or(io::ErrorKind::InvalidData)? {
            Parsed::Incomplete if length > 0 => tokio::time::sleep(POLL_INTERVAL).await,
            Parsed::Incomplete | Parsed::Absent => return Ok(None),
            Parsed::Header { bytes, client } => {
                stream.read_exact(&mut vec![0; bytes]).await?;
                return Ok(client);
            }
        }
    }
}

/// Returns `None` if the header is malformed.
fn parse(start: &[u8]) -> Option<Parsed> {
    if start.starts_with(V1_PREFIX) {
        parse_v1(start)
    } else if start.starts_with(&SIGNATURE) {
        parse_v2(start)
    } else if V1_PREFIX.starts_with(start) || SIGNATURE.starts_with(start) {
        Some(Parsed::Incomplete)
    } else {
        Some(Parsed::Absent)
    }
}

fn parse_v1(start: &[u8]) -> Option<Parsed> {
    let Some(end) = start.windows(2).position(|pair| pair == b"\r\n") else {
        return (start.len() < MAX_V1_BYTES).then_some(Parsed::Incomplete);
    };
    let words: Vec<&str> = std::str::from_utf8(&start[..end]).ok()?.split(' ').collect();
    let client = match words[..] {
        [_, "UNKNOWN", ..] => None,
        [_, "TCP4" | "TCP6", client, _, _, _] => Some(client.parse().ok()?),
        _ => return None,
    };
    Some(Parsed::Header { bytes: end + 2, client })
}

fn parse_v2(start: &[u8]) -> Option<Parsed> {
    let Some(&[.., command, family, high, low]) = start.first_chunk::<V2_BYTES>() else {
        return Some(Parsed::Incomplete);
    };
    let bytes = V2_BYTES + usize::from(u16::from_be_bytes([high, low]));
    let Some(addresses) = start.get(V2_BYTES..bytes.min(MAX_V1_BYTES)) else {
        return Some(Parsed::Incomplete);
    };
    let client = match (command, family) {
        (VERSION_AND_COMMAND, TCP_V4) => Some(IpAddr::from(*addresses.first_chunk::<4>()?)),
        (VERSION_AND_COMMAND, TCP_V6) => Some(IpAddr::from(*addresses.first_chunk::<16>()?)),
        (VERSION_AND_COMMAND | V2_LOCAL, _) => None,
        _ => return None,
    };
    Some(Parsed::Header { bytes, client })
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use shoal_model::spec::proxy_protocol::ProxyProtocol;

    use super::*;

    #[test]
    fn a_header_is_read_only_when_it_is_complete() {
        for version in [ProxyProtocol::V1, ProxyProtocol::V2] {
            for client in ["192.0.2.1:5", "[2001:db8::1]:5"] {
                let client: SocketAddr = client.parse().unwrap();
                let header = version.header(client, client);
                let (bytes, client) = (header.len(), Some(client.ip()));
                assert!((0..bytes).all(|end| parse(&header[..end]) == Some(Parsed::Incomplete)));
                assert_eq!(
                    parse(&[&header[..], b"GET"].concat()),
                    Some(Parsed::Header { bytes, client })
                );
            }
        }
    }

    #[test]
    fn health_checks_are_accepted_and_malformed_headers_are_not() {
        let v2 = |rest: &[u8]| parse(&[&SIGNATURE[..], rest].concat());
        assert_eq!(v2(&[0x20, 0, 0, 0]), Some(Parsed::Header { bytes: 16, client: None }));
        assert_eq!(parse(b"PROXY UNKNOWN\r\n"), Some(Parsed::Header { bytes: 15, client: None }));
        assert_eq!(parse(b"PROPFIND /"), Some(Parsed::Absent));
        assert_eq!(v2(&[0x21, 0x11, 0, 1, 9]), None);
        assert_eq!(parse(b"PROXY TCP4 a b 1 2\r\n"), None);
        assert_eq!(parse(&V1_PREFIX.repeat(18)), None);
    }
}
