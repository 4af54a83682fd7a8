//! The subnets and routes of the hosts. A host reports none until a script has given it some.

use shoal_model::io::Input;
use shoal_model::io::network::subnets::HostSubnets;
use shoal_model::io::runtime::RuntimeEvent;

use super::World;
use crate::models::links::HostIx;

impl World {
    /// Replaces a host's subnets. They outlast its process.
    pub fn set_subnets(&mut self, ix: HostIx, subnets: HostSubnets) {
        self.hosts[ix.i()].subnets = Some(subnets);
        self.report_subnets(ix);
    }

    pub(super) fn report_subnets(&mut self, ix: HostIx) {
        if let Some(subnets) = self.hosts[ix.i()].subnets.clone() {
            self.feed(ix, Input::Runtime(RuntimeEvent::Subnets(subnets)));
        }
    }
}
