//! Every parser that shoal wrote for bytes from outside, with what must hold whatever comes: nothing panics, and what was
//! understood once is understood the same when it is written and read again.
//!
//! The fuzz targets in `tests/fuzz` run these same functions.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::LazyLock;

use daemon::settings::{PartialSettings, Settings, SettingsFile};
use gossip::{Ticket, Token};
use membership::detector::EdgeReport;
use membership::fact::SignedFact;
use membership::id::NodeId;
use membership::member::{Health, Profile};
use membership::message::Envelope;
use membership::record::Record;
use membership::wire::{self, Versioned};
use node::images::Content;
use node::io::network::picture::{Subnet, Wireguard};
use node::slot::{ClaimPart, History};
use node::spec::proxy_protocol::ProxyProtocol;
use node::spec::routes::path::Path as AskedPath;
use node::spec::routes::rule::{Request, Rule};
use node::spec::{ServiceSpec, scale, template};
use node::view::networks::{Blocks, Containers, Endpoints};
use placement::{Constraint, Preference};
use serde_json::{Value, json};
use simulations::scenario::Scenario;

use super::samples;

/// A parser: its name, itself, and what it is usually given.
pub struct Parser {
    pub name: &'static str,
    /// Whether the bytes were understood.
    pub run: fn(&[u8]) -> bool,
    pub samples: fn() -> Vec<Vec<u8>>,
}

pub const PARSERS: [Parser; 12] = [
    Parser { name: "messages", run: messages, samples: samples::messages },
    Parser { name: "facts", run: facts, samples: samples::facts },
    Parser { name: "tokens", run: tokens, samples: samples::tokens },
    Parser { name: "templates", run: templates, samples: samples::templates },
    Parser { name: "rules", run: rules, samples: samples::rules },
    Parser { name: "specs", run: specs, samples: samples::specs },
    Parser { name: "requests", run: requests, samples: samples::requests },
    Parser { name: "settings", run: settings, samples: samples::settings },
    Parser { name: "scenarios", run: scenarios, samples: samples::scenarios },
    Parser { name: "headers", run: headers, samples: samples::headers },
    Parser { name: "words", run: words, samples: samples::words },
    Parser { name: "texts", run: texts, samples: samples::texts },
];

fn again<T: Versioned + PartialEq + std::fmt::Debug>(bytes: &[u8]) -> bool {
    let Ok(value) = wire::decode::<T>(bytes) else { return false };
    if let Ok(written) = wire::encode(&value) {
        assert_eq!(wire::decode::<T>(&written).as_ref(), Ok(&value));
    }
    true
}

pub fn messages(bytes: &[u8]) -> bool {
    again::<Envelope>(bytes) || again::<Record>(bytes) || again::<SignedFact>(bytes)
}

pub fn facts(bytes: &[u8]) -> bool {
    again::<ClaimPart>(bytes)
        || again::<History>(bytes)
        || again::<Profile>(bytes)
        || again::<Health>(bytes)
        || again::<EdgeReport>(bytes)
        || again::<Blocks>(bytes)
        || again::<Endpoints>(bytes)
        || again::<Containers>(bytes)
        || again::<Wireguard>(bytes)
}

pub fn tokens(bytes: &[u8]) -> bool {
    let Ok(text) = std::str::from_utf8(bytes) else { return false };
    if let Ok(token) = text.parse::<Token>() {
        assert!(token.reveal().parse::<Token>().is_ok_and(|again| again == token));
        return true;
    }
    let Ok(ticket) = text.parse::<Ticket>() else { return false };
    assert!(ticket.reveal().parse::<Ticket>().is_ok_and(|again| again.reveal() == ticket.reveal()));
    true
}

struct Task;

impl template::Lookup for Task {
    fn env(&self, name: &str) -> String {
        name.to_owned()
    }

    fn config(&self, target: &str) -> Option<Vec<u8>> {
        (!target.is_empty()).then(|| target.as_bytes().to_vec())
    }

    fn secret(&self, target: &str) -> Option<Vec<u8>> {
        self.config(target)
    }
}

pub fn templates(bytes: &[u8]) -> bool {
    static WORDS: LazyLock<Value> = LazyLock::new(|| {
        json!({
            "Service": { "ID": "s", "Name": "web", "Labels": { "a": "b" } },
            "Node": { "ID": "n", "Hostname": "h1", "Platform": { "OS": "linux" } },
            "Task": { "ID": "t", "Name": "web.1", "Slot": 1 },
        })
    });
    if template::expand_content(bytes, &WORDS, &Task).is_err() {
        return false;
    }
    assert!(template::check_content(bytes).is_ok());
    if let Ok(text) = std::str::from_utf8(bytes) {
        let _ = template::expand(text, &WORDS);
    }
    true
}

/// A request whose every part is the rule's own text, so that patterns meet what they are made of.
struct Asked<'a> {
    text: &'a str,
    paths: Vec<String>,
}

impl Request for Asked<'_> {
    fn host(&self) -> &str {
        self.text
    }

    fn paths(&self) -> &[String] {
        &self.paths
    }

    fn query(&self) -> &str {
        self.text
    }

    fn method(&self) -> &str {
        "GET"
    }

    fn has_header(&self, _: &str, fits: &dyn Fn(&str) -> bool) -> bool {
        fits(self.text)
    }

    fn client(&self) -> IpAddr {
        IpAddr::V4(Ipv4Addr::LOCALHOST)
    }
}

