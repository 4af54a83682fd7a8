//! Docker's `ServiceSpec` as serde types, shared by the core, the API and the runtimes.
//!
//! The types follow Docker's Go structs: an empty string or zero means unset, and `Option` stands for a pointer. They are
//! only read, with a [`reader`](super::reader). Specs are stored, hashed and returned as JSON, which preserves unknown fields.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Deserializer};
use serde_json::Value;

use super::composition::Composition;
use super::files::FileReference;
use super::json::JsonText;
use super::lifecycle::Lifecycle;
use super::networks::RawPort;
use super::reader::{is_empty, read_lenient};
use super::{RawRestart, RawUpdate, SpecError, invalid};

/// The label with which `docker stack deploy` names the stack.
pub(crate) const STACK_LABEL: &str = "com.docker.stack.namespace";

pub type StringMap = BTreeMap<String, String>;

/// Declares structs with Docker's field names, in which every field is optional.
macro_rules! objects {
    ($($object:item)*) => {$(
        #[derive(Clone, Debug, Default, PartialEq, Deserialize)]
        #[serde(rename_all = "PascalCase", default)]
        $object
    )*};
}

objects! {
    /// The fields of a spec as the client sent them. [`ServiceSpec`](super::ServiceSpec) validates and interprets them.
    pub struct SubmittedSpec {
        pub name: String,
        pub labels: StringMap,
        #[serde(skip)]
        pub task_template: Arc<TaskTemplate>,
        pub mode: ServiceMode,
        pub(super) update_config: Option<Checked<RawUpdate>>,
        pub(super) rollback_config: Checked<RawUpdate>,
        /// Deprecated in favour of the task template's list.
        pub networks: Vec<NetworkAttachment>,
        pub endpoint_spec: EndpointSpec,
    }

    pub struct ServiceMode {
        pub(super) replicated: Counts,
        pub(super) replicated_job: Option<Counts>,
        pub(super) global: Option<IgnoredAny>,
        pub(super) global_job: Option<IgnoredAny>,
    }

    /// The counts are JSON values, because error messages quote them.
    pub(super) struct Counts {
        pub replicas: Value,
        pub max_concurrent: Value,
        pub total_completions: Value,
    }

    pub struct EndpointSpec {
        pub mode: String,
        pub(super) ports: Vec<Checked<RawPort>>,
    }

    pub struct NetworkAttachment {
        pub target: String,
        #[serde(deserialize_with = "lenient")]
        pub aliases: Vec<String>,
        /// No driver used here takes per-attachment options.
        driver_opts: IgnoredAny,
    }

    pub struct TaskTemplate {
        #[serde(deserialize_with = "is_set")]
        pub plugin_spec: bool,
        #[serde(deserialize_with = "is_set")]
        pub network_attachment_spec: bool,
        pub runtime: String,
        pub container_spec: Option<ContainerSpec>,
        pub resources: ResourceRequirements,
        pub networks: Vec<NetworkAttachment>,
        pub log_driver: Driver,
        pub(super) restart_policy: Checked<RawRestart>,
        #[serde(deserialize_with = "lenient")]
        pub(super) placement: Placement,
        #[serde(deserialize_with = "lenient")]
        pub force_update: u64,
        /// The complete template.
        #[serde(skip)]
        pub json: JsonText,
        /// `None` if the task has a single container without probes, or if an older version stored invalid labels.
        #[serde(skip)]
        pub lifecycle: Option<Arc<Lifecycle>>,
        #[serde(skip)]
        files: Checked<Vec<FileReference>>,
        /// See [`TaskTemplate::composition`].
        composition: IgnoredAny,
        #[serde(skip)]
        composed: Checked<Option<Arc<Composition>>>,
    }

    pub(super) struct Placement {
        pub constraints: Vec<String>,
        pub preferences: Vec<Preference>,
        pub max_replicas: i64,
        pub platforms: Vec<Platform>,
    }

    pub(super) struct Preference { pub spread: Spread }
    pub(super) struct Spread { pub spread_descriptor: Option<String> }

    pub(super) struct Platform {
        #[serde(rename = "OS")]
        pub os: String,
        pub architecture: String,
    }

    pub struct ResourceRequirements {
        /// Swap in addition to the memory limit; -1 means unlimited.
        pub swap_bytes: Option<i64>,
        pub memory_swappiness: Option<i64>,
        pub limits: Limits,
        pub reservations: Reservations,
    }

    pub struct Limits {
        #[serde(rename = "NanoCPUs")]
        pub nano_cpus: i64,
        pub memory_bytes: i64,
        /// -1 means unlimited.
        pub pids: i64,
    }

    pub struct Reservations {
        #[serde(rename = "NanoCPUs")]
        pub nano_cpus: i64,
        pub memory_bytes: i64,
        #[serde(deserialize_with = "lenient")]
        pub(super) generic_resources: Vec<Value>,
    }

    /// Unset fields mean the image's or the engine's default. Durations are in nanoseconds.
    pub struct ContainerSpec {
        pub labels: StringMap,
        pub image: String,
        /// Replaces the image's entrypoint.
        pub command: Vec<String>,
        /// Replaces the image's command.
        pub args: Vec<String>,
        pub env: Vec<String>,
        pub dir: String,
        pub user: String,
        pub groups: Vec<String>,
        pub hostname: String,
        #[serde(rename = "TTY")]
        pub tty: bool,
        pub open_stdin: bool,
        pub read_only: bool,
        pub init: Option<bool>,
        pub stop_signal: String,
        pub stop_grace_period: Option<i64>,
        pub healthcheck: Option<HealthCheck>,
        pub mounts: Vec<Mount>,
        /// Lines of `hosts(5)`: an address, then names.
        pub hosts: Vec<String>,
        #[serde(rename = "DNSConfig")]
        pub dns: Dns,
        pub sysctls: StringMap,
        pub capability_add: Vec<String>,
        pub capability_drop: Vec<String>,
        pub ulimits: Vec<Ulimit>,
        pub oom_score_adj: i64,
        pub privileges: Privileges,
        pub isolation: String,
        /// See [`TaskTemplate::files`].
        secrets: IgnoredAny,
        configs: IgnoredAny,
    }

    pub struct HealthCheck {
        /// Empty (inherit from the image), `["NONE"]`, `["CMD", ...]` or `["CMD-SHELL", line]`.
        pub test: Vec<String>,
        pub interval: i64,
        pub timeout: i64,
        pub retries: i64,
        pub start_period: i64,
        pub start_interval: i64,
    }

    pub struct Mount {
        pub target: String,
        /// Empty for an anonymous volume, which is removed with its container.
        pub source: String,
        pub read_only: bool,
        #[serde(rename = "Type")]
        pub kind: String,
        pub bind_options: BindOptions,
        pub volume_options: VolumeOptions,
        pub tmpfs_options: TmpfsOptions,
        /// Only relevant on macOS.
        consistency: IgnoredAny,
    }

    pub struct BindOptions {
        pub propagation: String,
        pub non_recursive: bool,
        pub create_mountpoint: bool,
        pub read_only_non_recursive: bool,
        pub read_only_force_recursive: bool,
    }

    pub struct VolumeOptions {
        pub no_copy: bool,
        pub labels: StringMap,
        pub driver_config: Driver,
        pub subpath: String,
    }

    pub struct TmpfsOptions {
        /// Each is a flag such as `exec`, or a name and a value.
        pub options: Vec<Vec<String>>,
        pub size_bytes: i64,
        pub mode: i64,
    }

    /// A log or volume driver of the engine.
    pub struct Driver { pub name: String, pub options: StringMap }
    pub struct Dns { pub nameservers: Vec<String>, pub search: Vec<String>, pub options: Vec<String> }
    pub struct Ulimit { pub name: String, pub soft: i64, pub hard: i64 }

    pub struct Privileges {
        #[serde(deserialize_with = "is_set")]
        pub credential_spec: bool,
        #[serde(rename = "SELinuxContext")]
        pub selinux: SeLinux,
        pub seccomp: Seccomp,
        pub app_armor: AppArmor,
        pub no_new_privileges: bool,
    }

    pub struct SeLinux {
        pub disable: bool,
        pub user: String,
        pub role: String,
        #[serde(rename = "Type")]
        pub kind: String,
        pub level: String,
    }

    /// The profile is base64-encoded.
    pub struct Seccomp { pub mode: String, pub profile: String }
    pub struct AppArmor { pub mode: String }
}

