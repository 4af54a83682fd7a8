//! The plan of a stack's deploy.

use serde::{Deserialize, Serialize};
use serde_json::Value;
use shoal_model::spec::files::AssetKind;

use super::{ClosedPorts, VolumeUsage};

/// Secret and config label: Set by `shoal deploy`: the name of which this is a [version](docs/reference/compose.md).
pub const VERSION_OF_LABEL: &str = "shoal.version-of";
/// The core admits all services of a plan in one step.
pub const MAX_PLANNED_SERVICES: usize = 200;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct StackPlanRequest {
    pub assets: Vec<AssetRequest>,
    /// The names of the networks that the deploy creates.
    pub new_networks: Vec<String>,
    /// Service specs in the order of their updates. A reference without an id is to a secret or config that the deploy creates.
    pub services: Vec<Value>,
    /// The names of the services that the deploy removes.
    pub remove: Vec<String>,
    /// The updates are rollbacks, which start neither a predeploy job nor a canary.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_rollback: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AssetRequest {
    pub kind: AssetKind,
    /// Without `Data`.
    pub spec: Value,
    /// The hash of the content, in hexadecimal. `None` for an external secret or config.
    pub sha256: Option<String>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ImageCopyRequest {
    /// A service spec, whose main image is meant.
    pub spec: Value,
    /// The image is a local build, so no registry is asked for it.
    #[serde(default)]
    pub is_built: bool,
}

responses! {
    /// Both lists have the order of the request.
    pub struct StackPlan {
        pub assets: Vec<AssetVersion>,
        pub services: Vec<ServiceChange>,
        /// The ports that the deploy opens to other machines, once it has confirmed them.
        pub ports: Vec<ClosedPorts>,
        pub warnings: Vec<String>,
        /// Those of the `warnings` that are about host paths which are not known to be shared.
        pub unshared_paths: Vec<String>,
        /// Those of the `unshared_paths` that are known to differ between hosts, for which `shoal deploy` stops.
        #[serde(skip_serializing_if = "Vec::is_empty")]
        pub refused_paths: Vec<String>,
        /// `None` if no service has a local volume, and from a node that does not support bundles.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub room: Option<StackRoom>,
    }

    /// What a deploy needs to know to join the stack's services in a bundle.
    pub struct StackRoom {
        pub hosts: Vec<HostRoom>,
    }

    /// A host as it would be without the stack's services that have replicated volumes.
    pub struct HostRoom {
        pub name: String,
        /// Whether it takes new replicas now.
        pub is_available: bool,
        /// The stack's services with local volumes whose constraints and platforms it satisfies.
        pub suitable: Vec<String>,
        /// Those of them for which it has room, each taken alone.
        pub admitted: Vec<String>,
        /// The largest possible number where its capacity is unknown.
        pub free: membership::member::Resources,
        pub free_generic: std::collections::BTreeMap<String, u64>,
    }

    pub struct AssetVersion {
        pub name: String,
        /// `None` if no stored version has this content. `name` is then free.
        pub id: Option<String>,
    }

    pub struct ServiceChange {
        pub name: String,
        /// The version that was compared. `None` for a new service.
        pub version: Option<u64>,
        /// Whether the spec has to be submitted.
        pub is_changed: bool,
        pub fields: Vec<FieldChange>,
        /// The replicas whose task is replaced, including those in `moves`.
        pub restarts: Vec<String>,
        /// The replicas that change their host.
        pub moves: Vec<String>,
        /// The replicas that rebalancing moves later, if nothing else changes until then.
        pub rebalanced: Vec<String>,
        pub starts: Vec<String>,
        pub stops: Vec<String>,
        /// The replicas that no host can take, by reason.
        pub pending: std::collections::BTreeMap<String, Vec<String>>,
        /// Whether storing the spec starts its predeploy job.
        pub runs_predeploy: bool,
        /// Whether it is created, or gets another task template.
        pub starts_tasks: bool,
        pub notes: Vec<String>,
        pub warnings: Vec<String>,
    }

    pub struct HostVolumeUsage {
        pub host: String,
        /// `None` if the host has not responded.
        pub usage: Option<VolumeUsage>,
    }

    /// A value is `None` where the field is unset, and `(hidden)` if it may be confidential.
    pub struct FieldChange {
        pub path: String,
        pub old: Option<String>,
        pub new: Option<String>,
    }
}

responses! {
    /// A stack's volumes and containers on one host.
    pub struct Leftovers {
        pub volumes: std::collections::BTreeSet<String>,
        /// The stack that has created each of the volumes, if its label says so.
        pub creators: std::collections::BTreeMap<String, String>,
        /// The number of running containers.
        pub containers: usize,
        /// The containers of the Compose project with the stack's name. A host of the previous release reports none.
        pub compose_containers: Vec<ComposeContainer>,
    }

    pub struct ComposeContainer {
        pub name: String,
        /// The key of its service in the Compose file.
        pub service: String,
        pub is_running: bool,
    }

    pub struct HostLeftovers {
        pub id: String,
        pub host: String,
        /// `None` if the host does not respond.
        pub found: Option<Leftovers>,
    }

    pub struct StartedOneOff {
        /// The name of its job.
        pub name: String,
    }
}
