//! Translates a task into the engine's create request. The translation is pure and deterministic.
//!
//! Follows swarmkit's executor (moby, `daemon/cluster/executor/container/container.go`), so that a
//! service behaves as it did under Swarm.

use std::collections::HashMap;
use std::path::Path;

use bollard::models::{
    ContainerCreateBody, DeviceMapping, DeviceRequest as EngineDeviceRequest, HealthConfig,
    HostConfig, HostConfigLogConfig, Mount as EngineMount, MountBindOptions, MountTmpfsOptions,
    MountType, MountVolumeOptions, MountVolumeOptionsDriverConfig, PortBinding, ResourcesUlimits,
    RestartPolicy, RestartPolicyNameEnum,
};
use shoal_model::io::runtime::StartTask;
use shoal_model::slot::PortStatus;
use shoal_model::spec::one_off;
use shoal_model::spec::schema::{HealthCheck, Mount, ResourceRequirements, StringMap};

use super::{engine_local, network_spec};
use crate::memory_files::PlacedFile;
use crate::spec::{BadSpec, Device, DeviceRequest, Template, if_set};
use crate::{Owner, ownership};

const NANOS_PER_SEC: i64 = 1_000_000_000;
/// The smallest memory limit or reservation that an engine accepts.
const MIN_MEMORY_BYTES: i64 = 6 * 1024 * 1024;

/// # Errors
/// [`BadSpec`] names the field that cannot be honoured.
pub(super) fn request(
    owner: Owner,
    task: &StartTask,
    files: &[PlacedFile],
) -> Result<ContainerCreateBody, BadSpec> {
    let template = Template::check(&task.task_template)?;
    if template.container.image.is_empty() {
        return Err(BadSpec::new("ContainerSpec.Image", "it is missing"));
    }
    let mut host_config = host_config(&template, &task.ports)?;
    attach(&mut host_config, task);
    host_config.mounts.get_or_insert_default().extend(files.iter().map(file_mount));
    host_config.mounts.take_if(|mounts| mounts.is_empty());
    let container = template.container;
    Ok(ContainerCreateBody {
        image: Some(container.image),
        hostname: if_set(container.hostname),
        user: if_set(container.user),
        tty: Some(container.tty),
        open_stdin: Some(container.open_stdin),
        stdin_once: container.labels.contains_key(one_off::CONTAINER_LABEL).then_some(true),
        env: if_set(container.env),
        cmd: if_set(container.args),
        // Without a command, the arguments go to the image's entrypoint.
        entrypoint: if_set(container.command),
        working_dir: if_set(container.dir),
        labels: Some(ownership::labels(owner, task).into_iter().collect()),
        stop_signal: if_set(container.stop_signal),
        stop_timeout: container
            .stop_grace_period
            .map(|ns| ns.max(0).saturating_add(NANOS_PER_SEC - 1) / NANOS_PER_SEC),
        healthcheck: container.healthcheck.map(health),
        exposed_ports: if_set(task.ports.iter().map(port_name).collect()),
        host_config: Some(host_config),
        networking_config: network_spec::first_attachment(&task.networks)
            .or_else(|| engine_local::first_attachment(task)),
        ..ContainerCreateBody::default()
    })
}

