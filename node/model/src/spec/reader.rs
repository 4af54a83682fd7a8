//! A serde deserializer for the [spec types](super::schema), with a lenient and a strict mode.
//!
//! In both modes `null` is the same as a missing field. The lenient mode never fails: it ignores unknown fields and
//! reads a value of the wrong type as zero, so that a spec of any version can be listed and removed.
//!
//! The strict mode is for starting a task. Errors name the field by its full path. Names match case-insensitively, as in
//! Docker's server (its clients send `Healthcheck`, while the reference has `HealthCheck`). Unknown fields are rejected
//! unless they are empty, because they might be security restrictions.

use serde::de::value::{MapDeserializer, SeqDeserializer};
use serde::de::{DeserializeOwned, IntoDeserializer, Visitor};
use serde::{Deserializer, forward_to_deserialize_any};
use serde_json::Value;

/// A spec that cannot be run as written.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {reason}")]
pub struct BadSpec {
    /// The path of the field, such as `ContainerSpec.Mounts[0].Target`.
    pub field: String,
    pub reason: String,
}

impl BadSpec {
    pub fn new(field: impl Into<String>, reason: impl Into<String>) -> Self {
        Self { field: field.into(), reason: reason.into() }
    }

    pub fn unknown(field: impl Into<String>) -> Self {
        let reason = "this version of shoal does not know the field and will not run a spec that sets it; remove it, or upgrade shoal";
        Self::new(field, reason)
    }
}

impl serde::de::Error for BadSpec {
    fn custom<T: std::fmt::Display>(reason: T) -> Self {
        Self::new("", reason.to_string())
    }
}

pub(super) fn read_lenient<T: DeserializeOwned + Default>(value: &Value) -> T {
    T::deserialize(Reader { value, path: None }).unwrap_or_default()
}

/// # Errors
/// Names the first field that is malformed or unknown.
pub fn read_strict<T: DeserializeOwned>(value: &Value) -> Result<T, BadSpec> {
    T::deserialize(Reader { value, path: Some(String::new()) })
}

struct Reader<'a> {
    value: &'a Value,
    /// The path of the value. `None` in the lenient mode.
    path: Option<String>,
}

impl<'a> Reader<'a> {
    fn field(&self, name: &str, value: &'a Value) -> Self {
        let join =
            |path: &str| if path.is_empty() { name.into() } else { format!("{path}.{name}") };
        Self { value, path: self.path.as_deref().map(join) }
    }

    /// Converts the value to `kind`. If it has another type, the strict mode fails and the lenient mode returns `None`.
    fn convert<T>(&self, kind: &str, to: fn(&'a Value) -> Option<T>) -> Result<Option<T>, BadSpec> {
        match (to(self.value), &self.path) {
            (None, Some(path)) => {
                Err(BadSpec::new(path, format!("{} is not {kind}", describe(self.value))))
            }
            (converted, _) => Ok(converted),
        }
    }
}

impl<'a> IntoDeserializer<'a, BadSpec> for Reader<'a> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

impl<'a> Deserializer<'a> for Reader<'a> {
    type Error = BadSpec;

    fn deserialize_any<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, BadSpec> {
        let bad = |error: serde_json::Error| {
            BadSpec::new(self.path.unwrap_or_default(), error.to_string())
        };
        self.value.deserialize_any(visitor).map_err(bad)
    }

    fn deserialize_bool<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, BadSpec> {
        visitor.visit_bool(self.convert("true or false", Value::as_bool)?.unwrap_or_default())
    }

    fn deserialize_i64<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, BadSpec> {
        visitor.visit_i64(self.convert("an integer", as_integer)?.unwrap_or_default())
    }

    fn deserialize_string<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, BadSpec> {
        visitor.visit_str(self.convert("a string", Value::as_str)?.unwrap_or_default())
    }

    fn deserialize_option<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, BadSpec> {
        if self.value.is_null() { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_seq<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, BadSpec> {
        let items = self.convert("a list", Value::as_array)?.into_iter().flatten().enumerate();
        visitor.visit_seq(SeqDeserializer::new(items.map(|(n, value)| Self {
            value,
            path: self.path.as_ref().map(|path| format!("{path}[{n}]")),
        })))
    }

    fn deserialize_map<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, BadSpec> {
        let entries = self.convert("an object", Value::as_object)?.into_iter().flatten();
        // All maps of a spec hold strings. A label with another value must not count as set.
        let entries = entries.filter(|(_, value)| self.path.is_some() || value.is_string());
        let entries = entries.map(|(key, value)| (key.as_str(), self.field(key, value)));
        visitor.visit_map(MapDeserializer::new(entries))
    }

    fn deserialize_struct<V: Visitor<'a>>(
        self,
        _: &'static str,
        names: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, BadSpec> {
        let is_null = self.value.is_null();
        let object = if is_null { None } else { self.convert("an object", Value::as_object)? };
        let entries = || object.into_iter().flatten();
        let is_strict = self.path.is_some();
        let same =
            |key: &str, name: &str| key == name || is_strict && key.eq_ignore_ascii_case(name);
        // If a field occurs in two spellings the last one wins, as in Go.
        let known = names.iter().filter_map(|name| {
            let (_, value) = entries().rfind(|(key, _)| same(key, name))?;
            (!value.is_null()).then(|| (*name, self.field(name, value)))
        });
        let parsed = visitor.visit_map(MapDeserializer::new(known))?;
        let is_unknown = |key: &str| !names.iter().any(|name| same(key, name));
        let unknown =
            entries().find(|(key, value)| is_strict && is_unknown(key) && !is_empty(value));
        let path = unknown.and_then(|(key, value)| self.field(key, value).path);
        path.map_or(Ok(parsed), |path| Err(BadSpec::unknown(path)))
    }

    forward_to_deserialize_any! {
        <V: Visitor<'a>>
        i8 i16 i32 u8 u16 u32 u64 f32 f64 char str bytes byte_buf unit unit_struct newtype_struct tuple tuple_struct enum
        identifier ignored_any
    }
}

/// Reads an integer. Some clients write `1.0`.
fn as_integer(value: &Value) -> Option<i64> {
    value.as_i64().or_else(|| value.as_number()?.to_string().strip_suffix(".0")?.parse().ok())
}

/// Whether a value is `null` or its type's zero value, which is how Go encodes an unset field.
pub(crate) fn is_empty(value: &Value) -> bool {
    match value {
        Value::Object(fields) => fields.values().all(is_empty),
        other => super::identity::is_unset(other) || as_integer(other) == Some(0),
    }
}

fn describe(value: &Value) -> String {
    match value {
        Value::String(text) => format!("'{}'", text.chars().take(40).collect::<String>()),
        Value::Array(_) => "a list".to_owned(),
        Value::Object(_) => "an object".to_owned(),
        Value::Null | Value::Bool(_) | Value::Number(_) => value.to_string(),
    }
}
