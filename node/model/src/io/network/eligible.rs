//! Selects the replicas that receive new connections.
//!
//! Ready replicas are eligible; draining replicas are used only if there are no others. With the label
//! [`PREFER_LABEL`](shoal_model::spec::networks::PREFER_LABEL), a service prefers replicas on the client's host or in its
//! zone. That shortens the path, but the load is then only as even as the distribution of clients and replicas. The
//! client's host is the host where the connection enters shoal's rules: the host of the client container, or the host
//! whose published port was contacted.

use std::net::Ipv4Addr;

use crate::io::network::config::Backend;

/// Returns the replicas that share new connections evenly, in their original order.
pub fn eligible<'a>(
    backends: impl IntoIterator<Item = &'a Backend>,
    prefer_local: bool,
) -> Vec<&'a Backend> {
    let mut chosen = Vec::from_iter(backends.into_iter().filter(|backend| backend.ready));
    prefer(&mut chosen, |backend| !backend.draining);
    // A service's last replica stays ready on a suspected host, but an endpoint may select other services too.
    prefer(&mut chosen, |backend| !backend.is_suspected);
    if prefer_local {
        prefer(&mut chosen, |backend| backend.local && !backend.draining);
    }
    // A canary must not get all connections of a zone just because the stable replicas run elsewhere.
    if chosen.iter().any(|backend| backend.in_preferred_zone && !backend.is_canary)
        || chosen.iter().all(|backend| backend.is_canary)
    {
        prefer(&mut chosen, |backend| backend.in_preferred_zone);
    }
    chosen
}

/// Whether a proxy should stop waiting for `replica`: its host is suspected, and a replica on another host is ready and
/// has not been tried.
pub fn should_fail_over(backends: &[Backend], replica: Ipv4Addr, tried: &[Ipv4Addr]) -> bool {
    let mut untried = backends.iter().filter(|backend| !tried.contains(&backend.address));
    backends.iter().any(|backend| backend.address == replica && backend.is_suspected)
        && untried.any(|backend| backend.is_serving() && !backend.is_suspected)
}

/// Keeps the replicas that meet the condition, or all if none does.
fn prefer(backends: &mut Vec<&Backend>, condition: impl Fn(&Backend) -> bool) {
    if backends.iter().any(|backend| condition(backend)) {
        backends.retain(|backend| condition(backend));
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use membership::id::{NodeId, TaskId};

    use super::*;

    fn backend(last: u8, local: bool, ready: bool, draining: bool) -> Backend {
        Backend {
            address: Ipv4Addr::new(10, 1, 9, last),
            node: NodeId(u128::from(local)),
            local,
            task: TaskId(u128::from(last)),
            slot_name: format!("web.{last}"),
            hostname: None,
            ready,
            draining,
            is_canary: false,
            is_suspected: false,
            in_preferred_zone: false,
        }
    }

    fn chosen(backends: &[Backend], prefer_local: bool) -> Vec<u8> {
        eligible(backends, prefer_local).iter().map(|backend| backend.address.octets()[3]).collect()
    }

    #[test]
    fn a_zone_is_preferred_unless_it_has_no_ready_replica_or_only_a_canary() {
        let near = |last| Backend { in_preferred_zone: true, ..backend(last, false, true, false) };
        let mut all = vec![near(1), near(2), backend(3, false, true, false)];
        all[1].is_canary = true;
        assert_eq!(chosen(&all, false), [1, 2]);
        all[0].draining = true;
        assert_eq!(chosen(&all, false), [2, 3]);
        // After a blue-green switch, only canaries are ready.
        all[2].is_canary = true;
        assert_eq!(chosen(&all, false), [2]);
        all[1].ready = false;
        assert_eq!(chosen(&all, false), [3]);
    }

    #[test]
    fn local_replicas_are_preferred_only_if_requested_and_ready() {
        let mut all = vec![
            backend(1, true, true, false),
            backend(2, false, true, false),
            backend(3, true, false, false),
            backend(4, true, true, true),
        ];
        assert_eq!(chosen(&all, false), [1, 2]);
        assert_eq!(chosen(&all, true), [1]);
        // A draining local replica is not preferred over a ready remote one.
        all[0].ready = false;
        assert_eq!(chosen(&all, true), [2]);
        all[1].ready = false;
        assert_eq!((chosen(&all, true), chosen(&all, false)), (vec![4], vec![4]));
        all[3].ready = false;
        assert!(chosen(&all, true).is_empty());
    }
}
