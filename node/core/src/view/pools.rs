//! The trust boundary around restricted hosts: the messages, facts and records that cross it.
//!
//! A restricted host runs the tasks of its pool. It sends no records, has no vote and observes no member. Its facts count
//! only if they come from itself and concern its pool. It receives the records that its pool's services need, the facts of
//! its pool, and the members' profiles, health and probe reports.
//!
//! The handshake ties the kind of certificate to the host's admission record, and allows a restricted host no calls,
//! sessions, images or gossip. Records are accepted only from members, so they need no signatures. A service's
//! coordinator records its completions from the claims of restricted hosts.

use std::collections::BTreeSet;

use membership::fact::{FactKey, SignedFact};
use membership::id::{NodeId, ServiceId};
use membership::message::Message;
use membership::record::{Key, Kind, Record};
use shoal_model::access::namespace::Namespace;
use shoal_model::record_keys;
use shoal_model::record_keys::IPV6_INGRESS;

use crate::desired::services::Service;
use crate::desired::{completions, volumes};
use crate::view::View;
use crate::view::members::MemberEntry;

/// The facts about a member that every restricted host receives.
const PUBLIC_FACTS: [FactKey; 3] = [FactKey::Profile, FactKey::Health, FactKey::Edges];

impl View {
    /// Reloads the services that depend on whether pools exist, once the first restricted host is known.
    pub(super) fn note_pools(&mut self) {
        if self.membership.detect_first_pool() {
            let services = self.services.set_has_pools();
            self.services_changed(&services);
        }
    }

    pub(crate) fn has_pools(&self) -> bool {
        self.membership.has_pools()
    }

    /// The pool of a restricted host, which is trusted only with that pool's services; `None` for an ordinary member.
    pub(crate) fn pool_of(&self, id: NodeId) -> Option<&str> {
        self.membership.pool_of(id)
    }

    /// The pool of this node, if it is a restricted host.
    pub(crate) fn own_pool(&self) -> Option<&str> {
        self.membership.own_pool()
    }

    /// Whether the node is a restricted host outside this node's pool. Its failures must delay nothing here.
    pub(crate) fn is_foreign(&self, id: NodeId) -> bool {
        self.membership.is_foreign(id)
    }

    /// The restricted hosts that belong to the cluster, with their pools.
    pub(crate) fn restricted_hosts(&self) -> impl Iterator<Item = (NodeId, &str)> {
        let members = self.has_pools().then(|| self.members().iter()).into_iter().flatten();
        members
            .filter(|(_, member)| member.belongs())
            .filter_map(|(id, member)| Some((id, member.pool.as_deref()?)))
    }

    /// The other live nodes that should have the same records as `me`.
    pub(crate) fn live_replicas(&self, me: NodeId) -> impl Iterator<Item = (NodeId, &MemberEntry)> {
        let pool = self.pool_of(me);
        self.members().iter().filter(move |(id, member)| {
            *id != me && member.pool.as_deref() == pool && member.state.holds_claims()
        })
    }

    fn runs_in(&self, service: ServiceId, pool: &str) -> bool {
        self.services.get(service).is_some_and(|service| service.pool() == Some(pool))
    }

    /// Returns the part of a received message that its sender may send.
    pub(crate) fn filter_received(&self, from: NodeId, mut message: Message) -> Option<Message> {
        let Some(pool) = self.pool_of(from) else { return Some(message) };
        match &mut message {
            Message::Load(reports) => reports.retain(|report| self.runs_in(report.service, pool)),
            Message::OpenRequests(_) if self.is_foreign(from) => return None,
            Message::Activity(reports) => {
                reports.retain(|report| self.runs_in(report.service, pool))
            }
            _ => {}
        }
        is_open_to_restricted(&message).then_some(message)
    }

    /// Returns the part of a message that this node may send to `to`. Records for a pool take another path.
    pub(crate) fn filter_sent(&self, to: NodeId, mut message: Message) -> Option<Message> {
        if !self.has_pools() {
            return Some(message);
        }
        let is_allowed = match &mut message {
            Message::Facts(facts) => {
                facts.retain(|fact| self.may_send_fact(to, fact));
                !facts.is_empty()
            }
            message if self.own_pool().is_some() => is_open_to_restricted(message),
            Message::Hello { .. }
            | Message::Resync(_)
            | Message::Welcome { .. }
            | Message::Time { .. }
            | Message::Clock { .. }
            | Message::Ack { .. } => true,
            _ => self.pool_of(to).is_none(),
        };
        is_allowed.then_some(message)
    }

    /// A member never relays a restricted host's fact to another member, which may not have its admission yet and would
    /// take the owner for a member.
    pub(crate) fn may_send_fact(&self, to: NodeId, fact: &SignedFact) -> bool {
        if self.own_pool().is_some() {
            return Some(fact.owner) == self.owner;
        }
        match (self.pool_of(to), self.pool_of(fact.owner)) {
            (Some(_), None) => {
                let is_member = self.members().get(fact.owner).is_some_and(MemberEntry::is_member);
                is_member && PUBLIC_FACTS.contains(&fact.key)
            }
            // All other facts stay among the members, or within one pool.
            (receiver, owner) => receiver == owner,
        }
    }

    /// The facts of other nodes that a restricted host may receive.
    pub(crate) fn facts_for(&self, host: NodeId) -> impl Iterator<Item = &SignedFact> {
        let facts = self.members().iter().flat_map(move |(id, member)| {
            // The public facts are the first in key order.
            let limit = if member.pool.is_some() { usize::MAX } else { PUBLIC_FACTS.len() };
            self.facts.of(id).take(limit)
        });
        facts.filter(move |fact| self.may_send_fact(host, fact))
    }

