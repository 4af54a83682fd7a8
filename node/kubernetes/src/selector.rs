//! Label selectors and field selectors.

use serde::Deserialize;
use serde_json::Value;

use crate::failure::ApiFailure;
use crate::json::{Json, plain};
use crate::manifest::LabelSelector;

/// The fields that select objects of a kind, besides the name and the namespace.
fn selectable_fields(kind: &str) -> &'static [&'static str] {
    match kind {
        "Pod" => &[
            "spec.nodeName",
            "spec.restartPolicy",
            "spec.schedulerName",
            "spec.serviceAccountName",
            "spec.hostNetwork",
            "status.phase",
            "status.podIP",
            "status.nominatedNodeName",
        ],
        "Event" => &[
            "involvedObject.kind",
            "involvedObject.name",
            "involvedObject.namespace",
            "involvedObject.uid",
            "involvedObject.apiVersion",
            "involvedObject.resourceVersion",
            "involvedObject.fieldPath",
            "reason",
            "reportingComponent",
            "source",
            "type",
        ],
        "Service" => &["spec.clusterIP", "spec.type"],
        "Secret" => &["type"],
        "Namespace" => &["status.phase"],
        "Node" => &["spec.unschedulable"],
        "Job" => &["status.successful"],
        "ReplicaSet" => &["status.replicas"],
        _ => &[],
    }
}