impl SubmittedSpec {
    pub fn of(spec: &Value) -> Self {
        let task_template = Arc::new(TaskTemplate::of(&spec["TaskTemplate"]));
        Self { task_template, ..read_lenient(spec) }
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

impl TaskTemplate {
    pub fn of(task: &Value) -> Self {
        let read: Self = read_lenient(task);
        let lifecycle =
            Lifecycle::parse(&read.container().labels).unwrap_or_default().map(Arc::new);
        let (files, composed) = (FileReference::all(task), Composition::parse(task));
        let (files, composed) = (Checked(files), Checked(composed.map(|it| it.map(Arc::new))));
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
        let others = self.lifecycle.iter().flat_map(|it| it.init.iter().chain(&it.sidecars));
        std::iter::once(self.container().image.as_str())
            .chain(others.filter_map(|it| it.image.as_deref()))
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

/// A field whose types are checked in either mode. An error is kept until the field is used.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Checked<T>(Result<T, SpecError>);

impl<T> Checked<T> {
    pub(super) fn get(&self, field: &str) -> Result<&T, SpecError> {
        self.0.as_ref().map_err(|error| invalid(format!("{field}: {error}")))
    }
}

impl<T: Default> Default for Checked<T> {
    fn default() -> Self {
        Self(Ok(T::default()))
    }
}

impl<'de, T: DeserializeOwned + Default> Deserialize<'de> for Checked<T> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let parsed = Option::<T>::deserialize(Value::deserialize(from)?);
        Ok(Self(parsed.map(Option::unwrap_or_default).map_err(|e| invalid(e.to_string()))))
    }
}

/// Reads a field leniently in either mode, because the runtimes do not use it.
fn lenient<'de, D: Deserializer<'de>, T: DeserializeOwned + Default>(
    from: D,
) -> Result<T, D::Error> {
    Ok(read_lenient(&Value::deserialize(from)?))
}

fn is_set<'de, D: Deserializer<'de>>(from: D) -> Result<bool, D::Error> {
    Ok(!is_empty(&Value::deserialize(from)?))
}
