//! Finds the pairs of hosts whose traffic on an unencrypted network must be encrypted, because it could cross the internet.
//!
//! The rule is symmetric and follows the current addresses, so both hosts of a pair switch when one joins or moves.

use std::cell::OnceCell;
use std::net::IpAddr;

use membership::feature::Feature;
use membership::id::NodeId;
use membership::member::MemberState;
use shoal_model::io::network::encryption::is_private;

use crate::view::View;
use crate::view::members::{MemberEntry, Members};

pub(super) struct Exposure<'a> {
    members: &'a Members,
    encrypts_ipv6: OnceCell<bool>,
}

impl<'a> Exposure<'a> {
    pub(super) fn of(members: &'a Members) -> Self {
        Self { members, encrypts_ipv6: OnceCell::new() }
    }

    /// Whether the two hosts must not exchange plain packets. All calls must concern the same pool.
    pub(super) fn separates(&self, one: NodeId, other: NodeId) -> bool {
        let hosts = || [one, other].into_iter().filter_map(|id| self.members.get(id));
        if hosts().filter_map(address_of).any(|address| address.is_ipv6()) {
            return *self.encrypts_ipv6.get_or_init(|| self.must_encrypt_ipv6(one));
        }
        hosts().any(is_public) && hosts().all(follows_rule)
    }

    /// A host that advertises IPv6 can have only one tunnel for a network, so it encrypts for all its peers or for none.
    /// The version of a host that is down does not count, because a node that has restarted does not know it.
    fn must_encrypt_ipv6(&self, host: NodeId) -> bool {
        let pool = self.members.get(host).and_then(|host| host.pool.as_deref());
        let all = || self.members.iter().map(|(_, host)| host);
        let hosts = || all().filter(|host| host.belongs() && host.pool.as_deref() == pool);
        hosts().any(is_public)
            && hosts().all(|host| host.state == MemberState::Down || follows_rule(host))
    }
}

/// Names the older hosts that keep traffic plain which could cross the internet.
pub(crate) fn warning(view: &View) -> Option<String> {
    let hosts = || view.members().iter().map(|(_, host)| host).filter(|host| host.belongs());
    let older = Vec::from_iter(hosts().filter(|host| !follows_rule(host)).map(MemberEntry::name));
    let has_plain_traffic = || {
        view.networks().iter().any(|network| {
            let is_shared = view.blocks().get(&network.id).is_some_and(|hosts| hosts.len() > 1);
            is_shared && !network.encrypted && !network.encryption_disabled
        })
    };
    (!older.is_empty() && hosts().any(is_public) && has_plain_traffic()).then(|| {
        format!(
            "the traffic of unencrypted networks may cross the internet in clear text until you upgrade {}",
            older.join(", ")
        )
    })
}

fn address_of(host: &MemberEntry) -> Option<IpAddr> {
    Some(host.addr()?.ip().to_canonical())
}

fn is_public(host: &MemberEntry) -> bool {
    address_of(host).is_some_and(|address| !is_private(address))
}

/// An older host would drop the encrypted packets. One whose version is unknown gets no plain ones.
fn follows_rule(host: &MemberEntry) -> bool {
    host.profile.as_ref().is_none_or(|profile| profile.supports(Feature::SafeDefaults))
}

#[cfg(test)]
mod tests {
    use membership::id::CellId;
    use membership::record::{Key, Kind};
    use membership::time::{Instant, Now, Wall};
    use serde_json::json;

    use super::*;
    use crate::Settings;
    use crate::desired::test_record;

    /// Whether the pairs 0 and 1, 0 and 2, and 1 and 2 encrypt.
    fn encrypted_pairs(addresses: [&str; 3]) -> [bool; 3] {
        let admit = |(id, address)| {
            let addr = format!("{address}:7946");
            let body =
                json!({ "v": 1, "state": "admitted", "name": "h", "addr": addr, "since_ms": 1 });
            test_record(Key { kind: Kind::Admission, id }, 1, Some(body.to_string().into_bytes()))
        };
        let (records, now) =
            ((0..).zip(addresses).map(admit).collect(), Now { at: Instant(0), wall: Wall(0) });
        let view = View::new(None, CellId(0), records, &Settings::lan(), now);
        let exposure = Exposure::of(view.members());
        [(0, 1), (0, 2), (1, 2)].map(|(one, other)| {
            let encrypts = exposure.separates(NodeId(one), NodeId(other));
            assert_eq!(encrypts, exposure.separates(NodeId(other), NodeId(one)));
            encrypts
        })
    }

    #[test]
    fn a_public_address_encrypts_its_own_pairs_and_over_ipv6_all() {
        assert_eq!(encrypted_pairs(["10.0.0.1", "10.0.0.2", "100.64.0.1"]), [false; 3]);
        assert_eq!(encrypted_pairs(["10.0.0.1", "10.0.0.2", "203.0.113.1"]), [false, true, true]);
        assert_eq!(encrypted_pairs(["[fd00::1]", "[fd00::2]", "[fd00::3]"]), [false; 3]);
        assert_eq!(encrypted_pairs(["[fd00::1]", "[fd00::2]", "[2001:db8::1]"]), [true; 3]);
    }
}
