//! Publishes this host's subnets and routes.

use membership::fact::FactKey;
use membership::feature::Feature;
use membership::wire;
use shoal_model::io::network::subnets::HostSubnets;

use crate::env::Env;
use crate::peers::pods::has_older_members;
use crate::peers::state::Peers;

impl Peers {
    pub(crate) fn on_subnets(&mut self, env: &mut Env, subnets: HostSubnets) {
        match wire::encode(&subnets) {
            Ok(bytes) => self.unpublished_subnets = Some(bytes),
            Err(error) => env.warn(format!("cannot publish this host's subnets: {error}")),
        }
        env.view.set_subnets(env.me, subnets);
    }

    /// Publishes the latest report once all members are known to understand it. An older one would get the fact by
    /// gossip, and count it as forged.
    pub(crate) fn publish_subnets(&mut self, env: &mut Env) {
        if self.unpublished_subnets.is_some()
            && !self.in_initial_sync()
            && !has_older_members(env, Feature::HostSubnets)
        {
            let value = self.unpublished_subnets.take();
            self.publish_bytes(env, FactKey::Subnets, value);
        }
    }
}
