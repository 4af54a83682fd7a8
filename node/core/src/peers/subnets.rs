//! Publishes this host's subnets and routes.

use membership::fact::FactKey;
use membership::wire;
use shoal_model::io::network::subnets::HostSubnets;

use crate::env::Env;
use crate::peers::state::Peers;

impl Peers {
    pub(crate) fn on_subnets(&mut self, env: &mut Env, subnets: HostSubnets) {
        match wire::encode(&subnets) {
            Ok(bytes) => self.unpublished_subnets = Some(bytes),
            Err(error) => env.warn(format!("cannot publish this host's subnets: {error}")),
        }
        env.view.set_subnets(env.me, subnets);
    }

    /// Publishes the latest report, once the initial sync has ended.
    pub(crate) fn publish_subnets(&mut self, env: &mut Env) {
        if self.unpublished_subnets.is_some() && !self.in_initial_sync() {
            let value = self.unpublished_subnets.take();
            self.publish_bytes(env, FactKey::Subnets, value);
        }
    }
}
