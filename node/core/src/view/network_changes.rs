//! Tracks which services' entries in the network config are outdated, so that a rebuild can copy the others.
//!
//! An entry depends on the records, claims and endpoints of the service and its canary. Everything else that it depends on,
//! such as members and networks, sets `View::network_changed`, which outdates all entries.

use std::collections::BTreeSet;

use membership::id::ServiceId;

use crate::desired::derived::Derived;
use crate::view::View;

/// Beyond this, all entries count as outdated. It bounds the set on a host that builds no config.
const MAX_OUTDATED: usize = 1_024;

#[derive(Clone, Debug, Default)]
pub(super) struct ServiceEntries {
    /// `None` stands for all services.
    outdated: Option<BTreeSet<ServiceId>>,
    /// Whether a change to a service calls for a new config.
    pub(super) needs_config: bool,
}

impl ServiceEntries {
    pub(super) fn invalidate(&mut self, id: ServiceId) {
        match &mut self.outdated {
            // The same function maps a service to its canary and back.
            Some(ids) if ids.len() < MAX_OUTDATED => ids.extend([id, Derived::Canary.id(id)]),
            _ => self.outdated = None,
        }
    }
}

impl View {
    /// Returns whether any network state has changed since the last call.
    pub(crate) fn take_network_changed(&mut self) -> bool {
        let affects_all = std::mem::take(&mut self.network_changed);
        if affects_all {
            self.invalidate_service_entries();
        }
        std::mem::take(&mut self.service_entries.needs_config) || affects_all
    }

    pub(crate) fn invalidate_service_entries(&mut self) {
        self.service_entries.outdated = None;
    }

    /// Returns the services whose entries may have changed since the last call, or `None` if all may have.
    pub(crate) fn take_outdated_services(&mut self) -> Option<BTreeSet<ServiceId>> {
        let outdated = self.service_entries.outdated.replace(BTreeSet::new());
        // Any fact of a member that has just returned can show that all its endpoints predate a reboot.
        let is_settling = self.returns.next_wake().is_some();
        let affects_all = self.network_changed || self.attached_changed || is_settling;
        if affects_all || self.is_shared() { None } else { outdated }
    }
}

#[cfg(test)]
mod tests {
    use membership::id::{CellId, NodeId};
    use membership::record::{Key, Kind};
    use membership::time::{Instant, Now, Wall};
    use serde_json::json;

    use super::*;
    use crate::Settings;
    use crate::desired::test_record;

    fn deploy(view: &mut View, id: u16) {
        let spec = json!({
            "Name": format!("s{id}"),
            "TaskTemplate": { "ContainerSpec": { "Image": "x" } },
            "EndpointSpec": { "Ports": [{ "TargetPort": 80, "PublishedPort": id }] },
        });
        let body = json!({ "v": 1, "created_ms": 1, "created_counter": 0, "spec": spec });
        let key = Key { kind: Kind::Service, id: id.into() };
        view.merge(test_record(key, 1, Some(body.to_string().into_bytes())));
        view.services_changed(&[ServiceId(key.id)]);
    }

    fn take_outdated(view: &mut View) -> Option<BTreeSet<ServiceId>> {
        view.refresh_attached();
        assert!(view.take_network_changed());
        view.take_outdated_services()
    }

    #[test]
    fn a_deploy_outdates_one_service_and_a_suspicion_all() {
        let now = Now { at: Instant(0), wall: Wall(0) };
        let mut view = View::new(Some(NodeId(1)), CellId(0), Vec::new(), &Settings::lan(), now);
        (1..20).for_each(|id| deploy(&mut view, id));
        assert_eq!(take_outdated(&mut view), None);
        let service = ServiceId(20);
        let canary = Derived::Canary.id(ServiceId(20));
        deploy(&mut view, 20);
        assert_eq!(take_outdated(&mut view), Some([service, canary].into()));
        view.set_endpoints(NodeId(2), canary, 0, Vec::new());
        assert_eq!(take_outdated(&mut view), Some([service, canary].into()));
        view.set_suspect(Some(NodeId(2)));
        assert_eq!(take_outdated(&mut view), None);
    }
}
