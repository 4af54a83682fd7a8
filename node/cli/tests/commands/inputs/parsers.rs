//! All of shoal's own parsers of untrusted input, with their invariants: no input causes a panic, and a parsed value
//! survives a round trip.
//!
//! The fuzz targets in `tests/fuzz` run these same functions.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::LazyLock;

use gossip::{Ticket, Token};
use membership::detector::EdgeReport;
use membership::fact::SignedFact;
use membership::id::{AssetId, NetworkId, NodeId};
use membership::member::{Health, Profile};
use membership::message::Envelope;
use membership::record::Record;
use membership::wire::{self, Versioned};
use placement::{Constraint, Preference};
use serde_json::{Value, json};
use shoal_backups::state::{self as backup, ClusterState};
use shoal_core::images::ImageDigest;
use shoal_core::view::networks::{Blocks, Containers, Endpoints};
use shoal_core::view::primaries::Primaries;
use shoal_kubernetes::admit::{Change, Current, Validation, admit};
use shoal_kubernetes::json::Json;
use shoal_kubernetes::patch::PatchKind;
use shoal_kubernetes::resources::Target;
use shoal_kubernetes::{Resource, body, translate, view};
use shoal_model::access::allowance::Allowance;
use shoal_model::access::fields;
use shoal_model::access::namespace::{Namespace, Namespaces};
use shoal_model::access::policy::{Checker, Names};
use shoal_model::access::role::Grant;
use shoal_model::io::floating::Candidacies;
use shoal_model::io::network::config::{Subnet, Wireguard};
use shoal_model::slot::{ClaimPart, History};
use shoal_model::spec::files::AssetKind;
use shoal_model::spec::proxy_protocol::ProxyProtocol;
use shoal_model::spec::routes::path::Path as RequestPath;
use shoal_model::spec::routes::rule::{Request, Rule};
use shoal_model::spec::{ServiceSpec, scale, template};
use shoal_secrets::credentials::Invitation;
use shoal_secrets::secret_key::SecretKey;
use shoal_settings::{PartialSettings, Settings, SettingsFile};

use super::samples;

/// A parser under test and its sample inputs.
pub struct Parser {
    pub name: &'static str,
    /// Returns whether the input was parsed successfully.
    pub run: fn(&[u8]) -> bool,
    pub samples: fn() -> Vec<Vec<u8>>,
}

pub const PARSERS: [Parser; 13] = [
    Parser { name: "objects", run: objects, samples: samples::objects },
    Parser { name: "messages", run: messages, samples: samples::messages },
    Parser { name: "facts", run: facts, samples: samples::facts },
    Parser { name: "tokens", run: tokens, samples: samples::tokens },
    Parser { name: "access", run: access, samples: samples::access },
    Parser { name: "templates", run: templates, samples: samples::templates },
    Parser { name: "rules", run: rules, samples: samples::rules },
    Parser { name: "specs", run: specs, samples: samples::specs },
    Parser { name: "requests", run: requests, samples: samples::requests },
    Parser { name: "settings", run: settings, samples: samples::settings },
    Parser { name: "headers", run: headers, samples: samples::headers },
    Parser { name: "words", run: words, samples: samples::words },
    Parser { name: "texts", run: texts, samples: samples::texts },
];

fn round_trips<T: Versioned + PartialEq + std::fmt::Debug>(bytes: &[u8]) -> bool {
    let Ok(value) = wire::decode::<T>(bytes) else { return false };
    if let Ok(written) = wire::encode(&value) {
        assert_eq!(wire::decode::<T>(&written).as_ref(), Ok(&value));
    }
    true
}

pub fn messages(bytes: &[u8]) -> bool {
    round_trips::<Envelope>(bytes)
        || round_trips::<Record>(bytes)
        || round_trips::<SignedFact>(bytes)
}

