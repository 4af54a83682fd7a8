//! An operator with kubectl. The objects go through the Kubernetes API's own admission, translation and views.

use kubernetes::admit::{Change, Validation, admit};
use kubernetes::json::Json;
use kubernetes::resources::Target;
use kubernetes::stored::Stored;
use kubernetes::translate::{Context, Translation, translate};
use kubernetes::view::{self, Document, State, Workload};
use kubernetes::{Resource, names};
use node::Node;
use node::io::command::{Command, DocumentChange};
use node::spec::document::{Content, DOMAIN_LABEL, StoredContent};
use node::spec::files::RedactedBytes;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{CommandNo, Operators};
use crate::models::links::HostIx;
use crate::world::World;

/// The name of the namespace, and of one object of each kind.
pub const NAME: &str = "app";
pub const WORKLOADS: [Kind; 2] = [Kind::Deployment, Kind::StatefulSet];

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Kind {
    ConfigMap,
    Service,
    Deployment,
    StatefulSet,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum Kubectl {
    /// The tag changes the pod template or the data. Every fifth tag gives an image that crashes.
    Apply {
        kind: Kind,
        tag: u64,
        replicas: u64,
    },
    Delete {
        kind: Kind,
    },
    /// Deletes a pod on the operator's host.
    DeletePod,
}

impl Kind {
    pub fn target(self) -> Target {
        Target::new(Resource::known(&format!("{self:?}")), NAME, NAME)
    }

    fn manifest(self, tag: u64, replicas: u64) -> Value {
        let labels = json!({ "app": NAME, "kind": format!("{self:?}") });
        let container = json!({
            "name": "main", "image": if tag % 5 == 4 { "sim/crash" } else { "sim/web" }, "imagePullPolicy": "Never",
            "env": [{ "name": "TAG", "value": tag.to_string() }], "envFrom": [{ "configMapRef": { "name": NAME } }],
        });
        let template =
            json!({ "metadata": { "labels": labels }, "spec": { "containers": [container] } });
        match self {
            Self::ConfigMap => json!({ "data": { "SETTING": tag.to_string() } }),
            Self::Service => {
                json!({ "spec": { "type": "NodePort", "selector": { "app": NAME }, "ports": [{ "port": 80 + tag % 2 }] } })
            }
            Self::Deployment | Self::StatefulSet => {
                json!({ "spec": { "replicas": replicas, "selector": { "matchLabels": labels }, "template": template } })
            }
        }
    }
}

/// A node's state for the objects of one resource.
pub fn state(node: &Node, resource: &'static Resource) -> State {
    let needs = view::needs(resource);
    let is_needed =
        |name: &str| names::split_document(name).is_some_and(|it| Some(it.1) == needs.documents);
    let documents = node.documents("", is_needed).into_iter().filter_map(|info| {
        let stored =
            Stored::from_content(&Content::decode(info.document.content.bytes.bytes()).ok()?)?;
        Some(Document { info, stored })
    });
    let workloads = node.documented_services(|_| true, true).into_iter().filter_map(Workload::new);
    let workloads = workloads.filter(|it| needs.workloads.contains(&it.stored.kind())).collect();
    State { documents: documents.collect(), workloads, members: node.members(), ..State::default() }
}

fn document_command(change: DocumentChange) -> Command {
    Command::Document { change: Box::new(change), is_dry_run: false }
}

/// Creates the network instead, if the node has none.
fn apply(node: &Node, kind: Kind, object: Value) -> Option<Command> {
    let Some(network) = node.find_network(&names::network(None)) else {
        let labels = json!({ DOMAIN_LABEL: names::DOMAIN });
        return Some(Command::CreateNetwork {
            spec: json!({ "Name": names::network(None), "Driver": "overlay", "Labels": labels }),
        });
    };
    let target = kind.target();
    let state = state(node, target.resource);
    let (current, service) = (
        state.current(target.resource, NAME),
        state.workload(target.resource.kind, NAME).map(|it| &it.service.info),
    );
    let change = if current.is_some() { Change::Replace(object) } else { Change::Create(object) };
    let mut admitted = admit(&target, &change, current.as_ref(), Validation::Strict).ok()?;
    let context = Context {
        network,
        current_spec: service.map(|it| Value::clone(&it.spec)),
        ..Context::default()
    };
    Some(document_command(match translate(target.resource, &mut admitted, &context).ok()? {
        Translation::Service(spec) => DocumentChange::PutService {
            current: service.map(|it| (it.id, it.version)),
            spec,
            document: admitted.stored.to_json(),
            auth: None,
        },
        Translation::Document(definition) => {
            let content = StoredContent {
                bytes: RedactedBytes::new(admitted.stored.to_content().encode().ok()?),
                is_encrypted: false,
            };
            let version = state.document(NAME).map(|it| it.info.document.version());
            DocumentChange::Put { name: target.core_name(), version, content, definition }
        }
    }))
}

fn delete(node: &Node, kind: Kind) -> Option<Command> {
    let target = kind.target();
    let state = state(node, target.resource);
    if let Some(workload) = state.workload(target.resource.kind, NAME) {
        return Some(Command::RemoveService { id: workload.service.info.id });
    }
    let version = state.document(NAME)?.info.document.version();
    Some(document_command(DocumentChange::Remove { name: target.core_name(), version }))
}

fn delete_pod(node: &Node) -> Option<Command> {
    let pods = Resource::known("Pod");
    let state = state(node, pods);
    let mut locations =
        view::list(pods, &state).into_iter().filter_map(|it| view::locate(&state, it.name()));
    Some(Command::RestartSlot { slot: locations.find(|it| it.node == Some(node.me()))?.slot })
}

impl Operators {
    pub fn kubectl(
        &mut self,
        world: &mut World,
        on: HostIx,
        request: Kubectl,
    ) -> Option<CommandNo> {
        let node = world.hosts[on.i()].process.as_ref()?.core.node();
        let command = match request {
            Kubectl::Apply { kind, tag, replicas } => {
                apply(node, kind, kind.manifest(tag, replicas))
            }
            Kubectl::Delete { kind } => delete(node, kind),
            Kubectl::DeletePod => delete_pod(node),
        }?;
        Some(match command {
            Command::RemoveService { id } => self.remove(world, on, id),
            command => self.command(world, on, command),
        })
    }
}
