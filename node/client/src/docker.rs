//! The responses of Docker's API, with the fields that commands read.
//!
//! The server may be a node of any version, or a Docker engine. A field that is missing, null or of another type therefore has its
//! default, unknown fields are ignored, and states are strings. A spec stays JSON, so that an update keeps its unknown keys.

use std::collections::BTreeMap;
use std::ops::Deref;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::Value;
use shoal_model::reason::{Fault, Reason, previous};
use shoal_model::spec::json::name_of;
use shoal_model::spec::objects::{AssetSpec, NetworkSpec, NodeSpec};
use shoal_model::spec::reader::{Mode, read};
use shoal_model::spec::schema::{SubmittedSpec, TaskTemplate};

/// Converts a response to its type. Unlike [`decode`](crate::decode), this accepts any JSON.
pub fn parse<T: DeserializeOwned + Default>(json: &Value) -> T {
    read(json, Mode::Lenient).unwrap_or_default()
}

/// Typed fields together with their JSON, which is serialised unchanged.
#[derive(Clone, Debug, Default)]
pub struct Document<T> {
    fields: T,
    json: Value,
}

impl<T> Document<T> {
    pub fn json(&self) -> &Value {
        &self.json
    }
}

impl<T> Deref for Document<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.fields
    }
}

impl<'de, T: DeserializeOwned + Default> Deserialize<'de> for Document<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let json = Value::deserialize(deserializer)?;
        Ok(Self { fields: parse(&json), json })
    }
}

impl<T> Serialize for Document<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.json.serialize(serializer)
    }
}

macro_rules! responses {
    ($($item:item)*) => {$(
        #[derive(Clone, Debug, Default, Deserialize)]
        #[serde(default, rename_all = "PascalCase")]
        $item
    )*};
}

responses! {
    pub struct Version {
        pub index: u64,
    }

    /// The response to a creation, an update or a removal.
    pub struct Receipt {
        #[serde(rename = "ID")]
        swarm_id: Option<String>,
        #[serde(rename = "Id")]
        engine_id: Option<String>,
        /// Only for a network.
        pub warning: String,
        pub warnings: Vec<String>,
        /// Whether the removal of a node has rotated the join token.
        pub revoked: bool,
    }

    pub struct Service {
        #[serde(rename = "ID")]
        pub id: String,
        pub version: Version,
        pub created_at: String,
        pub updated_at: String,
        pub spec: Value,
        pub endpoint: Endpoint,
        pub update_status: Option<Document<UpdateStatus>>,
        /// Only a job has one.
        pub job_status: Option<JobStatus>,
        /// Zero unless the request has asked for them.
        #[serde(rename = "ServiceStatus")]
        pub counts: TaskCounts,
    }

    pub struct Endpoint {
        pub ports: Vec<Document<Port>>,
        /// The ports that are published on one address only.
        pub private_ports: Vec<Document<Port>>,
    }

    pub struct Port {
        #[serde(rename = "HostIP")]
        pub host_ip: Option<String>,
        pub protocol: String,
        pub target_port: u64,
        /// Zero if each host's engine chooses it.
        pub published_port: u64,
    }

    pub struct UpdateStatus {
        pub state: String,
        pub started_at: String,
        pub message: String,
        reason: Value,
    }

    pub struct JobStatus {
        pub job_iteration: Version,
        pub last_execution: String,
    }

    pub struct TaskCounts {
        pub running_tasks: u64,
        pub desired_tasks: u64,
        pub completed_tasks: u64,
    }

    pub struct Task {
        #[serde(rename = "ID")]
        pub id: String,
        pub created_at: String,
        pub spec: Value,
        #[serde(rename = "ServiceID")]
        pub service_id: String,
        /// The task of a global service has none.
        pub slot: Option<u64>,
        #[serde(rename = "NodeID")]
        pub node_id: Option<String>,
        pub desired_state: String,
        pub status: TaskStatus,
        pub job_iteration: Option<Version>,
    }

    pub struct TaskStatus {
        pub timestamp: String,
        pub state: String,
        pub message: Option<String>,
        #[serde(rename = "Err")]
        pub error: Option<String>,
        reason: Value,
        #[serde(rename = "ContainerStatus")]
        pub container: ContainerStatus,
        pub port_status: PortStatus,
    }

    pub struct ContainerStatus {
        #[serde(rename = "ContainerID")]
        pub id: Option<String>,
        pub exit_code: i64,
    }

    pub struct PortStatus {
        pub ports: Vec<Document<Port>>,
    }

    pub struct Node {
        #[serde(rename = "ID")]
        pub id: String,
        pub version: Version,
        pub spec: Value,
        pub description: NodeDescription,
        pub status: NodeStatus,
    }

    pub struct NodeDescription {
        pub hostname: String,
    }

    pub struct NodeStatus {
        pub state: String,
    }

    pub struct Network {
        pub id: String,
        pub name: String,
        pub scope: String,
    }

    /// A secret or a config.
    pub struct Asset {
        #[serde(rename = "ID")]
        pub id: String,
        pub version: Version,
        pub created_at: String,
        pub spec: Value,
    }

    pub struct VolumeList {
        pub volumes: Vec<Volume>,
    }

    pub struct Volume {
        pub name: String,
        pub driver: String,
        pub labels: BTreeMap<String, String>,
        pub options: BTreeMap<String, String>,
    }

    pub struct Image {
        pub id: String,
        pub repo_digests: Vec<String>,
        pub os: Option<String>,
        pub architecture: String,
        /// This and `root_fs` are compared as a whole.
        pub config: Value,
        #[serde(rename = "RootFS")]
        pub root_fs: Value,
    }

    /// An image in its registry.
    pub struct Distribution {
        pub descriptor: Descriptor,
        pub platforms: Vec<Platform>,
    }

    pub struct Descriptor {
        #[serde(rename = "digest")]
        pub digest: String,
    }

    pub struct Platform {
        #[serde(rename = "os")]
        pub os: Option<String>,
        #[serde(rename = "architecture")]
        pub architecture: String,
    }

    /// A process that was started in a running container.
    pub struct Exec {
        pub running: bool,
        pub exit_code: Option<i64>,
    }

    pub struct Info {
        pub swarm: SwarmInfo,
    }

    pub struct SwarmInfo {
        pub local_node_state: String,
    }
}

