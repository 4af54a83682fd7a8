//! The sandbox of a pod: an idle container that holds its namespaces, its ports and its volumes.
//!
//! It runs the anchor's built-in image, so it needs no registry. It mounts every volume like the main container, so during a
//! backoff the volumes are safe from a prune, count as being written, and lead replication and fencing to a cgroup of the pod.
//!
//! Its name is `TASK.sandbox`, and its image `shoal-anchor`. A pod with a single container gets its sandbox only at its
//! first restart, unless it has an `emptyDir` in memory or `shareProcessNamespace`. Until then, a prune of its exited
//! container replaces the pod.

use std::collections::{BTreeMap, HashMap};
use std::net::Ipv4Addr;

use bollard::models::{
    ContainerCreateBody, HostConfig, HostConfigLogConfig, Mount, MountType,
    MountVolumeOptionsDriverConfig,
};
use membership::id::TaskId;
use shoal_engine::CallError;
use shoal_model::io::runtime::StartFailure;
use shoal_volumes::Anchor;
use tokio::sync::Mutex;

use crate::docker::start::{self, StartError};
use crate::docker::{RuntimeState, shared_network, subpaths};

/// Each further import would leave an image without a tag.
static IMPORTING: Mutex<()> = Mutex::const_new(());

/// `main` is the name of the main container.
pub(super) fn name(main: &str) -> String {
    format!("{main}.sandbox")
}

/// The path in the sandbox of the volume at this position among the main container's mounts.
pub(super) fn target(position: usize) -> String {
    format!("/volumes/{position}")
}

/// Derives the sandbox from the request with which the main container would run by itself.
pub(super) fn request(
    task: TaskId,
    main: &ContainerCreateBody,
    memory_volumes: &BTreeMap<String, u64>,
    shares_processes: bool,
) -> ContainerCreateBody {
    let mut main = main.clone();
    let host = main.host_config.unwrap_or_default();
    main.labels.get_or_insert_default().remove(&subpaths::label(task));
    let mounts = host.mounts.into_iter().flatten().enumerate();
    let volumes = mounts.filter(|(_, mount)| mount.typ == Some(MountType::VOLUME));
    let volumes = volumes.map(|(position, mut mount)| {
        let options = mount.volume_options.get_or_insert_default();
        (options.no_copy, options.subpath) = (Some(true), None);
        if let Some(size) = mount.target.and_then(|path| memory_volumes.get(&path))
            && mount.source.is_none()
        {
            options.driver_config = Some(tmpfs(*size));
        }
        Mount { target: Some(target(position)), ..mount }
    });
    ContainerCreateBody {
        image: Some(Anchor::image()),
        entrypoint: Some(vec![Anchor::entrypoint()]),
        user: Some("65534:65534".to_owned()),
        // The engine's shutdown would wait for a process that handles no signal. It has to if the sandbox is process 1 for all
        // containers, because they die with it.
        stop_signal: Some(if shares_processes { "SIGCONT" } else { "SIGKILL" }.to_owned()),
        stop_timeout: main.stop_timeout,
        labels: main.labels,
        hostname: main.hostname,
        domainname: main.domainname,
        exposed_ports: main.exposed_ports,
        networking_config: main.networking_config,
        host_config: Some(HostConfig {
            mounts: Some(volumes.collect()),
            network_mode: host.network_mode,
            port_bindings: host.port_bindings,
            dns: host.dns,
            dns_search: host.dns_search,
            dns_options: host.dns_options,
            extra_hosts: host.extra_hosts,
            sysctls: host.sysctls,
            ipc_mode: Some("shareable".to_owned()),
            // The engine's init reaps the orphaned processes of all containers.
            init: Some(shares_processes),
            cap_drop: Some(vec!["ALL".to_owned()]),
            security_opt: Some(vec!["no-new-privileges".to_owned()]),
            readonly_rootfs: Some(true),
            log_config: Some(HostConfigLogConfig { typ: Some("none".to_owned()), config: None }),
            ..HostConfig::default()
        }),
        ..ContainerCreateBody::default()
    }
}

/// The engine keeps such a volume mounted while any container uses it.
fn tmpfs(size: u64) -> MountVolumeOptionsDriverConfig {
    let limit = if size > 0 { format!(",size={size}") } else { String::new() };
    let flags = format!("nosuid,nodev,mode=1777{limit}");
    let options = [("type", "tmpfs"), ("device", "tmpfs"), ("o", flags.as_str())];
    MountVolumeOptionsDriverConfig {
        name: Some("local".to_owned()),
        options: Some(HashMap::from(
            options.map(|(key, value)| (key.to_owned(), value.to_owned())),
        )),
    }
}

/// Derives the MAC address from the IP address, as engines before 28 do. A sandbox that takes the address over from the main
/// container is then reachable with the ARP entries that its neighbours already have.
pub(super) fn pin_mac_address(main: &mut ContainerCreateBody, address: Ipv4Addr) {
    let octets = address.octets().map(|octet| format!("{octet:02x}")).join(":");
    let endpoints =
        main.networking_config.as_mut().and_then(|config| config.endpoints_config.as_mut());
    for endpoint in endpoints.into_iter().flat_map(HashMap::values_mut) {
        endpoint.mac_address = Some(format!("02:42:{octets}"));
    }
}

/// Makes a container use the namespaces of the sandbox with this name.
pub(super) fn join(body: &mut ContainerCreateBody, sandbox: &str, shares_processes: bool) {
    let mode = Some(format!("container:{sandbox}"));
    let host = body.host_config.get_or_insert_default();
    if shares_processes {
        host.pid_mode.clone_from(&mode);
    }
    (host.ipc_mode, host.sysctls) = (mode, None);
    shared_network::use_network_of(body, sandbox);
}

/// Creates the sandbox unless its name is taken, and imports its image if that is missing.
pub(super) async fn create(
    shared: &RuntimeState,
    task: TaskId,
    name: &str,
    body: &ContainerCreateBody,
) -> Result<(), StartError> {
    let mut body = body.clone();
    if shared.engine.features().is_snap {
        body.host_config.get_or_insert_default().security_opt = None;
    }
    let create = || Box::pin(start::create(shared, task, name, body.clone()));
    let lacks_image = |result: &Result<String, CallError>| {
        result.as_ref().is_err_and(CallError::is_image_missing)
    };
    let mut created = create().await;
    if lacks_image(&created) {
        let _importing = IMPORTING.lock().await;
        created = create().await;
        if lacks_image(&created) {
            let imported =
                Anchor::new(shared.engine.client.clone(), shared.owner).import_image().await;
            imported.map_err(|text| StartError::new(StartFailure::DidNotStart, text))?;
            created = create().await;
        }
    }
    start::unless_name_taken(created)
}
