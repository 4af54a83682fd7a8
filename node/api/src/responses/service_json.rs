//! Renders a service in Docker's format. Specs are copied as text, because parsing them would dominate a list's cost.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use shoal_model::io::answers::{ServiceInfo, UpdateStatus};
use shoal_model::rfc3339;
use shoal_model::spec::json::JsonText;
use shoal_model::spec::networks::IngressPort;
use shoal_model::terminal::escape_line;

use crate::responses::defaults::insert_defaults;
use crate::responses::legacy_networks::text_for_client;
use crate::responses::network_json::{VirtualIp, VirtualIps};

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

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Service<'a> {
    #[serde(rename = "ID")]
    id: String,
    version: Version,
    created_at: String,
    updated_at: String,
    endpoint: Endpoint<'a>,
    spec: JsonText,
    #[serde(skip_serializing_if = "Option::is_none")]
    previous_spec: Option<JsonText>,
    #[serde(skip_serializing_if = "Option::is_none")]
    update_status: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    job_status: Option<Value>,
    #[serde(rename = "ServiceStatus", skip_serializing_if = "Option::is_none")]
    counts: Option<TaskCounts>,
}

#[derive(Serialize)]
pub(super) struct Version {
    #[serde(rename = "Index")]
    pub(super) index: u64,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Endpoint<'a> {
    spec: Value,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    ports: Vec<Value>,
    /// Docker's clients would show these as open on all addresses if they were among the `ports`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    private_ports: Vec<Value>,
    #[serde(rename = "VirtualIPs", skip_serializing_if = "Option::is_none")]
    addresses: Option<&'a Vec<VirtualIp>>,
}

#[derive(Serialize)]
struct TaskCounts {
    #[serde(rename = "RunningTasks")]
    running: u64,
    #[serde(rename = "DesiredTasks")]
    desired: u64,
    #[serde(rename = "CompletedTasks")]
    completed: u64,
}

pub(crate) fn service<'a>(
    view: &ServiceInfo,
    addresses: &'a VirtualIps,
    show: RenderOptions,
) -> Service<'a> {
    let mut spec = text_for_client(&view.spec, show.legacy_networks);
    if show.defaults {
        let mut tree = spec.parse();
        insert_defaults(&mut tree);
        spec = JsonText::from(&tree);
    }
    let previous = view.previous_spec.as_ref();
    let update = view.update_status.clone().or_else(|| scheduled_status(view));
    let counts =
        TaskCounts { running: view.running, desired: view.desired, completed: view.completed };
    Service {
        id: view.id.to_string(),
        version: Version { index: view.version },
        created_at: rfc3339::from_wall(view.created),
        updated_at: rfc3339::from_wall(view.updated),
        endpoint: endpoint(view, addresses),
        spec,
        previous_spec: previous.map(|spec| text_for_client(spec, show.legacy_networks)),
        update_status: update.as_ref().map(update_status),
        job_status: view.job.map(|job| {
            json!({
                "JobIteration": { "Index": job.iteration },
                "LastExecution": rfc3339::from_wall(job.executed),
            })
        }),
        counts: if show.status { Some(counts) } else { None },
    }
}

/// Empty for a service without ports, as in Swarm. Otherwise lists the spec's ports with Docker's defaults. Host-mode
/// ports that the engine chooses stay 0 here; the actual ones are in each task's `PortStatus`.
fn endpoint<'a>(view: &ServiceInfo, addresses: &'a VirtualIps) -> Endpoint<'a> {
    let spec = parse_endpoint_spec(view);
    let ports = ports_of(&spec, &view.published);
    let addresses = addresses.get(&view.id);
    let spec = if ports.is_empty() && addresses.is_none() { json!({}) } else { spec };
    Endpoint { spec, ports, private_ports: private_ports(view), addresses }
}

fn private_ports(view: &ServiceInfo) -> Vec<Value> {
    let entries = view.published.iter().flat_map(|port| {
        port.addresses.iter().map(move |address| {
            json!({
                "HostIP": address,
                "Protocol": port.protocol.name(),
                "TargetPort": port.target,
                "PublishedPort": port.published,
                "PublishMode": if port.is_host_mode { "host" } else { "ingress" },
            })
        })
    });
    entries.collect()
}

/// Skips the rest of the spec.
fn parse_endpoint_spec(view: &ServiceInfo) -> Value {
    #[derive(Default, Deserialize)]
    struct Spec {
        #[serde(default, rename = "EndpointSpec")]
        endpoint: Value,
    }
    serde_json::from_str::<Spec>(view.spec.text().as_str()).unwrap_or_default().endpoint
}

pub(crate) fn ports(view: &ServiceInfo) -> Vec<Value> {
    ports_of(&parse_endpoint_spec(view), &view.published)
}

fn ports_of(endpoint_spec: &Value, chosen: &[IngressPort]) -> Vec<Value> {
    let requested = endpoint_spec["Ports"].as_array().into_iter().flatten();
    requested.map(|requested| port(requested, chosen)).collect()
}

/// Renders one port. `chosen` lists the ingress ports, including those that were assigned automatically.
fn port(requested: &Value, chosen: &[IngressPort]) -> Value {
    let mut port = requested.as_object().cloned().unwrap_or_default();
    for (key, default) in [("Protocol", "tcp"), ("PublishMode", "ingress")] {
        if port.get(key).and_then(Value::as_str).is_none_or(str::is_empty) {
            port.insert(key.to_owned(), json!(default));
        }
    }
    if port["PublishMode"] == "ingress" && requested["PublishedPort"].as_u64().unwrap_or(0) == 0 {
        let target = requested["TargetPort"].as_u64();
        let found = chosen.iter().filter(|chosen| !chosen.is_private()).find(|chosen| {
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
        gate: None,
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
    if let Some(gate) = &status.gate {
        out["Reason"] = json!(gate);
    }
    out
}
