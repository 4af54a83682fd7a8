//! The network policy of a stack's service: a label that lists the clients that may connect to it.

use super::{AddressSet, Peer, Port, PortRange, Rule};
use crate::slot::Protocol;
use crate::spec::{SpecError, check_name, invalid};

/// Service label: The [permitted clients](docs/guides/networking.md#network-policies), such as `web:5432,backup`, or
/// `none`.
///
/// The value is a list of `CLIENT[:PORT[-PORT][/PROTOCOL]]`, where a client is a service or an IPv4 range.
pub const LABEL: &str = "shoal.allow-from";
const MAX_ENTRIES: usize = 64;

/// Returns one rule for each entry, with the services' names as the operator wrote them.
///
/// # Errors
/// An entry is malformed, or there are none or too many.
pub fn parse(text: &str) -> Result<Vec<Rule>, SpecError> {
    let words = text.split(|c: char| c == ',' || c.is_whitespace());
    let entries = Vec::from_iter(words.filter(|word| !word.is_empty()));
    if entries == ["none"] {
        return Ok(Vec::new());
    }
    if !(1..=MAX_ENTRIES).contains(&entries.len()) {
        return Err(invalid(format!(
            "label {LABEL}: expected 1 to {MAX_ENTRIES} clients, or none"
        )));
    }
    let parse = |entry: &str| {
        parse_entry(entry).ok_or_else(|| {
            invalid(format!(
                "label {LABEL}: '{:.70}' is invalid; expected a list such as web:5432,backup,10.0.0.0/8:8000-8099/udp",
                entry.escape_debug().to_string()
            ))
        })
    };
    entries.into_iter().map(parse).collect()
}

fn parse_entry(entry: &str) -> Option<Rule> {
    let (client, ports) = match entry.split_once(':') {
        Some((client, ports)) => (client, vec![Port::Range(parse_ports(ports)?)]),
        None => (entry, Vec::new()),
    };
    // In `web:80,443`, the number is not meant as a service.
    let peer = if client.chars().all(|c| c.is_ascii_digit() || "./-".contains(c)) {
        Peer::Addresses(AddressSet::from_cidr(client)?)
    } else {
        check_name(client).ok()?;
        Peer::Service(client.to_owned())
    };
    Some(Rule { peers: vec![peer], ports })
}

fn parse_ports(text: &str) -> Option<PortRange> {
    let (numbers, name) = text.split_once('/').unwrap_or((text, "tcp"));
    let mut protocols = [Protocol::Tcp, Protocol::Udp, Protocol::Sctp].into_iter();
    let protocol = protocols.find(|protocol| protocol.name() == name)?;
    let (first, last) = numbers.split_once('-').unwrap_or((numbers, numbers));
    let (first, last): (u16, u16) = (first.parse().ok()?, last.parse().ok()?);
    (1..=last).contains(&first).then_some(PortRange { protocol, numbers: first..=last })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_name_a_client_and_optionally_ports() {
        let range = Port::Range(PortRange { protocol: Protocol::Udp, numbers: 7..=9 });
        let expected = vec![
            Rule { peers: vec![Peer::Service("web".to_owned())], ports: Vec::new() },
            Rule { peers: vec![Peer::Addresses(AddressSet::all())], ports: vec![range] },
        ];
        assert_eq!(parse("web, 0.0.0.0/0:7-9/udp"), Ok(expected));
        assert_eq!(parse("none"), Ok(Vec::new()));
        for text in ["", "web:", ":80", "web:0", "web:9-7", "web:80,443", "web:1/icmp", "::/0"] {
            assert!(parse(text).is_err(), "{text}");
        }
    }
}