    /// Whether a fact may come from this sender. `from` is `None` for gossip, in which only members take part.
    pub(crate) fn accepts_fact(&self, from: Option<NodeId>, fact: &SignedFact) -> bool {
        let Some(pool) = from.and_then(|from| self.pool_of(from)) else {
            return !self.is_foreign(fact.owner);
        };
        let concerns_pool = fact.key.about().is_none_or(|key| match key.kind {
            Kind::Service => self.runs_in(ServiceId(key.id), pool),
            _ => self.registers.get(&key).is_some(),
        });
        // A removed service belongs to no pool, but the host may still update a known fact to report that its tasks
        // ended.
        from == Some(fact.owner)
            && (concerns_pool || self.facts.get(fact.owner, fact.key).is_some())
    }

    /// Whether a stored fact affects this node. A member only relays a pool's network facts, so no traffic crosses over.
    pub(super) fn takes_effect(&self, fact: &SignedFact) -> bool {
        match fact.key {
            FactKey::Profile
            | FactKey::Health
            | FactKey::Claims { .. }
            | FactKey::Pods { .. }
            | FactKey::Primaries { .. }
            | FactKey::History { .. } => true,
            FactKey::Edges => self.pool_of(fact.owner).is_none(),
            FactKey::Blocks { .. }
            | FactKey::Addresses
            | FactKey::Endpoints { .. }
            | FactKey::Wireguard
            | FactKey::Paths
            | FactKey::Subnets
            | FactKey::Containers { .. } => !self.is_foreign(fact.owner),
        }
    }

    /// The keys of the records that the hosts of a pool need. Some may be absent.
    pub(crate) fn keys_for_pool(&self, pool: &str) -> BTreeSet<Key> {
        let mut keys = BTreeSet::from([IPV6_INGRESS]);
        for service in self.services.iter().filter(|service| service.pool() == Some(pool)) {
            self.add_keys_of(service, &mut keys);
        }
        for (id, member) in self.members().iter().filter(|(_, member)| !member.is_pending) {
            let in_pool = member.pool.as_deref() == Some(pool);
            if in_pool || member.pool.is_none() {
                keys.insert(Key { kind: Kind::Admission, id: id.0 });
            }
            if in_pool {
                keys.insert(Key { kind: Kind::NodeSettings, id: id.0 });
            }
        }
        let is_shared = |record: &&Record| match record.key.kind {
            Kind::Network => true,
            // A tombstone does not say which pool its record was for, and reveals only an id.
            Kind::Service
            | Kind::Scale
            | Kind::Rollout
            | Kind::Completions
            | Kind::Secret
            | Kind::Config
            | Kind::Volume
            | Kind::Cluster => record.is_tombstone(),
            Kind::NodeSettings
            | Kind::Admission
            | Kind::Conflict
            | Kind::Certificate
            | Kind::Hosts
            | Kind::Entry => false,
        };
        keys.extend(self.registers.iter().filter(is_shared).map(|record| record.key));
        keys
    }

    /// Adds the keys of the records that a host needs to run the service.
    fn add_keys_of(&self, service: &Service, keys: &mut BTreeSet<Key>) {
        let service_kinds = [Kind::Service, Kind::Scale, Kind::Rollout];
        keys.extend(service_kinds.map(|kind| Key { kind, id: service.id.0 }));
        let completion_records =
            self.registers.live_within(Kind::Completions, completions::ids(service.id));
        keys.extend(completion_records.map(|record| record.key));
        let files = service.task_template.files().unwrap_or_default();
        keys.extend(files.iter().map(|file| Key { kind: file.kind.record(), id: file.id.0 }));
        keys.extend(service.task_template.volume_names().map(volumes::key));
        keys.extend(service.namespace.iter().map(|namespace| Namespace::key(&namespace.name)));
        keys.extend(service.submitted.stack().map(record_keys::maintenance_page));
        keys.extend(service.submitted.stack().map(record_keys::confirmed_ports));
    }

    /// On a restricted host, drops and returns the records that its pool no longer needs.
    pub(crate) fn drop_unneeded_records(&mut self) -> Vec<Record> {
        let Some(needed_keys) = self.own_pool().map(|pool| self.keys_for_pool(pool)) else {
            return Vec::new();
        };
        let stored_keys: Vec<Key> = self.registers.iter().map(|record| record.key).collect();
        let unneeded_keys = stored_keys.iter().filter(|key| !needed_keys.contains(key));
        unneeded_keys.filter_map(|key| self.registers.remove(key)).collect()
    }
}

/// Whether a restricted host may send this kind of message.
fn is_open_to_restricted(message: &Message) -> bool {
    match message {
        Message::Ping { .. }
        | Message::Ack { .. }
        | Message::Facts(_)
        | Message::Hello { .. }
        | Message::Resync(_)
        | Message::Sync(_)
        | Message::Time { .. }
        | Message::Clock { .. }
        | Message::Load(_)
        | Message::OpenRequests(_)
        | Message::Activity(_) => true,
        Message::PingFor { .. }
        | Message::IndirectAck { .. }
        | Message::Watch { .. }
        | Message::Silent { .. }
        | Message::Records { .. }
        | Message::Stored(_)
        | Message::Welcome { .. }
        | Message::Leaving
        | Message::Restarting
        | Message::FetchImages { .. }
        | Message::ImageStatus { .. }
        | Message::RequestTurn { .. }
        | Message::GrantTurn { .. }
        | Message::ListVoters
        | Message::Voters(_)
        | Message::HostLoad(_)
        | Message::InUse(_)
        | Message::Canary(_)
        | Message::Borrow { .. }
        | Message::LentBy { .. }
        | Message::Lent { .. }
        | Message::Extend { .. } => false,
    }
}
