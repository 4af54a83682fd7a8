//! Constraints, in Swarm's grammar and with Swarm's meaning: `key == value` or `key != value`. shoal adds
//! `key in (a,b)` and `key notin (a,b)`, and allows `/` in a key.
//!
//! Keys: `node.id`, `node.hostname`, `node.role`, `node.ip` (an address or a CIDR), `node.platform.os`,
//! `node.platform.arch`, `node.labels.NAME`, `engine.labels.NAME`, and shoal's own `node.zone`. Keys and values are
//! case-insensitive; label names are case-sensitive. A missing label counts as empty, so `!=` matches and `==` does
//! not. An unknown key never matches, even with `!=`, so that a typo cannot place replicas everywhere. Behaviour and
//! error messages follow swarmkit's manager/constraint, because users and scripts rely on them.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use membership::id::ServiceId;

use crate::host::{DEDICATED, HARDWARE, Host};

/// Begins the text of a constraint on hardware. No parsed constraint begins with it, because a key has no spaces.
pub(crate) const HARDWARE_PREFIX: &str = "the need for ";

/// A parsed constraint.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Constraint {
    key: String,
    operator: Operator,
    value: String,
    neighbors: Option<Arc<Neighbors>>,
}

/// The meaning of a constraint on the other services of a host. The caller resolves names and labels to ids.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Neighbors {
    /// The host must have a replica of one of these services.
    Near(BTreeSet<ServiceId>),
    /// The host must have no replica of these services. A replica that finds one beside it leaves.
    YieldsTo(BTreeSet<ServiceId>),
    /// No replica is added to a host that has one of these services. A running one stays, because they yield.
    Avoids(BTreeSet<ServiceId>),
    /// No restriction. Only the replicas of a service with some `Neighbors` are visible to the constraints of others.
    Anchor,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Operator {
    Equal,
    NotEqual,
    In,
    NotIn,
    /// The host has the hardware that the value names. It has no syntax.
    Has,
}

/// In the order in which Swarm tries them.
const OPERATORS: [(&str, Operator); 4] = [
    ("==", Operator::Equal),
    ("!=", Operator::NotEqual),
    (" in ", Operator::In),
    (" notin ", Operator::NotIn),
];

/// A constraint parse error, with Swarm's wording.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConstraintError {
    #[error("constraint expected one operator from ==, !=")]
    NoOperator,
    #[error("key '{0}' is invalid")]
    Key(String),
    #[error("value '{0}' is invalid")]
    Value(String),
}

impl Constraint {
    pub fn parse(text: &str) -> Result<Self, ConstraintError> {
        let (key, operator, value) = OPERATORS
            .iter()
            .find_map(|(sign, operator)| {
                text.split_once(sign).map(|(key, value)| (key, *operator, value))
            })
            .ok_or(ConstraintError::NoOperator)?;
        let (key, value) = (key.trim(), value.trim());
        if !is_key(key) {
            return Err(ConstraintError::Key(key.to_owned()));
        }
        let is_valid = match operator {
            Operator::Equal | Operator::NotEqual | Operator::Has => is_value(value),
            Operator::In | Operator::NotIn => {
                value.starts_with('(')
                    && value.ends_with(')')
                    && members(value).all(|member| member.is_empty() || is_value(member))
            }
        };
        if !is_valid {
            return Err(ConstraintError::Value(value.to_owned()));
        }
        Ok(Self { key: key.to_owned(), operator, value: value.to_owned(), neighbors: None })
    }

