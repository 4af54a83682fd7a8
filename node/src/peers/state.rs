//! What a node keeps about its peers and about what it has told them, and what other rooms may ask of that.

use std::collections::{BTreeMap, BTreeSet};

use membership::detector::Detector;
use membership::id::{NodeId, ServiceId};
use membership::member::Profile;
use membership::time::{Instant, Millis};

use crate::io::network::picture::Wireguard;
use crate::node::Start;
use crate::peers::clocks::Clocks;
use crate::peers::impostor::Impostor;
use crate::peers::settling::Settling;
use crate::view::facts::{Published, Sign};
use crate::view::members::Members;

#[derive(Debug)]
pub(crate) struct Peers {
    pub(super) detector: Detector,
    /// What it says about itself.
    pub(super) facts: Published,
    pub(super) settling: Settling,
    /// Members that came back from down, and until when what they said before that is only old news.
    pub(super) returned: BTreeMap<NodeId, Instant>,
    /// A new incarnation was asked for and has not come yet.
    pub(super) raising: bool,
    pub(super) impostor: Impostor,
    /// Why takeovers are held back, as operators were told.
    pub(super) held_back: Option<String>,
    pub(super) connected: BTreeSet<NodeId>,
    pub(super) profile: Profile,
    pub(super) wireguard: Option<Wireguard>,
    /// What the members' wall clocks show.
    pub(super) clocks: Clocks,
    pub(super) parts: BTreeMap<(ServiceId, u16), Vec<u8>>,
    /// As `parts`, of what it says of its tasks' addresses.
    pub(super) endpoint_parts: BTreeMap<(ServiceId, u16), Vec<u8>>,
    /// An operator has told this node to leave.
    leaving: bool,
}

impl Peers {
    pub(crate) fn new(start: &Start, signer: Box<dyn Sign>) -> Self {
        let now = start.now;
        Self {
            detector: Detector::new(start.me, start.settings.timing),
            facts: Published::new(start.me, start.cell, start.incarnation, signer),
            settling: Settling::at_start(now.at, start.settings.settle),
            returned: BTreeMap::new(),
            raising: false,
            impostor: Impostor::default(),
            held_back: None,
            connected: BTreeSet::new(),
            profile: start.profile.clone(),
            wireguard: start.wireguard,
            clocks: Clocks::new(now),
            parts: BTreeMap::new(),
            endpoint_parts: BTreeMap::new(),
            leaving: false,
        }
    }

    /// This node asks its peers before it takes anything over.
    pub(crate) fn is_settling(&self) -> bool {
        self.settling.on()
    }

    /// The runtime has said what it runs.
    pub(crate) fn engine_listed(&mut self) {
        self.settling.listed = true;
    }

    /// True once, when the asking is over.
    pub(crate) fn settle(&mut self, me: NodeId, members: &Members, at: Instant) -> bool {
        self.settling.advance(me, members, at)
    }

    pub(crate) fn is_leaving(&self) -> bool {
        self.leaving
    }

    pub(crate) fn set_leaving(&mut self, leaving: bool) {
        self.leaving = leaving;
    }

    /// This node may be the one that is cut off.
    pub(crate) fn holds_back(&self, at: Instant) -> bool {
        self.detector.holds_back(at)
    }

    pub(crate) fn is_probing(&self) -> bool {
        self.detector.is_probing()
    }

    /// Who has not answered meanwhile is not to blame.
    pub(crate) fn was_late(&mut self, by: Millis, at: Instant) {
        self.detector.on_late(by, at);
    }

    pub(crate) fn connected(&self) -> &BTreeSet<NodeId> {
        &self.connected
    }

    pub(crate) fn set_connected(&mut self, peer: NodeId, connected: bool) {
        if connected {
            self.connected.insert(peer);
        } else {
            self.connected.remove(&peer);
        }
    }

    /// Until when that is old news which a member said before it was down.
    pub(crate) fn doubted_until(&self, member: NodeId, at: Instant) -> Option<Instant> {
        self.returned.get(&member).copied().filter(|until| at < *until)
    }

    pub(crate) fn forget_returns(&mut self, at: Instant) {
        self.returned.retain(|_, until| at < *until);
    }

    /// What this node says that it is.
    pub(crate) fn profile(&self) -> &Profile {
        &self.profile
    }

    pub(crate) fn wireguard(&self) -> Option<Wireguard> {
        self.wireguard
    }

    pub(crate) fn set_engine_version(&mut self, version: String) {
        self.profile.engine_version = version;
    }

    pub(crate) fn next_wake(&self) -> Instant {
        let outdo = self.impostor.next_wake().filter(|_| !self.raising);
        outdo
            .into_iter()
            .chain(self.settling.next_wake())
            .fold(self.detector.next_wake(), Instant::min)
    }

    /// Whether it had another value.
    pub(crate) fn set_label(&mut self, key: &str, value: &str) -> bool {
        let old = if value.is_empty() {
            self.profile.labels.remove(key)
        } else {
            self.profile.labels.insert(key.to_owned(), value.to_owned())
        };
        old.unwrap_or_default() != value
    }
}
