//! Sets of an object's fields, and the merge of a server-side apply.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{arrange, has_duplicates, key_of};
use crate::json::Json;
use crate::schema::{Field, Form, Type};

/// A tree of field names, map keys and the keys of list items.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FieldSet(BTreeMap<String, FieldSet>);

/// The place of a value in the schema.
#[derive(Clone, Copy)]
pub(super) enum Place {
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
                Some(field) if field.is_atomic => Self::Atomic,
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

    pub(super) fn fields(self, value: &Value) -> FieldSet {
        let parts =
            self.parts(value).unwrap_or_default().into_iter().filter(|(_, value)| value.is_set());
        let sets = parts.map(|(name, value)| (name.clone(), self.child(&name).fields(value)));
        FieldSet(sets.collect())
    }

    /// Returns `live` with the applied fields, and without those in `old` that no manager names any more.
    pub(super) fn merge(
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
            let is_whole =
                !matches!(place, Self::Map | Self::KeyedList(_)) || place.parts(value).is_none();
            let is_dropped =
                applied.is_null() && old.is_some() && !others.iter().any(|set| self.owns_part(set));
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

    /// The parts of both values. `None` if they are compared as a whole.
    fn parts_of_both(self, values: [&Value; 2]) -> Option<[BTreeMap<String, &Value>; 2]> {
        let [before, after] =
            values.map(|value| if value.is_null() { Some(Vec::new()) } else { self.parts(value) });
        Some([before?, after?].map(BTreeMap::from_iter))
    }

    /// The fields that a write adds or changes.
    pub(super) fn written(self, before: &Value, after: &Value) -> Option<FieldSet> {
        if before == after {
            return None;
        }
        let Some([old, new]) = self.parts_of_both([before, after]) else {
            return Some(FieldSet::default());
        };
        let written: BTreeMap<_, _> = new
            .into_iter()
            .filter_map(|(name, value)| {
                let inner =
                    self.child(&name).written(old.get(&name).unwrap_or(&&Value::Null), value)?;
                Some((name, inner))
            })
            .collect();
        (before.is_null() || !written.is_empty()).then_some(FieldSet(written))
    }

    /// Removes the fields from `owned` that a write changes or removes, and lists their paths. Returns whether any remain.
    pub(super) fn release(
        self,
        path: &str,
        values: [&Value; 2],
        owned: &mut FieldSet,
        lost: &mut Vec<String>,
    ) -> bool {
        if values[0] == values[1] {
            return true;
        }
        let Some(parts) = self.parts_of_both(values) else {
            lost.push(path.to_owned());
            return false;
        };
        owned.0.retain(|name, inner| {
            let values = parts.each_ref().map(|parts| *parts.get(name).unwrap_or(&&Value::Null));
            // An item takes the fields of others with it, which is no conflict.
            let is_removed_item = matches!(self, Self::KeyedList(_)) && values[1].is_null();
            !is_removed_item
                && self.child(name).release(
                    &self.path_to(path, name, values[0]),
                    values,
                    inner,
                    lost,
                )
        });
        !owned.0.is_empty()
    }

    /// The path of a part as Kubernetes writes it, such as `.spec.containers[name="web"]`.
    fn path_to(self, parent: &str, name: &str, part: &Value) -> String {
        let Self::KeyedList(field) = self else { return format!("{parent}.{name}") };
        let keys = Vec::from_iter(field.keys.iter().map(|key| format!("{key}={}", part[*key])));
        format!("{parent}[{}]", keys.join(","))
    }

    /// Removes `named` from `owned`. An item keeps its keys while it has other fields.
    pub(super) fn subtract(self, owned: &mut FieldSet, named: &FieldSet) {
        owned.0.retain(|name, inner| {
            let Some(named) = named.0.get(name) else { return true };
            let had_key = self.owns_part(inner);
            self.child(name).subtract(inner, named);
            if let (Self::KeyedList(field), true) = (self, had_key && !inner.0.is_empty()) {
                inner
                    .0
                    .extend(field.keys.iter().map(|key| ((*key).to_owned(), FieldSet::default())));
            }
            !inner.0.is_empty()
        });
    }

    /// Whether the owner of these fields keeps their parent in place. For an item of a list, it must own the key.
    fn owns_part(self, fields: &FieldSet) -> bool {
        match self {
            Self::KeyedList(field) => fields.0.contains_key(field.keys[0]),
            _ => true,
        }
    }
}

impl FieldSet {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn contains(&self, path: &[&str]) -> bool {
        path.iter().try_fold(self, |set, name| set.0.get(*name)).is_some()
    }

    pub(super) fn add(&mut self, other: Self) {
        for (name, inner) in other.0 {
            self.0.entry(name).or_default().add(inner);
        }
    }
}
