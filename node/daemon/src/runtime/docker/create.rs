//! Translates a task into the engine's create request. The translation is pure and deterministic.
//!
//! Follows swarmkit's executor (moby, `daemon/cluster/executor/container/container.go`), so that a
//! service behaves as it did under Swarm.

use std::collections::{BTreeMap, HashMap};
use std::path::Path;

use bollard::models::{
    ContainerCreateBody, DeviceMapping, HealthConfig, HostConfig, HostConfigLogConfig,
    Mount as EngineMount, MountBindOptions, MountTmpfsOptions, MountType, MountVolumeOptions,
    MountVolumeOptionsDriverConfig, PortBinding, ResourcesUlimits, RestartPolicy,
    RestartPolicyNameEnum,
};
use node::io::runtime::StartTask;
use node::slot::PortStatus;

use super::{engine_local, network_spec};
use crate::runtime::memory_files::PlacedFile;
use crate::runtime::spec::{BadSpec, Device, HealthCheck, Limits, Mount, MountKind, Template};
use crate::runtime::{Owner, ownership};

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
    let template = Template::parse(&task.template_json)?;
    if template.image.is_empty() {
        return Err(BadSpec::new("ContainerSpec.Image", "it is missing"));
    }
    let mut host_config = host_config(&template, &task.ports)?;
    attach(&mut host_config, task);
    host_config.mounts.get_or_insert_default().extend(files.iter().map(file_mount));
    host_config.mounts.take_if(|mounts| mounts.is_empty());
    // Without a command, the arguments go to the image's entrypoint.
    let entrypoint = non_empty(template.command);
    Ok(ContainerCreateBody {
        image: Some(template.image),
        hostname: template.hostname,
        user: template.user,
        tty: Some(template.tty),
        open_stdin: Some(template.open_stdin),
        env: non_empty(template.env),
        cmd: non_empty(template.args),
        entrypoint,
        working_dir: template.dir,
        labels: Some(ownership::labels(owner, task).into_iter().collect()),
        stop_signal: template.stop_signal,
        stop_timeout: template
            .stop_grace_ns
            .map(|ns| ns.max(0).saturating_add(NANOS_PER_SEC - 1) / NANOS_PER_SEC),
        healthcheck: template.health.map(health),
        exposed_ports: non_empty(task.ports.iter().map(port_name).collect()),
        host_config: Some(host_config),
        networking_config: network_spec::first_attachment(&task.networks)
            .or_else(|| engine_local::first_attachment(task)),
        ..ContainerCreateBody::default()
    })
}

