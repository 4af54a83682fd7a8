//! The data that a service writes through its mounts and that outlasts its tasks, which is what its backups must have.

use super::Mode;
use super::schema::{Mount, SubmittedSpec, TaskTemplate};
use super::volumes::VolumeReplication;

/// On a pinned service: the comma-separated container paths of its project's directories. `shoal deploy` sets it, because a node
/// cannot tell them from other directories of the host, such as a media library.
pub const PROJECT_DIRECTORIES: &str = "x-shoal.project-directories";

/// Paths that describe or control a host. A service that mounts one means that of whichever host it runs on.
const SYSTEM_PATHS: [&str; 9] = [
    "/dev",
    "/proc",
    "/sys",
    "/run",
    "/var/run",
    "/lib/modules",
    "/etc/localtime",
    "/etc/timezone",
    "/etc/machine-id",
];
/// The endings of the usual names of sockets, and of the directory with those of the X server.
const SOCKET_ENDINGS: [&str; 3] = [".sock", ".socket", "/.X11-unix"];

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WrittenData {
    /// The name of a volume, or a path of the host.
    pub source: String,
    /// Its path in the container.
    pub target: String,
    pub storage: Storage,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Storage {
    /// A named volume on the host's disk, which may be replicated.
    Volume,
    ProjectDirectory,
    /// Any other bind mount.
    HostPath,
    /// A share, a plugin's storage, a volume with mount options, or a source whose name depends on more than the slot.
    Unsupported,
}

pub fn is_system_path(path: &str) -> bool {
    let is_below = |directory: &str| std::path::Path::new(path).starts_with(directory);
    // Desktops mount disks below /run/media.
    SYSTEM_PATHS.into_iter().any(is_below) && !is_below("/run/media")
}

/// The volumes that the source of a mount names in the first `replicas` slots, and at least in one. It is empty if the source has
/// an unknown placeholder.
pub fn expand_source(spec: &SubmittedSpec, source: &str, replicas: u64) -> Vec<String> {
    if !source.contains("{{") {
        return vec![source.to_owned()];
    }
    let first = u32::from(spec.mode.kind() != Mode::ReplicatedJob);
    let slots = (first..=u32::MAX).take(usize::try_from(replicas.max(1)).unwrap_or(1));
    let names = VolumeReplication::new(spec, Vec::new(), 0);
    let mut volumes = Vec::from_iter(slots.map_while(|slot| names.expand(source, slot).ok()));
    volumes.dedup();
    volumes
}

/// The mounts of all containers of a task.
pub(super) fn list_mounts(spec: &SubmittedSpec) -> Vec<Mount> {
    let mut mounts = spec.container().mounts.clone();
    if let Ok(Some(composition)) = spec.task_template.composition() {
        for container in composition.others.values() {
            mounts.extend(TaskTemplate::of(&container.template).container().mounts.iter().cloned());
        }
    }
    mounts
}

/// A mount with a volume for each slot has several entries.
pub fn list(spec: &SubmittedSpec) -> Vec<WrittenData> {
    list_with_replicas(spec, spec.mode.count().unwrap_or(1))
}

/// Like [`list`], for a service that has been scaled since its spec was stored.
pub fn list_with_replicas(spec: &SubmittedSpec, replicas: u64) -> Vec<WrittenData> {
    let mut all = Vec::new();
    for mount in list_mounts(spec).iter().filter(|mount| !mount.read_only) {
        let Some(mut storage) = classify(spec, mount) else { continue };
        let mut sources = vec![describe_source(mount).to_owned()];
        if storage == Storage::Volume {
            match expand_source(spec, &mount.source, replicas) {
                volumes if volumes.is_empty() => storage = Storage::Unsupported,
                volumes => sources = volumes,
            }
        }
        let target = mount.target.trim_end_matches('/');
        let describe = |source| WrittenData { source, target: target.to_owned(), storage };
        all.extend(sources.into_iter().map(describe));
    }
    all
}

/// An anonymous volume on a share goes by the name of that share.
fn describe_source(mount: &Mount) -> &str {
    let device = mount.volume_options.driver_config.options.get("device");
    match (mount.source.as_str(), device) {
        ("", Some(device)) => device,
        ("/", _) => "/",
        (source, _) => source.trim_end_matches('/'),
    }
}

/// Returns `None` if the mount has no lasting data.
fn classify(spec: &SubmittedSpec, mount: &Mount) -> Option<Storage> {
    let (source, driver) = (describe_source(mount), &mount.volume_options.driver_config);
    let has_template = source.contains("{{");
    if mount.kind == "bind" {
        if is_system_path(source) || SOCKET_ENDINGS.iter().any(|ending| source.ends_with(ending)) {
            return None;
        }
        // A path may itself contain a comma.
        let of_project = format!(",{},", spec.label(PROJECT_DIRECTORIES).unwrap_or_default());
        return Some(if has_template || source == "/" {
            Storage::Unsupported
        } else if of_project.contains(&format!(",{},", mount.target.trim_end_matches('/'))) {
            Storage::ProjectDirectory
        } else {
            Storage::HostPath
        });
    }
    let is_temporary = source.is_empty()
        || source.contains(".Task.ID")
        || source.contains(".Task.Name")
        || driver.options.get("type").is_some_and(|kind| kind == "tmpfs");
    if !matches!(mount.kind.as_str(), "volume" | "cluster") || is_temporary {
        return None;
    }
    let is_plain = mount.kind == "volume"
        && matches!(driver.name.as_str(), "" | "local")
        && driver.options.keys().all(|option| option == "size")
        && !(has_template && spec.mode.kind().is_global());
    Some(if is_plain { Storage::Volume } else { Storage::Unsupported })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn only_writable_mounts_with_lasting_data_are_listed() {
        let mount =
            |kind: &str, source: &str| json!({"Type": kind, "Source": source, "Target": source});
        let with_options = |source: &str, options: Value| {
            let mut volume = mount("volume", source);
            volume["VolumeOptions"] = json!({"DriverConfig": {"Options": options}});
            volume
        };
        let mounts = json!([
            mount("volume", "rows"),
            mount("volume", "slot-{{.Task.Slot}}"),
            mount("volume", "host-{{.Node.Hostname}}"),
            mount("bind", "/app/data/"),
            mount("bind", "/srv/media.sockets"),
            with_options("", json!({"type": "nfs", "device": ":/export"})),
            with_options("memory", json!({"type": "tmpfs", "device": "tmpfs"})),
            mount("volume", ""),
            mount("volume", "task-{{.Task.ID}}"),
            mount("tmpfs", ""),
            mount("bind", "/var/run/docker.sock"),
            mount("bind", "/srv/php.sock"),
            mount("bind", "/dev/dri"),
            {"Type": "bind", "Source": "/srv/read", "ReadOnly": true},
        ]);
        let spec = SubmittedSpec::of(&json!({
            "Labels": {PROJECT_DIRECTORIES: "/app/data"},
            "Mode": {"Replicated": {"Replicas": 2}},
            "TaskTemplate": {"ContainerSpec": {"Mounts": mounts}},
        }));
        let listed = list(&spec);
        assert_eq!(
            Vec::from_iter(listed.iter().map(|data| (data.source.as_str(), data.storage))),
            [
                ("rows", Storage::Volume),
                ("slot-1", Storage::Volume),
                ("slot-2", Storage::Volume),
                ("host-{{.Node.Hostname}}", Storage::Unsupported),
                ("/app/data", Storage::ProjectDirectory),
                ("/srv/media.sockets", Storage::HostPath),
                (":/export", Storage::Unsupported),
            ]
        );
    }
}
