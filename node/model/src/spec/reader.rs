//! A serde deserializer for the [spec types](super::schema), with three modes.
//!
//! | Mode | Used for | A value of the wrong type | An unknown field |
//! | --- | --- | --- | --- |
//! | Lenient | Stored specs of any version, which must stay listable and removable | Reads as zero | Is ignored |
//! | Request | Specs from clients | Is refused | Is ignored |
//! | Strict | Task templates | Is refused | Is refused unless empty: it might be a security restriction |
//!
//! `null` is the same as a missing field. Errors name the field by its full path. Except in the lenient mode, names match
//! case-insensitively, as in Docker's server (its clients send `Healthcheck`, while the reference has `HealthCheck`).

use serde::de::value::{MapDeserializer, SeqDeserializer};
use serde::de::{DeserializeOwned, IntoDeserializer, Visitor};
use serde::{Deserialize, Deserializer, forward_to_deserialize_any};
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

    /// Prefixes the path with the object or the list that contains the field.
    pub fn within(self, parent: &str) -> Self {
        let needs_dot =
            !parent.is_empty() && !self.field.is_empty() && !self.field.starts_with('[');
        Self::new([parent, &self.field].join(if needs_dot { "." } else { "" }), self.reason)
    }
}

impl serde::de::Error for BadSpec {
    fn custom<T: std::fmt::Display>(reason: T) -> Self {
        Self::new("", reason.to_string())
    }
}

pub(super) fn read_lenient<T: DeserializeOwned + Default>(value: &Value) -> T {
    read(value, Mode::Lenient).unwrap_or_default()
}

/// # Errors
/// Names the first field that the mode refuses.
pub fn read<T: DeserializeOwned>(value: &Value, mode: Mode) -> Result<T, BadSpec> {
    T::deserialize(Reader { value, mode, position: Position::Field("") })
}

/// Exempts a field from the strict mode, because the runtimes do not use it.
pub(super) fn never_strict<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    from: D,
) -> Result<T, D::Error> {
    /// The reader changes its mode when it enters a newtype.
    #[derive(Deserialize)]
    struct Exempt<T>(T);
    Ok(Exempt::<T>::deserialize(from)?.0)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    Lenient,
    Request,
    Strict,
}

/// The position of a value in its parent.
enum Position<'a> {
    Field(&'a str),
    Index(usize),
}

struct Reader<'a> {
    value: &'a Value,
    mode: Mode,
    position: Position<'a>,
}

impl<'a> Reader<'a> {
    fn field(&self, name: &'a str, value: &'a Value) -> (&'a str, Self) {
        (name, Self { value, mode: self.mode, position: Position::Field(name) })
    }

    /// Adds this value's position to the path of an error.
    fn locate(&self, error: BadSpec) -> BadSpec {
        match self.position {
            Position::Field(name) => error.within(name),
            Position::Index(index) => error.within(&format!("[{index}]")),
        }
    }

    /// Converts the value to `kind`. If it has another type, the lenient mode returns `None` and the others fail.
    fn convert<T>(&self, kind: &str, to: fn(&'a Value) -> Option<T>) -> Result<Option<T>, BadSpec> {
        match to(self.value) {
            None if self.mode != Mode::Lenient => {
                Err(self
                    .locate(BadSpec::new("", format!("{} is not {kind}", describe(self.value)))))
            }
            converted => Ok(converted),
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
        let bad = |error| self.locate(serde::de::Error::custom(error));
        self.value.deserialize_any(visitor).map_err(bad)
    }

    fn deserialize_bool<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, BadSpec> {
        visitor.visit_bool(self.convert("true or false", Value::as_bool)?.unwrap_or_default())
    }

    fn deserialize_i64<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, BadSpec> {
        // Go clients could not read `1.0` back.
        let to = if self.mode == Mode::Request { Value::as_i64 } else { as_integer };
        visitor.visit_i64(self.convert("an integer", to)?.unwrap_or_default())
    }

    fn deserialize_u32<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, BadSpec> {
        let number =
            self.convert("an unsigned 32-bit integer", |value| value.as_u64()?.try_into().ok())?;
        visitor.visit_u32(number.unwrap_or_default())
    }

    fn deserialize_u64<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, BadSpec> {
        visitor.visit_u64(self.convert("an unsigned integer", Value::as_u64)?.unwrap_or_default())
    }

    fn deserialize_f64<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, BadSpec> {
        visitor.visit_f64(self.convert("a number", Value::as_f64)?.unwrap_or_default())
    }

    fn deserialize_newtype_struct<V: Visitor<'a>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, BadSpec> {
        let mode = if self.mode == Mode::Strict { Mode::Lenient } else { self.mode };
        visitor.visit_newtype_struct(Self { mode, ..self })
    }

    fn deserialize_string<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, BadSpec> {
        visitor.visit_str(self.convert("a string", Value::as_str)?.unwrap_or_default())
    }

    fn deserialize_option<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, BadSpec> {
        if self.value.is_null() { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_seq<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, BadSpec> {
        let items = self.convert("a list", Value::as_array)?.into_iter().flatten().enumerate();
        let items = items.map(|(index, value)| Self {
            value,
            mode: self.mode,
            position: Position::Index(index),
        });
        visitor.visit_seq(SeqDeserializer::new(items)).map_err(|error| self.locate(error))
    }

    fn deserialize_map<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, BadSpec> {
        let entries = self.convert("an object", Value::as_object)?.into_iter().flatten();
        // All maps of a spec hold strings. A label with another value must not count as set.
        let entries = entries.filter(|(_, value)| self.mode != Mode::Lenient || value.is_string());
        let entries = entries.map(|(key, value)| self.field(key, value));
        visitor.visit_map(MapDeserializer::new(entries)).map_err(|error| self.locate(error))
    }

    fn deserialize_struct<V: Visitor<'a>>(
        self,
        _: &'static str,
        names: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, BadSpec> {
        let is_absent = self.value.is_null() && self.mode != Mode::Request;
        let object = if is_absent { None } else { self.convert("an object", Value::as_object)? };
        let mut known: Vec<(&str, Self)> = Vec::new();
        for (key, value) in object.into_iter().flatten() {
            let is_same = |name: &&str| {
                key == name || self.mode != Mode::Lenient && key.eq_ignore_ascii_case(name)
            };
            let Some(name) = names.iter().copied().find(is_same) else {
                if self.mode == Mode::Strict && !is_empty(value) {
                    return Err(self.locate(BadSpec::unknown(key)));
                }
                continue;
            };
            // Of two spellings the last one wins, as in Go. A request with both is refused as a duplicate, because the
            // first one would be stored unchecked.
            if self.mode == Mode::Strict {
                known.retain(|(earlier, _)| *earlier != name);
            }
            if !value.is_null() {
                known.push(self.field(name, value));
            }
        }
        visitor
            .visit_map(MapDeserializer::new(known.into_iter()))
            .map_err(|error| self.locate(error))
    }

    forward_to_deserialize_any! {
        <V: Visitor<'a>>
        i8 i16 i32 u8 u16 f32 char str bytes byte_buf unit unit_struct tuple tuple_struct enum identifier ignored_any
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
