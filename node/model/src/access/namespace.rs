//! Namespaces. The name of an object decides its namespace: `shop` owns `shop`, `shop_*` and `shop-*`, ignoring case.
//!
//! `docker stack deploy` names objects in this way, so nothing needs a label, and no edit can move an object to another
//! namespace.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

use membership::record::{Key, Kind};
use membership::registers::Registers;
use placement::Constraint;
use serde::{Deserialize, Serialize};

use super::allowance::{Allowance, AllowanceKind, port_range};
use crate::record_keys;

/// Leaves room for a service's own name within Docker's 63 characters.
const MAX_NAME_BYTES: usize = 40;
/// These would own the engine's or shoal's own networks and volumes.
const RESERVED: [&str; 6] = ["shoal", "docker", "ingress", "host", "bridge", "none"];
/// Host label: For constraints only: the host runs plain processes.
pub const RUNTIME_LABEL: &str = "shoal.runtime";
pub const PROCESS_RUNTIME: &str = "process";
const SEPARATORS: [char; 2] = ['_', '-'];
/// The first version of a record whose writer knew about confinement. Earlier records imply the allowance `unconfined`.
const CONFINED_VERSION: u16 = 2;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Namespace {
    pub name: String,
    pub allow: BTreeSet<Allowance>,
    pub share: Share,
}

/// A namespace's part of the cluster. Each 0 means that nothing is set.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Share {
    /// Once any namespace has a weight, the others have 1.
    pub weight: u32,
    pub max_cpu_milli: u64,
    pub max_memory_bytes: u64,
    pub max_priority: i32,
    /// Whether the quota also stops running tasks of global services. A quota that protocol 16 stored does not, so that
    /// an upgrade stops no container.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub stops_global_tasks: bool,
}

/// The fields of a [`Share`] to set.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ShareChange {
    pub weight: Option<u32>,
    pub max_cpu_milli: Option<u64>,
    pub max_memory_bytes: Option<u64>,
    pub max_priority: Option<i32>,
}

impl Share {
    pub fn is_unset(&self) -> bool {
        *self == Self::default()
    }

    pub fn has_quota(&self) -> bool {
        self.max_cpu_milli > 0 || self.max_memory_bytes > 0
    }

    #[must_use]
    pub fn with(self, change: ShareChange) -> Self {
        let sets_quota = change.max_cpu_milli.or(change.max_memory_bytes).is_some();
        let mut share = Self {
            weight: change.weight.unwrap_or(self.weight),
            max_cpu_milli: change.max_cpu_milli.unwrap_or(self.max_cpu_milli),
            max_memory_bytes: change.max_memory_bytes.unwrap_or(self.max_memory_bytes),
            max_priority: change.max_priority.unwrap_or(self.max_priority),
            stops_global_tasks: self.stops_global_tasks || sets_quota,
        };
        share.stops_global_tasks &= share.has_quota();
        share
    }
}

/// The body of a namespace's record. A node ignores allowances that it does not know.
#[derive(Debug, Serialize, Deserialize)]
pub struct NamespaceBody {
    v: u16,
    name: String,
    allow: Vec<String>,
    #[serde(default, skip_serializing_if = "Share::is_unset")]
    share: Share,
}

impl Namespace {
    pub fn key(name: &str) -> Key {
        record_keys::namespace(name)
    }

    pub fn body(&self) -> NamespaceBody {
        let allow = self.allow.iter().map(ToString::to_string).collect();
        NamespaceBody { v: CONFINED_VERSION, name: self.name.clone(), allow, share: self.share }
    }

    pub fn allows(&self, kind: AllowanceKind, value: &str) -> bool {
        self.allow.iter().any(|allowance| allowance.kind == kind && allowance.covers(value))
    }

    /// Whether packet rules keep its tasks away from the hosts and from other namespaces.
    pub fn is_confined(&self) -> bool {
        !self.allows(AllowanceKind::Unconfined, "")
    }

