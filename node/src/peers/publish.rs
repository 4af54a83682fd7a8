//! Publishes this node's profile, health, edges, claims and task history as signed facts.

use std::collections::{BTreeMap, BTreeSet};

use membership::detector::EdgeReport;
use membership::fact::{FactKey, MAX_FACT_BYTES, SignedFact};
use membership::id::{Incarnation, ServiceId};
use membership::member::Health;
use membership::time::Now;
use membership::wire::{self, Versioned};

use crate::io::{Effect, Notice};
use crate::node::Node;
use crate::slot::{Claim, ClaimPart, History, Slot};

/// The number of a service's slots per part: small enough for a part to fit in a fact, and large enough that a hundred
/// replicas need only a few facts.
const SLOTS_PER_PART: u32 = 24;
/// The length in bytes that messages are truncated to if a part is too large.
const TRIMMED_TEXT: usize = 40;

impl Node {
    fn publish<T: Versioned>(&mut self, key: FactKey, value: &T) -> Option<SignedFact> {
        match wire::encode(value) {
            Ok(bytes) => self.peers.facts.publish(key, Some(bytes)),
            Err(error) => {
                let text = format!(
                    "this node's fact {key:?} could not be published: {error}; peers keep its previous value"
                );
                self.out.push(Effect::Notice(Notice::Warning { text }));
                None
            }
        }
    }

    pub(crate) fn publish_profile(&mut self, now: Now) {
        let profile = self.peers.profile.clone();
        self.view.apply_own_profile(&profile, self.peers.facts.incarnation(), now);
        let wireguard = self.peers.wireguard;
        let facts = [
            self.publish(FactKey::Profile, &profile),
            wireguard.and_then(|wireguard| self.publish(FactKey::Wireguard, &wireguard)),
        ];
        self.push_facts(facts.into_iter().flatten().collect());
    }

    pub(crate) fn publish_health(&mut self, now: Now) {
        let health = self.health();
        self.view.apply_own_health(&health, now);
        let fact = self.publish(FactKey::Health, &health);
        self.push_facts(fact.into_iter().collect());
    }

    pub(crate) fn publish_report(&mut self, report: &EdgeReport) {
        let fact = self.publish(FactKey::Edges, report);
        self.push_facts(fact.into_iter().collect());
    }

    /// Publishes the changes to this node's claims, endpoints and task history.
    pub(crate) fn publish_changes(&mut self) {
        let changed = self.tasks.take_changed();
        let mut facts = Vec::new();
        for service in changed {
            let claims = self.tasks.claims(service);
            if !self.view.is_shared() {
                self.view.set_claims(self.me, service, &claims);
            }
            self.publish_claims(service, claims, &mut facts);
            self.publish_endpoints(service, &mut facts);
            let ended = self.tasks.history().get(&service).cloned().unwrap_or_default();
            if let Some(fact) = self.publish_history(service, ended) {
                facts.push(fact);
            }
        }
        self.push_facts(facts);
    }

    fn publish_claims(
        &mut self,
        service: ServiceId,
        claims: BTreeMap<Slot, Claim>,
        facts: &mut Vec<SignedFact>,
    ) {
        let mut parts: BTreeMap<u16, Vec<Claim>> = BTreeMap::new();
        for (slot, claim) in claims {
            parts.entry(part_of(slot)).or_default().push(claim);
        }
        let before: BTreeSet<u16> = self
            .peers
            .parts
            .range((service, 0)..=(service, u16::MAX))
            .map(|((_, part), _)| *part)
            .collect();
        for part in before.iter().filter(|part| !parts.contains_key(part)) {
            self.peers.parts.remove(&(service, *part));
            facts.extend(self.peers.facts.publish(FactKey::Claims { service, part: *part }, None));
        }
        for (part, claims) in parts {
            let Some(bytes) = encode_part(claims) else { continue };
            if self.peers.parts.get(&(service, part)) != Some(&bytes) {
                self.peers.parts.insert((service, part), bytes.clone());
                facts.extend(
                    self.peers.facts.publish(FactKey::Claims { service, part }, Some(bytes)),
                );
            }
        }
    }

    fn publish_history(
        &mut self,
        service: ServiceId,
        mut ended: Vec<crate::slot::TaskStatus>,
    ) -> Option<SignedFact> {
        let key = FactKey::History { service };
        loop {
            if ended.is_empty() {
                return self.peers.facts.publish(key, None);
            }
            // Drop the oldest entries until the history fits.
            match wire::encode(&History { ended: ended.clone() }) {
                Ok(bytes) if bytes.len() <= MAX_FACT_BYTES => {
                    return self.peers.facts.publish(key, Some(bytes));
                }
                _ => ended.truncate(ended.len() * 3 / 4),
            }
        }
    }

    pub(crate) fn on_incarnation(&mut self, incarnation: Incarnation, now: Now) {
        self.peers.raising = false;
        self.peers.facts.raise(incarnation);
        self.republish();
        self.publish_profile(now);
    }

    fn health(&self) -> Health {
        Health {
            engine: self.tasks.engine().clone(),
            leaving: self.peers.is_leaving(),
            settling: self.peers.in_initial_sync(),
            reserved: self.reserved_by(self.occupied()),
            root: self.view.registers().root(),
        }
    }

    pub(crate) fn forget_removed(&mut self) {
        // The owner of a shared view does this once for all nodes.
        if !self.view.is_shared() {
            for removed in self.view.forget_removed() {
                self.peers.facts.forget(removed);
            }
        }
    }

    /// Republishes all of this node's facts.
    pub(crate) fn republish(&mut self) {
        let facts = self.peers.facts.republish();
        self.push_facts(facts);
    }

    /// Publishes a fact that another module has encoded, or retracts it if `value` is `None`.
    pub(crate) fn publish_bytes(&mut self, key: FactKey, value: Option<Vec<u8>>) {
        let fact = self.peers.facts.publish(key, value);
        self.push_facts(fact.into_iter().collect());
    }
}

/// The part of a service's facts that a slot is published in.
pub(crate) fn part_of(slot: Slot) -> u16 {
    let part = match slot {
        Slot::Index(index) => index / SLOTS_PER_PART,
        Slot::Node(_) => 0,
    };
    u16::try_from(part).unwrap_or(u16::MAX)
}

fn encode_part(mut claims: Vec<Claim>) -> Option<Vec<u8>> {
    for trim in [usize::MAX, TRIMMED_TEXT, 0] {
        for claim in &mut claims {
            trim_text(&mut claim.task.message, trim);
            if let Some(error) = &mut claim.task.error {
                trim_text(error, trim);
            }
            if trim == 0 {
                claim.task.ports.clear();
            }
        }
        if let Ok(bytes) = wire::encode(&ClaimPart { claims: claims.clone() }) {
            return Some(bytes);
        }
    }
    None
}

fn trim_text(text: &mut String, to: usize) {
    if text.len() > to {
        let mut end = to;
        while !text.is_char_boundary(end) {
            end -= 1;
        }
        text.truncate(end);
    }
}
