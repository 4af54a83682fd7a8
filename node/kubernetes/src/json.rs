//! Reads objects that the schema has checked. A missing field reads as empty.

use membership::record::Digest;
use serde_json::{Map, Value};

pub trait Json {
    fn text(&self) -> &str;
    fn items(&self) -> &[Value];
    fn entries(&self) -> impl Iterator<Item = (&String, &Value)>;
    fn is_set(&self) -> bool;
    /// The object's `metadata.name`.
    fn name(&self) -> &str;
    fn namespace(&self) -> &str;
    fn take_field(&mut self, name: &str) -> Option<Value>;
    /// Adds the fields of another object after its own.
    fn append(&mut self, fields: Value);
    /// The object at this path, which is created if it is missing or is no object.
    fn object_at(&mut self, path: &[&str]) -> &mut Map<String, Value>;
}

impl Json for Value {
    fn text(&self) -> &str {
        self.as_str().unwrap_or_default()
    }

    fn items(&self) -> &[Value] {
        self.as_array().map_or(&[], Vec::as_slice)
    }

    fn entries(&self) -> impl Iterator<Item = (&String, &Value)> {
        self.as_object().into_iter().flatten()
    }

    fn is_set(&self) -> bool {
        !self.is_null()
    }

    fn name(&self) -> &str {
        self["metadata"]["name"].text()
    }

    fn namespace(&self) -> &str {
        self["metadata"]["namespace"].text()
    }

    fn take_field(&mut self, name: &str) -> Option<Value> {
        self.as_object_mut()?.shift_remove(name)
    }

    fn append(&mut self, mut fields: Value) {
        self.object_at(&[]).append(fields.object_at(&[]));
    }

    fn object_at(&mut self, path: &[&str]) -> &mut Map<String, Value> {
        if !self.is_object() {
            *self = Map::new().into();
        }
        match path.split_first() {
            Some((first, rest)) => self[*first].object_at(rest),
            None => self.as_object_mut().expect("it was made an object above"),
        }
    }
}

/// A scalar as a user would write it.
pub(crate) fn plain(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Null => String::new(),
        other => other.to_string(),
    }
}

/// A hash that ignores the order of fields, and empty objects, which clients add and drop.
pub fn hash(value: &Value) -> u128 {
    fn write(value: &Value, out: &mut String) {
        match value {
            Value::Object(fields) => {
                let mut fields = Vec::from_iter(fields);
                fields.sort_unstable_by_key(|(name, _)| *name);
                for (name, value) in fields {
                    let start = out.len();
                    out.extend([name, "{"]);
                    let inner = out.len();
                    write(value, out);
                    if out.len() == inner { out.truncate(start) } else { out.push('}') }
                }
            }
            Value::Array(items) => items.iter().for_each(|item| {
                write(item, out);
                out.push(',');
            }),
            Value::Null => {}
            scalar => out.push_str(&scalar.to_string()),
        }
    }
    let mut text = String::new();
    write(value, &mut text);
    Digest::of_bytes(text.as_bytes()).0
}

/// Removes the fields that are null, at any depth.
pub(crate) fn without_nulls(mut value: Value) -> Value {
    fn strip(value: &mut Value) {
        match value {
            Value::Object(fields) => {
                fields.retain(|_, value| value.is_set());
                fields.values_mut().for_each(strip);
            }
            Value::Array(items) => items.iter_mut().for_each(strip),
            _ => {}
        }
    }
    strip(&mut value);
    value
}

/// A rough figure for the memory that a value takes.
pub(crate) fn estimate_bytes(value: &Value) -> usize {
    let fields = value
        .entries()
        .map(|(name, value)| size_of::<Value>() + name.len() + estimate_bytes(value));
    let inner: usize = fields.chain(value.items().iter().map(estimate_bytes)).sum();
    size_of::<Value>() + value.text().len() + inner
}
