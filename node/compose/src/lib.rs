//! Translates a Compose project into the services, networks, secrets and configs of a stack, without IO.
//!
//! The input is the output of `docker compose config --format json`, in which Compose has resolved variables, profiles and
//! override files. Each key is translated, has no effect in a cluster, or is refused with a remedy. Where `docker stack deploy`
//! supports a key, the task template is the same, so a stack can switch to `shoal deploy` without a restart.

mod additions;
mod adoption;
mod assets;
pub mod bundles;
mod container;
pub mod data;
mod defaults;
mod directories;
mod domains;
mod hardware;
mod hostnames;
mod image_volumes;
mod json;
mod keys;
mod member_groups;
mod mounts;
mod networks;
mod order;
mod ports;
mod selection;
mod service;
mod shared_network;
mod storage;
#[cfg(test)]
mod tests;
mod together;
mod translator;
mod update;
mod workers;
pub mod writers;

use std::collections::BTreeSet;

use serde_json::Value;
use shoal_model::spec::ServiceSpec;
use shoal_model::spec::files::{AssetKind, RedactedBytes};

pub use additions::Addition;
pub use directories::{DIRECTORY_LABEL, Directory};
pub use image_volumes::mount_image_volume;
pub use keys::{accepted_keys, honoured_keys, refused_keys};
pub use shoal_model::spec::bundle::IMAGE_VOLUME_LABEL;
pub use translator::{translate, translate_partially};
pub use update::set_image;

/// The service label with the file's `container_name`.
pub const CONTAINER_NAME_LABEL: &str = "x-shoal.container-name";

#[derive(Clone, Debug, Default)]
pub struct Stack {
    pub name: String,
    /// Each service follows its dependencies.
    pub services: Vec<Service>,
    pub networks: Vec<Network>,
    pub assets: Vec<Asset>,
    /// The volumes and host paths whose data need not move with a service: it is on a share, or declared to be per host.
    pub shared_sources: BTreeSet<String>,
    pub directories: Vec<Directory>,
    /// The file's `x-shoal.bundle`.
    pub bundle: Option<bool>,
}

impl Stack {
    /// The directories that its services get as volumes.
    pub fn mounted_directories(&self) -> Vec<&Directory> {
        let is_mounted = |directory: &&Directory| {
            self.services.iter().any(|service| storage::mounts(service, &directory.volume))
        };
        self.directories.iter().filter(is_mounted).collect()
    }
}

/// Leaves out what has no bearing on placement, and is valid only once the node has completed it.
fn parse_unbound(spec: &Value) -> Option<ServiceSpec> {
    let mut spec = spec.clone();
    spec.as_object_mut()?.retain(|name, _| name != "UpdateConfig" && name != "RollbackConfig");
    spec.get_mut("TaskTemplate")?.as_object_mut()?.retain(|name, _| name != "Networks");
    ServiceSpec::parse(&spec).ok()
}

/// The name in the cluster of a service of a Compose file. A key may have dots, unlike that name. It remains the service's DNS alias.
pub fn service_name(stack: &str, key: &str) -> String {
    format!("{stack}_{}", key.replace('.', "-"))
}

#[derive(Clone, Debug, Default)]
pub struct Service {
    /// The name in the Compose file.
    pub key: String,
    /// The name in the cluster.
    pub name: String,
    /// Refers to networks, secrets and configs by name until they are bound.
    pub spec: Value,
    /// The keys of the services that must be available first, including indirect dependencies.
    pub dependencies: BTreeSet<String>,
    pub is_built: bool,
    /// Its `build` section without the tags, or null.
    pub build: Value,
    pub pull_policy: PullPolicy,
    /// The file accepts that a restart deletes its anonymous volumes.
    pub discards_anonymous_volumes: bool,
    /// The paths of the files that it mounts without `:ro`, and gets as read-only copies.
    pub copied_files: Vec<String>,
    /// The paths that it mounts with `:ro`, and gets as copies.
    pub read_only_copies: Vec<String>,
    /// The targets of private files that stay readable by everyone, because its tasks are not replaced.
    pub exposed_files: Vec<String>,
    /// Other services use its network namespace, and may be the ones that listen on its ports.
    pub provides_network: bool,
    /// The names in its `x-shoal.domain`.
    pub domains: Vec<String>,
    /// Explains where the service behaves differently than under Compose.
    pub notes: Vec<String>,
    /// The notes that announce the replication of a volume, each after the name of that volume.
    pub replication_notes: Vec<(String, String)>,
    /// Unlike the notes, it concerns every update of the service.
    pub advice: Option<&'static str>,
    /// The parts of the spec that [`Self::align_with`] may postpone.
    pub additions: Vec<Addition>,
}

/// When the registry is asked for an image that is not built.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum PullPolicy {
    Always,
    #[default]
    IfMissing,
    Never,
}

#[derive(Clone, Debug)]
pub struct Network {
    pub name: String,
    /// `None` for an external network.
    pub spec: Option<Value>,
}

/// A secret or a config.
#[derive(Clone, Debug)]
pub struct Asset {
    pub kind: AssetKind,
    pub name: String,
    /// Without `Data`.
    pub spec: Value,
    /// `None` if it is external.
    pub content: Option<RedactedBytes>,
}

#[derive(Clone, Debug)]
pub struct ProjectFile {
    /// Relative to the directory that was read, with a leading slash. Empty if a single file was read.
    pub path: String,
    pub content: RedactedBytes,
    pub permissions: Permissions,
    /// It is a symbolic link to another file of the directory, and has that file's content.
    pub is_link: bool,
}

/// The owner, the group and the permission bits of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Permissions {
    pub uid: u32,
    pub gid: u32,
    pub mode: u32,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VolumeScope {
    /// The data is on the disk of the host with this name.
    Local(String),
    /// The data is on a storage server.
    Shared,
}

/// The inputs of a translation other than the Compose file. An error is a reason for the user.
pub trait Environment {
    fn project_directory(&self) -> &str;
    /// The host of the cluster that has the project directory, if any.
    fn project_host(&self) -> Option<&str>;
    /// Reads a file, or all files below a small directory that are not in one of the directories `except`.
    fn read_files(&self, path: &str, except: &[Directory]) -> Result<Vec<ProjectFile>, String>;
    /// Whether it is certain that nothing exists at a path in the project directory.
    fn is_missing(&self, path: &str) -> bool;
    /// Whether a path is a directory, or stands for one: it is missing, or has been moved into a volume.
    fn is_directory(&self, path: &str) -> bool;
    /// Whether a Compose file gives this mount the option `rw`.
    fn is_marked_writable(&self, _source: &str, _target: &str) -> bool {
        false
    }
    /// The variables that the project uses although they are not set.
    fn unset_variables(&self) -> &[String];
    fn read_variable(&self, name: &str) -> Result<String, String>;
    /// Looks up an existing volume.
    fn find_volume(&self, name: &str) -> Option<VolumeScope>;
}