impl Receipt {
    /// The id of the object that was created.
    pub fn id(&self) -> Option<&str> {
        self.swarm_id.as_deref().or(self.engine_id.as_deref())
    }
}

impl Service {
    pub fn name(&self) -> &str {
        name_of(&self.spec).unwrap_or_default()
    }

    pub fn fields(&self) -> SubmittedSpec {
        SubmittedSpec::of(&self.spec)
    }

    /// The state of the latest update, or `""` if there was none.
    pub fn update_state(&self) -> &str {
        self.update_status.as_ref().map_or("", |status| &status.state)
    }

    /// The ports on all addresses, and then the private ones.
    pub fn ports(&self) -> Vec<Document<Port>> {
        [&self.endpoint.ports[..], &self.endpoint.private_ports].concat()
    }
}

impl Task {
    pub fn template(&self) -> TaskTemplate {
        TaskTemplate::of(&self.spec)
    }

    /// The id of its node, or `""` if it has none.
    pub fn node(&self) -> &str {
        self.node_id.as_deref().unwrap_or_default()
    }

    pub fn is_running(&self) -> bool {
        self.status.state == "running"
    }
}

impl UpdateStatus {
    /// What the update waits for, if that is a gate.
    pub fn gate(&self) -> Reason {
        Reason::deserialize(&self.reason)
            .unwrap_or_else(|_| previous::decode_status(&self.message, ""))
    }
}

impl TaskStatus {
    /// Its problem, or else its message.
    pub fn reason(&self) -> Reason {
        Reason::deserialize(&self.reason).unwrap_or_else(|_| {
            let [message, error] =
                [&self.message, &self.error].map(|text| text.as_deref().unwrap_or_default());
            previous::decode_status(message, error)
        })
    }

    /// Whether the error says no more than that the container has exited with its code.
    pub fn is_plain_exit(&self) -> bool {
        matches!(self.reason(), Reason::Failed(Fault::Exited { .. }))
    }
}

impl Node {
    pub fn fields(&self) -> NodeSpec {
        NodeSpec::from(&self.spec)
    }

    pub fn is_down(&self) -> bool {
        self.status.state == "down"
    }
}

impl Document<Network> {
    /// A network has the fields of its spec at the top level.
    pub fn settings(&self) -> NetworkSpec {
        NetworkSpec::from(&self.json)
    }
}

impl Asset {
    pub fn name(&self) -> &str {
        name_of(&self.spec).unwrap_or_default()
    }

    pub fn fields(&self) -> AssetSpec {
        AssetSpec::from(&self.spec)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_field_that_is_missing_null_or_of_another_type_has_its_default() {
        let tasks: Vec<Task> = parse(&json!([
            {"ID": "a", "Slot": null, "NodeID": null, "Status": {"State": "dormant", "PortStatus": 1}, "New": {}},
            {"ID": 7, "Slot": 2, "Status": null},
            null,
        ]));
        let summary = |task: &Task| format!("{}/{:?}/{}", task.id, task.slot, task.status.state);
        assert_eq!(
            Vec::from_iter(tasks.iter().map(summary)),
            ["a/None/dormant", "/Some(2)/", "/None/"]
        );
        assert!(parse::<Vec<Task>>(&json!({"message": "no list"})).is_empty());
    }

    #[test]
    fn specs_and_documents_keep_their_unknown_keys_in_order() {
        let (spec, status) =
            (json!({"Z": [null], "Name": "web"}), json!({"Z": 1.5, "State": "paused"}));
        let service: Service = parse(&json!({"Spec": spec, "UpdateStatus": status}));
        assert_eq!((service.name(), service.update_state()), ("web", "paused"));
        assert_eq!(service.spec.to_string(), spec.to_string());
        assert_eq!(json!(service.update_status).to_string(), status.to_string());
    }
}