    /// Parses all constraints of a service, stopping at the first error.
    pub fn parse_all<'t>(
        texts: impl IntoIterator<Item = &'t str>,
    ) -> Result<Vec<Self>, ConstraintError> {
        texts.into_iter().map(Self::parse).collect()
    }

    /// The constraint that keeps a service off [dedicated](DEDICATED) hosts. Its replicas leave such a host as in a drain.
    pub fn undedicated() -> Self {
        Self {
            key: format!("node.labels.{DEDICATED}"),
            operator: Operator::Equal,
            value: String::new(),
            neighbors: None,
        }
    }

    pub(crate) fn is_undedicated(&self) -> bool {
        self.value.is_empty()
    }

    /// The constraint that a host has a device or a runtime, by its name in [`HARDWARE`]. It holds on a host without that label,
    /// so that replicas stay while a restarted node waits for its engine. Such a host gets no new replica.
    pub fn hardware(name: &str) -> Self {
        Self {
            key: format!("engine.labels.{HARDWARE}"),
            operator: Operator::Has,
            value: name.to_owned(),
            neighbors: None,
        }
    }

    pub(crate) fn is_hardware(&self) -> bool {
        self.operator == Operator::Has
    }

    /// Makes this a constraint on the host's other services, whatever its key.
    #[must_use]
    pub fn with_neighbors(self, neighbors: Neighbors) -> Self {
        Self { neighbors: Some(Arc::new(neighbors)), ..self }
    }

    pub fn neighbors(&self) -> Option<&Neighbors> {
        self.neighbors.as_deref()
    }

    pub fn key(&self) -> &str {
        &self.key
    }

    pub fn value(&self) -> &str {
        &self.value
    }

    /// Whether the operator is `==`.
    pub fn is_equality(&self) -> bool {
        self.operator == Operator::Equal
    }

    /// Whether the operator is `in` or `notin`.
    pub fn is_set(&self) -> bool {
        matches!(self.operator, Operator::In | Operator::NotIn)
    }

    /// Returns true if the constraint pins the service to one host, whichever hosts join later.
    pub fn names_one_host(&self) -> bool {
        let key = self.key.to_ascii_lowercase();
        self.operator == Operator::Equal && matches!(key.as_str(), "node.id" | "node.hostname")
    }

    /// Returns true if `host` satisfies the constraint. One on [`Neighbors`] depends on the loads instead, and holds here.
    pub fn holds(&self, host: &Host) -> bool {
        if self.neighbors.is_some() {
            return true;
        }
        if self.is_hardware() {
            return !host.engine_labels.contains_key(HARDWARE) || host.has_hardware(&self.value);
        }
        let key = self.key.to_ascii_lowercase();
        match key.as_str() {
            "node.id" => self.matches(&host.id.to_string()),
            "node.hostname" => self.matches(&host.name),
            "node.role" => self.matches(&host.role),
            "node.zone" => self.matches(&host.zone),
            "node.ip" => self.matches_ip(host.ip),
            "node.platform.os" => self.matches(&host.os),
            "node.platform.arch" => self.matches(&host.arch),
            _ => {
                let labels =
                    [("node.labels.", &host.node_labels), ("engine.labels.", &host.engine_labels)];
                labels.iter().any(|(prefix, labels)| {
                    // Use the original key, since label names are case-sensitive.
                    key.starts_with(prefix)
                        && key.len() > prefix.len()
                        && self.matches(labels.get(&self.key[prefix.len()..]).map_or("", |v| v))
                })
            }
        }
    }

    fn matches(&self, actual: &str) -> bool {
        self.test(|value| Some(value == actual || value.eq_ignore_ascii_case(actual)))
    }

    /// Applies the operator. `equals` returns `None` for a value that fails with every operator.
    fn test(&self, equals: impl Fn(&str) -> Option<bool>) -> bool {
        match self.operator {
            Operator::Equal | Operator::Has => equals(&self.value) == Some(true),
            Operator::NotEqual => equals(&self.value) == Some(false),
            Operator::In => members(&self.value).any(|member| equals(member) == Some(true)),
            Operator::NotIn => members(&self.value).all(|member| equals(member) == Some(false)),
        }
    }

    /// Matches an address or a CIDR. As in Swarm, any other value fails with both operators.
    fn matches_ip(&self, ip: IpAddr) -> bool {
        self.test(|value| match value.parse::<IpAddr>() {
            Ok(single) => Some(single == ip),
            Err(_) => in_cidr(value, ip),
        })
    }
}

impl fmt::Display for Constraint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let sign = match self.operator {
            Operator::Equal => "==",
            Operator::NotEqual => "!=",
            Operator::In => " in ",
            Operator::NotIn => " notin ",
            Operator::Has => return write!(f, "{HARDWARE_PREFIX}{}", self.value),
        };
        write!(f, "{}{sign}{}", self.key, if self.value.is_empty() { "\"\"" } else { &self.value })
    }
}

/// The values of a set such as `(a,b)`. `()` has only the empty value, which a missing label equals.
fn members(set: &str) -> impl Iterator<Item = &str> {
    let inner = set.strip_prefix('(').and_then(|rest| rest.strip_suffix(')'));
    inner.unwrap_or(set).split(',').map(str::trim)
}

/// `^(?i)[a-z_][a-z0-9\-_./]+$`
fn is_key(key: &str) -> bool {
    let bytes = key.as_bytes();
    bytes.len() >= 2
        && (bytes[0].is_ascii_alphabetic() || bytes[0] == b'_')
        && bytes[1..].iter().all(|b| b.is_ascii_alphanumeric() || b"-_./".contains(b))
}

