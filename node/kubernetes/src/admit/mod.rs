//! Turns a request into the object to store: applies the patch, fills in defaults, and checks the result.

mod defaults;
mod hazards;
mod rules;
#[cfg(test)]
mod tests;

use serde_json::{Value, json};

pub(crate) use defaults::{JOB_NAME, convert};

use crate::failure::{ApiFailure, Findings};
use crate::json::{Json, plain};
use crate::manifest::Manifest;
use crate::names;
pub(crate) use crate::patch::LAST_APPLIED;
use crate::patch::{self, Applied, KUBECTL, Owners, PatchKind};
use crate::resources::{Resource, Target};
use crate::schema::{self, Type};
use crate::stored::Stored;

pub(crate) const REVISION: &str = "deployment.kubernetes.io/revision";
/// How many unknown fields a response names.
const MAX_UNKNOWN: usize = 20;

#[derive(Clone, Debug)]
pub enum Change {
    Create(Value),
    Replace(Value),
    Patch(PatchKind, Value),
    Apply { object: Value, manager: String, is_forced: bool },
}

/// The response to an unknown field.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Validation {
    Strict,
    #[default]
    Warn,
    Ignore,
}

/// An existing object.
#[derive(Clone, Debug)]
pub struct Current {
    pub stored: Stored,
    /// As a client reads it.
    pub shown: Value,
}

#[derive(Clone, Debug)]
pub struct Admitted {
    pub stored: Stored,
    /// For a workload: its fields, with the template that its pods will run.
    pub(crate) manifest: Option<Box<Manifest>>,
    /// For a Deployment or a StatefulSet.
    pub replicas: Option<u64>,
    /// Whether it differs from the current object.
    pub is_changed: bool,
    /// Whether its spec does. A warning is not repeated for other changes.
    pub has_new_spec: bool,
    pub warnings: Vec<String>,
}

/// Returns the name of a new object. `random` completes a `generateName`.
///
/// # Errors
/// The object has no name.
pub fn new_name(resource: &Resource, object: &Value, random: u128) -> Result<String, ApiFailure> {
    match (object.name(), object["metadata"]["generateName"].text()) {
        ("", "") => Err(ApiFailure::invalid(
            resource,
            "",
            "metadata.name",
            "Required value: name or generateName is required",
        )),
        ("", prefix) => Ok(format!("{prefix:.58}{}", names::token(random, 5))),
        (name, _) => Ok(name.to_owned()),
    }
}

/// Like [`admit_from`], for a client without a name.
pub fn admit(
    target: &Target,
    change: &Change,
    current: Option<&Current>,
    validation: Validation,
) -> Result<Admitted, ApiFailure> {
    admit_from("unknown", target, change, current, validation)
}

/// `client` becomes the owner of the fields that a write other than an apply changes.
///
/// # Errors
/// The change is malformed, does not fit the current object, or gives an object that is invalid or that shoal refuses.
pub fn admit_from(
    client: &str,
    target: &Target,
    change: &Change,
    current: Option<&Current>,
    validation: Validation,
) -> Result<Admitted, ApiFailure> {
    let Target { resource, name, .. } = target;
    resource.require_writable(name)?;
    let of = schema::find(resource.type_name()).ok_or_else(ApiFailure::no_such_path)?;
    let mut owners = current.map(|current| current.stored.owners.clone()).unwrap_or_default();
    let before = current
        .map(|old| complete(target, of, old.shown.clone(), current, &mut Vec::new()))
        .transpose()?;
    let live = before.as_ref().unwrap_or(&Value::Null);
    let requested = requested_object(target, of, change, current, live, &mut owners)?;
    check_identity(target, &requested, current)?;
    let mut unknown = Vec::new();
    let object = complete(target, of, requested, current, &mut unknown)?;
    let unknown =
        unknown.iter().take(MAX_UNKNOWN).map(|path| format!("unknown field {path:.300?}"));
    let mut warnings =
        if validation == Validation::Ignore { Vec::new() } else { unknown.collect() };
    if validation == Validation::Strict && !warnings.is_empty() {
        return Err(undecodable(
            resource,
            &format!("strict decoding error: {}", warnings.join(", ")),
        ));
    }
    match change {
        Change::Apply { manager, is_forced, .. } => {
            owners.settle_conflicts(of, manager, *is_forced, [live, &object])?
        }
        _ => owners.update(of, client, [live, &object]),
    }
    let mut findings = judge(of, &object, before.as_ref());
    warnings.extend(findings.tolerated(resource, name));
    rules::check(resource, &object, before.as_ref(), &mut findings);
    let is_changed = before.as_ref() != Some(&object)
        || current.is_some_and(|current| {
            current.stored.owners != owners || current.stored.deleted_ms.is_some()
        });
    let [(object, replicas), (before, old_replicas)] =
        [object, before.unwrap_or_default()].map(|object| split_replicas(resource, object));
    let content = |object: &Value| {
        Vec::from_iter(
            object
                .entries()
                .filter(|(name, _)| *name != "metadata")
                .map(|(_, value)| value.clone()),
        )
    };
    let has_new_spec = current.is_none()
        || object["spec"] != before["spec"]
        || object["spec"].is_null() && content(&object) != content(&before);
    let about_spec = findings.finish(resource, name)?;
    if has_new_spec {
        warnings.extend(about_spec);
    }
    let old = current.map(|current| current.stored.clone()).unwrap_or_default();
    let generation = old.generation + u64::from(has_new_spec || replicas != old_replicas);
    let stored = Stored { object, generation, owners, revisions: old.revisions, deleted_ms: None };
    let manifest = Manifest::parse(&stored.object, stored.running_template()).map(Box::new);
    Ok(Admitted { stored, manifest, replicas, is_changed, has_new_spec, warnings })
}