pub fn rules(bytes: &[u8]) -> bool {
    let Ok(text) = std::str::from_utf8(bytes) else { return false };
    let Ok(rule) = Rule::parse(text) else { return false };
    let paths = AskedPath::of(text).map(|path| path.readings().to_vec()).unwrap_or_default();
    let _ = rule.matches(&Asked { text, paths });
    let names: BTreeSet<String> = rule.names();
    assert!(names.iter().all(|name| *name == name.to_ascii_lowercase()));
    true
}

pub fn specs(bytes: &[u8]) -> bool {
    let Ok(spec) = serde_json::from_slice::<Value>(bytes) else { return false };
    let Ok(parsed) = ServiceSpec::parse(&spec) else { return false };
    let _ = (parsed.volume_warning(), scale::warning(&spec));
    if let Some(scale) = &parsed.scale {
        assert!([0, 1, u64::MAX].iter().all(|load| scale.within(scale.needed(*load)) > 0));
    }
    true
}

/// A spec as it comes to the API. What is stored of it is stored the same when a client sends it back.
pub fn requests(bytes: &[u8]) -> bool {
    let Ok(mut spec) = serde_json::from_slice::<Value>(bytes) else { return false };
    if daemon::api::service_spec(&mut spec).is_err() {
        return false;
    }
    let mut again = spec.clone();
    assert!(
        daemon::api::service_spec(&mut again).is_ok() && again == spec,
        "{spec} became {again}"
    );
    true
}

pub fn settings(bytes: &[u8]) -> bool {
    let Ok(text) = std::str::from_utf8(bytes) else { return false };
    let Ok(file) = SettingsFile::parse(Path::new("shoal.toml"), text) else { return false };
    // With these two no file of the machine is read, and none of its addresses is looked for.
    let flags = PartialSettings {
        token: Some(samples::TOKEN.to_owned()),
        advertise: Some("127.0.0.1".to_owned()),
        ..PartialSettings::default()
    };
    Settings::layered(flags, |_| None, Some(file)).is_ok()
}

pub fn scenarios(bytes: &[u8]) -> bool {
    std::str::from_utf8(bytes).is_ok_and(|text| Scenario::parse("own.toml", text).is_ok())
}

/// What is written for a connection says who asked, whatever addresses the two sides have.
pub fn headers(bytes: &[u8]) -> bool {
    let Some((ends, _)) = bytes.split_first_chunk::<36>() else { return false };
    let number = |at: usize| u16::from_be_bytes([ends[at], ends[at + 1]]);
    let end = |at: usize| {
        let mut all = [0; 16];
        all.copy_from_slice(&ends[at..at + 16]);
        // Addresses of both kinds, and those that a socket for both kinds shows.
        let address = match ends[at] % 3 {
            0 => IpAddr::from([all[1], all[2], all[3], all[4]]),
            1 => Ipv4Addr::new(all[1], all[2], all[3], all[4]).to_ipv6_mapped().into(),
            _ => IpAddr::from(all),
        };
        SocketAddr::new(address, number(at + 16))
    };
    let (client, asked) = (end(0), end(18));
    let line = String::from_utf8(ProxyProtocol::V1.header(client, asked)).unwrap_or_default();
    assert!(line.len() <= 107, "the longest that its specification allows: {line}");
    let words: Vec<&str> = line.trim_end_matches("\r\n").split(' ').collect();
    let said = words[2].parse::<IpAddr>().map(|address| address.to_canonical());
    assert_eq!(said, Ok(client.ip().to_canonical()));
    assert_eq!((words.len(), words[4].parse()), (6, Ok(client.port())));
    let binary = ProxyProtocol::V2.header(client, asked);
    assert_eq!(binary.len(), if words[1] == "TCP4" { 28 } else { 52 });
    assert!(
        binary.ends_with(&[&client.port().to_be_bytes()[..], &asked.port().to_be_bytes()].concat())
    );
    true
}

fn said_again<T: std::str::FromStr + ToString + PartialEq + std::fmt::Debug>(text: &str) -> bool {
    let Ok(value) = text.parse::<T>() else { return false };
    assert_eq!(value.to_string().parse::<T>().ok(), Some(value));
    true
}

/// Short texts in specs, commands and the API.
pub fn words(bytes: &[u8]) -> bool {
    let Ok(text) = std::str::from_utf8(bytes) else { return false };
    Constraint::parse(text).is_ok()
        | Preference::parse(text).is_ok()
        | said_again::<Content>(text)
        | said_again::<Subnet>(text)
        | said_again::<NodeId>(text)
}

/// What was read is text: with the line ends of one system, and the same when it is saved and read again.
pub fn texts(bytes: &[u8]) -> bool {
    let Ok(text) = files::decode(bytes) else { return false };
    assert!(!text.contains(['\r', '\0']));
    // A mark in the middle of a text is a part of it, and at its beginning it says how it is saved.
    if !text.starts_with('\u{feff}') && !text.ends_with('\u{1a}') {
        assert_eq!(files::decode(text.as_bytes()).ok(), Some(text));
    }
    true
}
