//! Per-host eligibility checks: static properties (fixed for a given view) and free capacity (which changes with every
//! replica). Each check reports its reason for refusing.

use membership::id::NodeId;
use membership::member::Resources;

use crate::cluster::{Cluster, HostIndex, add_scaled, add_scaled_amount};
use crate::constraint::{Constraint, Neighbors};
use crate::generic::{Stock, declared};
use crate::host::Accepts;
use crate::host::{HARDWARE, PLUGINS};
use crate::refusal::Refusal;
use crate::request::{MaxPerNode, Request};

/// Checks whether `node` can accept one more replica now. Used for global services, and for a host's final check
/// against its exact load. Unlike [`admits`], it ignores the number of replicas per host.
pub fn eligible(cluster: &Cluster, request: &Request, node: NodeId) -> Result<(), Refusal> {
    let idx = cluster.index(node).ok_or(Refusal::Unknown)?;
    check_host(cluster, request, idx, BatchUsage::default())
}

/// Like [`eligible`], for one slot and with `holds` replicas of the service already on `node` (included in its load).
/// Also checks the per-node limit and whether the node is excluded for this slot.
pub fn admits(
    cluster: &Cluster,
    request: &Request,
    node: NodeId,
    slot: u32,
    holds: u32,
) -> Result<(), Refusal> {
    eligible(cluster, request, node)?;
    check_limit(request, holds)?;
    if request.passed_over.contains(&(slot, node)) {
        return Err(request.exclusion_reason());
    }
    Ok(())
}

/// A host's running counts in a plan in progress, relative to its published load.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct BatchUsage {
    /// Replicas of the service counted on the host so far.
    pub(crate) count: u32,
    /// The number of those replicas that the published load does not include. Negative while the load includes replicas
    /// that have not been counted yet.
    pub(crate) shift: i64,
}

/// Runs all checks in Swarm's order (readiness, resources, constraints, platform, ports, limit), so that a host is
/// refused for the same reason as in Swarm.
pub(crate) fn check_host(
    cluster: &Cluster,
    request: &Request,
    idx: HostIndex,
    usage: BatchUsage,
) -> Result<(), Refusal> {
    check_open(cluster, idx)?;
    check_resources(cluster, request, idx, usage)?;
    check_constraints(cluster, request, idx)?;
    check_hardware_is_known(cluster, request, idx)?;
    check_plugins(cluster, request, idx)?;
    check_ports(cluster, request, idx, usage)?;
    check_avoided(cluster, request, idx)?;
    check_limit(request, usage.count)
}

/// Runs the checks that do not depend on load: availability, constraints, platform and plugins.
pub(crate) fn is_suitable(cluster: &Cluster, request: &Request, idx: HostIndex) -> bool {
    cluster.is_open(idx)
        && check_constraints(cluster, request, idx).is_ok()
        && check_hardware_is_known(cluster, request, idx).is_ok()
        && check_plugins(cluster, request, idx).is_ok()
}

/// Runs the checks that depend on load: resources, ports and the per-node limit.
pub(crate) fn has_capacity(
    cluster: &Cluster,
    request: &Request,
    idx: HostIndex,
    usage: BatchUsage,
) -> bool {
    check_resources(cluster, request, idx, usage).is_ok()
        && check_ports(cluster, request, idx, usage).is_ok()
        && check_avoided(cluster, request, idx).is_ok()
        && check_limit(request, usage.count).is_ok()
}

fn check_open(cluster: &Cluster, idx: HostIndex) -> Result<(), Refusal> {
    match &cluster.host_at(idx).accepts {
        Accepts::Yes => Ok(()),
        Accepts::No(closed) => Err(Refusal::Closed(closed.clone())),
    }
}

/// The constraints that neither a new nor a running replica satisfies on the host.
pub(crate) fn failed_constraints<'r>(
    cluster: &Cluster,
    request: &'r Request,
    idx: HostIndex,
) -> impl Iterator<Item = &'r Constraint> {
    request.constraints.iter().filter(move |constraint| match constraint.neighbors() {
        Some(Neighbors::Near(services)) => !cluster.has_any(idx, services),
        Some(Neighbors::YieldsTo(services)) => cluster.has_any(idx, services),
        _ => !constraint.holds(cluster.host_at(idx)),
    })
}

fn check_avoided(cluster: &Cluster, request: &Request, idx: HostIndex) -> Result<(), Refusal> {
    let is_violated = |it: &&Constraint| matches!(it.neighbors(), Some(Neighbors::Avoids(services)) if cluster.has_any(idx, services));
    request
        .constraints
        .iter()
        .find(is_violated)
        .map_or(Ok(()), |violated| Err(Refusal::Constraint { constraint: violated.to_string() }))
}

