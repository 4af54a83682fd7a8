//! The form in which an object is kept in its record.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use shoal_model::spec::document::Content;
use shoal_model::spec::json::JsonText;

use crate::json::Json;
use crate::patch::Owners;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Stored {
    /// With its defaults. It lacks the status and the metadata that the server sets, and a workload lacks its replica count,
    /// which has a record of its own.
    pub object: Value,
    pub generation: u64,
    #[serde(flatten)]
    pub(crate) owners: Owners,
    /// The recent pod templates of a workload. The last one is being run.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) revisions: Vec<Revision>,
    /// For a claim: when it was deleted. It is removed when no workload uses it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deleted_ms: Option<u64>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Revision {
    pub number: u64,
    pub hash: String,
    pub created_ms: u64,
    /// The core's template id, by which tasks name it.
    pub id: u64,
    pub template: Value,
    /// The annotation `kubernetes.io/change-cause`.
    pub cause: Option<String>,
}

impl Stored {
    /// The fields with a ConfigMap's or a Secret's keys, and whether their values are in base64.
    fn key_fields(&self) -> &'static [(&'static str, bool)] {
        match self.object["kind"].text() {
            "ConfigMap" => &[("data", false), ("binaryData", true)],
            "Secret" => &[("data", true)],
            _ => &[],
        }
    }

    /// Moves the values of a ConfigMap or a Secret to the keys, where tasks read them.
    pub fn to_content(&self) -> Content {
        let mut stored = self.clone();
        let mut content = Content::default();
        for (field, is_base64) in self.key_fields() {
            let entries = stored.object.get_mut(field).and_then(Value::as_object_mut);
            for (key, value) in entries.into_iter().flatten() {
                let value = value.take();
                let decoded = is_base64.then(|| STANDARD.decode(value.text()).unwrap_or_default());
                content.keys.insert(key.clone(), decoded.unwrap_or_else(|| value.text().into()));
            }
        }
        Content { text: serde_json::to_string(&stored).unwrap_or_default(), ..content }
    }

    /// `None` if the document is not an object of this API.
    pub fn from_content(content: &Content) -> Option<Self> {
        let mut stored: Self = serde_json::from_str(&content.text).ok()?;
        for (field, is_base64) in stored.key_fields() {
            let entries = stored.object.get_mut(field).and_then(Value::as_object_mut);
            for (key, value) in entries.into_iter().flatten() {
                let bytes = content.keys.get(key)?;
                *value = if *is_base64 {
                    STANDARD.encode(bytes).into()
                } else {
                    String::from_utf8_lossy(bytes).into()
                };
            }
        }
        stored.object.is_object().then_some(stored)
    }

    pub fn to_json(&self) -> JsonText {
        (&serde_json::to_value(self).unwrap_or_default()).into()
    }

    pub fn from_json(text: &JsonText) -> Option<Self> {
        serde_json::from_value(text.parse()).ok().filter(|stored: &Self| stored.object.is_object())
    }

    /// The number and the pod template of the revision that `kubectl rollout undo` returns to.
    pub fn previous_revision(&self) -> Option<(u64, &Value)> {
        self.revisions.iter().nth_back(1).map(|revision| (revision.number, &revision.template))
    }

    /// The template that the pods run. A paused Deployment keeps its last one.
    pub(crate) fn running_template(&self) -> &Value {
        match self.revisions.last() {
            Some(last) if self.object["spec"]["paused"] == true => &last.template,
            _ => template_of(&self.object),
        }
    }

    pub fn kind(&self) -> &str {
        self.object["kind"].text()
    }
}

/// The path of the pod template in a workload. A Pod is its own template.
pub(crate) fn template_path(kind: &str) -> &'static str {
    match kind {
        "Pod" => "",
        "CronJob" => "/spec/jobTemplate/spec/template",
        _ => "/spec/template",
    }
}

pub(crate) fn template_of(workload: &Value) -> &Value {
    workload.pointer(template_path(workload["kind"].text())).unwrap_or(&Value::Null)
}
