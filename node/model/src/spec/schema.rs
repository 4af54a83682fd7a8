//! Docker's `ServiceSpec` as serde types, shared by the core, the API and the runtimes.
//!
//! The types follow Docker's Go structs: an empty string or zero means unset, and `Option` stands for a pointer. They are
//! only read, with a [`reader`](super::reader). Specs are stored, hashed and returned as JSON, which preserves unknown fields.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use membership::time::Millis;
use serde::de::IgnoredAny;
use serde_json::Value;

use super::SpecError;
use super::composition::Composition;
use super::declare::Class::{Checked, CheckedPrivate, Object, Open, Private, Privileged};
use super::declare::{Fields, objects};
use super::files::FileReference;
use super::json::JsonText;
use super::lifecycle::Lifecycle;
use super::reader::{BadSpec, Mode, never_strict, read, read_lenient};

/// The label with which `docker stack deploy` names the stack.
pub const STACK_LABEL: &str = "com.docker.stack.namespace";

pub type StringMap = BTreeMap<String, String>;
/// An object of which only the presence of its fields matters.
pub type Opaque = BTreeMap<String, Option<IgnoredAny>>;

objects! {
    /// The fields of a spec as the client sent them. [`ServiceSpec`](super::ServiceSpec) validates and interprets them.
    pub struct SubmittedSpec {
        pub name: String => "Name" as Checked,
        pub labels: StringMap => "Labels" as Checked,
        #[serde(skip)]
        pub task_template: Arc<TaskTemplate> => "TaskTemplate" as Object(TaskTemplate::FIELDS),
        pub mode: ServiceMode => "Mode" as Open,
        pub update_config: Option<RawUpdate> => "UpdateConfig" as Open,
        pub rollback_config: RawUpdate => "RollbackConfig" as Open,
        /// Deprecated in favour of the task template's list.
        pub networks: Vec<NetworkAttachment> => "Networks" as Object(NetworkAttachment::FIELDS),
        pub endpoint_spec: EndpointSpec => "EndpointSpec" as Object(EndpointSpec::FIELDS),
        /// The API adds this mark if the client used `Networks`.
        pub(super) legacy_networks: IgnoredAny => "ShoalLegacyNetworks" as Open,
    }

    pub struct ServiceMode {
        pub replicated: Option<Counts> => "Replicated",
        pub replicated_job: Option<Counts> => "ReplicatedJob",
        pub global: Option<Empty> => "Global",
        pub global_job: Option<Empty> => "GlobalJob",
    }

    /// The counts are JSON values, because error messages quote them.
    pub struct Counts {
        pub replicas: Value => "Replicas",
        pub max_concurrent: Value => "MaxConcurrent",
        pub total_completions: Value => "TotalCompletions",
    }

    pub struct Empty {}

    pub struct RawUpdate {
        pub parallelism: Option<i64> => "Parallelism",
        pub delay: i64 => "Delay",
        pub failure_action: String => "FailureAction",
        pub monitor: i64 => "Monitor",
        pub max_failure_ratio: f64 => "MaxFailureRatio",
        pub order: String => "Order",
    }

    pub struct RawRestart {
        pub condition: String => "Condition",
        pub delay: Option<i64> => "Delay",
        pub max_attempts: i64 => "MaxAttempts",
        pub window: i64 => "Window",
    }

    pub struct EndpointSpec {
        pub mode: String => "Mode" as Open,
        pub ports: Vec<Port> => "Ports" as Object(Port::FIELDS),
    }

    pub struct Port {
        pub name: String => "Name" as Open,
        pub protocol: String => "Protocol" as Open,
        pub target_port: i64 => "TargetPort" as Open,
        pub published_port: i64 => "PublishedPort" as Checked,
        pub publish_mode: String => "PublishMode" as Open,
    }

    pub struct NetworkAttachment {
        pub target: String => "Target" as Checked,
        #[serde(deserialize_with = "never_strict")]
        pub aliases: Vec<String> => "Aliases" as Open,
        /// No driver used here takes per-attachment options.
        #[serde(deserialize_with = "never_strict")]
        pub driver_opts: StringMap => "DriverOpts" as Private,
    }

    pub struct TaskTemplate {
        pub plugin_spec: Opaque => "PluginSpec" as Privileged,
        pub network_attachment_spec: Opaque => "NetworkAttachmentSpec" as Privileged,
        /// The runtimes refuse any value other than `container`.
        pub runtime: String => "Runtime" as Open,
        pub container_spec: Option<ContainerSpec> => "ContainerSpec" as Object(ContainerSpec::FIELDS),
        pub resources: ResourceRequirements => "Resources" as Open,
        pub networks: Vec<NetworkAttachment> => "Networks" as Object(NetworkAttachment::FIELDS),
        pub log_driver: Driver => "LogDriver" as Object(Driver::FIELDS),
        #[serde(deserialize_with = "never_strict")]
        pub restart_policy: RawRestart => "RestartPolicy" as Open,
        #[serde(deserialize_with = "never_strict")]
        pub placement: Placement => "Placement" as Open,
        #[serde(deserialize_with = "never_strict")]
        pub force_update: u64 => "ForceUpdate" as Open,
        /// The first field that is malformed or unknown. A runtime refuses to start a task from such a template.
        #[serde(skip)]
        pub unreadable: Option<BadSpec>,
        /// The complete template as it was read. Changes to the typed fields do not affect it.
        #[serde(skip)]
        pub json: JsonText,
        /// `None` if the task has a single container without probes, or if an older version stored invalid labels.
        #[serde(skip)]
        pub lifecycle: Option<Arc<Lifecycle>>,
        #[serde(skip)]
        files: Deferred<Vec<FileReference>>,
        /// See [`TaskTemplate::composition`].
        composition: IgnoredAny => "Composition" as CheckedPrivate,
        #[serde(skip)]
        composed: Deferred<Option<Arc<Composition>>>,
    }

    pub struct Placement {
        pub constraints: Vec<String> => "Constraints",
        pub preferences: Vec<Preference> => "Preferences",
        pub max_replicas: i64 => "MaxReplicas",
        pub platforms: Vec<Platform> => "Platforms",
    }

    pub struct Preference { pub spread: Spread => "Spread" }
    pub struct Spread { pub spread_descriptor: Option<String> => "SpreadDescriptor" }

    pub struct Platform { pub os: String => "OS", pub architecture: String => "Architecture" }

    pub struct ResourceRequirements {
        /// Swap in addition to the memory limit; -1 means unlimited.
        pub swap_bytes: Option<i64> => "SwapBytes",
        pub memory_swappiness: Option<i64> => "MemorySwappiness",
        pub limits: Limits => "Limits",
        pub reservations: Reservations => "Reservations",
    }

    pub struct Limits {
        pub nano_cpus: i64 => "NanoCPUs",
        pub memory_bytes: i64 => "MemoryBytes",
        /// -1 means unlimited.
        pub pids: i64 => "Pids",
    }

    pub struct Reservations {
        pub nano_cpus: i64 => "NanoCPUs",
        pub memory_bytes: i64 => "MemoryBytes",
        #[serde(deserialize_with = "never_strict")]
        pub generic_resources: Vec<GenericResource> => "GenericResources",
    }

    pub struct GenericResource {
        pub discrete_resource_spec: Option<DiscreteResource> => "DiscreteResourceSpec",
        pub named_resource_spec: Option<NamedResource> => "NamedResourceSpec",
    }

    pub struct DiscreteResource { pub kind: String => "Kind", pub value: i64 => "Value" }
    pub struct NamedResource { pub kind: String => "Kind", pub value: String => "Value" }

    /// Unset fields mean the image's or the engine's default. Durations are in nanoseconds.
    pub struct ContainerSpec {
        pub labels: StringMap => "Labels" as Checked,
        /// The API checks a deployer's image, because that needs the registry.
        pub image: String => "Image" as Open,
        /// Replaces the image's entrypoint.
        pub command: Vec<String> => "Command" as Private,
        /// Replaces the image's command.
        pub args: Vec<String> => "Args" as Private,
        pub env: Vec<String> => "Env" as Private,
        pub dir: String => "Dir" as Open,
        pub user: String => "User" as Open,
        pub groups: Vec<String> => "Groups" as Open,
        pub hostname: String => "Hostname" as Checked,
        pub tty: bool => "TTY" as Open,
        pub open_stdin: bool => "OpenStdin" as Open,
        pub read_only: bool => "ReadOnly" as Open,
        pub init: Option<bool> => "Init" as Open,
        pub stop_signal: String => "StopSignal" as Open,
        pub stop_grace_period: Option<i64> => "StopGracePeriod" as Open,
        pub healthcheck: Option<HealthCheck> => "Healthcheck" as Private,
        pub mounts: Vec<Mount> => "Mounts" as Object(Mount::FIELDS),
        /// Lines of `hosts(5)`: an address, then names.
        pub hosts: Vec<String> => "Hosts" as Open,
        pub dns: Dns => "DNSConfig" as Open,
        pub sysctls: StringMap => "Sysctls" as Checked,
        pub capability_add: Vec<String> => "CapabilityAdd" as Checked,
        pub capability_drop: Vec<String> => "CapabilityDrop" as Open,
        pub ulimits: Vec<Ulimit> => "Ulimits" as Open,
        pub oom_score_adj: i64 => "OomScoreAdj" as Checked,
        pub privileges: Privileges => "Privileges" as Object(Privileges::FIELDS),
        pub isolation: String => "Isolation" as Open,
        /// See [`TaskTemplate::files`].
        #[serde(deserialize_with = "never_strict")]
        pub secrets: Vec<AssetReference> => "Secrets" as Checked,
        #[serde(deserialize_with = "never_strict")]
        pub configs: Vec<AssetReference> => "Configs" as Checked,
    }

    /// A reference has the id and the name of either a secret or a config.
    pub struct AssetReference {
        pub secret_id: String => "SecretID",
        pub secret_name: String => "SecretName",
        pub config_id: String => "ConfigID",
        pub config_name: String => "ConfigName",
        pub file: Option<FileTarget> => "File",
        pub runtime: Option<Empty> => "Runtime",
    }

    pub struct FileTarget {
        pub name: String => "Name",
        pub uid: String => "UID",
        pub gid: String => "GID",
        pub mode: Option<i64> => "Mode",
    }

    pub struct HealthCheck {
        /// Empty (inherit from the image), `["NONE"]`, `["CMD", ...]` or `["CMD-SHELL", line]`.
        pub test: Vec<String> => "Test",
        pub interval: i64 => "Interval",
        pub timeout: i64 => "Timeout",
        pub retries: i64 => "Retries",
        pub start_period: i64 => "StartPeriod",
        pub start_interval: i64 => "StartInterval",
    }

    pub struct Mount {
        pub target: String => "Target" as Open,
        /// Empty for an anonymous volume, which is removed with its container.
        pub source: String => "Source" as Checked,
        pub read_only: bool => "ReadOnly" as Checked,
        pub kind: String => "Type" as Checked,
        pub bind_options: BindOptions => "BindOptions" as Object(BindOptions::FIELDS),
        pub volume_options: VolumeOptions => "VolumeOptions" as Object(VolumeOptions::FIELDS),
        pub tmpfs_options: TmpfsOptions => "TmpfsOptions" as Open,
        pub image_options: ImageOptions => "ImageOptions" as Privileged,
        pub cluster_options: Empty => "ClusterOptions" as Object(Empty::FIELDS),
        /// Only relevant on macOS.
        pub consistency: String => "Consistency" as Open,
    }

    pub struct BindOptions {
        pub propagation: String => "Propagation" as Checked,
        pub non_recursive: bool => "NonRecursive" as Open,
        pub create_mountpoint: bool => "CreateMountpoint" as Open,
        /// It leaves the mounts below a read-only bind mount writable.
        pub read_only_non_recursive: bool => "ReadOnlyNonRecursive" as Privileged,
        pub read_only_force_recursive: bool => "ReadOnlyForceRecursive" as Open,
    }

    pub struct VolumeOptions {
        pub no_copy: bool => "NoCopy" as Open,
        pub labels: StringMap => "Labels" as Checked,
        pub driver_config: Driver => "DriverConfig" as Object(Driver::FIELDS),
        pub subpath: String => "Subpath" as Open,
    }

    pub struct TmpfsOptions {
        /// Each is a flag such as `exec`, or a name and a value.
        pub options: Vec<Vec<String>> => "Options",
        pub size_bytes: i64 => "SizeBytes",
        pub mode: u32 => "Mode",
    }

    pub struct ImageOptions { pub subpath: String => "Subpath" }

    /// A driver for logs, volumes, secrets or templates.
    pub struct Driver { pub name: String => "Name" as Checked, pub options: StringMap => "Options" as CheckedPrivate }

    pub struct Dns {
        pub nameservers: Vec<String> => "Nameservers",
        pub search: Vec<String> => "Search",
        pub options: Vec<String> => "Options",
    }

    pub struct Ulimit {
        pub name: String => "Name",
        pub soft: i64 => "Soft",
        pub hard: i64 => "Hard",
    }

    pub struct Privileges {
        pub credential_spec: CredentialSpec => "CredentialSpec" as Privileged,
        pub selinux: SeLinux => "SELinuxContext" as Privileged,
        pub seccomp: Seccomp => "Seccomp" as Object(Seccomp::FIELDS),
        pub app_armor: AppArmor => "AppArmor" as Object(AppArmor::FIELDS),
        pub no_new_privileges: bool => "NoNewPrivileges" as Open,
    }

    pub struct CredentialSpec {
        pub config: String => "Config",
        pub file: String => "File",
        pub registry: String => "Registry",
    }

    pub struct SeLinux {
        pub disable: bool => "Disable",
        pub user: String => "User",
        pub role: String => "Role",
        pub kind: String => "Type",
        pub level: String => "Level",
    }

    /// The profile is base64-encoded.
    pub struct Seccomp { pub mode: String => "Mode" as Privileged, pub profile: String => "Profile" as Privileged }
    pub struct AppArmor { pub mode: String => "Mode" as Privileged }
}

