//! Errors as `Status` objects, with the reasons and the wording that clients act on.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use shoal_model::slot::truncate_middle;

use crate::json::without_nulls;
use crate::resources::Resource;

/// How many problems and warnings one response lists.
const MAX_LISTED: usize = 20;
const MAX_MESSAGE_BYTES: usize = 600;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ApiFailure {
    pub code: u16,
    pub reason: &'static str,
    pub message: String,
    details: Option<Box<Value>>,
}

impl ApiFailure {
    pub fn new(code: u16, message: impl Into<String>) -> Self {
        let reason = match code {
            400 => "BadRequest",
            401 => "Unauthorized",
            403 => "Forbidden",
            404 => "NotFound",
            405 => "MethodNotAllowed",
            409 => "Conflict",
            410 => "Expired",
            413 => "RequestEntityTooLarge",
            415 => "UnsupportedMediaType",
            422 => "Invalid",
            429 => "TooManyRequests",
            503 => "ServiceUnavailable",
            _ => "InternalError",
        };
        Self { code, reason, message: message.into(), details: None }
    }

    pub fn bad_request(message: impl AsRef<str>) -> Self {
        Self::new(400, truncate_middle(message.as_ref(), MAX_MESSAGE_BYTES))
    }

    pub fn no_such_path() -> Self {
        // kubectl reads the details of a 404 without checking that there are any.
        let details = Some(json!({}).into());
        Self { details, ..Self::new(404, "the server could not find the requested resource") }
    }

    /// The response to a path that names no resource.
    pub fn unserved(path: &[&str]) -> Self {
        match path {
            [.., "pods", _, "ephemeralcontainers"] => {
                Self::new(405, "a running pod cannot get further containers: use `kubectl exec`")
            }
            [.., "pods", _, "resize"] => {
                Self::new(405, "a running pod cannot be resized: change its workload")
            }
            [.., "serviceaccounts", _, "token"] => Self::new(
                405,
                "a ServiceAccount has no token outside its pods: use `shoal user add` and `shoal kubeconfig`",
            ),
            ["api", _, "namespaces", _, "pods" | "services", _, "proxy", ..] => {
                Self::new(405, "the API does not proxy requests: use `kubectl port-forward`")
            }
            ["api", _, "nodes", _, "proxy", ..] => {
                Self::new(405, "a node has no kubelet: use shoal's own metrics and logs")
            }
            _ => Self::no_such_path(),
        }
    }

    pub fn wrong_method(subresource: &str) -> Self {
        let text = match subresource {
            "status" => "a status is computed from the cluster's state, and cannot be written",
            _ => "the server does not allow this method on the requested resource",
        };
        Self::new(405, text)
    }

    fn about(mut self, resource: &Resource, name: &str) -> Self {
        self.details =
            Some(json!({ "name": name, "group": resource.group, "kind": resource.plural }).into());
        self
    }

    pub fn not_found(resource: &Resource, name: &str) -> Self {
        Self::new(404, format!("{resource} {name:?} not found")).about(resource, name)
    }

    pub fn already_exists(resource: &Resource, name: &str) -> Self {
        let failure = Self::new(409, format!("{resource} {name:?} already exists"));
        Self { reason: "AlreadyExists", ..failure.about(resource, name) }
    }

    pub fn outdated(resource: &Resource, name: &str) -> Self {
        let text = format!(
            "Operation cannot be fulfilled on {resource} {name:?}: the object has been modified; please apply your changes to the latest version and try again"
        );
        Self::new(409, text).about(resource, name)
    }

    /// Refuses a server-side apply that would change these fields of other owners.
    pub(crate) fn conflicts(by_owner: &BTreeMap<String, Vec<String>>) -> Self {
        let count: usize = by_owner.values().map(Vec::len).sum();
        let (plural, bullet) = if count == 1 { ("", " ") } else { ("s", "\n- ") };
        let mut sections = Vec::new();
        let mut causes = Vec::new();
        for (owner, paths) in by_owner {
            let listed = paths.iter().take(MAX_LISTED);
            let paths = Vec::from_iter(listed.map(|path| truncate_middle(path, MAX_MESSAGE_BYTES)));
            sections.push(format!("conflict{plural} with {owner}:{bullet}{}", paths.join(bullet)));
            causes.extend(paths.iter().map(|path| json!({ "reason": "FieldManagerConflict", "message": format!("conflict with {owner}"), "field": path })));
        }
        let text = format!("Apply failed with {count} conflict{plural}: {}", sections.join("\n"));
        Self { details: Some(json!({ "causes": causes }).into()), ..Self::new(409, text) }
    }

    /// Clients retry an eviction that fails with this code and cause.
    pub(crate) fn over_budget(cause: &str) -> Self {
        let details = json!({ "causes": [{ "reason": "DisruptionBudget", "message": cause }] });
        let text =
            format!("Cannot evict pod as it would violate the pod's disruption budget: {cause}");
        Self { details: Some(details.into()), ..Self::new(429, text) }
    }

    /// A 422 with one cause. kubectl prints only the causes of such an error.
    pub fn invalid(resource: &Resource, name: &str, path: &str, message: impl AsRef<str>) -> Self {
        let mut findings = Findings::default();
        findings.add(path, "FieldValueInvalid", message.as_ref().to_owned());
        findings.failure(resource, name)
    }