/// `^(?i)[a-z0-9:\-_\s\.\*\(\)\?\+\[\]\\\^\$\|\/]+$`
fn is_value(value: &str) -> bool {
    const PUNCTUATION: &[u8] = b":-_.*()?+[]\\^$|/ \t\n\r\x0c";
    !value.is_empty()
        && value.bytes().all(|b| b.is_ascii_alphanumeric() || PUNCTUATION.contains(&b))
}

/// Returns whether `ip` is in `cidr`, or `None` if `cidr` is invalid.
fn in_cidr(cidr: &str, ip: IpAddr) -> Option<bool> {
    let (net, bits) = cidr.split_once('/')?;
    // `IpNet`'s own parser accepts leading zeros in an address, which Docker rejects.
    Some(ipnet::IpNet::new(net.parse().ok()?, bits.parse().ok()?).ok()?.contains(&ip))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::worlds::host;
    use proptest::prelude::*;

    /// 10.0.0.7, labelled `disk=SSD` by an operator and `rack=r1` on the host.
    fn example() -> Host {
        let mut host = host(7, "eu-1", 4, 8);
        host.node_labels.insert("disk".to_owned(), "SSD".to_owned());
        host.engine_labels.insert("rack".to_owned(), "r1".to_owned());
        host
    }

    fn holds(text: &str) -> bool {
        Constraint::parse(text).unwrap().holds(&example())
    }

    #[test]
    fn a_set_matches_any_of_its_values_and_the_empty_one_a_missing_label() {
        assert!(
            holds("node.labels.disk in (nvme, ssd)") && !holds("node.labels.disk notin (nvme,ssd)")
        );
        assert!(holds("node.labels.disk notin (hdd)") && !holds("node.labels.disk in (hdd)"));
        assert!(
            holds("node.labels.example.com/absent in ()") && holds("node.labels.disk notin ()")
        );
        assert!(holds("node.ip in (10.1.0.0/16,10.0.0.0/24)"));
        assert!(Constraint::parse("node.labels.disk in ssd").is_err());
    }

    #[test]
    fn keys_and_values_are_compared_as_swarm_does() {
        for text in [
            "node.hostname == HOST-7",
            "NODE.Hostname==host-7",
            "node.role!=manager",
            "node.zone == eu-1",
            "node.platform.os==linux",
            "node.platform.arch == x86_64",
            "node.labels.disk==ssd",
            "engine.labels.rack == r1",
            "node.labels.missing != anything",
            "node.ip == 10.0.0.7",
            "node.ip == 10.0.0.0/24",
            "node.ip != 10.0.1.0/24",
            "node.ip != ::/0",
        ] {
            assert!(holds(text), "{text}");
            let negated = match text.contains("==") {
                true => text.replace("==", "!="),
                false => text.replace("!=", "=="),
            };
            assert!(!holds(&negated), "{negated}");
        }
        let id = example().id.to_string();
        assert!(holds(&format!("node.id=={id}")));
        assert!(!holds("node.labels.Disk==ssd"), "label names are case-sensitive");
    }

    #[test]
    fn unknown_keys_never_match() {
        for text in ["node.lables.disk!=ssd", "disk!=ssd", "node.labels.!=x", "node.ip != 10.0.0"] {
            assert!(!holds(text), "{text}");
        }
    }

    #[test]
    fn errors_match_swarm() {
        let error = |text: &str| Constraint::parse(text).unwrap_err().to_string();
        assert_eq!(error("node.role=manager"), "constraint expected one operator from ==, !=");
        assert_eq!(error(""), "constraint expected one operator from ==, !=");
        assert_eq!(error("9node==x"), "key '9node' is invalid");
        assert_eq!(error("==x"), "key '' is invalid");
        assert_eq!(error("a==x"), "key 'a' is invalid");
        assert_eq!(error("node.role=="), "value '' is invalid");
        assert_eq!(error("node.role == a > b"), "value 'a > b' is invalid");
        assert_eq!(error("node.role == a != b"), "value 'a != b' is invalid");
    }

    proptest! {
        #[test]
        fn any_text_is_a_constraint_or_an_error(text in ".*") {
            if let Ok(constraint) = Constraint::parse(&text) {
                let _ = constraint.holds(&example());
            }
        }

        #[test]
        fn text_round_trips(key in "[a-z_][a-z0-9_.-]{1,20}", value in "[a-zA-Z0-9:/]{1,20}") {
            let constraint = Constraint::parse(&format!("{key} ==  {value} ")).unwrap();
            prop_assert_eq!(constraint.to_string(), format!("{key}=={value}"));
            prop_assert_eq!(Constraint::parse(&constraint.to_string()), Ok(constraint));
        }
    }
}