impl SubmittedSpec {
    pub fn of(spec: &Value) -> Self {
        spec.into()
    }

    /// The attachments in the deprecated list and in the task template.
    pub fn all_networks(&self) -> impl Iterator<Item = &NetworkAttachment> {
        self.networks.iter().chain(&self.task_template.networks)
    }

    pub fn label(&self, name: &str) -> Option<&str> {
        self.labels.get(name).map(String::as_str)
    }

    pub fn stack(&self) -> Option<&str> {
        self.label(STACK_LABEL)
    }

    pub fn container(&self) -> &ContainerSpec {
        self.task_template.container()
    }
}

impl HealthCheck {
    /// The time after which an engine has found a new container healthy or unhealthy: the start period, and then all retries.
    pub fn allowance(&self) -> Millis {
        const DEFAULT_DURATION: Millis = Millis::from_secs(30);
        const DEFAULT_RETRIES: u64 = 3;
        let or_default =
            |nanos| if nanos > 0 { Millis::from_nanos(nanos) } else { DEFAULT_DURATION };
        let retries = if self.retries > 0 { self.retries.unsigned_abs() } else { DEFAULT_RETRIES };
        Millis::from_nanos(self.start_period)
            + (or_default(self.interval) + or_default(self.timeout)) * retries
    }
}