pub fn facts(bytes: &[u8]) -> bool {
    round_trips::<ClaimPart>(bytes)
        || round_trips::<History>(bytes)
        || round_trips::<Profile>(bytes)
        || round_trips::<Health>(bytes)
        || round_trips::<EdgeReport>(bytes)
        || round_trips::<Blocks>(bytes)
        || round_trips::<Endpoints>(bytes)
        || round_trips::<Containers>(bytes)
        || round_trips::<Primaries>(bytes)
        || round_trips::<Candidacies>(bytes)
        || round_trips::<Wireguard>(bytes)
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

/// Checks grants, allowances, invitations and backups.
pub fn access(bytes: &[u8]) -> bool {
    if let Ok(key) = SecretKey::parse(samples::TOKEN) {
        assert!(backup::decrypt(bytes, &key).is_err());
    }
    if let Ok(state) = ClusterState::decode(bytes) {
        assert_eq!(state.encode().and_then(|bytes| ClusterState::decode(&bytes)), Ok(state));
        return true;
    }
    let Ok(text) = std::str::from_utf8(bytes) else { return false };
    if let Ok(invitation) = Invitation::parse(text) {
        assert_eq!(Invitation::parse(&invitation.reveal()), Ok(invitation));
        return true;
    }
    string_round_trips::<Grant>(text) | string_round_trips::<Allowance>(text)
}

struct NoNames;

impl Names for NoNames {
    fn network(&self, _: NetworkId) -> Option<&str> {
        None
    }

    fn asset(&self, _: AssetKind, _: AssetId) -> Option<&str> {
        None
    }
}

fn check_policy(spec: &Value) {
    let namespace =
        Namespace { name: "a".to_owned(), allow: BTreeSet::new(), share: Default::default() };
    let namespaces = Namespaces::from_iter([namespace.clone()]);
    Checker::new(&namespaces, &namespace).service(spec, &NoNames);
    fields::redact(fields::SERVICE, &mut spec.clone());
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

/// A request whose fields are all the rule's own text, so that patterns are matched against their own characters.
struct RuleRequest<'a> {
    text: &'a str,
    paths: Vec<String>,
}

impl Request for RuleRequest<'_> {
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
    let paths = RequestPath::of(text).map(|path| path.readings().to_vec()).unwrap_or_default();
    let _ = rule.matches(&RuleRequest { text, paths });
    let names: BTreeSet<String> = rule.names();
    assert!(names.iter().all(|name| *name == name.to_ascii_lowercase()));
    true
}

pub fn specs(bytes: &[u8]) -> bool {
    let Ok(spec) = serde_json::from_slice::<Value>(bytes) else { return false };
    check_policy(&spec);
    let Ok(parsed) = ServiceSpec::parse(&spec) else { return false };
    let _ = (parsed.volume_warning(), scale::warning(&parsed.submitted));
    if let Some(scale) = &parsed.scale {
        assert!([0, 1, u64::MAX].iter().all(|load| scale.clamp_replicas(scale.needed(*load)) > 0));
    }
    true
}

/// Checks a spec as the API receives it. Normalization must be idempotent, because clients send stored specs back.
pub fn requests(bytes: &[u8]) -> bool {
    let Ok(mut spec) = serde_json::from_slice::<Value>(bytes) else { return false };
    if shoal_api::service_spec(&mut spec).is_err() {
        return false;
    }
    check_policy(&spec);
    let mut again = spec.clone();
    assert!(shoal_api::service_spec(&mut again).is_ok() && again == spec, "{spec} became {again}");
    true
}

pub fn settings(bytes: &[u8]) -> bool {
    let Ok(text) = std::str::from_utf8(bytes) else { return false };
    let Ok(file) = SettingsFile::parse(Path::new("shoal.toml"), text) else { return false };
    // These two keep the parser from reading files or detecting addresses on this machine.
    let flags = PartialSettings {
        token: Some(samples::TOKEN.to_owned()),
        advertise: Some("127.0.0.1".to_owned()),
        ..PartialSettings::default()
    };
    Settings::layered(flags, |_| None, Some(file)).is_ok()
}