/// Checks constraints and platform.
pub(crate) fn check_constraints(
    cluster: &Cluster,
    request: &Request,
    idx: HostIndex,
) -> Result<(), Refusal> {
    let host = cluster.host_at(idx);
    if let Some(constraint) = failed_constraints(cluster, request, idx).next() {
        return Err(Refusal::Constraint { constraint: constraint.to_string() });
    }
    if !request.platforms.is_empty() && !request.platforms.iter().any(|p| p.fits(host)) {
        return Err(Refusal::Platform { os: host.os.clone(), arch: host.arch.clone() });
    }
    Ok(())
}

/// A new replica that needs hardware waits until the host has reported what it has.
fn check_hardware_is_known(
    cluster: &Cluster,
    request: &Request,
    idx: HostIndex,
) -> Result<(), Refusal> {
    match request.constraints.iter().find(|constraint| constraint.is_hardware()) {
        Some(needed) if !cluster.host_at(idx).engine_labels.contains_key(HARDWARE) => {
            Err(Refusal::Constraint { constraint: needed.to_string() })
        }
        _ => Ok(()),
    }
}

/// Checks that the engine has the required plugins. Running replicas stay even if a plugin is removed.
fn check_plugins(cluster: &Cluster, request: &Request, idx: HostIndex) -> Result<(), Refusal> {
    if request.plugins.is_empty() {
        return Ok(());
    }
    // Every engine has `Volume/local`. If even that is not listed, the host's plugins are unknown.
    let installed = cluster.host_at(idx).engine_labels.get(PLUGINS);
    let Some(installed) =
        installed.filter(|installed| installed.split(' ').any(|word| word == "Volume/local"))
    else {
        return Ok(());
    };
    let has = |required: &&String| {
        let latest = |word: &str| word.strip_suffix(":latest") == Some(required.as_str());
        installed.split(' ').any(|word| word == required.as_str() || latest(word))
    };
    let missing = request.plugins.iter().find(|required| !has(required));
    missing.map_or(Ok(()), |plugin| Err(Refusal::Plugin(plugin.clone())))
}

/// Returns the host's reservations, adjusted by `usage`.
pub(crate) fn reserved(
    cluster: &Cluster,
    request: &Request,
    idx: HostIndex,
    usage: BatchUsage,
) -> Resources {
    add_scaled(cluster.load_at(idx).reserved, request.resources, usage.shift)
}

/// Enforces the hard limit: the declared capacity, if known.
fn check_resources(
    cluster: &Cluster,
    request: &Request,
    idx: HostIndex,
    usage: BatchUsage,
) -> Result<(), Refusal> {
    let capacity = cluster.capacity(idx);
    let reserved = reserved(cluster, request, idx, usage);
    let free_milli = capacity.cpu_milli.saturating_sub(reserved.cpu_milli);
    let wanted_milli = request.resources.cpu_milli;
    if capacity.cpu_milli > 0 && wanted_milli > free_milli {
        return Err(Refusal::Cpu { free_milli, wanted_milli });
    }
    let free_bytes = capacity.memory_bytes.saturating_sub(reserved.memory_bytes);
    let wanted_bytes = request.resources.memory_bytes;
    if capacity.memory_bytes > 0 && wanted_bytes > free_bytes {
        return Err(Refusal::Memory { free_bytes, wanted_bytes });
    }
    for (kind, required) in &request.generic {
        let free = free_generic(cluster, idx, usage, kind, *required);
        if *required > free {
            return Err(Refusal::Generic { kind: kind.clone(), free, wanted: *required });
        }
    }
    Ok(())
}

/// Returns the free amount of a generic resource, of which each replica uses `each`. An undeclared resource counts as
/// zero.
pub(crate) fn free_generic(
    cluster: &Cluster,
    idx: HostIndex,
    usage: BatchUsage,
    kind: &str,
    each: u64,
) -> u64 {
    let has = Stock::of(declared(&cluster.host_at(idx).engine_labels), kind).count();
    let used = cluster.load_at(idx).generic.get(kind).copied().unwrap_or(0);
    has.saturating_sub(add_scaled_amount(used, each, usage.shift))
}

fn check_ports(
    cluster: &Cluster,
    request: &Request,
    idx: HostIndex,
    usage: BatchUsage,
) -> Result<(), Refusal> {
    let used = &cluster.load_at(idx).host_ports;
    for port in &request.host_ports {
        let users = i64::from(used.get(port).copied().unwrap_or(0));
        if users.saturating_add(usage.shift) > 0 {
            return Err(Refusal::HostPort(*port));
        }
    }
    Ok(())
}