impl TaskTemplate {
    pub fn of(task: &Value) -> Self {
        let read = read(task, Mode::Strict)
            .unwrap_or_else(|bad| Self { unreadable: Some(bad), ..read_lenient(task) });
        let lifecycle =
            Lifecycle::parse(&read.container().labels).unwrap_or_default().map(Arc::new);
        let files = Deferred(FileReference::all(read.container()));
        let composed = Deferred(Composition::parse(task).map(|parsed| parsed.map(Arc::new)));
        Self { json: task.into(), files, composed, lifecycle, ..read }
    }

    /// # Errors
    /// The field is malformed, or was written by a newer version.
    pub fn composition(&self) -> Result<Option<&Composition>, SpecError> {
        self.composed.0.as_ref().map(Option::as_deref).map_err(SpecError::clone)
    }

    /// The container spec, or an empty one.
    pub fn container(&self) -> &ContainerSpec {
        static EMPTY: LazyLock<ContainerSpec> = LazyLock::new(ContainerSpec::default);
        self.container_spec.as_ref().unwrap_or(&EMPTY)
    }

    /// The images of all its containers, beginning with the main one.
    pub fn images(&self) -> impl Iterator<Item = &str> {
        let others =
            self.lifecycle.iter().flat_map(|parts| parts.init.iter().chain(&parts.sidecars));
        std::iter::once(self.container().image.as_str())
            .chain(others.filter_map(|other| other.image.as_deref()))
    }

