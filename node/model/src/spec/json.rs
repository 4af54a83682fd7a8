//! Specs as JSON text, for storage and for returning them to clients.
//!
//! A `serde_json::Value` takes about ten times the memory of its text, and every node holds every service. The core
//! therefore keeps only the text and the [typed fields](super::schema).

use std::ops::Deref;
use std::sync::{Arc, OnceLock};

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::Value;
use serde_json::value::{RawValue, to_raw_value};

use super::schema::SubmittedSpec;

/// Valid JSON text, shared between clones.
#[derive(Clone, Debug)]
pub struct JsonText(Arc<RawValue>);

impl JsonText {
    pub fn parse(&self) -> Value {
        serde_json::from_str(self.0.get()).unwrap_or_default()
    }
}

impl From<&Value> for JsonText {
    fn from(value: &Value) -> Self {
        Self(to_raw_value(value).unwrap_or_default().into())
    }
}

impl Default for JsonText {
    fn default() -> Self {
        Self::from(&Value::Null)
    }
}

impl PartialEq for JsonText {
    fn eq(&self, other: &Self) -> bool {
        self.0.get() == other.0.get()
    }
}

impl Serialize for JsonText {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for JsonText {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(Self(Box::<RawValue>::deserialize(deserializer)?.into()))
    }
}

/// A service spec in a query result. It is parsed on first use, so listing services costs the core's thread little.
#[derive(Clone, Debug, Default)]
pub struct LazySpec {
    /// `None` if the spec was given as a tree.
    text: Option<JsonText>,
    tree: OnceLock<Value>,
    fields: OnceLock<Arc<SubmittedSpec>>,
}

impl LazySpec {
    pub fn new(text: &JsonText, fields: Option<&Arc<SubmittedSpec>>) -> Self {
        let fields = fields.cloned().map(OnceLock::from).unwrap_or_default();
        Self { text: Some(text.clone()), tree: OnceLock::new(), fields }
    }

    /// The typed fields. For a service's current spec this needs no parsing.
    pub fn fields(&self) -> &SubmittedSpec {
        self.fields.get_or_init(|| Arc::new(SubmittedSpec::of(self)))
    }

    /// Changes the tree in place. The typed fields are derived from it again.
    pub fn edit(&mut self, change: impl FnOnce(&mut Value)) {
        let mut tree = self.tree.take().unwrap_or_else(|| self.parse());
        change(&mut tree);
        *self = tree.into();
    }

    fn parse(&self) -> Value {
        self.text.as_ref().map(JsonText::parse).unwrap_or_default()
    }
}

impl From<Value> for LazySpec {
    fn from(tree: Value) -> Self {
        Self { text: None, tree: tree.into(), fields: OnceLock::new() }
    }
}

impl Deref for LazySpec {
    type Target = Value;

    fn deref(&self) -> &Value {
        self.tree.get_or_init(|| self.parse())
    }
}

impl PartialEq for LazySpec {
    fn eq(&self, other: &Self) -> bool {
        **self == **other
    }
}
