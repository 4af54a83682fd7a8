//! Selects the replicas that receive new connections.
//!
//! Ready replicas are eligible; draining replicas are used only if there are no others. With the label
//! [`PREFER_LABEL`](shoal_model::spec::networks::PREFER_LABEL), a service prefers replicas on the client's host. That saves a
//! network hop, but the load is then only as even as the distribution of clients and replicas. The client's host is the
//! host where the connection enters shoal's rules: the host of the client container, or the host whose published port
//! was contacted.

use shoal_model::io::network::config::Backend;

/// Returns the replicas that share new connections evenly, in their original order.
pub fn eligible(backends: &[Backend], prefer_local: bool) -> Vec<&Backend> {
    let select = |draining: bool, local: bool| -> Vec<&Backend> {
        let ready = backends.iter().filter(|b| b.ready && b.draining == draining);
        ready.filter(|b| b.local || !local).collect()
    };
    let mut choices = vec![select(false, false), select(true, false)];
    if prefer_local {
        choices.insert(0, select(false, true));
    }
    choices.into_iter().find(|choice| !choice.is_empty()).unwrap_or_default()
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
        }
    }

    fn chosen(backends: &[Backend], prefer_local: bool) -> Vec<u8> {
        eligible(backends, prefer_local).iter().map(|backend| backend.address.octets()[3]).collect()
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
