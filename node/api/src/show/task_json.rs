//! Renders a task in Docker's format.

use serde_json::{Map, Value, json};
use shoal_core::query::networks::NetworkInfo;
use shoal_model::io::answers::TaskInfo;
use shoal_model::rfc3339;
use shoal_model::slot::{PortStatus, Slot};
use shoal_model::terminal::escape_line;

use crate::show::network_json::attachments;

pub(crate) fn task(view: &TaskInfo, networks: &[NetworkInfo]) -> Value {
    let mut out = Map::new();
    let status = &view.status;
    out.insert("ID".to_owned(), json!(status.id.to_string()));
    out.insert("Version".to_owned(), json!({ "Index": view.version }));
    out.insert("CreatedAt".to_owned(), json!(rfc3339::from_wall(status.created)));
    out.insert("UpdatedAt".to_owned(), json!(rfc3339::from_wall(status.since)));
    out.insert("Labels".to_owned(), json!({}));
    out.insert("Spec".to_owned(), template(view.template.json.parse()));
    out.insert("ServiceID".to_owned(), json!(view.service.to_string()));
    if let Slot::Index(index) = status.slot {
        out.insert("Slot".to_owned(), json!(index));
    }
    if let Some(node) = node_of(view) {
        out.insert("NodeID".to_owned(), json!(node));
    }
    out.insert("Status".to_owned(), task_status(view));
    out.insert("DesiredState".to_owned(), json!(view.desired.name()));
    let attachments = attachments(view, networks);
    if !attachments.is_empty() {
        out.insert("NetworksAttachments".to_owned(), Value::Array(attachments));
    }
    if let Some(iteration) = view.iteration {
        out.insert("JobIteration".to_owned(), json!({ "Index": iteration }));
    }
    Value::Object(out)
}

/// The node that runs the task. For a global service this is also the node that will run it, because clients derive the
/// task's name from it.
fn node_of(view: &TaskInfo) -> Option<String> {
    match (view.node, view.status.slot) {
        (Some(node), _) | (None, Slot::Node(node)) => Some(node.to_string()),
        (None, Slot::Index(_)) => None,
    }
}

/// Ensures that `ContainerSpec` exists: `docker service ps` reads `Spec.ContainerSpec.Image` without a null check.
fn template(mut spec: Value) -> Value {
    if !spec["ContainerSpec"].is_object() {
        if !spec.is_object() {
            spec = json!({});
        }
        spec["ContainerSpec"] = json!({});
    }
    spec
}

fn task_status(view: &TaskInfo) -> Value {
    let status = &view.status;
    let mut out = Map::new();
    out.insert("Timestamp".to_owned(), json!(rfc3339::from_wall(status.since)));
    out.insert("State".to_owned(), json!(status.state.name()));
    out.insert("Message".to_owned(), json!(escape_line(&status.message)));
    // The docker CLI does not print `Message`, so image transfer progress goes into the error column.
    if let Some(text) = status.error.as_deref().or(status.pull_progress()) {
        out.insert("Err".to_owned(), json!(escape_line(text)));
    }
    // Present even if the task never had a container, but absent if it has no node.
    if view.node.is_some() {
        out.insert(
            "ContainerStatus".to_owned(),
            json!({
                "ContainerID": status.container.as_deref().unwrap_or_default(),
                "PID": status.pid.unwrap_or_default(),
                "ExitCode": status.exit_code.unwrap_or_default(),
            }),
        );
    }
    let ports: Vec<Value> = status.ports.iter().map(port).collect();
    out.insert(
        "PortStatus".to_owned(),
        if ports.is_empty() { json!({}) } else { json!({ "Ports": ports }) },
    );
    Value::Object(out)
}

fn port(port: &PortStatus) -> Value {
    let protocol = port.protocol.name();
    json!({
        "Protocol": protocol,
        "TargetPort": port.target,
        "PublishedPort": port.published,
        "PublishMode": "host",
    })
}
