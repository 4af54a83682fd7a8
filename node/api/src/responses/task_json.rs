//! Renders a task in Docker's format. A list may have tens of thousands, so no JSON tree is built.

use std::fmt::Display;

use membership::id::TaskId;
use serde::{Serialize, Serializer};
use serde_json::{Value, json};
use shoal_model::io::answers::TaskInfo;
use shoal_model::reason::Reason;
use shoal_model::rfc3339;
use shoal_model::slot::{PortStatus, Slot};
use shoal_model::spec::json::JsonText;
use shoal_model::spec::schema::TaskTemplate;
use shoal_model::terminal::escape_line;

use crate::responses::network_json::{Attachment, Attachments};
use crate::responses::service_json::Version;

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Task<'a> {
    #[serde(rename = "ID", serialize_with = "serialize_text")]
    id: TaskId,
    version: Version,
    created_at: String,
    updated_at: String,
    labels: NoLabels,
    spec: JsonText,
    #[serde(rename = "ServiceID")]
    service: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    slot: Option<u32>,
    #[serde(rename = "NodeID", skip_serializing_if = "Option::is_none")]
    node: Option<String>,
    status: Status<'a>,
    desired_state: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    networks_attachments: Option<&'a Vec<Attachment>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    job_iteration: Option<Version>,
}

impl<'a> Task<'a> {
    /// Adds the kind and the value of the task's problem, or else of its message. Swarm has neither.
    pub(crate) fn show_reason(&mut self, view: &'a TaskInfo) {
        let reason = view.status.problem().unwrap_or(&view.status.message);
        (self.status.kind, self.status.reason) = (Some(reason.kind()), Some(reason));
    }

    /// Turns a placeholder into one of its repeats.
    pub(crate) fn set_identity(&mut self, slot: Slot, id: TaskId) {
        self.id = id;
        if let Slot::Index(index) = slot {
            self.slot = Some(index);
        }
    }
}

fn serialize_text<S: Serializer>(value: &impl Display, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(value)
}

#[derive(Serialize)]
struct NoLabels {}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Status<'a> {
    timestamp: String,
    state: &'a str,
    message: String,
    #[serde(rename = "Err", skip_serializing_if = "Option::is_none")]
    error: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    kind: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<&'a Reason>,
    /// Present even if the task never had a container, but absent if it has no node.
    #[serde(rename = "ContainerStatus", skip_serializing_if = "Option::is_none")]
    container: Option<Container<'a>>,
    #[serde(rename = "PortStatus")]
    ports: HostPorts,
}

#[derive(Serialize)]
struct Container<'a> {
    #[serde(rename = "ContainerID")]
    id: &'a str,
    #[serde(rename = "PID")]
    pid: u32,
    #[serde(rename = "ExitCode")]
    exit_code: i32,
}

#[derive(Serialize)]
struct HostPorts {
    #[serde(rename = "Ports", skip_serializing_if = "Vec::is_empty")]
    ports: Vec<Value>,
}

pub(crate) fn task<'a>(view: &'a TaskInfo, attachments: &'a Attachments) -> Task<'a> {
    // The task of a global service has a node even while it is pending, because clients derive its name from that.
    let (slot, node) = match view.slot() {
        Slot::Index(index) => (Some(index), view.node),
        Slot::Node(node) => (None, view.node.or(Some(node))),
    };
    let status = task_status(view);
    Task {
        id: view.id(),
        version: Version { index: view.version },
        created_at: rfc3339::from_wall(view.status.created),
        updated_at: status.timestamp.clone(),
        labels: NoLabels {},
        spec: template(&view.template),
        service: view.service.to_string(),
        slot,
        node: node.map(|node| node.to_string()),
        status,
        desired_state: view.desired.name(),
        networks_attachments: attachments.get(&view.id()),
        job_iteration: view.iteration.map(|index| Version { index }),
    }
}

/// Ensures that `ContainerSpec` exists: `docker service ps` reads `Spec.ContainerSpec.Image` without a null check.
fn template(template: &TaskTemplate) -> JsonText {
    if !template.container().image.is_empty() {
        return template.json.clone();
    }
    let mut spec = template.json.parse();
    if !spec["ContainerSpec"].is_object() {
        if !spec.is_object() {
            spec = json!({});
        }
        spec["ContainerSpec"] = json!({});
    }
    JsonText::from(&spec)
}

fn task_status(view: &TaskInfo) -> Status<'_> {
    let status = &view.status;
    let container = Container {
        id: status.container.as_deref().unwrap_or_default(),
        pid: status.pid.unwrap_or_default(),
        exit_code: status.exit_code.unwrap_or_default(),
    };
    Status {
        timestamp: rfc3339::from_wall(status.since),
        state: status.state.name(),
        message: escape_line(&status.message.to_string()),
        // The docker CLI does not print `Message`, so image transfer progress goes into the error column.
        error: view.describe_problem().as_deref().map(escape_line),
        kind: None,
        reason: None,
        container: if view.node.is_some() { Some(container) } else { None },
        ports: HostPorts { ports: status.ports.iter().map(port).collect() },
    }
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
