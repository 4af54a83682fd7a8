//! A pod template, with its containers and volumes.

use serde_json::Value;

use super::{Expression, IntOrString, LabelSelector, Metadata, OrderedMap};

objects! {
    pub(crate) struct PodTemplate { pub metadata: Metadata, pub spec: PodSpec }

    pub(crate) struct PodSpec {
        pub containers: Vec<Container>,
        pub init_containers: Vec<Container>,
        pub volumes: Vec<Volume>,
        pub restart_policy: String,
        pub termination_grace_period_seconds: i64,
        pub share_process_namespace: bool,
        pub security_context: SecurityContext,
        pub image_pull_secrets: Vec<DocumentSource>,
        pub service_account_name: Option<String>,
        /// The deprecated name of the field above.
        pub service_account: Option<String>,
        pub automount_service_account_token: Option<bool>,
        pub priority_class_name: Option<String>,
        pub host_network: bool,
        #[serde(rename = "hostPID")]
        pub host_pid: bool,
        pub hostname: Option<String>,
        pub subdomain: Option<String>,
        pub host_aliases: Vec<HostAlias>,
        pub dns_policy: String,
        pub dns_config: DnsConfig,
        pub node_name: Option<String>,
        pub node_selector: OrderedMap,
        pub affinity: Affinity,
    }

    pub(crate) struct NamedValue { pub name: String, pub value: String }
    pub(crate) struct HostAlias { pub ip: String, pub hostnames: Vec<String> }

    pub(crate) struct DnsConfig {
        pub nameservers: Option<Vec<String>>,
        pub searches: Vec<String>,
        pub options: Vec<NamedValue>,
    }

    pub(crate) struct Affinity {
        pub node_affinity: Rules<NodeSelector>,
        pub pod_affinity: Rules<Vec<PodTerm>>,
        pub pod_anti_affinity: Rules<Vec<PodTerm>>,
    }

    pub(crate) struct Rules<T> {
        #[serde(rename = "requiredDuringSchedulingIgnoredDuringExecution")]
        pub required: T,
    }

    pub(crate) struct NodeSelector { pub node_selector_terms: Vec<NodeTerm> }
    pub(crate) struct NodeTerm { pub match_expressions: Vec<Expression>, pub match_fields: Vec<Expression> }
    pub(crate) struct PodTerm { pub label_selector: LabelSelector, pub namespaces: Vec<String> }

    pub(crate) struct Container {
        pub name: String,
        pub image: String,
        pub image_pull_policy: String,
        pub command: Option<Vec<String>>,
        pub args: Option<Vec<String>>,
        pub working_dir: Option<String>,
        pub tty: Option<bool>,
        pub stdin: Option<bool>,
        pub stdin_once: bool,
        pub restart_policy: String,
        pub ports: Vec<Port>,
        pub env_from: Vec<EnvFrom>,
        pub env: Vec<EnvVar>,
        pub resources: Resources,
        pub volume_mounts: Vec<VolumeMount>,
        pub startup_probe: Option<Handler>,
        pub readiness_probe: Option<Handler>,
        pub liveness_probe: Option<Handler>,
        pub lifecycle: Hooks,
        pub security_context: SecurityContext,
    }

    pub(crate) struct Resources { pub requests: OrderedMap, pub limits: OrderedMap }

    pub(crate) struct Port {
        pub name: Option<String>,
        pub container_port: i64,
        pub host_port: Option<i64>,
        pub protocol: String,
    }

    pub(crate) struct EnvVar { pub name: String, pub value: String, pub value_from: Option<ValueSource> }

    pub(crate) struct EnvFrom {
        pub prefix: String,
        pub config_map_ref: Option<DocumentSource>,
        pub secret_ref: Option<DocumentSource>,
    }

    pub(crate) struct ValueSource {
        pub config_map_key_ref: Option<DocumentSource>,
        pub secret_key_ref: Option<DocumentSource>,
        pub field_ref: FieldRef,
        pub resource_field_ref: Option<ResourceRef>,
    }

    pub(crate) struct FieldRef { pub field_path: Option<String> }
    pub(crate) struct ResourceRef { pub container_name: String, pub resource: Option<String>, pub divisor: Value }

    /// A reference to a ConfigMap or a Secret. A variable names a `key`, and a volume may list `items`.
    pub(crate) struct DocumentSource {
        pub name: String,
        /// Takes the place of `name` in a `secret` volume.
        pub secret_name: Option<String>,
        pub optional: bool,
        pub key: String,
        pub items: Vec<File>,
        pub default_mode: Option<i64>,
    }

    pub(crate) struct Hooks {
        pub post_start: Option<Handler>,
        pub pre_stop: Option<Handler>,
        pub stop_signal: Option<String>,
    }

    /// A probe, or a hook, which has no timing.
    pub(crate) struct Handler {
        pub exec: Option<Exec>,
        pub http_get: Option<Request>,
        pub tcp_socket: Option<Request>,
        pub grpc: Option<Request>,
        pub sleep: Option<Sleep>,
        pub initial_delay_seconds: i64,
        pub period_seconds: i64,
        pub timeout_seconds: i64,
        pub failure_threshold: i64,
        pub success_threshold: i64,
    }

    pub(crate) struct Exec { pub command: Vec<String> }
    pub(crate) struct Sleep { pub seconds: Option<i64> }

    pub(crate) struct Request {
        pub port: Option<IntOrString>,
        pub scheme: String,
        pub path: String,
        pub http_headers: Vec<NamedValue>,
        pub service: String,
    }

    /// Of a pod or a container. Where both have a field, the container's takes precedence.
    pub(crate) struct SecurityContext {
        pub run_as_user: Option<i64>,
        pub run_as_group: Option<i64>,
        pub run_as_non_root: Option<bool>,
        pub se_linux_options: Option<SeLinux>,
        pub seccomp_profile: Option<Profile>,
        pub app_armor_profile: Option<Profile>,
        // Only a pod has these.
        pub fs_group: Option<i64>,
        pub supplemental_groups: Vec<i64>,
        pub sysctls: Vec<NamedValue>,
        // Only a container has these.
        pub capabilities: Capabilities,
        pub privileged: bool,
        pub read_only_root_filesystem: Option<bool>,
        pub allow_privilege_escalation: Option<bool>,
    }

    pub(crate) struct Profile { pub r#type: String }
    pub(crate) struct Capabilities { pub add: Option<Vec<String>>, pub drop: Option<Vec<String>> }

    pub(crate) struct SeLinux {
        pub user: Option<String>,
        pub role: Option<String>,
        pub r#type: Option<String>,
        pub level: Option<String>,
    }

    pub(crate) struct VolumeMount {
        pub name: String,
        pub mount_path: String,
        pub read_only: bool,
        pub sub_path: String,
        pub sub_path_expr: Option<String>,
        pub mount_propagation: Option<String>,
    }

    /// A volume, or one source of a projected volume.
    pub(crate) struct Volume {
        pub name: String,
        pub empty_dir: Option<EmptyDir>,
        pub host_path: Option<HostPath>,
        pub nfs: Option<Nfs>,
        pub persistent_volume_claim: Option<ClaimSource>,
        pub config_map: Option<DocumentSource>,
        pub secret: Option<DocumentSource>,
        #[serde(rename = "downwardAPI")]
        pub downward_api: Option<DownwardApi>,
        pub projected: Option<Projected>,
        pub service_account_token: Option<File>,
    }

    pub(crate) struct EmptyDir { pub medium: String, pub size_limit: Option<Value> }
    pub(crate) struct HostPath { pub path: String, pub r#type: String }
    pub(crate) struct Nfs { pub server: String, pub path: String, pub read_only: bool }
    pub(crate) struct ClaimSource { pub claim_name: String, pub read_only: bool }
    pub(crate) struct DownwardApi { pub items: Vec<File>, pub default_mode: Option<i64> }
    pub(crate) struct Projected { pub sources: Vec<Volume>, pub default_mode: Option<i64> }

    /// Its content is a document's `key`, or comes from the downward API.
    pub(crate) struct File {
        pub path: String,
        pub mode: Option<i64>,
        pub key: String,
        #[serde(flatten)]
        pub source: ValueSource,
    }
}

impl PodSpec {
    /// The main container comes first, and the init containers last.
    pub(crate) fn all_containers(&self) -> impl Iterator<Item = &Container> {
        self.containers.iter().chain(&self.init_containers)
    }

    pub(crate) fn mounts_of(&self, volume: &str) -> Vec<&VolumeMount> {
        let mounts = self.all_containers().flat_map(|container| &container.volume_mounts);
        mounts.filter(|mount| mount.name == volume).collect()
    }
}

impl Volume {
    pub(crate) fn count_sources(&self) -> usize {
        let sources = [
            self.empty_dir.is_some(),
            self.host_path.is_some(),
            self.nfs.is_some(),
            self.persistent_volume_claim.is_some(),
            self.config_map.is_some(),
            self.secret.is_some(),
            self.downward_api.is_some(),
            self.projected.is_some(),
        ];
        sources.into_iter().map(usize::from).sum()
    }
}