/// Checks that a PROXY protocol header identifies the client, for any combination of address families.
pub fn headers(bytes: &[u8]) -> bool {
    let Some((ends, _)) = bytes.split_first_chunk::<36>() else { return false };
    let number = |at: usize| u16::from_be_bytes([ends[at], ends[at + 1]]);
    let end = |at: usize| {
        let mut all = [0; 16];
        all.copy_from_slice(&ends[at..at + 16]);
        // IPv4, IPv6, and the IPv4-mapped addresses that a dual-stack socket reports.
        let address = match ends[at] % 3 {
            0 => IpAddr::from([all[1], all[2], all[3], all[4]]),
            1 => Ipv4Addr::new(all[1], all[2], all[3], all[4]).to_ipv6_mapped().into(),
            _ => IpAddr::from(all),
        };
        SocketAddr::new(address, number(at + 16))
    };
    let (client, server) = (end(0), end(18));
    let line = String::from_utf8(ProxyProtocol::V1.header(client, server)).unwrap_or_default();
    assert!(line.len() <= 107, "exceeds the specification's maximum length: {line}");
    let words: Vec<&str> = line.trim_end_matches("\r\n").split(' ').collect();
    let source = words[2].parse::<IpAddr>().map(|address| address.to_canonical());
    assert_eq!(source, Ok(client.ip().to_canonical()));
    assert_eq!((words.len(), words[4].parse()), (6, Ok(client.port())));
    let binary = ProxyProtocol::V2.header(client, server);
    assert_eq!(binary.len(), if words[1] == "TCP4" { 28 } else { 52 });
    assert!(
        binary
            .ends_with(&[&client.port().to_be_bytes()[..], &server.port().to_be_bytes()].concat())
    );
    true
}

fn string_round_trips<T: std::str::FromStr + ToString + PartialEq + std::fmt::Debug>(
    text: &str,
) -> bool {
    let Ok(value) = text.parse::<T>() else { return false };
    assert_eq!(value.to_string().parse::<T>().ok(), Some(value));
    true
}

/// Checks the parsers of short strings in specs, commands and the API.
pub fn words(bytes: &[u8]) -> bool {
    let Ok(text) = std::str::from_utf8(bytes) else { return false };
    Constraint::parse(text).is_ok()
        | Preference::parse(text).is_ok()
        | string_round_trips::<ImageDigest>(text)
        | string_round_trips::<Subnet>(text)
        | string_round_trips::<NodeId>(text)
}

/// Checks that decoded text has normalized line endings and survives a round trip.
pub fn texts(bytes: &[u8]) -> bool {
    let Ok(text) = shoal_files::decode(bytes) else { return false };
    assert!(!text.contains(['\r', '\0']));
    // A byte order mark is content in the middle of a text, but selects the encoding at the start.
    if !text.starts_with('\u{feff}') {
        assert_eq!(shoal_files::decode(text.as_bytes()).ok(), Some(text));
    }
    true
}

/// Checks a request body of the Kubernetes API. The first byte says whether it is an object in JSON or protobuf, or one of the
/// patches, which apply to a Deployment. An accepted object must be accepted again, unchanged.
pub fn objects(bytes: &[u8]) -> bool {
    let Some((mode, bytes)) = bytes.split_first() else { return false };
    let content_type = if *mode == b'p' { "application/vnd.kubernetes.protobuf" } else { "" };
    let Ok(body) = body::decode(content_type, bytes) else { return false };
    let resource = Resource::of_kind(body["kind"].text()).unwrap_or(Resource::known("Deployment"));
    let target = Target::new(resource, if resource.is_namespaced { "shop" } else { "" }, "web");
    let store = |change: Change, current: Option<&Current>| {
        let mut admitted = admit(&target, &change, current, Validation::Warn).ok()?;
        translate::translate(resource, &mut admitted, &translate::Context::default()).ok()?;
        let shown = view::preview(&admitted, current, Default::default());
        Some((admitted.is_changed, Current { stored: admitted.stored, shown }))
    };
    let existing = || Some(store(Change::Create(samples::deployment()), None)?.1);
    let (change, current) = match mode {
        b'j' => (Change::Patch(PatchKind::Json, body), existing()),
        b'm' => (Change::Patch(PatchKind::Merge, body), existing()),
        b's' => (Change::Patch(PatchKind::Strategic, body), existing()),
        b'a' => (
            Change::Apply { object: body, manager: "test".to_owned(), is_forced: false },
            existing(),
        ),
        _ => (Change::Create(body), None),
    };
    let Some((_, stored)) = store(change, current.as_ref()) else { return false };
    let again = store(Change::Replace(stored.shown.clone()), Some(&stored));
    assert_eq!(again.map(|(is_changed, _)| is_changed), Some(false), "{}", stored.shown);
    true
}
