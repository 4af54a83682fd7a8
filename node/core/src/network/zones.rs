//! The preference for replicas in the client's zone.
//!
//! Replicas in other zones stay in the network config, so that their connections continue and retries can reach them.
//! [`eligible`](shoal_model::io::network::eligible) and the HTTP ingress choose among the replicas that are marked here.
//!
//! The case of a zone's name is ignored. No client prefers the replicas of a host without a zone. For connections other
//! than HTTP requests, a canary counts as a replica of its zone, but a zone that has only canaries uses all replicas. A
//! Kubernetes Service's `trafficDistribution` also applies to an Ingress.

use shoal_model::io::network::config::Backend;
use shoal_model::spec::ServiceSpec;
use shoal_model::spec::networks::{Locality, PREFER_LABEL};

use crate::desired::services::Service;
use crate::env::Env;
use crate::view::View;

pub(super) fn prefers_zone(service: &Service) -> bool {
    service.active().is_some_and(|spec| spec.locality == Locality::Zone)
}

/// Marks the replicas in this host's zone if `is_preferred` is set, and clears all other marks. Hosts without a zone
/// may be anywhere, so they do not count as one zone. As in constraints, the case of a name is ignored.
pub(super) fn mark_zone<'a>(
    env: &Env,
    is_preferred: bool,
    backends: impl IntoIterator<Item = &'a mut Backend>,
) {
    let zone_of = |node| {
        let profile = env.view.members().get(node).and_then(|member| member.profile.as_ref());
        profile.map_or("", |profile| profile.zone.as_str())
    };
    let preferred = if is_preferred { zone_of(env.me) } else { "" };
    for backend in backends {
        backend.in_preferred_zone =
            !preferred.is_empty() && zone_of(backend.node).eq_ignore_ascii_case(preferred);
    }
}

/// Returns a warning if the service prefers the client's zone and some hosts have none.
pub(crate) fn missing_zone_warning(view: &View, spec: &ServiceSpec) -> Option<String> {
    if spec.locality != Locality::Zone {
        return None;
    }
    let members = view.members().iter().filter(|(_, member)| member.is_member());
    let profiles = members.filter_map(|(_, member)| member.profile.as_ref());
    let without_zone = profiles.filter(|profile| profile.zone.is_empty());
    let example = without_zone.map(|profile| &profile.name).min()?;
    Some(format!(
        "{PREFER_LABEL}=zone has no effect on hosts without a zone, such as {example}: start shoal there with --zone"
    ))
}