/// Finds what shoal does not support. What an earlier version has stored may stay.
fn judge(of: &'static Type, object: &Value, before: Option<&Value>) -> Findings {
    let mut findings =
        before.map(|before| Findings::tolerating(judge(of, before, None))).unwrap_or_default();
    schema::judge(of, "", object, &mut findings);
    hazards::check(object, &mut findings);
    findings
}

fn undecodable(resource: &Resource, reason: &str) -> ApiFailure {
    let Resource { kind, version, .. } = resource;
    ApiFailure::bad_request(format!(
        "{kind} in version {version:?} cannot be handled as a {kind}: {reason}"
    ))
}

fn requested_object(
    target: &Target,
    of: &'static Type,
    change: &Change,
    current: Option<&Current>,
    live: &Value,
    owners: &mut Owners,
) -> Result<Value, ApiFailure> {
    let Target { resource, name, .. } = target;
    match (change, current) {
        (Change::Create(_), Some(_)) => Err(ApiFailure::already_exists(resource, name)),
        (Change::Replace(_) | Change::Patch(..), None) => {
            Err(ApiFailure::not_found(resource, name))
        }
        (Change::Create(object) | Change::Replace(object), _) => Ok(object.clone()),
        (Change::Patch(kind, changes), Some(current)) => {
            patch::patch(*kind, of, current.shown.clone(), changes)
        }
        (Change::Apply { object, manager, .. }, _) => {
            if !object["apiVersion"].is_string() || !object["kind"].is_string() {
                return Err(ApiFailure::bad_request("an applied object needs apiVersion and kind"));
            }
            let mut object = object.clone();
            object.take_field("status");
            defaults::merge_string_data(&mut object);
            let last_applied = if manager == KUBECTL {
                live["metadata"]["annotations"][LAST_APPLIED].text()
            } else {
                ""
            };
            let inherited: Value = serde_json::from_str(last_applied).unwrap_or_default();
            let completed = [&object, &inherited].map(|part| {
                complete(target, of, part.clone(), current, &mut Vec::new()).unwrap_or_default()
            });
            let applied = Applied { manager, object: &object, inherited: &inherited, completed };
            let mut merged = owners.apply(of, live, &applied)?;
            // The count may be an autoscaler's, whose writes own no field.
            if merged["spec"].is_object()
                && merged["spec"]["replicas"].is_null()
                && live["spec"]["replicas"].is_set()
            {
                merged["spec"]["replicas"] = live["spec"]["replicas"].clone();
            }
            Ok(merged)
        }
    }
}