fn check_limit(request: &Request, count: u32) -> Result<(), Refusal> {
    match request.max_per_node {
        Some(MaxPerNode::Hard(limit)) if count >= limit => Err(Refusal::MaxPerNode { limit }),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::worlds::{GIB, host, request};
    use crate::{Closed, Host, HostPort, Load, Platform, Protocol};

    /// Checks a host with 4 cores and 8 GiB, of which 3 cores and 6 GiB are reserved, and with port 80 in use.
    fn check(change: impl Fn(&mut Host, &mut Request)) -> Result<(), Refusal> {
        let (mut host, mut request) = (host(0, "", 4, 8), request(1));
        change(&mut host, &mut request);
        let node = host.id;
        let mut cluster = Cluster::new([host]);
        let reserved = Resources { cpu_milli: 3000, memory_bytes: 6 * GIB };
        let port = HostPort { protocol: Protocol::Tcp, port: 80 };
        cluster.set_load(
            node,
            Load { reserved, tasks: 3, host_ports: [(port, 1)].into(), ..Load::default() },
        );
        eligible(&cluster, &request, node)
    }

    #[test]
    fn declared_capacity_is_an_exact_limit() {
        assert_eq!(check(|_, r| r.resources.memory_bytes = 2 * GIB), Ok(()));
        let (free_bytes, wanted_bytes) = (2 * GIB, 2 * GIB + 1);
        let refusal = Refusal::Memory { free_bytes, wanted_bytes };
        assert_eq!(check(|_, r| r.resources.memory_bytes = wanted_bytes), Err(refusal));
        assert_eq!(check(|_, r| r.resources.cpu_milli = 1000), Ok(()));
        let refusal = Refusal::Cpu { free_milli: 1000, wanted_milli: 1001 };
        assert_eq!(check(|_, r| r.resources.cpu_milli = 1001), Err(refusal));
    }

    #[test]
    fn unknown_capacity_and_zero_reservations_always_fit() {
        let unknown = |host: &mut Host| host.capacity = Resources::default();
        let requested = Resources { cpu_milli: u64::MAX, memory_bytes: u64::MAX };
        assert_eq!(check(|h, r| (unknown(h), r.resources = requested).1), Ok(()));
        assert_eq!(check(|h, _| h.capacity = Resources { cpu_milli: 1, memory_bytes: 1 }), Ok(()));
    }

    #[test]
    fn a_port_is_taken_for_its_protocol_only() {
        let port = |protocol| HostPort { protocol, port: 80 };
        let tcp = port(Protocol::Tcp);
        assert_eq!(check(|_, r| _ = r.host_ports.insert(tcp)), Err(Refusal::HostPort(tcp)));
        assert_eq!(check(|_, r| _ = r.host_ports.insert(port(Protocol::Udp))), Ok(()));
    }

    #[test]
    fn architectures_are_known_by_both_names() {
        let runs_on = |os: &'static str, arch: &'static str| {
            let platform = Platform { os: os.to_owned(), arch: arch.to_owned() };
            check(move |_, r| r.platforms = vec![platform.clone()])
        };
        assert_eq!(runs_on("linux", "amd64"), Ok(()));
        assert_eq!(runs_on("", "x86_64"), Ok(()));
        assert_eq!(runs_on("Linux", ""), Ok(()));
        let refusal = Refusal::Platform { os: "linux".to_owned(), arch: "x86_64".to_owned() };
        assert_eq!(runs_on("linux", "arm64"), Err(refusal.clone()));
        assert_eq!(runs_on("windows", "amd64"), Err(refusal));
    }

    #[test]
    fn an_engine_without_the_plugin_is_no_candidate() {
        let with = |installed: &'static str, required: &'static str| {
            check(|host, request| {
                host.engine_labels.insert(PLUGINS.to_owned(), installed.to_owned());
                request.plugins.insert(required.to_owned());
            })
        };
        let installed = "Log/syslog Volume/local Volume/rclone:latest";
        assert_eq!(with(installed, "Volume/rclone"), Ok(()));
        assert_eq!(with(installed, "Volume/ebs"), Err(Refusal::Plugin("Volume/ebs".to_owned())));
        assert_eq!(with("", "Volume/ebs"), Ok(()), "the host's plugins are unknown");
    }

    #[test]
    fn closed_host_reports_its_reason() {
        let closed = Closed::EngineUnavailable { reason: "no answer for 10 s".to_owned() };
        let refusal = check(|h, _| h.accepts = Accepts::No(closed.clone())).unwrap_err();
        assert_eq!(
            refusal.to_string(),
            "has a container engine that is not responding (no answer for 10 s)"
        );
        let cluster = Cluster::new([]);
        assert_eq!(eligible(&cluster, &request(1), NodeId(1)), Err(Refusal::Unknown));
    }
}