    /// The ports of the hosts that its tasks may connect to.
    pub fn host_ports(&self) -> Vec<RangeInclusive<u16>> {
        let all = self.allow.iter().filter(|allowance| allowance.kind == AllowanceKind::HostPorts);
        all.filter_map(|allowance| port_range(&allowance.value)).collect()
    }

    /// The placement constraint of the namespace's services.
    pub fn constraint(&self) -> Option<Constraint> {
        let text = format!("engine.labels.{RUNTIME_LABEL}!={PROCESS_RUNTIME}");
        Constraint::parse(&text).ok().filter(|_| !self.allows(AllowanceKind::Process, ""))
    }

    /// Whether an image name is below this namespace, like `shop/web`, or has an allowance. Such an image may exist only
    /// on the hosts.
    pub fn owns_image(&self, repository: &str) -> bool {
        let below = repository.strip_prefix(&self.name).is_some_and(|rest| rest.starts_with('/'));
        below || self.allows(AllowanceKind::Image, repository)
    }
}

/// # Errors
/// The reason why the name is invalid.
pub fn check_name(name: &str) -> Result<(), String> {
    let is_word = |word: &str| {
        !word.is_empty()
            && word.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit())
    };
    if name.len() > MAX_NAME_BYTES || !name.split('-').all(is_word) {
        return Err(format!(
            "'{}' is not a namespace name: use up to {MAX_NAME_BYTES} lower-case letters and digits, with single hyphens between them",
            name.escape_debug()
        ));
    }
    match name.split('-').next().filter(|first| RESERVED.contains(first)) {
        Some(first) => Err(format!("the name {first} is reserved")),
        None => Ok(()),
    }
}

/// All namespaces. Cheap to clone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Namespaces(Arc<BTreeMap<String, Arc<Namespace>>>);

impl Namespaces {
    pub fn read(registers: &Registers) -> Self {
        let decoded = registers.live(Kind::Cluster).filter_map(|(_, record)| {
            let body: NamespaceBody = serde_json::from_slice(record.body.as_deref()?).ok()?;
            let mut allow =
                BTreeSet::from_iter(body.allow.iter().filter_map(|text| text.parse().ok()));
            if body.v < CONFINED_VERSION {
                allow.insert(Allowance::new(AllowanceKind::Unconfined, ""));
            }
            (record.key == Namespace::key(&body.name)).then_some(Namespace {
                name: body.name,
                allow,
                share: body.share,
            })
        });
        decoded.collect()
    }

    pub fn get(&self, name: &str) -> Option<&Namespace> {
        self.0.get(name).map(Arc::as_ref)
    }

    pub fn iter(&self) -> impl Iterator<Item = &Namespace> {
        self.0.values().map(Arc::as_ref)
    }

    pub fn confined(&self) -> impl Iterator<Item = &Namespace> {
        self.iter().filter(|namespace| namespace.is_confined())
    }

    /// The namespace of the object with this name. Both sides of a partition may have added overlapping namespaces; the
    /// longer name then wins.
    pub fn owner(&self, object: &str) -> Option<&Arc<Namespace>> {
        if self.0.is_empty() {
            return None;
        }
        let object = object.to_ascii_lowercase();
        let ends = object.match_indices(SEPARATORS).map(|(at, _)| at).chain([object.len()]);
        let ends = ends.take_while(|end| *end <= MAX_NAME_BYTES);
        ends.filter_map(|end| self.0.get(&object[..end])).last()
    }

    /// These namespaces after one was added or replaced.
    pub fn with(&self, namespace: Namespace) -> Self {
        self.iter().cloned().chain([namespace]).collect()
    }
}

impl FromIterator<Namespace> for Namespaces {
    fn from_iter<T: IntoIterator<Item = Namespace>>(all: T) -> Self {
        let by_name = all.into_iter().map(|entry| (entry.name.clone(), Arc::new(entry)));
        Self(Arc::new(by_name.collect()))
    }
}
