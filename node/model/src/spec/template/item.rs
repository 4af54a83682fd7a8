//! The runtime values of template evaluation.

use serde_json::{Map, Value};

use super::{TemplateError, invalid};

/// The value of a term.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Item<'a> {
    Text(Vec<u8>),
    Number(i64),
    Bool(bool),
    Map(&'a Map<String, Value>),
}

impl<'a> Item<'a> {
    pub(super) fn of(value: &'a Value) -> Self {
        match value {
            Value::String(text) => Self::Text(text.clone().into_bytes()),
            Value::Bool(value) => Self::Bool(*value),
            Value::Number(number) => Self::Number(number.as_i64().unwrap_or_default()),
            Value::Object(map) => Self::Map(map),
            Value::Null | Value::Array(_) => Self::Text(Vec::new()),
        }
    }

    pub(super) fn is_true(&self) -> bool {
        match self {
            Self::Text(text) => !text.is_empty(),
            Self::Number(number) => *number != 0,
            Self::Bool(value) => *value,
            Self::Map(map) => !map.is_empty(),
        }
    }

    /// Returns the approximate size of the rendered value, in bytes.
    pub(super) fn size(&self) -> usize {
        match self {
            Self::Text(text) => text.len(),
            Self::Map(map) => {
                map.iter().map(|(key, value)| key.len() + value.as_str().map_or(0, str::len)).sum()
            }
            Self::Number(_) | Self::Bool(_) => 0,
        }
    }

    /// Follows a path of field names.
    pub(super) fn field(&self, path: &[String]) -> Result<Self, TemplateError> {
        let mut at = self.clone();
        for (depth, name) in path.iter().enumerate() {
            let map = if let Self::Map(map) = at { Some(map) } else { None };
            at = map.and_then(|map| map.get(name)).map(Self::of).ok_or_else(|| {
                let known = map.filter(|map| !map.is_empty()).map_or("nothing".to_owned(), names);
                let (full_path, before) = (path.join("."), path[..depth].join("."));
                invalid(format!(
                    "{{{{.{full_path}}}}}: there is no '{name}': .{before} has {known}"
                ))
            })?;
        }
        Ok(at)
    }

    pub(super) fn render(&self) -> Result<Vec<u8>, TemplateError> {
        let text = match self {
            Self::Text(text) => return Ok(text.clone()),
            Self::Number(number) => number.to_string(),
            Self::Bool(value) => value.to_string(),
            Self::Map(map) => {
                let pairs = sorted(map)
                    .into_iter()
                    .map(|(key, value)| Some(format!("{key}:{}", value.as_str()?)));
                let Some(pairs) = pairs.collect::<Option<Vec<_>>>() else {
                    return Err(invalid(format!(
                        "this value cannot be printed: it has the fields {}",
                        names(map)
                    )));
                };
                format!("map[{}]", pairs.join(" "))
            }
        };
        Ok(text.into_bytes())
    }
}

/// Returns a map's entries in key order, as Go iterates over them.
pub(super) fn sorted(map: &Map<String, Value>) -> Vec<(&String, &Value)> {
    let mut pairs = Vec::from_iter(map);
    pairs.sort_by_key(|(key, _)| *key);
    pairs
}

fn names(map: &Map<String, Value>) -> String {
    Vec::from_iter(map.keys().map(String::as_str)).join(", ")
}
