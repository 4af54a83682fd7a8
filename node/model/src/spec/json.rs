//! Specs as JSON, for storage and for returning them to clients, and the conversions between JSON and types.
//!
//! A `serde_json::Value` takes about ten times the memory of its text, and every node holds every service. The core
//! therefore keeps only the text and the [typed fields](super::schema).

use std::ops::Deref;
use std::sync::{Arc, OnceLock};

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::value::{RawValue, to_raw_value};
use serde_json::{Number, Value, json};

use super::objects::NetworkSpec;
use super::reader::read_lenient;
use super::schema::{ServiceMode, SubmittedSpec, TaskTemplate};
use super::{Mode, stored};

/// Valid JSON text, shared between clones.
#[derive(Clone, Debug)]
pub struct JsonText(Arc<RawValue>);

impl JsonText {
    pub fn as_str(&self) -> &str {
        self.0.get()
    }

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

/// A spec's JSON and its typed fields. Each is parsed on first use, so listing costs the core's thread little.
#[derive(Clone, Debug, Default)]
pub struct LazySpec<T = SubmittedSpec> {
    /// `None` if the spec was given as a tree.
    text: Option<JsonText>,
    tree: OnceLock<Value>,
    fields: OnceLock<Arc<T>>,
}

impl<T> LazySpec<T> {
    pub fn new(text: &JsonText, fields: Option<&Arc<T>>) -> Self {
        let fields = fields.cloned().map(OnceLock::from).unwrap_or_default();
        Self { text: Some(text.clone()), tree: OnceLock::new(), fields }
    }

    /// The typed fields. For a service's current spec this needs no parsing.
    pub fn fields(&self) -> &T
    where
        T: for<'a> From<&'a Value>,
    {
        self.fields.get_or_init(|| Arc::new(T::from(&**self)))
    }

    /// The JSON text, which needs no parsing.
    pub fn text(&self) -> JsonText {
        self.text.clone().unwrap_or_else(|| JsonText::from(&**self))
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

impl<T> From<Value> for LazySpec<T> {
    fn from(tree: Value) -> Self {
        Self { text: None, tree: tree.into(), fields: OnceLock::new() }
    }
}

impl<T> Deref for LazySpec<T> {
    type Target = Value;

    fn deref(&self) -> &Value {
        self.tree.get_or_init(|| self.parse())
    }
}

impl<T> PartialEq for LazySpec<T> {
    fn eq(&self, other: &Self) -> bool {
        **self == **other
    }
}

impl From<&Value> for SubmittedSpec {
    fn from(json: &Value) -> Self {
        let mut spec = Self {
            task_template: Arc::new(TaskTemplate::of(&json["TaskTemplate"])),
            ..read_lenient(json)
        };
        stored::upgrade_service(&mut spec);
        spec
    }
}

impl From<&Value> for NetworkSpec {
    fn from(json: &Value) -> Self {
        let mut spec: Self = read_lenient(json);
        stored::upgrade_network(&mut spec, json);
        spec
    }
}

impl TaskTemplate {
    /// The JSON with the hostname and the environment of the typed fields, which differ once they are expanded.
    pub fn expanded_json(&self) -> Value {
        let mut json = self.json.parse();
        if let Some(Value::Object(container)) = json.get_mut("ContainerSpec") {
            if let Some(Value::String(hostname)) = container.get_mut("Hostname") {
                hostname.clone_from(&self.container().hostname);
            }
            if !self.container().env.is_empty() {
                container.insert("Env".to_owned(), json!(self.container().env));
            }
        }
        json
    }
}

/// The name in a spec of any kind.
pub fn name_of(spec: &Value) -> Option<&str> {
    spec["Name"].as_str()
}

/// Returns the spec with the given replica count, for display to clients.
pub fn with_replicas(spec: &Value, replicas: impl Into<Number>) -> Value {
    let mut spec = spec.clone();
    let mode = read_lenient::<ServiceMode>(&spec["Mode"]).kind();
    if spec.is_object() && mode == Mode::Replicated {
        let mut parent = &mut spec;
        for key in ["Mode", "Replicated"] {
            parent = &mut parent[key];
            if !parent.is_object() {
                *parent = json!({});
            }
        }
        parent["Replicas"] = Value::Number(replicas.into());
    }
    spec
}