fn host_config(template: &Template, ports: &[PortStatus]) -> Result<HostConfig, BadSpec> {
    let Limits { memory_bytes, swap_bytes, .. } = template.limits;
    let mounts = template.mounts.iter().enumerate().map(|(n, mount)| {
        engine_mount(mount).map_err(|why| BadSpec::new(format!("ContainerSpec.Mounts[{n}]"), why))
    });
    Ok(HostConfig {
        nano_cpus: template.limits.nano_cpus,
        memory: memory_bytes,
        memory_reservation: memory_reservation(&template.limits),
        // The engine's value is memory plus swap; -1 means unlimited.
        memory_swap: swap_bytes.map(|swap| match (swap, memory_bytes) {
            (-1, _) => -1,
            (swap, memory) => memory.unwrap_or(0).saturating_add(swap),
        }),
        memory_swappiness: template.limits.swappiness,
        pids_limit: template.limits.pids,
        group_add: non_empty(template.groups.clone()),
        mounts: non_empty(mounts.collect::<Result<Vec<_>, _>>()?),
        port_bindings: port_bindings(ports),
        privileged: template.hardware.privileged.then_some(true),
        devices: non_empty(template.hardware.devices.iter().map(device).collect()),
        readonly_rootfs: Some(template.read_only),
        init: template.init,
        sysctls: non_empty_map(&template.sysctls),
        cap_add: non_empty(template.capability_add.clone()),
        cap_drop: non_empty(template.capability_drop.clone()),
        ulimits: non_empty(
            template
                .ulimits
                .iter()
                .map(|u| ResourcesUlimits {
                    name: Some(u.name.clone()),
                    soft: Some(u.soft),
                    hard: Some(u.hard),
                })
                .collect(),
        ),
        oom_score_adj: template.oom_score_adj,
        security_opt: non_empty(template.security_options.clone()),
        network_mode: template.network.clone(),
        dns: non_empty(template.dns.nameservers.clone()),
        dns_search: non_empty(template.dns.search.clone()),
        dns_options: non_empty(template.dns.options.clone()),
        extra_hosts: non_empty(extra_hosts(&template.hosts)),
        log_config: template.log_driver.as_ref().map(|driver| HostConfigLogConfig {
            typ: Some(driver.name.clone()),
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
fn memory_reservation(limits: &Limits) -> Option<i64> {
    let limit = limits.memory_bytes.unwrap_or(i64::MAX);
    limits.memory_reservation_bytes.filter(|bytes| (MIN_MEMORY_BYTES..=limit).contains(bytes))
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

/// Rejects a request for privileges or devices unless the node allows them.
///
/// # Errors
/// [`BadSpec`] explains how to allow them.
pub(super) fn check_hardware(body: &ContainerCreateBody, allowed: bool) -> Result<(), BadSpec> {
    let host = body.host_config.as_ref();
    let is_requested =
        host.is_some_and(|host| host.privileged == Some(true) || host.devices.is_some());
    if !is_requested || allowed {
        return Ok(());
    }
    Err(BadSpec::new(
        "ContainerSpec.Labels",
        "this node does not allow privileged services or devices: start shoal on it with --allow-privileged true, or constrain the service to nodes that do",
    ))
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
fn file_mount(file: &PlacedFile) -> EngineMount {
    EngineMount {
        typ: Some(MountType::BIND),
        source: Some(file.host.to_string_lossy().into_owned()),
        target: Some(file.path.clone()),
        read_only: Some(true),
        ..EngineMount::default()
    }
}

/// `hosts(5)` has "address name name", the engine wants "name:address" for each.
fn extra_hosts(lines: &[Vec<String>]) -> Vec<String> {
    let pairs = lines.iter().filter_map(|words| words.split_first());
    pairs.flat_map(|(ip, names)| names.iter().map(move |name| format!("{name}:{ip}"))).collect()
}

fn health(check: HealthCheck) -> HealthConfig {
    HealthConfig {
        test: non_empty(check.test),
        interval: check.interval,
        timeout: check.timeout,
        retries: check.retries,
        start_period: check.start_period,
        start_interval: check.start_interval,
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

fn engine_mount(mount: &Mount) -> Result<EngineMount, String> {
    let mut out = EngineMount {
        target: Some(mount.target.clone()),
        read_only: Some(mount.read_only),
        ..EngineMount::default()
    };
    match &mount.kind {
        MountKind::Bind {
            source,
            propagation,
            non_recursive,
            create_mountpoint,
            read_only_non_recursive,
            read_only_force_recursive,
        } => {
            out.typ = Some(MountType::BIND);
            out.source = Some(source.clone());
            let options = MountBindOptions {
                propagation: propagation.as_ref().map(|p| p.parse()).transpose()?,
                non_recursive: *non_recursive,
                create_mountpoint: *create_mountpoint,
                read_only_non_recursive: *read_only_non_recursive,
                read_only_force_recursive: *read_only_force_recursive,
            };
            out.bind_options = (options != MountBindOptions::default()).then_some(options);
        }
        MountKind::Volume { source, no_copy, labels, driver, subpath } => {
            out.typ = Some(MountType::VOLUME);
            out.source = source.clone();
            let options = MountVolumeOptions {
                no_copy: *no_copy,
                labels: non_empty_map(labels),
                driver_config: driver.as_ref().map(|driver| MountVolumeOptionsDriverConfig {
                    name: Some(driver.name.clone()),
                    options: non_empty_map(&driver.options),
                }),
                subpath: subpath.clone(),
            };
            out.volume_options = (options != MountVolumeOptions::default()).then_some(options);
        }
        MountKind::Tmpfs { size_bytes, mode, options } => {
            out.typ = Some(MountType::TMPFS);
            let options = MountTmpfsOptions {
                size_bytes: *size_bytes,
                mode: *mode,
                options: non_empty(options.clone()),
            };
            out.tmpfs_options = (options != MountTmpfsOptions::default()).then_some(options);
        }
    }
    Ok(out)
}

/// Maps an empty list to `None`, so that the image's or the engine's default applies.
fn non_empty<T>(list: Vec<T>) -> Option<Vec<T>> {
    (!list.is_empty()).then_some(list)
}

fn non_empty_map(map: &BTreeMap<String, String>) -> Option<HashMap<String, String>> {
    (!map.is_empty()).then(|| map.clone().into_iter().collect())
}

#[cfg(test)]
mod tests;
