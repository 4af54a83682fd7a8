//! Keeps a container from binding the empty mount point of a share or a disk, as after a boot.

use std::path::PathBuf;

use bollard::models::{ContainerCreateBody, Mount, MountType};
use shoal_model::io::runtime::{StartFailure, StartTask};
use shoal_system::mounts::require_mounted;

use super::create::engine_mount;
use super::start::StartError;

/// Checks the host paths of all containers of a task.
pub(super) async fn check_task(task: &StartTask) -> Result<(), StartError> {
    let mut paths = Vec::new();
    for template in task.files.other_templates.values().chain([&task.task_template]) {
        // The create request reports an invalid mount.
        for mount in template.container().mounts.iter().flat_map(engine_mount) {
            paths.extend(host_path(&mount));
        }
    }
    let result = require_mounted(paths).await;
    result.map_err(|error| StartError::new(StartFailure::NotMounted, error.to_string()))
}

/// Returns the host paths that a container binds.
pub(super) fn of_request(body: &ContainerCreateBody) -> Vec<PathBuf> {
    let mounts = body.host_config.as_ref().and_then(|host| host.mounts.as_ref());
    mounts.into_iter().flatten().filter_map(host_path).collect()
}

/// The source of a bind mount, or the directory of a local volume with the option `o=bind`.
fn host_path(mount: &Mount) -> Option<PathBuf> {
    if mount.typ == Some(MountType::BIND) {
        return mount.source.as_ref().map(PathBuf::from);
    }
    let options = mount.volume_options.as_ref()?.driver_config.as_ref()?.options.as_ref()?;
    let is_bound = options.get("o")?.split(',').any(|flag| matches!(flag, "bind" | "rbind"));
    if is_bound { options.get("device").map(PathBuf::from) } else { None }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn bind_mounts_and_volumes_that_bind_a_directory_have_host_paths() {
        let volume = |flags: &str, device: &str| {
            let driver = json!({ "Name": "local", "Options": { "o": flags, "device": device } });
            json!({ "Type": "volume", "Source": "v", "VolumeOptions": { "DriverConfig": driver } })
        };
        let mounts = json!([
            { "Type": "bind", "Source": "/mnt/a" },
            { "Type": "volume", "Source": "plain" },
            volume("ro,bind", "/mnt/b"),
            volume("addr=nas", ":/export"),
        ]);
        let body = from_value(json!({ "HostConfig": { "Mounts": mounts } })).unwrap();
        assert_eq!(of_request(&body), ["/mnt/a", "/mnt/b"].map(PathBuf::from));
    }
}
