//! The values that a template computes with.

use serde_json::{Map, Value};

use super::{TemplateError, wrong};

/// What a term comes to.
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

    /// About how many bytes it takes to show it.
    pub(super) fn size(&self) -> usize {
        match self {
            Self::Text(text) => text.len(),
            Self::Map(map) => {
                map.iter().map(|(key, value)| key.len() + value.as_str().map_or(0, str::len)).sum()
            }
            Self::Number(_) | Self::Bool(_) => 0,
        }
    }

    /// What lies at the end of these names.
    pub(super) fn field(&self, path: &[String]) -> Result<Self, TemplateError> {
        let mut at = self.clone();
        for (depth, name) in path.iter().enumerate() {
            let map = if let Self::Map(map) = at { Some(map) } else { None };
            at = map.and_then(|map| map.get(name)).map(Self::of).ok_or_else(|| {
                let known = map.filter(|map| !map.is_empty()).map_or("nothing".to_owned(), names);
                let (whole, before) = (path.join("."), path[..depth].join("."));
                wrong(format!("{{{{.{whole}}}}}: there is no '{name}': .{before} has {known}"))
            })?;
        }
        Ok(at)
    }

    pub(super) fn shown(&self) -> Result<Vec<u8>, TemplateError> {
        let text = match self {
            Self::Text(text) => return Ok(text.clone()),
            Self::Number(number) => number.to_string(),
            Self::Bool(value) => value.to_string(),
            Self::Map(map) => {
                let pairs = sorted(map)
                    .into_iter()
                    .map(|(key, value)| Some(format!("{key}:{}", value.as_str()?)));
                let Some(pairs) = pairs.collect::<Option<Vec<_>>>() else {
                    return Err(wrong(format!(
                        "this is no text: it has the fields {}",
                        names(map)
                    )));
                };
                format!("map[{}]", pairs.join(" "))
            }
        };
        Ok(text.into_bytes())
    }
}

/// Go visits a map in the order of its keys.
pub(super) fn sorted(map: &Map<String, Value>) -> Vec<(&String, &Value)> {
    let mut pairs = Vec::from_iter(map);
    pairs.sort_by_key(|(key, _)| *key);
    pairs
}

fn names(map: &Map<String, Value>) -> String {
    Vec::from_iter(map.keys().map(String::as_str)).join(", ")
}
