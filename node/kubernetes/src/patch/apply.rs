//! Server-side apply. Each manager owns the fields that it last applied: those that it no longer names are removed, and a
//! change to another manager's field is a conflict. Other writes own nothing.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{arrange, has_duplicates, key_of};
use crate::failure::Failure;
use crate::json::Json;
use crate::schema::{Field, Form, Type};

/// Bounds the size of the record.
const MAX_MANAGERS: usize = 16;

/// A tree of field names, map keys and the keys of list items.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FieldSet(BTreeMap<String, FieldSet>);

pub(crate) type Managers = BTreeMap<String, FieldSet>;

pub(crate) struct Applied<'a> {
    pub object: &'a Value,
    pub manager: &'a str,
    pub is_forced: bool,
}

/// The place of a value in the schema.
#[derive(Clone, Copy)]
enum Place {
    Object(&'static Type),
    KeyedList(&'static Field),
    Map,
    /// It is owned and replaced as a whole.
    Atomic,
}

impl Place {
    fn child(self, name: &str) -> Self {
        match self {
            Self::Object(of) => match of.field(name) {
                Some(field) if field.form == Form::Map => Self::Map,
                Some(field) if !field.keys.is_empty() => Self::KeyedList(field),
                Some(field) if field.form == Form::Single => {
                    field.object_type().map_or(Self::Atomic, Self::Object)
                }
                _ => Self::Atomic,
            },
            Self::KeyedList(field) => field.object_type().map_or(Self::Atomic, Self::Object),
            Self::Map | Self::Atomic => Self::Atomic,
        }
    }

    /// The named parts of a value, or `None` if it is atomic. That includes a list with a repeated key.
    fn parts(self, value: &Value) -> Option<Vec<(String, &Value)>> {
        match (self, value) {
            (Self::Object(_) | Self::Map, Value::Object(fields)) => {
                Some(fields.iter().map(|(name, value)| (name.clone(), value)).collect())
            }
            (Self::KeyedList(field), Value::Array(items)) => {
                let keys = Vec::from_iter(items.iter().map(|item| key_of(item, &field.keys)));
                (!has_duplicates(&keys)).then(|| keys.into_iter().zip(items).collect())
            }
            _ => None,
        }
    }

    fn fields(self, value: &Value) -> FieldSet {
        let parts =
            self.parts(value).unwrap_or_default().into_iter().filter(|(_, value)| value.is_set());
        let sets = parts.map(|(name, value)| (name.clone(), self.child(&name).fields(value)));
        FieldSet(sets.collect())
    }

    /// Returns `live` with the applied fields, and without those in `old` that no manager names any more.
    fn merge(
        self,
        live: &Value,
        applied: &Value,
        old: Option<&FieldSet>,
        others: &[&FieldSet],
    ) -> Value {
        let new = if applied.is_null() { Some(Vec::new()) } else { self.parts(applied) };
        let (Some(new), Some(kept)) = (new, self.parts(live)) else {
            return if applied.is_null() { live.clone() } else { applied.clone() };
        };
        let order: Vec<_> = new.iter().map(|(name, _)| name.clone()).collect();
        let before: Vec<_> = kept.iter().map(|(name, _)| name.clone()).collect();
        let mut named = BTreeMap::from_iter(new);
        let mut merged = Vec::new();
        for (name, value) in kept {
            let place = self.child(&name);
            let old = old.and_then(|set| set.0.get(&name));
            let others = Vec::from_iter(others.iter().filter_map(|set| set.0.get(&name)));
            let applied = named.remove(&name).unwrap_or(&Value::Null);
            // Maps and keyed lists also have the entries of other writes.
            let is_whole = old.is_some_and(|set| set.0.is_empty())
                || !matches!(place, Self::Map | Self::KeyedList(_));
            let is_dropped = applied.is_null() && old.is_some() && others.is_empty();
            if !(is_dropped && is_whole && name != "metadata") {
                merged.push((name, place.merge(value, applied, old, &others)));
            }
        }
        merged.extend(named.into_iter().map(|(name, value)| (name, value.clone())));
        match self {
            Self::KeyedList(field) => {
                let items = merged.into_iter().map(|(_, value)| value).collect();
                arrange(items, &field.keys, &order, &before).into()
            }
            _ => Value::Object(merged.into_iter().collect()),
        }
    }

    /// Removes the fields from `owned` that the applied object changes, and lists their paths.
    fn take_changed(
        self,
        path: &str,
        (live, applied): (&Value, &Value),
        owned: &mut FieldSet,
        changed: &mut Vec<String>,
    ) {
        let live = BTreeMap::from_iter(self.parts(live).unwrap_or_default());
        for (name, value) in self.parts(applied).unwrap_or_default() {
            let (Some(inner), Some(current)) = (owned.0.get_mut(&name), live.get(&name)) else {
                continue;
            };
            let place = self.child(&name);
            let path = format!("{path}.{name}");
            if place.parts(value).is_some() {
                place.take_changed(&path, (current, value), inner, changed);
            } else if value.is_set() && *current != value {
                owned.0.remove(&name);
                changed.push(path);
            }
        }
    }
}

/// Returns the merged object, and updates the managers. `inherited` is the configuration of a client-side apply that preceded
/// the first manager.
///
/// # Errors
/// Another manager owns a field with a different value.
pub(crate) fn apply(
    of: &'static Type,
    live: &Value,
    applied: &Applied,
    managers: &mut Managers,
    inherited: &Value,
) -> Result<Value, Failure> {
    let root = Place::Object(of);
    let old = managers
        .remove(applied.manager)
        .or_else(|| managers.is_empty().then(|| root.fields(inherited)));
    if managers.len() >= MAX_MANAGERS {
        return Err(Failure::bad_request(format!(
            "an object has at most {MAX_MANAGERS} field managers"
        )));
    }
    for (manager, owned) in managers.iter_mut() {
        let mut changed = Vec::new();
        root.take_changed("", (live, applied.object), owned, &mut changed);
        if !changed.is_empty() && !applied.is_forced {
            let count = changed.len();
            let plural = if count == 1 { "" } else { "s" };
            let text = format!(
                "Apply failed with {count} conflict{plural}: conflict{plural} with {manager:?}: {:.2000}",
                changed.join(", ")
            );
            return Err(Failure::new(409, text));
        }
    }
    let merged = root.merge(live, applied.object, old.as_ref(), &Vec::from_iter(managers.values()));
    managers.insert(applied.manager.to_owned(), root.fields(applied.object));
    Ok(merged)
}
