//! Selector endpoints: a DNS name, a virtual IP and port mappings in front of the tasks of all services whose labels match.
//! A service with a primary probe has a similar endpoint in front of the tasks that pass it.

use std::collections::BTreeMap;

use super::lifecycle::{Labels, check_short_name, label_error, quoted};
use super::schema::StringMap;
use super::{ServiceSpec, SpecError, invalid};
use crate::slot::{PortStatus, Protocol};

/// Service label `shoal.endpoint.NAME.selector`, `.ports`, `.mode`: An [endpoint](docs/guides/networking.md#endpoints)
/// for several services.
pub const PREFIX: &str = "shoal.endpoint.";
/// Precedes a service's name or alias in the name of its primary.
pub const PRIMARY_PREFIX: &str = "primary.";
const MAX_ENDPOINTS: usize = 16;
const MAX_PORTS: usize = 64;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SelectorEndpoint {
    /// In lower case.
    pub name: String,
    selector: Vec<Requirement>,
    /// Connections to `published` go to `target`. Other ports are forwarded unchanged.
    pub ports: Vec<PortStatus>,
    /// The name resolves to the tasks' addresses instead of a virtual IP.
    pub dnsrr: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Requirement {
    Exists(String),
    Equals(String, String),
    Differs(String, String),
}

impl SelectorEndpoint {
    pub(super) fn take_all(labels: &mut Labels<'_>) -> Result<Vec<Self>, SpecError> {
        let mut all: BTreeMap<String, Self> = BTreeMap::new();
        for (label, rest, value) in labels.take_prefixed(PREFIX) {
            let (name, field) = rest.split_once('.').unwrap_or((rest, ""));
            let endpoint = all.entry(name.to_ascii_lowercase()).or_default();
            let parsed = check_short_name(name).and_then(|()| match (field, value.trim()) {
                ("selector", text) => {
                    parse_selector(text).map(|selector| endpoint.selector = selector)
                }
                ("ports", text) => parse_ports(text).map(|ports| endpoint.ports = ports),
                ("mode", text) => parse_mode(text).map(|dnsrr| endpoint.dnsrr = dnsrr),
                _ => Err("expected an endpoint's name, then .selector, .ports or .mode".to_owned()),
            });
            parsed.map_err(|reason| label_error(label, &reason))?;
        }
        if all.len() > MAX_ENDPOINTS {
            return Err(invalid(format!("a service can define at most {MAX_ENDPOINTS} endpoints")));
        }
        let finish = |(name, endpoint): (String, Self)| match endpoint {
            Self { ref selector, .. } if selector.is_empty() => {
                Err(invalid(format!("endpoint {name} needs the label {PREFIX}{name}.selector")))
            }
            Self { dnsrr: true, ref ports, .. } if !ports.is_empty() => Err(invalid(format!(
                "endpoint {name} cannot map ports in mode dnsrr, which has no virtual IP"
            ))),
            endpoint => Ok(Self { name, ..endpoint }),
        };
        all.into_iter().map(finish).collect()
    }

    /// Whether a service with these labels is behind the endpoint.
    pub fn selects(&self, labels: &StringMap) -> bool {
        self.selector.iter().all(|requirement| match requirement {
            Requirement::Exists(key) => labels.contains_key(key),
            Requirement::Equals(key, value) => labels.get(key) == Some(value),
            Requirement::Differs(key, value) => labels.get(key) != Some(value),
        })
    }
}

impl ServiceSpec {
    /// The name of the endpoint for its primary, if it has a primary probe. No selector endpoint has a dot in its name.
    pub fn primary_name(&self) -> Option<String> {
        let lifecycle = self.submitted.task_template.lifecycle.as_ref()?;
        lifecycle.primary.is_some().then(|| format!("{PRIMARY_PREFIX}{}", self.name))
    }
}

fn parse_mode(text: &str) -> Result<bool, String> {
    match text {
        "vip" | "dnsrr" => Ok(text == "dnsrr"),
        _ => Err(format!("expected vip or dnsrr, got {}", quoted(text))),
    }
}

fn parse_selector(text: &str) -> Result<Vec<Requirement>, String> {
    let word = |text: &str| {
        let is_plain = !text.trim().contains(|c: char| c.is_whitespace() || "=!()".contains(c));
        Some(text.trim().to_owned()).filter(|word| is_plain && !word.is_empty())
    };
    let parse = |term: &str| match (
        term.split_once("!="),
        term.split_once("==").or(term.split_once('=')),
    ) {
        (Some((key, value)), _) => Some(Requirement::Differs(word(key)?, word(value)?)),
        (None, Some((key, value))) => Some(Requirement::Equals(word(key)?, word(value)?)),
        (None, None) => word(term).map(Requirement::Exists),
    };
    let all: Option<Vec<Requirement>> = text.split(',').map(parse).collect();
    all.ok_or_else(|| {
        format!(
            "expected conditions on service labels, such as tier=web,track!=old, got {}",
            quoted(text)
        )
    })
}

fn parse_ports(text: &str) -> Result<Vec<PortStatus>, String> {
    let number = |text: &str| text.trim().parse::<u16>().ok().filter(|port| *port != 0);
    let parse = |entry: &str| {
        let (ports, protocol) = entry.trim().split_once('/').unwrap_or((entry, "tcp"));
        let protocol = [Protocol::Tcp, Protocol::Udp, Protocol::Sctp]
            .into_iter()
            .find(|known| known.name() == protocol)?;
        let (published, target) = ports.split_once(':').unwrap_or((ports, ports));
        Some(PortStatus { protocol, published: number(published)?, target: number(target)? })
    };
    let mut ports: Vec<PortStatus> = Vec::new();
    for entry in text.split(',') {
        let port = parse(entry).ok_or_else(|| {
            format!("expected mappings such as 80:8080,53:5353/udp, got {}", quoted(entry))
        })?;
        if ports
            .iter()
            .any(|other| (other.protocol, other.published) == (port.protocol, port.published))
        {
            return Err(format!("port {} is mapped twice", port.published));
        }
        if ports.len() == MAX_PORTS {
            return Err(format!("an endpoint can map at most {MAX_PORTS} ports"));
        }
        ports.push(port);
    }
    Ok(ports)
}
