//! Renders a service in Docker's format.

use serde_json::{Map, Value, json};
use shoal_core::query::networks::NetworkInfo;
use shoal_model::io::answers::{ServiceInfo, UpdateStatus};
use shoal_model::rfc3339;
use shoal_model::slot::PortStatus;
use shoal_model::terminal::escape_line;

use crate::show::defaults::insert_defaults;
use crate::show::legacy_networks;
use crate::show::network_json::virtual_addresses;

/// The optional parts of a service response.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RenderOptions {
    /// `status=true`: include `ServiceStatus`. docker-py requires it to be absent otherwise.
    pub(crate) status: bool,
    /// `insertDefaults=true`
    pub(crate) defaults: bool,
    /// The client's API version has `Spec.Networks`.
    pub(crate) legacy_networks: bool,
}

pub(crate) fn service(view: &ServiceInfo, networks: &[NetworkInfo], show: RenderOptions) -> Value {
    let mut spec = legacy_networks::for_client(&view.spec, show.legacy_networks);
    if show.defaults {
        insert_defaults(&mut spec);
    }
    let mut out = Map::new();
    out.insert("ID".to_owned(), json!(view.id.to_string()));
    out.insert("Version".to_owned(), json!({ "Index": view.version }));
    out.insert("CreatedAt".to_owned(), json!(rfc3339::from_wall(view.created)));
    out.insert("UpdatedAt".to_owned(), json!(rfc3339::from_wall(view.updated)));
    out.insert("Endpoint".to_owned(), endpoint(view, networks));
    out.insert("Spec".to_owned(), spec);
    if let Some(previous) = &view.previous_spec {
        out.insert(
            "PreviousSpec".to_owned(),
            legacy_networks::for_client(previous, show.legacy_networks),
        );
    }
    if let Some(status) = view.update_status.clone().or_else(|| scheduled_status(view)) {
        out.insert("UpdateStatus".to_owned(), update_status(&status));
    }
    if let Some(job) = &view.job {
        out.insert(
            "JobStatus".to_owned(),
            json!({
                "JobIteration": { "Index": job.iteration },
                "LastExecution": rfc3339::from_wall(job.executed),
            }),
        );
    }
    if show.status {
        out.insert(
            "ServiceStatus".to_owned(),
            json!({
                "RunningTasks": view.running,
                "DesiredTasks": view.desired,
                "CompletedTasks": view.completed,
            }),
        );
    }
    Value::Object(out)
}

/// Empty for a service without ports, as in Swarm. Otherwise lists the spec's ports with Docker's defaults. Host-mode
/// ports that the engine chooses stay 0 here; the actual ones are in each task's `PortStatus`.
fn endpoint(view: &ServiceInfo, networks: &[NetworkInfo]) -> Value {
    let spec = &view.spec["EndpointSpec"];
    let ports = ports(view);
    let addresses = virtual_addresses(view, networks);
    let mut out = Map::new();
    if ports.is_empty() && addresses.is_empty() {
        out.insert("Spec".to_owned(), json!({}));
    } else {
        out.insert("Spec".to_owned(), spec.clone());
    }
    if !ports.is_empty() {
        out.insert("Ports".to_owned(), Value::Array(ports));
    }
    if !addresses.is_empty() {
        out.insert("VirtualIPs".to_owned(), Value::Array(addresses));
    }
    Value::Object(out)
}

pub(crate) fn ports(view: &ServiceInfo) -> Vec<Value> {
    let requested = view.spec["EndpointSpec"]["Ports"].as_array().into_iter().flatten();
    requested.map(|requested| port(requested, &view.published)).collect()
}

/// Renders one port. `chosen` lists the ingress ports, including those that were assigned automatically.
fn port(requested: &Value, chosen: &[PortStatus]) -> Value {
    let mut port = requested.as_object().cloned().unwrap_or_default();
    for (key, default) in [("Protocol", "tcp"), ("PublishMode", "ingress")] {
        if port.get(key).and_then(Value::as_str).is_none_or(str::is_empty) {
            port.insert(key.to_owned(), json!(default));
        }
    }
    if port["PublishMode"] == "ingress" && requested["PublishedPort"].as_u64().unwrap_or(0) == 0 {
        let target = requested["TargetPort"].as_u64();
        let found = chosen.iter().find(|chosen| {
            Some(u64::from(chosen.target)) == target && port["Protocol"] == chosen.protocol.name()
        });
        if let Some(found) = found {
            port.insert("PublishedPort".to_owned(), json!(found.published));
        }
    }
    Value::Object(port)
}

/// The docker CLI waits until a job has completed, unless its update has. A change to a scheduled job is complete once it is
/// stored, except for `--force`, which starts a run.
fn scheduled_status(view: &ServiceInfo) -> Option<UpdateStatus> {
    let job = view.job.filter(|job| job.next.is_some())?;
    let is_forced = view.previous_spec.as_ref().is_some_and(|previous| {
        previous.fields().task_template.force_update < view.spec.fields().task_template.force_update
    });
    (job.is_idle || !is_forced).then(|| UpdateStatus {
        state: "completed".to_owned(),
        started: view.updated,
        completed: Some(view.updated),
        message: "the job runs on its schedule".to_owned(),
    })
}

fn update_status(status: &UpdateStatus) -> Value {
    let mut out = json!({
        "State": status.state,
        "StartedAt": rfc3339::from_wall(status.started),
        "Message": escape_line(&status.message),
    });
    if let Some(completed) = status.completed {
        out["CompletedAt"] = json!(rfc3339::from_wall(completed));
    }
    out
}