    pub fn status(&self) -> Value {
        without_nulls(json!({
            "kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Failure",
            "message": self.message, "reason": self.reason, "details": self.details, "code": self.code,
        }))
    }
}

/// The problems of one object, and the fields that have no effect.
#[derive(Debug, Default)]
pub struct Findings {
    /// The path, the reason and the message of each.
    problems: Vec<(String, &'static str, String)>,
    /// The paths for each explanation.
    ignored: Vec<(String, Vec<String>)>,
    notes: Vec<String>,
    /// The path and the reason of each refusal, and of those that the stored object would get too.
    refusals: BTreeSet<[String; 2]>,
    stored_refusals: BTreeSet<[String; 2]>,
}

impl Findings {
    /// Findings in which the refusals of the `stored` object are no problems.
    pub(crate) fn tolerating(stored: Self) -> Self {
        Self {
            stored_refusals: stored.refusals.iter().map(without_indexes).collect(),
            ..Self::default()
        }
    }

    /// A warning for each refusal that was waived.
    pub(crate) fn tolerated(&self, resource: &Resource, name: &str) -> Vec<String> {
        let kind = resource.kind.to_lowercase();
        let waived = self
            .refusals
            .iter()
            .filter(|refusal| self.stored_refusals.contains(&without_indexes(refusal)))
            .take(MAX_LISTED);
        waived
            .map(|[path, reason]| {
                format!("{kind}/{name}: {path}: refused in new objects: {reason}")
            })
            .collect()
    }

    fn add(&mut self, path: &str, reason: &'static str, message: String) {
        if self.problems.len() < MAX_LISTED {
            let [path, message] =
                [path, &message].map(|text| truncate_middle(text, MAX_MESSAGE_BYTES));
            self.problems.push((path, reason, message));
        }
    }

    pub(crate) fn refuse(&mut self, path: &str, reason: &str) {
        let refusal = [path, reason].map(str::to_owned);
        if !self.stored_refusals.contains(&without_indexes(&refusal)) {
            self.add(path, "FieldValueForbidden", format!("Forbidden: {reason}"));
        }
        self.refusals.insert(refusal);
    }

    pub(crate) fn require(&mut self, path: &str) {
        self.add(path, "FieldValueRequired", "Required value".to_owned());
    }

    pub(crate) fn invalid(&mut self, path: &str, value: impl Into<Value>, reason: &str) {
        self.add(path, "FieldValueInvalid", format!("Invalid value: {}: {reason}", value.into()));
    }

    pub(crate) fn unsupported(&mut self, path: &str, value: &Value, supported: &[&str]) {
        let text = format!(
            "Unsupported value: {value}: supported values: \"{}\"",
            supported.join("\", \"")
        );
        self.add(path, "FieldValueNotSupported", text);
    }

    pub(crate) fn ignore(&mut self, path: &str, reason: &str) {
        let known = self.ignored.iter().position(|(other, _)| other == reason);
        match known {
            Some(at) if self.ignored[at].1.len() < MAX_LISTED => {
                self.ignored[at].1.push(path.to_owned())
            }
            Some(_) => {}
            None => self.ignored.push((reason.to_owned(), vec![path.to_owned()])),
        }
    }

    /// Adds a warning about a field that shoal honours differently.
    pub(crate) fn note(&mut self, path: &str, text: &str) {
        if self.notes.len() < MAX_LISTED {
            self.notes.push(format!("{path}: {text}"));
        }
    }

    /// Returns the warnings.
    ///
    /// # Errors
    /// The object has a problem.
    pub fn finish(self, resource: &Resource, name: &str) -> Result<Vec<String>, ApiFailure> {
        if !self.problems.is_empty() {
            return Err(self.failure(resource, name));
        }
        let ignored = self
            .ignored
            .into_iter()
            .map(|(reason, paths)| format!("{}: no effect: {reason}", paths.join(", ")));
        Ok(ignored
            .chain(self.notes)
            .map(|text| format!("{}/{name}: {text}", resource.kind.to_lowercase()))
            .collect())
    }

    fn failure(&self, resource: &Resource, name: &str) -> ApiFailure {
        let name = truncate_middle(name, MAX_MESSAGE_BYTES);
        let lines = self.problems.iter().map(|(path, _, message)| format!("{path}: {message}"));
        let lines = Vec::from_iter(lines).join(", ");
        let kind = resource.kind;
        let list = if self.problems.len() == 1 { lines } else { format!("[{lines}]") };
        let group =
            if resource.group.is_empty() { String::new() } else { format!(".{}", resource.group) };
        let causes = self.problems.iter().map(|(field, reason, message)| json!({ "reason": reason, "message": message, "field": field }));
        let details = json!({ "name": name, "group": resource.group, "kind": kind, "causes": Vec::from_iter(causes) });
        ApiFailure {
            details: Some(details.into()),
            ..ApiFailure::new(422, format!("{kind}{group} {name:?} is invalid: {list}"))
        }
    }
}

/// Identifies a refusal even if its item moves within a list.
fn without_indexes([path, reason]: &[String; 2]) -> [String; 2] {
    let parts = path.split(['[', ']']).filter(|part| part.parse::<usize>().is_err());
    [parts.collect(), reason.clone()]
}
