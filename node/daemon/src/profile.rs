//! Derives the node's published profile and the core's configuration from the settings and the host.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use gossip::{GossipHandle, NetworkProfile};
use membership::member::{Profile as MemberProfile, Resources};
use membership::wire::PROTOCOL_VERSION;
use placement::PLACEMENT_VERSION;
use shoal_api::v1::TLS_API_LABEL;
use shoal_network::resolvers;
use shoal_runtime::{HostError, HostInfo, Runtime, process};
use shoal_settings::{Profile, RuntimeKind, Settings};
use shoal_system::clock::wall_now;
use tracing::warn;

use super::SHOAL_VERSION;

/// A node that restarts must be back before the others replace its tasks, however slow its engine is. The
/// engine's labels are published when they arrive.
const MAX_ENGINE_WAIT: Duration = Duration::from_secs(15);

/// Gets the host's details from the engine, or from the OS if the engine does not respond. The runtime reports the
/// engine's state to the core, so a node can start without an engine and use it once it appears.
pub(super) async fn host_info(
    settings: &Settings,
    runtime: &dyn Runtime,
) -> Result<HostInfo, HostError> {
    let error = match tokio::time::timeout(MAX_ENGINE_WAIT, runtime.host()).await {
        Ok(result @ (Ok(_) | Err(HostError::Unsupported(_)))) => return result,
        Ok(Err(error)) => error.to_string(),
        Err(_) => format!("it has not described its host within {} s", MAX_ENGINE_WAIT.as_secs()),
    };
    warn!(error, "starting without a container engine");
    Ok(process::this_host().unwrap_or_else(|error| {
        warn!(%error, "this host's capacity is unknown: no limit is applied");
        HostInfo {
            capacity: Resources::default(),
            hostname: settings.name.clone(),
            os: std::env::consts::OS.to_owned(),
            arch: std::env::consts::ARCH.to_owned(),
            engine_version: String::new(),
            labels: std::collections::BTreeMap::new(),
        }
    }))
}

/// The profile that this node publishes to its peers.
pub(super) fn member_profile(
    settings: &Settings,
    host: &HostInfo,
    runtime: &str,
    gossip: &GossipHandle,
) -> MemberProfile {
    let mut labels = host.labels.clone();
    labels.extend(settings.labels.clone());
    // This label tells peers which nodes can order certificates.
    labels.remove(shoal_model::io::certificates::LABEL);
    let directory = settings.acme.as_ref().map(|acme| acme.directory.clone());
    labels.extend(
        directory.map(|directory| (shoal_model::io::certificates::LABEL.to_owned(), directory)),
    );
    labels.remove(shoal_model::io::certificates::DNS_LABEL);
    if let Some(dns) = settings.acme.as_ref().and_then(|acme| acme.dns.as_ref()) {
        labels.insert(shoal_model::io::certificates::DNS_LABEL.to_owned(), dns.zones.clone());
    }
    labels.remove(shoal_model::io::hosts::LABEL);
    let pool = settings.hosts.as_ref().map(|hosts| &hosts.pool);
    let range = pool.map(|pool| format!("{}..{}", pool.min, pool.max));
    labels.extend(range.map(|range| (shoal_model::io::hosts::LABEL.to_owned(), range)));
    // This one tells them which nodes serve HTTP: only those need to report route problems.
    labels.remove(shoal_model::spec::routes::PORTS_LABEL);
    let ports = [settings.http.plain, settings.http.secure].into_iter().flatten();
    let ports: Vec<String> = ports.map(|at| at.port().to_string()).collect();
    if !ports.is_empty() {
        labels.insert(shoal_model::spec::routes::PORTS_LABEL.to_owned(), ports.join(","));
    }
    labels.remove(TLS_API_LABEL);
    if let Some(at) = settings.api_tls {
        let ip =
            Some(at.ip()).filter(|ip| !ip.is_unspecified()).unwrap_or(gossip.advertised().ip());
        let named = settings.api_names.iter().find(|name| name.parse::<IpAddr>().is_err());
        let address = named.map_or_else(
            || SocketAddr::new(ip, at.port()).to_string(),
            |host| format!("{host}:{}", at.port()),
        );
        labels.insert(TLS_API_LABEL.to_owned(), address);
    }
    let reserve = settings.reserve;
    MemberProfile {
        name: settings.name.clone(),
        addr: gossip.advertised(),
        zone: settings.zone.clone(),
        labels,
        capacity: Resources {
            cpu_milli: host.capacity.cpu_milli.saturating_sub(reserve.cpu_milli),
            memory_bytes: host.capacity.memory_bytes.saturating_sub(reserve.memory_bytes),
        },
        os: host.os.clone(),
        arch: host.arch.clone(),
        runtime: runtime.to_owned(),
        engine_version: host.engine_version.clone(),
        shoal_version: SHOAL_VERSION.to_owned(),
        protocol_version: PROTOCOL_VERSION,
        placement_version: PLACEMENT_VERSION,
        started: wall_now(),
    }
}

pub(super) fn gossip_timing(profile: Profile) -> NetworkProfile {
    match profile {
        Profile::Local => NetworkProfile::Local,
        Profile::Lan => NetworkProfile::Lan,
        Profile::Wan => NetworkProfile::Wan,
    }
}

pub(super) fn core_settings(settings: &Settings) -> shoal_core::Settings {
    let mut core = match settings.profile {
        Profile::Local => shoal_core::Settings::local(),
        Profile::Lan => shoal_core::Settings::lan(),
        Profile::Wan => shoal_core::Settings::wan(),
    };
    if !settings.rebalance {
        core.rebalance_every = membership::time::Millis::ZERO;
    }
    core.pool = settings.hosts.as_ref().map(|hosts| hosts.pool.clone());
    core.name_servers = resolvers::of_host();
    core.can_freeze = settings.runtime != RuntimeKind::Docker
        || shoal_volume_sync::has_freezer() && !shoal_volume_sync::ends_with_container();
    core
}
