//! The owners of an object's fields, for server-side apply.
//!
//! A manager owns the fields that it last applied: those that it no longer names are removed, and a change to another's field
//! is a conflict. Any other write takes over the fields that it changes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::field_set::{FieldSet, Place};
use crate::failure::ApiFailure;
use crate::json::Json;
use crate::schema::Type;

/// Bounds the size of the record. It applies to each of the two kinds.
const MAX_MANAGERS: usize = 16;
/// Owns the fields that had no owner at the first apply: those that shoal chose, or that an earlier version stored.
const EARLIER_WRITES: &str = "before-first-apply";
/// Stands for all updaters beyond the limit.
const FURTHER_WRITES: &str = "other-clients";
pub(crate) const KUBECTL: &str = "kubectl";
pub(crate) const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";
const KUBECTL_CLIENT_SIDE: &str = "kubectl-client-side-apply";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Owners {
    #[serde(rename = "managers", skip_serializing_if = "BTreeMap::is_empty")]
    appliers: BTreeMap<String, FieldSet>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    updaters: BTreeMap<String, FieldSet>,
}

pub(crate) struct Applied<'a> {
    pub manager: &'a str,
    pub object: &'a Value,
    /// The configuration of a client-side apply that this manager continues, or null.
    pub inherited: &'a Value,
    /// The previous two with their defaults.
    pub completed: [Value; 2],
}

/// Whether a manager takes over an updater's fields without a conflict. In Kubernetes, clients that move to server-side apply
/// arrange this by editing `managedFields`, which shoal does not show.
fn succeeds(manager: &str, updater: &str) -> bool {
    [manager, EARLIER_WRITES].contains(&updater)
        || (manager, updater) == (KUBECTL, KUBECTL_CLIENT_SIDE)
}

/// Whether an updater wrote with `kubectl apply` or `--save-config`.
fn is_client_side(updater: &str, owned: &FieldSet) -> bool {
    updater == KUBECTL_CLIENT_SIDE
        || updater != EARLIER_WRITES && owned.contains(&["metadata", "annotations", LAST_APPLIED])
}

impl Owners {
    /// Returns the merged object, which must then pass [`Self::settle_conflicts`].
    ///
    /// # Errors
    /// The object has too many managers.
    pub(crate) fn apply(
        &mut self,
        of: &'static Type,
        live: &Value,
        applied: &Applied,
    ) -> Result<Value, ApiFailure> {
        let root = Place::Object(of);
        if self.appliers.is_empty() {
            let mut unowned = root.fields(live);
            self.updaters.values().for_each(|owned| root.subtract(&mut unowned, owned));
            self.updaters.insert(EARLIER_WRITES.to_owned(), unowned);
        }
        let old = self.appliers.remove(applied.manager);
        if self.appliers.len() >= MAX_MANAGERS {
            return Err(ApiFailure::bad_request(format!(
                "an object has at most {MAX_MANAGERS} field managers"
            )));
        }
        let mut named = root.fields(&applied.completed[0]);
        let inherits =
            old.is_none() || self.updaters.iter().any(|(name, owned)| is_client_side(name, owned));
        let mut old = old.unwrap_or_default();
        if inherits && applied.inherited.is_set() {
            old.add(root.fields(applied.inherited));
            named.add(root.fields(&applied.completed[1]));
            self.updaters.retain(|name, owned| !is_client_side(name, owned));
        }
        self.updaters.retain(|updater, owned| {
            if succeeds(applied.manager, updater) {
                root.subtract(owned, &named);
            }
            !owned.is_empty()
        });
        let others = Vec::from_iter(self.appliers.values().chain(self.updaters.values()));
        let merged = root.merge(live, applied.object, Some(&old), &others);
        self.appliers.insert(applied.manager.to_owned(), root.fields(applied.object));
        Ok(merged)
    }

    /// Takes the fields that an apply changes from their other owners. `versions` are the object before and after.
    ///
    /// # Errors
    /// There is such an owner, and the apply is not forced.
    pub(crate) fn settle_conflicts(
        &mut self,
        of: &'static Type,
        manager: &str,
        is_forced: bool,
        versions: [&Value; 2],
    ) -> Result<(), ApiFailure> {
        let appliers = self.appliers.iter_mut().filter(|(name, _)| *name != manager);
        let appliers = appliers.map(|(name, owned)| (format!("{name:?}"), is_forced, owned));
        let updaters = self.updaters.iter_mut().map(|(name, owned)| {
            let client = match name.strip_suffix(" scale") {
                Some(client) => format!("{client:?} with subresource \"scale\""),
                None => format!("{name:?}"),
            };
            let description = format!("{client} using {}", versions[1]["apiVersion"].text());
            (description, is_forced || succeeds(manager, name), owned)
        });
        let mut conflicts = BTreeMap::new();
        for (owner, yields, owned) in appliers.chain(updaters) {
            let mut lost = Vec::new();
            Place::Object(of).release("", versions, owned, &mut lost);
            if !lost.is_empty() && !yields {
                conflicts.insert(owner, lost);
            }
        }
        self.updaters.retain(|_, owned| !owned.is_empty());
        if conflicts.is_empty() { Ok(()) } else { Err(ApiFailure::conflicts(&conflicts)) }
    }

    /// Records a write that is not an apply.
    pub(crate) fn update(&mut self, of: &'static Type, manager: &str, versions: [&Value; 2]) {
        let root = Place::Object(of);
        for owned in self.appliers.values_mut().chain(self.updaters.values_mut()) {
            root.release("", versions, owned, &mut Vec::new());
        }
        self.updaters.retain(|_, owned| !owned.is_empty());
        if let Some(written) = root.written(versions[0], versions[1]) {
            let has_room =
                self.updaters.len() < MAX_MANAGERS || self.updaters.contains_key(manager);
            let name = if has_room { manager } else { FURTHER_WRITES };
            self.updaters.entry(name.to_owned()).or_default().add(written);
        }
    }
}
