//! Floating addresses as operators define them, and their records.
//!
//! They are `Kind::Cluster` records, which members of every version store and forward, and which restricted hosts do not
//! receive.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr};

use membership::record::{Key, Kind, Record};
use serde::{Deserialize, Serialize};

use crate::record_keys;

/// An address, and the way in which it follows the live hosts. Append only: the order is part of the wire format.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Address {
    /// Its holder announces it on the LAN.
    Arp(Ipv4Addr),
    /// Its holder calls the hook, which asks a cloud provider to route it there.
    Provider(Ipv4Addr),
    /// Its holder calls the hook with the addresses of the live hosts.
    Dns(String),
}

impl Address {
    /// Parses an address for the method `arp`, `provider` or `dns`.
    ///
    /// # Errors
    /// The reason why the address cannot float.
    pub fn parse(method: &str, text: &str) -> Result<Self, String> {
        match method {
            "arp" => parse_ip(text).map(Self::Arp),
            "provider" => parse_ip(text).map(Self::Provider),
            "dns" => parse_name(text).map(Self::Dns),
            _ => Err(format!("{method:?} is not a method: use arp, provider or dns")),
        }
    }

    pub fn method(&self) -> &'static str {
        match self {
            Self::Arp(_) => "arp",
            Self::Provider(_) => "provider",
            Self::Dns(_) => "dns",
        }
    }

    pub fn ip(&self) -> Option<Ipv4Addr> {
        match self {
            Self::Arp(ip) | Self::Provider(ip) => Some(*ip),
            Self::Dns(_) => None,
        }
    }

    /// The key is the same for all methods.
    pub fn key(&self) -> Key {
        record_keys::floating_address(self)
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Arp(ip) | Self::Provider(ip) => ip.fmt(f),
            Self::Dns(name) => name.fmt(f),
        }
    }
}

fn parse_ip(text: &str) -> Result<Ipv4Addr, String> {
    match text.parse() {
        Ok(IpAddr::V4(ip)) if matches!(ip.octets(), [0 | 127 | 224..=255, ..] | [169, 254, ..]) => {
            Err(format!(
                "{ip} cannot float: it is a loopback, link-local, multicast or reserved address"
            ))
        }
        Ok(IpAddr::V4(ip)) => Ok(ip),
        Ok(IpAddr::V6(ip)) => Err(format!("{ip} cannot float: only IPv4 is supported")),
        Err(_) => Err(format!(
            "{text:?} is not an IPv4 address such as 192.168.1.50, without a prefix length. A name needs the method dns"
        )),
    }
}

fn parse_name(text: &str) -> Result<String, String> {
    let name = text.trim_end_matches('.').to_ascii_lowercase();
    let is_label = |label: &str| {
        (1..=63).contains(&label.len())
            && label.trim_matches('-') == label
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
    };
    let top_level = name.rsplit_once('.').map_or("", |(_, last)| last);
    if name.len() <= 253 && name.split('.').all(is_label) && top_level.contains(char::is_alphabetic)
    {
        Ok(name)
    } else {
        Err(format!("{text:?} is not a domain name such as edge.example.com"))
    }
}

/// The body of an address's record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddressSpec {
    pub v: u16,
    pub address: Address,
    /// Placement constraints, all of which a candidate must satisfy.
    pub constraints: Vec<String>,
    /// Set by a restore, or on finding the address in foreign use. No host holds a paused address.
    pub is_paused: bool,
    /// The MAC address of the machine whose use of the address has paused it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub used_by: Option<String>,
    /// Counts the operator's requests to try again. A change makes the members forget their failures.
    #[serde(default)]
    pub retries: u32,
}

impl AddressSpec {
    /// The predicate of a sentence about a paused address, with the command that resumes it.
    pub fn describe_pause(&self) -> String {
        let constraints = String::from_iter(
            self.constraints.iter().map(|text| format!(" --constraint '{text}'")),
        );
        let (address, method) = (&self.address, self.address.method());
        let resume = format!("run `shoal address add {address} --method {method}{constraints}`");
        match &self.used_by {
            Some(mac) => format!(
                "is paused, because the machine with the MAC address {mac} uses it. Once that machine has another address, {resume}"
            ),
            None => {
                format!("is paused after a restore. When the original cluster is gone, {resume}")
            }
        }
    }

    /// Returns `None` for any other record.
    pub fn decode(record: &Record) -> Option<Self> {
        if record.key.kind != Kind::Cluster {
            return None;
        }
        let spec: Self = serde_json::from_slice(record.body.as_deref()?).ok()?;
        (record.key == spec.address.key()).then_some(spec)
    }
}
