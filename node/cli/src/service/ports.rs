//! The `--publish` flags, and the changes that they make to a spec.

use serde_json::{Value, json};
use shoal_model::slot::Protocol;
use shoal_model::spec::private_ports::{self, HostAddress, PrivatePort};
use shoal_model::spec::schema::SubmittedSpec;

use super::values::fields;
use crate::exit::Failure;

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum PortFlag {
    /// An entry of `EndpointSpec.Ports`.
    Public(Value),
    Private(PrivatePort),
}

/// Parses the long form, or `[[ADDRESS:]PUBLISHED:]TARGET[/PROTOCOL]`, which means ingress.
pub(crate) fn parse(text: &str) -> Result<PortFlag, String> {
    let fields = fields(text);
    let (mut address, mut published, mut target, mut protocol, mut mode) =
        ("", None, None, "tcp", "ingress");
    if text.contains('=') {
        for field in &fields {
            match field.split_once('=') {
                Some(("host_ip", value)) if !value.is_empty() => address = value,
                Some(("published", value)) => published = Some(number(value)?),
                Some(("target", value)) => target = Some(number(value)?),
                Some(("protocol", value)) => protocol = value,
                Some(("mode", value @ ("host" | "ingress"))) => mode = value,
                _ => return Err(format!("invalid field '{field}' in '{text}'")),
            }
        }
    } else {
        let mapping;
        (mapping, protocol) = text.split_once('/').unwrap_or((text, protocol));
        let mut parts = mapping.rsplitn(3, ':');
        target = parts.next().map(number).transpose()?;
        published = match (parts.next(), parts.next()) {
            (None, _) => None,
            (Some(port), None) => Some(number(port)?),
            // An unset shell variable must not open the port to everybody.
            (_, Some("")) => return Err(format!("'{text}' has an empty address")),
            (Some(port), Some(given)) => {
                address = given;
                if port.is_empty() { None } else { Some(number(port)?) }
            }
        };
    }
    let target = target.ok_or_else(|| format!("'{text}' has no target port"))?;
    let protocol = Protocol::from_name(protocol)
        .ok_or_else(|| format!("'{protocol}' is not a protocol: tcp, udp or sctp"))?;
    match HostAddress::parse(address) {
        Some(HostAddress::All) => {
            let mut port = json!({"Protocol": protocol.name(), "TargetPort": target});
            if let Some(published) = published {
                port["PublishedPort"] = json!(published);
            }
            port["PublishMode"] = json!(mode);
            Ok(PortFlag::Public(port))
        }
        Some(HostAddress::One(address)) => Ok(PortFlag::Private(PrivatePort {
            address,
            published: published.unwrap_or(0),
            target,
            protocol,
            is_host_mode: mode == "host",
        })),
        Some(HostAddress::Unsupported) | None => {
            Err(format!("'{address}' is not an IPv4 address of a host"))
        }
    }
}

fn number(text: &str) -> Result<u16, String> {
    match text.parse() {
        Ok(port) if port > 0 => Ok(port),
        _ => Err(format!("'{text}' is not a port: write a number from 1 to 65535")),
    }
}

pub(super) fn public(flags: &[PortFlag]) -> Vec<Value> {
    let entry = |flag: &PortFlag| match flag {
        PortFlag::Public(port) => Some(port.clone()),
        PortFlag::Private(_) => None,
    };
    flags.iter().filter_map(entry).collect()
}

/// Removes the private ports with these targets, and then adds those among the flags.
pub(super) fn change_private(
    spec: &mut Value,
    add: &[PortFlag],
    remove: &[u16],
) -> Result<(), Failure> {
    if add.is_empty() && remove.is_empty() {
        return Ok(());
    }
    let mut ports = private_ports::read(&SubmittedSpec::of(spec))
        .map_err(|error| Failure::usage(error.to_string()))?;
    ports.retain(|port| !remove.contains(&port.target));
    for flag in add {
        if let PortFlag::Private(port) = flag {
            ports.push(*port);
        }
    }
    private_ports::write(spec, ports);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_in_both_forms() {
        let public = |protocol: &str, target: u16, published: u16, mode: &str| {
            Ok(PortFlag::Public(
                json!({"Protocol": protocol, "TargetPort": target, "PublishedPort": published, "PublishMode": mode}),
            ))
        };
        assert_eq!(parse("mode=host,target=80,published=8080"), public("tcp", 80, 8080, "host"));
        assert_eq!(parse("53:53/udp"), public("udp", 53, 53, "ingress"));
        assert_eq!(parse("0.0.0.0:81:80"), public("tcp", 80, 81, "ingress"));
        for (text, label) in [
            ("127.0.0.1:81:80", "127.0.0.1:81:80"),
            ("[::1]::53/udp", "127.0.0.1::53/udp"),
            ("host_ip=10.0.0.1,mode=host,target=80,published=81", "10.0.0.1:81:80/host"),
        ] {
            assert_eq!(parse(text), label.parse().map(PortFlag::Private));
        }
        let bad = " x 80:0 mode=host mode=x,target=1 70000 80/xyz :80:80 host_ip=,target=1 db:80:80 [fd00::1]:80:80";
        for text in bad.split(' ') {
            assert!(parse(text).is_err(), "{text}");
        }
    }
}
