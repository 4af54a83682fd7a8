//! Finds the hosts that may be writing a volume on the other side of a network partition, because a label allows that.
//!
//! Either side's data may be the one that continues afterwards. A volume that only one side had added would then refer to writes that
//! have become a conflict copy. The writer therefore records these hosts, and no volume [joins](crate::desired::bundle_label) meanwhile.

use std::collections::BTreeSet;

use membership::id::NodeId;
use membership::member::MemberState;
use membership::time::{Instant, Millis};
use shoal_model::spec::Partition;

use crate::env::Env;

/// How long a host still counts as absent after its return. Its claims and records arrive in this time, and one side stops.
const RETURN_DELAY: Millis = Millis(20_000);

/// The hosts that have had a copy of the volume, and are down or have only just returned. Wakes the owner when a return is complete.
pub(super) fn find(env: &mut Env, volume: &str, at: Instant) -> BTreeSet<NodeId> {
    let bundle = env.view.services().mounted_bundle(volume);
    let bundle =
        bundle.filter(|bundle| bundle.partition != Partition::Fenced && !bundle.policy.is_unfenced);
    let Some((bundle, term)) = bundle.zip(env.view.writer_terms().get(volume)) else {
        return BTreeSet::new();
    };
    let mut absent = BTreeSet::new();
    for host in term.absent.iter().chain(&term.copies).chain([&term.writer]) {
        let member = env.view.members().get(*host);
        let Some(member) = member.filter(|member| *host != env.me && member.is_member()) else {
            continue;
        };
        let returned_at = member.since + RETURN_DELAY;
        if member.state == MemberState::Down {
            absent.insert(*host);
        } else if term.absent.contains(host) && at < returned_at {
            absent.insert(*host);
            if let Some(owner) = bundle.owner {
                env.agenda.at(owner.service, returned_at);
            }
        }
    }
    absent
}