fn host_config(template: &Template, ports: &[PortStatus]) -> Result<HostConfig, BadSpec> {
    let Template { container, resources, log_driver, .. } = template;
    let limits = &resources.limits;
    let mounts = container.mounts.iter().enumerate().map(|(n, mount)| {
        engine_mount(mount)
            .map_err(|reason| BadSpec::new(format!("ContainerSpec.Mounts[{n}]"), reason))
    });
    Ok(HostConfig {
        nano_cpus: if_set(limits.nano_cpus),
        memory: if_set(limits.memory_bytes),
        memory_reservation: memory_reservation(resources),
        // The engine's value is memory plus swap; -1 means unlimited.
        memory_swap: resources
            .swap_bytes
            .map(|swap| if swap == -1 { -1 } else { limits.memory_bytes.saturating_add(swap) }),
        memory_swappiness: resources.memory_swappiness,
        pids_limit: (limits.pids > 0).then_some(limits.pids),
        group_add: if_set(container.groups.clone()),
        mounts: if_set(mounts.collect::<Result<Vec<_>, _>>()?),
        port_bindings: port_bindings(ports),
        privileged: template.hardware.privileged.then_some(true),
        devices: if_set(template.hardware.devices.iter().map(device).collect()),
        device_requests: if_set(template.hardware.requests.iter().map(device_request).collect()),
        runtime: template.hardware.runtime.clone(),
        pid_mode: template.hardware.joins_host_processes.then(|| "host".to_owned()),
        readonly_rootfs: Some(container.read_only),
        init: container.init,
        sysctls: non_empty_map(&container.sysctls),
        cap_add: if_set(container.capability_add.clone()),
        cap_drop: if_set(container.capability_drop.clone()),
        ulimits: if_set(
            container
                .ulimits
                .iter()
                .map(|u| ResourcesUlimits {
                    name: Some(u.name.clone()),
                    soft: Some(u.soft),
                    hard: Some(u.hard),
                })
                .collect(),
        ),
        oom_score_adj: if_set(container.oom_score_adj),
        security_opt: if_set(template.security_options.clone()),
        network_mode: template.network.map(str::to_owned),
        dns: if_set(container.dns.nameservers.clone()),
        dns_search: if_set(container.dns.search.clone()),
        dns_options: if_set(container.dns.options.clone()),
        extra_hosts: if_set(extra_hosts(&container.hosts)),
        log_config: if_set(log_driver.clone()).map(|driver| HostConfigLogConfig {
            typ: Some(driver.name),
            config: non_empty_map(&driver.options),
        }),
        // The core restarts tasks, each as a new container.
        restart_policy: Some(RestartPolicy {
            name: Some(RestartPolicyNameEnum::EMPTY),
            maximum_retry_count: None,
        }),
        ..HostConfig::default()
    })
}

/// Returns the memory reservation if the engine accepts it. The engine rejects very small reservations and those above
/// the limit. Placement counts them all.
fn memory_reservation(resources: &ResourceRequirements) -> Option<i64> {
    let limit = if_set(resources.limits.memory_bytes).unwrap_or(i64::MAX);
    Some(resources.reservations.memory_bytes)
        .filter(|bytes| (MIN_MEMORY_BYTES..=limit).contains(bytes))
}

/// Sets the network and name servers. On a cluster network, containers query the nodes, which forward unknown names to
/// the spec's name servers. If queried directly, those would return NXDOMAIN for service names.
fn attach(host_config: &mut HostConfig, task: &StartTask) {
    let first = task.networks.first().map(|first| &first.network.name);
    if let Some(name) = first.or(task.local_networks.first().map(|first| &first.name)) {
        host_config.network_mode = Some(name.clone());
    }
    if !task.name_servers.is_empty() {
        host_config.dns = Some(task.name_servers.iter().map(ToString::to_string).collect());
    }
}

fn device(device: &Device) -> DeviceMapping {
    DeviceMapping {
        path_on_host: Some(device.on_host.clone()),
        path_in_container: Some(device.in_container.clone()),
        cgroup_permissions: Some(device.permissions.clone()),
    }
}

fn device_request(request: &DeviceRequest) -> EngineDeviceRequest {
    EngineDeviceRequest {
        driver: if_set(request.driver.clone()),
        count: if_set(request.count),
        device_ids: if_set(request.ids.clone()),
        // The engine takes alternatives, each of which is a list.
        capabilities: if_set(request.capabilities.clone()).map(|required| vec![required]),
        options: non_empty_map(&request.options),
    }
}

/// Rejects a request for privileges, devices, a runtime or the host's processes unless the node allows them.
///
/// # Errors
/// [`BadSpec`] explains how to allow them.
pub(super) fn check_hardware(body: &ContainerCreateBody, allowed: bool) -> Result<(), BadSpec> {
    let host = body.host_config.as_ref();
    let is_requested = host.is_some_and(|host| {
        host.privileged == Some(true)
            || host.devices.is_some()
            || host.device_requests.is_some()
            || host.runtime.is_some()
            || host.pid_mode.is_some()
    });
    if !is_requested || allowed {
        return Ok(());
    }
    Err(BadSpec::new(
        "ContainerSpec.Labels",
        "this node does not allow privileged services or devices: start shoal on it with --allow-privileged true, or constrain the service to nodes that do",
    ))
}

/// Puts a container into the host's process namespace.
///
/// # Errors
/// The node does not allow privileged services. Such a container can read and signal the processes of all others.
pub(super) fn join_host_processes(
    body: &mut ContainerCreateBody,
    allowed: bool,
) -> Result<(), BadSpec> {
    if !allowed {
        let reason = "this node does not allow it: start shoal on it with --allow-privileged true, or constrain the pod to nodes that do";
        return Err(BadSpec::new("hostPID", reason));
    }
    body.host_config.get_or_insert_default().pid_mode = Some("host".to_owned());
    Ok(())
}

