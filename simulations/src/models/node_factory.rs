//! Constructs the cores of a run: real nodes with the `lan` settings and a no-op signer, since no simulated peer forges
//! facts.

use membership::fact::SignedFact;
use membership::id::{CellId, ClusterId};
use membership::time::Millis;
use shoal_core::{HostPool, Node, NodeInit, Settings};
use shoal_model::io::hosts::LABEL;
use shoal_model::spec::pool::POOL_LABEL;

use crate::models::node_core::{Core, CoreFactory, StartArgs};

/// The cluster that every simulated node belongs to.
pub const CLUSTER: ClusterId = ClusterId(0x5_10a1);

/// Signs with this many zeros, which matter only where bytes are counted.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BlankSignature(pub usize);

impl shoal_core::Sign for BlankSignature {
    fn sign(&self, fact: &mut SignedFact) {
        fact.signature = vec![0; self.0];
    }
}

/// Returns a factory for real nodes.
pub fn real(settings: Settings) -> CoreFactory {
    with_signature(settings, BlankSignature(0))
}

pub(crate) fn with_signature(settings: Settings, signature: BlankSignature) -> CoreFactory {
    Box::new(move |args: StartArgs| {
        let restricted_to = args.profile.labels.get(POOL_LABEL).cloned();
        let settings = Settings { pool: pool(&args), restricted_to, ..settings.clone() };
        let start = NodeInit {
            me: args.id,
            cluster: CLUSTER,
            cell: CellId(0),
            incarnation: args.incarnation,
            profile: args.profile,
            wireguard: None,
            settings,
            records: args.records,
            seed: args.seed,
            now: args.now,
        };
        let (mut node, effects) = Node::new(start, Box::new(signature));
        node.set_has_seeds(args.has_seeds);
        (Box::new(node) as Box<dyn Core>, effects)
    })
}

/// Returns the host pool that the node's label configures, if any.
fn pool(args: &StartArgs) -> Option<HostPool> {
    let (min, max) = args.profile.labels.get(LABEL)?.split_once("..")?;
    let (min, max) = (min.parse().ok()?, max.parse().ok()?);
    Some(HostPool {
        min,
        max,
        scale_down_delay: Millis::from_secs(600),
        like: None,
        dry_run: false,
    })
}

/// Returns the `lan` settings with the one timeout shortened that would outlast any run: a node retries a failed slot
/// after one minute instead of ten.
pub fn settings() -> Settings {
    Settings { exclude_for: Millis(60_000), ..Settings::lan() }
}
