//! The parts of an engine's configuration that change what shoal must do, or that it cannot work with.

use std::path::Path;

use bollard::models::{SystemInfo, SystemInfoCgroupVersionEnum, SystemVersion};

use crate::{CallError, DockerClient, READ_TIMEOUT};

/// How the engine's OCI runtime turns CPU shares into the kernel's weight.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ShareConversion {
    /// cgroup v1 takes shares as they are. This is also assumed for a runtime of unknown version.
    #[default]
    Unchanged,
    /// cgroup v2 with runc before 1.3.2 or crun before 1.23.
    Linear,
    /// cgroup v2 with later versions.
    Quadratic,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EngineFeatures {
    pub version: String,
    pub root_dir: Option<String>,
    /// Why shoal cannot use this engine, and what to change.
    pub refusal: Option<&'static str>,
    pub is_rootless: bool,
    /// See [`is_in_snap`].
    pub is_snap: bool,
    /// Whether it confines containers with SELinux.
    pub has_selinux: bool,
    pub has_cgroup_v2: bool,
    pub has_containerd_store: bool,
    /// Engines before version 27 do not report it.
    pub containerd_socket: Option<String>,
    pub has_live_restore: bool,
    /// Whether its firewall backend is nftables.
    pub has_nftables: bool,
    pub share_conversion: ShareConversion,
    /// Identifies the build of the OCI runtime, which can be upgraded while the engine runs.
    pub runtime_commit: Option<String>,
}

impl DockerClient {
    /// Reads the engine's features. The engine spawns several processes for this.
    pub async fn features(&self) -> Result<EngineFeatures, CallError> {
        let docker = self.typed()?;
        let version =
            self.calls().run("report its version", READ_TIMEOUT, docker.version()).await?;
        let info = self.calls().run("describe its host", READ_TIMEOUT, docker.info()).await?;
        Ok(EngineFeatures::of(&info, &version))
    }
}

impl EngineFeatures {
    fn of(info: &SystemInfo, version: &SystemVersion) -> Self {
        let has_cgroup_v2 = info.cgroup_version == Some(SystemInfoCgroupVersionEnum::_2);
        let conversion = if has_cgroup_v2 { share_conversion(info, version) } else { None };
        let firewall = info.firewall_backend.as_ref().and_then(|backend| backend.driver.as_ref());
        let mut storage = info.driver_status.iter().flatten().flatten();
        Self {
            version: info.server_version.clone().unwrap_or_default(),
            root_dir: info.docker_root_dir.clone(),
            refusal: refusal(info),
            is_rootless: has_security_option(info, "name=rootless"),
            is_snap: info.docker_root_dir.as_ref().is_some_and(|root| is_in_snap(Path::new(root))),
            has_selinux: has_security_option(info, "name=selinux"),
            has_cgroup_v2,
            has_containerd_store: storage
                .any(|value| value.starts_with("io.containerd.snapshotter")),
            containerd_socket: info.containerd.as_ref().and_then(|found| found.address.clone()),
            has_live_restore: info.live_restore_enabled == Some(true),
            has_nftables: firewall.is_some_and(|driver| driver.starts_with("nftables")),
            share_conversion: conversion.unwrap_or_default(),
            runtime_commit: runtime_commit(info),
        }
    }
}

/// See [`EngineFeatures::refusal`].
pub fn refusal(info: &SystemInfo) -> Option<&'static str> {
    has_security_option(info, "name=userns").then_some(
        "the Docker engine runs with userns-remap, which shoal does not support: secrets, configs and replicated volumes \
         would have the wrong owners in containers. Remove userns-remap from the engine's configuration and restart it",
    )
}

/// Whether a directory of the engine shows that it is the Docker snap. AppArmor does not let the snap start a container
/// that has the option `no-new-privileges` (Launchpad bug 1908448).
pub fn is_in_snap(directory: &Path) -> bool {
    directory.starts_with("/var/snap/docker")
}

/// See [`EngineFeatures::runtime_commit`].
pub fn runtime_commit(info: &SystemInfo) -> Option<String> {
    info.runc_commit.as_ref()?.id.clone()
}

fn has_security_option(info: &SystemInfo, name: &str) -> bool {
    info.security_options.iter().flatten().any(|option| option.split(',').next() == Some(name))
}

fn share_conversion(info: &SystemInfo, version: &SystemVersion) -> Option<ShareConversion> {
    let name = info.default_runtime.as_ref()?;
    let runtime = version.components.iter().flatten().find(|component| component.name == *name)?;
    let parts = runtime.version.split(|character: char| !character.is_ascii_digit());
    let numbers: Vec<u32> = parts.map_while(|part| part.parse().ok()).collect();
    // Wrappers such as NVIDIA's report the version of the runc that they call.
    let quadratic_since: &[u32] = if name.contains("crun") { &[1, 23] } else { &[1, 3, 2] };
    match numbers.as_slice() {
        [] => None,
        numbers if numbers < quadratic_since => Some(ShareConversion::Linear),
        _ => Some(ShareConversion::Quadratic),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::ShareConversion::{Linear, Quadratic, Unchanged};
    use super::*;

    #[test]
    fn the_conversion_follows_the_cgroup_version_and_the_default_runtime() {
        for (cgroup, name, number, expected) in [
            ("1", "runc", "1.3.6", Unchanged),
            ("2", "runc", "1.1.15+ds1", Linear),
            ("2", "runc", "1.3.0-0ubuntu2~24.04.1", Linear),
            ("2", "runc", "1.3.2", Quadratic),
            ("2", "nvidia", "1.4.0-rc.1", Quadratic),
            ("2", "crun", "1.21", Linear),
            ("2", "crun", "1.23", Quadratic),
            ("2", "runsc", "release-20250101.0", Unchanged),
        ] {
            let info = json!({ "CgroupVersion": cgroup, "DefaultRuntime": name });
            let engine = json!({ "Name": "Engine", "Version": "28.5.2" });
            let version = json!({ "Components": [engine, { "Name": name, "Version": number }] });
            let features =
                EngineFeatures::of(&from_value(info).unwrap(), &from_value(version).unwrap());
            assert_eq!(features.share_conversion, expected, "{name} {number}");
        }
    }

    #[test]
    fn the_snap_and_selinux_are_recognised() {
        for (root, option, expected) in [
            ("/var/lib/docker", "name=apparmor", (false, false)),
            ("/var/snap/docker/common/var-lib-docker", "name=apparmor", (true, false)),
            ("/var/lib/docker", "name=selinux", (false, true)),
        ] {
            let info = json!({ "DockerRootDir": root, "SecurityOptions": [option] });
            let features =
                EngineFeatures::of(&from_value(info).unwrap(), &SystemVersion::default());
            assert_eq!((features.is_snap, features.has_selinux), expected, "{root} {option}");
        }
    }
}