/// A field's name is not always its path, and an absent field has its default.
fn field_value(object: &Value, field: &str) -> String {
    let (path, default) = match field {
        "status.successful" => ("status.succeeded", "0"),
        "source" => ("source.component", ""),
        "spec.unschedulable" | "spec.hostNetwork" => (field, "false"),
        "spec.serviceAccountName" => {
            (field, object["spec"]["serviceAccount"].as_str().unwrap_or("default"))
        }
        _ => (field, ""),
    };
    match path.split('.').fold(object, |value, name| &value[name]) {
        Value::Null => default.to_owned(),
        value => plain(value),
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Selector(Vec<Requirement>);

#[derive(Clone, Debug, PartialEq, Eq)]
struct Requirement {
    key: String,
    /// `None` accepts any value, if the key exists.
    values: Option<Vec<String>>,
    is_negated: bool,
}

impl Selector {
    /// Parses a selector such as `app=web,tier in (a,b),!canary`.
    ///
    /// # Errors
    /// Quotes the term that is invalid.
    pub fn parse(text: &str) -> Result<Self, ApiFailure> {
        let mut is_in_set = false;
        let terms = text.split(|character| {
            is_in_set = character == '(' || is_in_set && character != ')';
            character == ',' && !is_in_set
        });
        let parse = |term| {
            Requirement::parse(term).ok_or_else(|| {
                ApiFailure::bad_request(format!("unable to parse requirement: {term:?}"))
            })
        };
        terms
            .map(str::trim)
            .filter(|term| !term.is_empty())
            .map(parse)
            .collect::<Result<_, _>>()
            .map(Self)
    }

    /// # Errors
    /// The selector is invalid, or names a field that cannot be selected.
    pub fn parse_fields(kind: &str, text: &str) -> Result<Self, ApiFailure> {
        let selector = Self::parse(text)?;
        if selector.0.iter().any(|term| term.values.is_none()) {
            return Err(ApiFailure::bad_request(format!(
                "invalid selector: {text:?}: compare each field with = or !="
            )));
        }
        let known =
            [&["metadata.name", "metadata.namespace"][..], selectable_fields(kind)].concat();
        match selector.0.iter().find(|term| !known.contains(&term.key.as_str())) {
            Some(term) => {
                Err(ApiFailure::bad_request(format!("field label not supported: {}", term.key)))
            }
            None => Ok(selector),
        }
    }

    /// Reads a `LabelSelector` object.
    pub(crate) fn of(selector: &Value) -> Self {
        Self::new(&LabelSelector::deserialize(selector).unwrap_or_default())
    }

    pub(crate) fn new(selector: &LabelSelector) -> Self {
        let labels = selector.match_labels.entries().map(|(key, value)| Requirement {
            key: key.clone(),
            values: Some(vec![plain(value)]),
            is_negated: false,
        });
        let expressions = selector.match_expressions.iter().map(|expression| Requirement {
            key: expression.key.clone(),
            values: expression.operator.ends_with("In").then(|| expression.values.clone()),
            is_negated: matches!(expression.operator.as_str(), "NotIn" | "DoesNotExist"),
        });
        Self(labels.chain(expressions).collect())
    }

    /// Drops the requirements on these keys.
    pub(crate) fn without(&self, keys: &[&str]) -> Self {
        Self(self.0.iter().filter(|term| !keys.contains(&term.key.as_str())).cloned().collect())
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The only value of a key that the selector accepts.
    pub fn required_value(&self, key: &str) -> Option<&str> {
        self.0.iter().find_map(|term| match term.values.as_deref()? {
            [value] if term.key == key && !term.is_negated => Some(value.as_str()),
            _ => None,
        })
    }

    /// The key and the value, if the selector is one label.
    pub(crate) fn single_label(&self) -> Option<(&str, &str)> {
        let [only] = &self.0[..] else { return None };
        Some((&only.key, self.required_value(&only.key)?))
    }

    pub fn matches_labels(&self, labels: &Value) -> bool {
        self.0.iter().all(|term| term.accepts(labels[&term.key].as_str()))
    }

    pub fn matches_fields(&self, object: &Value) -> bool {
        self.0.iter().all(|term| term.accepts(Some(&field_value(object, &term.key))))
    }
}

impl std::fmt::Display for Selector {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let terms = self.0.iter().map(|Requirement { key, values, is_negated }| {
            let [not, set] = if *is_negated { ["!", "notin"] } else { ["", "in"] };
            match values.as_deref() {
                None => format!("{not}{key}"),
                Some([value]) => format!("{key}{not}={value}"),
                Some(values) => format!("{key} {set} ({})", values.join(",")),
            }
        });
        f.write_str(&Vec::from_iter(terms).join(","))
    }
}

impl Requirement {
    fn parse(term: &str) -> Option<Self> {
        let (key, values, is_negated) = if let Some((start, set)) = term.split_once('(') {
            let (key, operator) = start
                .trim()
                .rsplit_once(' ')
                .filter(|(_, operator)| matches!(*operator, "in" | "notin"))?;
            (key, Some(set.strip_suffix(')')?.split(',').collect()), operator == "notin")
        } else if let Some((key, value)) = term.split_once('=') {
            let value = value.strip_prefix('=').unwrap_or(value);
            (key.strip_suffix('!').unwrap_or(key), Some(vec![value]), key.ends_with('!'))
        } else {
            (term.strip_prefix('!').unwrap_or(term), None, term.starts_with('!'))
        };
        let word = |text: &str| {
            Some(text.trim().to_owned())
                .filter(|word| !word.contains([' ', '=', '!', '(', ')', '<', '>']))
        };
        let values = match values {
            Some(values) => Some(Vec::into_iter(values).map(word).collect::<Option<_>>()?),
            None => None,
        };
        Some(Self { key: word(key).filter(|key| !key.is_empty())?, values, is_negated })
    }

    fn accepts(&self, value: Option<&str>) -> bool {
        let is_listed =
            |value| self.values.as_ref().is_none_or(|all| all.iter().any(|listed| listed == value));
        value.is_some_and(is_listed) != self.is_negated
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_field_belongs_to_its_kind_and_has_its_default_when_absent() {
        let done = json!({ "status": { "succeeded": 1 } });
        for (kind, text, object, expected) in [
            ("Job", "status.successful=1", &done, true),
            ("Job", "status.successful!=0", &Value::Null, false),
            ("Node", "spec.unschedulable=false", &Value::Null, true),
            ("Pod", "spec.hostNetwork=false,spec.serviceAccountName=default", &Value::Null, true),
        ] {
            assert_eq!(
                Selector::parse_fields(kind, text).unwrap().matches_fields(object),
                expected,
                "{text}"
            );
        }
        for text in ["status.phase!=Running", "status.successful"] {
            assert!(Selector::parse_fields("Job", text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_missing_label_matches_only_negations() {
        let matches =
            |text| Selector::parse(text).unwrap().matches_labels(&json!({ "app": "web", "e": "" }));
        for text in ["", "app", "app==web, !x", "app in (db, web),x notin (a),x!=a", "e="] {
            assert!(matches(text), "{text}");
        }
        for text in ["x", "x=", "!app", "app!=web", "app notin (db,web)", "app,x in (a)"] {
            assert!(!matches(text), "{text}");
        }
        for text in ["=a", "a b", "a in (b", "a within (b)", "a>1", "a=b=c"] {
            assert!(Selector::parse(text).is_err(), "{text}");
        }
    }
}