    /// The references to secrets and configs, or the first invalid one.
    pub fn files(&self) -> Result<&[FileReference], SpecError> {
        self.files.0.as_deref().map_err(SpecError::clone)
    }

    pub(crate) fn volume_mounts(&self) -> impl Iterator<Item = &Mount> {
        self.container().mounts.iter().filter(|mount| mount.kind == "volume")
    }

    /// The sources of the mounts of named volumes.
    pub fn volume_names(&self) -> impl Iterator<Item = &str> {
        self.volume_mounts().map(|mount| mount.source.as_str()).filter(|name| !name.is_empty())
    }

    /// Whether it may write to a named volume or a host path.
    pub fn has_writable_mounts(&self) -> bool {
        self.container().mounts.iter().any(|mount| !mount.source.is_empty() && !mount.read_only)
    }

    /// Whether a named volume or a host path that it mounts may depend on the slot.
    pub fn has_templated_mounts(&self) -> bool {
        self.container().mounts.iter().any(|mount| mount.source.contains("{{"))
    }
}

/// A derived value. An error is kept until the value is used.
#[derive(Clone, Debug, PartialEq)]
struct Deferred<T>(Result<T, SpecError>);

impl<T: Default> Default for Deferred<T> {
    fn default() -> Self {
        Self(Ok(T::default()))
    }
}