/// The engine's default socket path, under both names of its directory.
const DEFAULT_SOCKETS: [&str; 2] = ["/var/run/docker.sock", "/run/docker.sock"];

/// Replaces bind mounts of the engine's socket with the socket at `api`.
pub(super) fn redirect_socket(body: &mut ContainerCreateBody, engine: &Path, api: &Path) {
    let host = body.host_config.as_mut().and_then(|host| host.mounts.as_mut());
    for mount in host.into_iter().flatten() {
        let source = mount.source.as_deref().unwrap_or_default();
        if mount.typ == Some(MountType::BIND)
            && (DEFAULT_SOCKETS.contains(&source) || Path::new(source) == engine)
        {
            mount.source = Some(api.to_string_lossy().into_owned());
        }
    }
}

/// A secret or config, read-only as in Swarm.
pub(super) fn file_mount(file: &PlacedFile) -> EngineMount {
    EngineMount {
        typ: Some(MountType::BIND),
        source: Some(file.host.to_string_lossy().into_owned()),
        target: Some(file.path.clone()),
        read_only: Some(true),
        ..EngineMount::default()
    }
}

/// `hosts(5)` has "address name name", the engine wants "name:address" for each.
fn extra_hosts(lines: &[String]) -> Vec<String> {
    let pairs = lines.iter().filter_map(|line| line.trim().split_once(char::is_whitespace));
    pairs
        .flat_map(|(ip, names)| names.split_whitespace().map(move |name| format!("{name}:{ip}")))
        .collect()
}

fn health(check: HealthCheck) -> HealthConfig {
    HealthConfig {
        test: if_set(check.test),
        interval: if_set(check.interval),
        timeout: if_set(check.timeout),
        retries: if_set(check.retries),
        start_period: if_set(check.start_period),
        start_interval: if_set(check.start_interval),
    }
}

fn port_name(port: &PortStatus) -> String {
    let protocol = port.protocol.name();
    format!("{}/{protocol}", port.target)
}

fn port_bindings(ports: &[PortStatus]) -> Option<HashMap<String, Option<Vec<PortBinding>>>> {
    let mut bindings = HashMap::<String, Option<Vec<PortBinding>>>::new();
    for port in ports {
        // An empty string lets the engine choose the port.
        let host_port =
            if port.published == 0 { String::new() } else { port.published.to_string() };
        bindings
            .entry(port_name(port))
            .or_default()
            .get_or_insert_default()
            .push(PortBinding { host_ip: None, host_port: Some(host_port) });
    }
    (!bindings.is_empty()).then_some(bindings)
}

/// The type has been checked, and the options of other types are empty. A mount without a type is a volume.
pub(super) fn engine_mount(mount: &Mount) -> Result<EngineMount, String> {
    let (bind, volume, tmpfs) = (&mount.bind_options, &mount.volume_options, &mount.tmpfs_options);
    Ok(EngineMount {
        typ: Some(mount.kind.parse().unwrap_or(MountType::VOLUME)),
        source: if_set(mount.source.clone()),
        target: Some(mount.target.clone()),
        read_only: Some(mount.read_only),
        bind_options: if_set(MountBindOptions {
            propagation: if_set(bind.propagation.as_str()).map(str::parse).transpose()?,
            non_recursive: if_set(bind.non_recursive),
            create_mountpoint: if_set(bind.create_mountpoint),
            read_only_non_recursive: if_set(bind.read_only_non_recursive),
            read_only_force_recursive: if_set(bind.read_only_force_recursive),
        }),
        volume_options: if_set(MountVolumeOptions {
            no_copy: if_set(volume.no_copy),
            labels: non_empty_map(&volume.labels),
            driver_config: if_set(volume.driver_config.clone()).map(|driver| {
                MountVolumeOptionsDriverConfig {
                    name: Some(driver.name),
                    options: non_empty_map(&driver.options),
                }
            }),
            subpath: if_set(volume.subpath.clone()),
        }),
        tmpfs_options: if_set(MountTmpfsOptions {
            size_bytes: if_set(tmpfs.size_bytes),
            mode: if_set(tmpfs.mode.into()),
            options: if_set(tmpfs.options.clone()),
        }),
        ..EngineMount::default()
    })
}

fn non_empty_map(map: &StringMap) -> Option<HashMap<String, String>> {
    (!map.is_empty()).then(|| map.clone().into_iter().collect())
}

#[cfg(test)]
mod tests;
