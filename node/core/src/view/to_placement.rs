//! Converts members and services to the types of the `placement` crate.

use std::collections::BTreeSet;
use std::net::IpAddr;

use membership::id::NodeId;
use membership::member::{EngineState, MemberState};
use placement::host::{Closed, HARDWARE};
use placement::request::{HostPort, Platform, Protocol as HostProtocol};
use placement::{Accepts, Cluster, Host, MaxPerNode, PLACEMENT_VERSION, Preference, Request};
use shoal_model::access::namespace::{PROCESS_RUNTIME, RUNTIME_LABEL};
use shoal_model::io::answers::Availability;
use shoal_model::slot::Protocol;
use shoal_model::spec::ServiceSpec;
use shoal_model::spec::pool::{POOL_LABEL, RESTRICTED_LABEL};

use crate::view::members::MemberEntry;

/// Converts a member to a placement host. Returns `None` until its profile has arrived.
pub(crate) fn host(id: NodeId, member: &MemberEntry) -> Option<Host> {
    let profile = member.profile.as_ref()?;
    let mut engine_labels = profile.labels.clone();
    if profile.runtime == PROCESS_RUNTIME {
        engine_labels.insert(RUNTIME_LABEL.to_owned(), PROCESS_RUNTIME.to_owned());
        // Such a host never reports its hardware.
        engine_labels.insert(HARDWARE.to_owned(), String::new());
    }
    // A host's own labels cannot move it into or out of a pool.
    engine_labels.retain(|name, _| {
        ![POOL_LABEL, RESTRICTED_LABEL]
            .iter()
            .any(|reserved_name| reserved_name.eq_ignore_ascii_case(name))
    });
    if let Some(pool) = &member.pool {
        engine_labels.insert(POOL_LABEL.to_owned(), pool.clone());
        engine_labels.insert(RESTRICTED_LABEL.to_owned(), "true".to_owned());
    }
    Some(Host {
        id,
        name: profile.name.clone(),
        zone: profile.zone.clone(),
        node_labels: member.settings.labels.clone(),
        engine_labels,
        role: member.role().to_owned(),
        os: profile.os.clone(),
        arch: profile.arch.clone(),
        ip: member.addr().map_or(IpAddr::from([0, 0, 0, 0]), |addr| addr.ip()),
        capacity: profile.capacity,
        accepts: accepts(member),
    })
}

/// Whether the member takes new replicas, and if not, why.
fn accepts(member: &MemberEntry) -> Accepts {
    let closed = match member.state {
        MemberState::Down => Closed::Down,
        MemberState::Left => Closed::Left,
        MemberState::Draining => Closed::Draining,
        MemberState::Unstable => match member.health.as_ref().map(|health| &health.engine) {
            Some(EngineState::Unavailable { reason, .. }) => {
                Closed::EngineUnavailable { reason: reason.clone() }
            }
            _ => Closed::Unstable,
        },
        MemberState::Alive => {
            let knows = member.profile.as_ref().map_or(0, |profile| profile.placement_version);
            if member.settings.availability == Availability::Pause {
                Closed::Paused
            } else if member.in_initial_sync() {
                Closed::Settling
            } else if member.has_full_disk() {
                Closed::disk_full()
            } else if knows < PLACEMENT_VERSION {
                Closed::PlacementVersion { knows }
            } else {
                return Accepts::Yes;
            }
        }
    };
    Accepts::No(closed)
}

/// Builds the placement request for a service.
pub(crate) fn request(service: membership::id::ServiceId, spec: &ServiceSpec) -> Request {
    let host_ports: BTreeSet<HostPort> = spec
        .host_ports
        .iter()
        .filter(|port| port.published != 0)
        .map(|port| HostPort { protocol: protocol(port.protocol), port: port.published })
        .collect();
    Request {
        service,
        resources: spec.reservation,
        generic: spec.generic.clone(),
        constraints: spec.constraints.clone(),
        preferences: spec.spread.iter().filter_map(|text| Preference::parse(text).ok()).collect(),
        max_per_node: spec.replicas_per_host().map(MaxPerNode::Hard),
        host_ports,
        platforms: spec
            .platforms
            .iter()
            .map(|(os, arch)| Platform { os: os.clone(), arch: arch.clone() })
            .collect(),
        plugins: spec.plugins.clone(),
        passed_over: BTreeSet::new(),
        volume: None,
    }
}

fn protocol(protocol: Protocol) -> HostProtocol {
    match protocol {
        Protocol::Tcp => HostProtocol::Tcp,
        Protocol::Udp => HostProtocol::Udp,
        Protocol::Sctp => HostProtocol::Sctp,
    }
}

/// The host's weight for rendezvous hashing. An unknown host has the minimum weight.
pub(crate) fn weight_of(cluster: &Cluster, node: NodeId) -> u32 {
    cluster.host(node).map_or(1, Host::weight)
}