/// Checks that the body is the object that the path names, in the version that the client read.
fn check_identity(
    target: &Target,
    object: &Value,
    current: Option<&Current>,
) -> Result<(), ApiFailure> {
    let Target { resource, namespace, name, .. } = target;
    if !object.is_object() {
        return Err(ApiFailure::bad_request("the request body is not an object"));
    }
    let differs =
        |value: &Value, expected: &str| value.is_set() && *value != "" && *value != expected;
    let metadata = &object["metadata"];
    for (field, value, expected) in [
        ("apiVersion", &object["apiVersion"], resource.api_version().as_str()),
        ("kind", &object["kind"], resource.kind),
        ("name", &metadata["name"], name),
        (
            "namespace",
            if resource.is_namespaced { &metadata["namespace"] } else { &Value::Null },
            namespace,
        ),
    ] {
        if differs(value, expected) {
            return Err(ApiFailure::bad_request(format!(
                "the {field} of the object ({}) does not match the {field} on the URL ({expected})",
                plain(value)
            )));
        }
    }
    let is_outdated = |current: &Current| {
        ["resourceVersion", "uid"]
            .iter()
            .any(|field| differs(&metadata[field], current.shown["metadata"][field].text()))
    };
    if current.is_some_and(is_outdated) {
        Err(ApiFailure::outdated(resource, name))
    } else {
        Ok(())
    }
}

fn complete(
    target: &Target,
    of: &'static Type,
    mut object: Value,
    current: Option<&Current>,
    unknown: &mut Vec<String>,
) -> Result<Value, ApiFailure> {
    let Target { resource, namespace, name, .. } = target;
    ["apiVersion", "kind"].into_iter().for_each(|field| drop(object.take_field(field)));
    let mut complete = |object| {
        schema::complete(of, "", object, unknown).map_err(|reason| undecodable(resource, &reason))
    };
    let mut object = complete(object)?;
    let metadata = object.object_at(&["metadata"]);
    metadata.retain(|field, _| field != "uid" && field != "resourceVersion");
    metadata.extend([("name".to_owned(), json!(name)), ("namespace".to_owned(), json!(namespace))]);
    if let (Some(annotations), "Deployment") = (metadata.get_mut("annotations"), resource.kind) {
        annotations.take_field(REVISION);
    }
    defaults::fill(
        resource.kind,
        &mut object,
        current.map_or(&Value::Null, |current| &current.shown),
    );
    // The defaults of one kind have defaults of their own.
    let mut completed = json!({ "apiVersion": resource.api_version(), "kind": resource.kind });
    completed.append(complete(object)?);
    Ok(completed)
}

fn split_replicas(resource: &Resource, mut object: Value) -> (Value, Option<u64>) {
    let spec = if resource.has_subresource("scale") { object.get_mut("spec") } else { None };
    let replicas = spec.and_then(|spec| spec.take_field("replicas")?.as_u64());
    (object, replicas)
}

/// Returns the replica count that a change to the subresource `scale` asks for.
///
/// # Errors
/// The change is malformed, or is for another version.
pub fn scale(target: &Target, change: &Change, current: Value) -> Result<u64, ApiFailure> {
    let of = schema::find("Scale").ok_or_else(ApiFailure::no_such_path)?;
    let version = current["metadata"]["resourceVersion"].clone();
    let scale = match change {
        Change::Patch(kind, changes) => patch::patch(*kind, of, current, changes)?,
        Change::Create(object) | Change::Replace(object) | Change::Apply { object, .. } => {
            object.clone()
        }
    };
    if !scale.is_object() {
        return Err(ApiFailure::bad_request("the request body is not an object"));
    }
    if ![&version, &Value::Null, &json!("")].contains(&&scale["metadata"]["resourceVersion"]) {
        return Err(ApiFailure::outdated(target.resource, &target.name));
    }
    match &scale["spec"]["replicas"] {
        Value::Null => Ok(0),
        count => count.as_u64().ok_or_else(|| {
            ApiFailure::invalid(
                target.resource,
                &target.name,
                "spec.replicas",
                "Invalid value: must be a number of 0 or more",
            )
        }),
    }
}

/// The stored form of a workload after `client` has changed its replica count through the subresource `scale`.
pub fn scaled(client: &str, workload: &Stored, from: u64, to: u64) -> Stored {
    let mut stored = workload.clone();
    stored.generation += u64::from(from != to);
    if let Some(of) = schema::find(workload.kind()) {
        let versions = [from, to].map(|count| json!({ "spec": { "replicas": count } }));
        stored.owners.update(of, &format!("{client} scale"), versions.each_ref());
    }
    stored
}
