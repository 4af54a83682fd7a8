//! Publishes this node's profile, health, edges, claims and task history as signed facts.
//!
//! The health fact contains the root digest of the records. If every node published each new root, one record would
//! cost 4N² messages. In clusters of more than five, a new root is therefore published only while others need it: to
//! catch up on a job's completions after a membership change, and every 30 s while there is garbage to collect.

use std::collections::{BTreeMap, BTreeSet};

use membership::detector::EdgeReport;
use membership::fact::{FactKey, MAX_FACT_BYTES, SignedFact};
use membership::id::{Incarnation, ServiceId};
use membership::member::Health;
use membership::record::Kind;
use membership::time::{Instant, Millis, Now};
use membership::wire::{self, Versioned};
use shoal_model::reason::Reason;
use shoal_model::slot::{Claim, ClaimPart, History, Slot, SlotId};

use crate::desired::derived::with_derived;
use crate::desired::services::Service;
use crate::env::Env;
use crate::peers::state::Peers;
use crate::previous;
use crate::tasks::Tasks;
use crate::tasks::accessors::reserved_by;
use crate::view::View;

/// The number of a service's slots per part: small enough for a part to fit in a fact, and large enough that a hundred
/// replicas need only a few facts.
const SLOTS_PER_PART: u32 = 24;
/// The length in bytes that the texts of reasons are truncated to if a part is too large.
const TRIMMED_TEXT: usize = 40;
/// In clusters of up to this many members, every change of the health is published.
const MAX_EAGER_MEMBERS: usize = 5;
/// How long after a change of a member other nodes may be catching up on completions.
const CATCH_UP_WINDOW: Millis = Millis(20_000);
/// The interval for publishing a changed root while there is garbage to collect, and while there is none.
const ROOT_INTERVAL_FOR_GC: Millis = Millis(30_000);
const ROOT_INTERVAL_IDLE: Millis = Millis(3_600_000);

impl Peers {
    fn publish<T: Versioned>(
        &mut self,
        env: &mut Env,
        key: FactKey,
        value: &T,
    ) -> Option<SignedFact> {
        match wire::encode(value) {
            Ok(bytes) => self.facts.publish(key, Some(bytes)),
            Err(error) => {
                let text = format!(
                    "this node's fact {key:?} could not be published: {error}; peers keep its previous value"
                );
                env.warn(text);
                None
            }
        }
    }

    pub(crate) fn publish_profile(&mut self, env: &mut Env, now: Now) {
        let facts = self.update_profile(env, now);
        self.push_facts(env, facts);
    }

    /// Applies this node's profile to its view, and returns the facts that must be pushed.
    pub(crate) fn update_profile(&mut self, env: &mut Env, now: Now) -> Vec<SignedFact> {
        let profile = self.profile.clone();
        env.view.apply_own_profile(&profile, self.facts.incarnation(), now);
        let wireguard = self.wireguard;
        let facts = [
            self.publish(env, FactKey::Profile, &profile),
            wireguard.and_then(|wireguard| self.publish(env, FactKey::Wireguard, &wireguard)),
        ];
        facts.into_iter().flatten().collect()
    }

    pub(crate) fn publish_health(&mut self, env: &mut Env, tasks: &Tasks, now: Now) {
        self.publish_health_with(env, tasks, Vec::new(), now);
    }

    /// Publishes the health in one message with `facts`. In a larger cluster, every member forwards each message.
    pub(crate) fn publish_health_with(
        &mut self,
        env: &mut Env,
        tasks: &Tasks,
        mut facts: Vec<SignedFact>,
        now: Now,
    ) {
        let health = self.health(&env.view, tasks);
        env.view.apply_own_health(&health, now);
        let fact = self.publish(env, FactKey::Health, &health);
        if fact.is_some() {
            self.published_health = Some((health, now.at));
        }
        facts.extend(fact);
        self.push_facts(env, facts);
    }

    /// Publishes the health, unless only its root or reservations have changed and no member needs them yet. Every
    /// record changes the root of every node, so publishing each root would cost a broadcast per member.
    pub(crate) fn refresh_health(&mut self, env: &mut Env, tasks: &Tasks, now: Now) {
        let health = self.health(&env.view, tasks);
        let can_wait = self.published_health.as_ref().is_some_and(|(published, at)| {
            *published
                == Health { root: published.root, reserved: published.reserved, ..health.clone() }
                && now.at.since(*at) < root_interval(&env.view, now.at)
        });
        if can_wait {
            env.view.apply_own_health(&health, now);
        } else {
            self.publish_health(env, tasks, now);
        }
    }

    pub(crate) fn publish_report(&mut self, env: &mut Env, report: &EdgeReport) {
        let fact = self.publish(env, FactKey::Edges, report);
        self.push_facts(env, fact.into_iter().collect());
    }

    /// Publishes the changes to this node's claims, endpoints and task history.
    pub(crate) fn publish_changes(&mut self, env: &mut Env, tasks: &mut Tasks) {
        let mut changed = tasks.take_changed();
        // A member of 0.7.0 may have missed the meaning of the reasons that were published before it was known.
        if std::mem::take(&mut self.has_met_previous_release) {
            changed.extend(self.parts.keys().map(|(service, _)| *service));
            changed.extend(tasks.history().keys().copied());
        }
        // `relayed` are other members' claims on slots that this node gives up. Peers must get them first.
        let (mut relayed, mut facts) = (Vec::new(), Vec::new());
        for service in changed {
            let mut claims = tasks.claims(service);
            if !env.view.is_shared_in_simulation() {
                relayed.extend(claims_of_successors(env, service, &claims));
                env.view.set_claims(env.me, service, &claims);
            }
            let mut ended = tasks.history().get(&service).cloned().unwrap_or_default();
            let current = claims.values_mut().map(|claim| &mut claim.task);
            previous::adapt_reasons(&env.view, current.chain(&mut ended));
            self.publish_claims(service, claims, &mut facts);
            self.publish_endpoints(env, tasks, service, &mut facts);
            facts.extend(self.publish_primaries(env, tasks, service));
            self.publish_pods(env, tasks, service, &mut facts);
            if let Some(fact) = self.publish_history(service, ended) {
                facts.push(fact);
            }
        }
        self.push_facts_after(env, relayed, facts);
    }

    /// Appends to `facts` the changed parts of this node's claims, which state the slots of the service that it runs.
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
            .parts
            .range((service, 0)..=(service, u16::MAX))
            .map(|((_, part), _)| *part)
            .collect();
        for part in before.iter().filter(|part| !parts.contains_key(part)) {
            self.parts.remove(&(service, *part));
            facts.extend(self.facts.publish(FactKey::Claims { service, part: *part }, None));
        }
        for (part, claims) in parts {
            let Some(bytes) = encode_part(claims) else { continue };
            if self.parts.get(&(service, part)) != Some(&bytes) {
                self.parts.insert((service, part), bytes.clone());
                facts.extend(self.facts.publish(FactKey::Claims { service, part }, Some(bytes)));
            }
        }
    }

    fn publish_primaries(
        &mut self,
        env: &mut Env,
        tasks: &Tasks,
        service: ServiceId,
    ) -> Option<SignedFact> {
        let (key, primaries) = (FactKey::Primaries { service }, tasks.primaries(service));
        let fact = match &primaries {
            Some(primaries) => self.publish(env, key, primaries),
            None => self.facts.publish(key, None),
        };
        if fact.is_some() && !env.view.is_shared_in_simulation() {
            env.view.set_primaries(env.me, service, primaries);
        }
        fact
    }

    fn publish_history(
        &mut self,
        service: ServiceId,
        mut ended: Vec<shoal_model::slot::TaskStatus>,
    ) -> Option<SignedFact> {
        let key = FactKey::History { service };
        loop {
            if ended.is_empty() {
                return self.facts.publish(key, None);
            }
            // Drop the oldest entries until the history fits.
            match wire::encode(&History { ended: ended.clone() }) {
                Ok(bytes) if bytes.len() <= MAX_FACT_BYTES => {
                    return self.facts.publish(key, Some(bytes));
                }
                _ => ended.truncate(ended.len() * 3 / 4),
            }
        }
    }

    /// Adopts the higher incarnation that the driver has stored. Facts are signed with it, so all are published again.
    pub(crate) fn on_incarnation(&mut self, env: &mut Env, incarnation: Incarnation, now: Now) {
        self.raising = false;
        self.facts.raise(incarnation);
        self.republish(env);
        self.publish_profile(env, now);
    }

    fn health(&self, view: &View, tasks: &Tasks) -> Health {
        Health {
            engine: tasks.engine().clone(),
            leaving: self.is_leaving(),
            settling: self.in_initial_sync(),
            reserved: reserved_by(view, tasks.occupied(view)),
            root: view.registers().root(),
        }
    }

    pub(crate) fn forget_removed(&mut self, env: &mut Env) {
        // The owner of a shared view does this once for all nodes.
        if !env.view.is_shared_in_simulation() {
            for removed in env.view.forget_removed().into_iter().flat_map(with_derived) {
                self.facts.forget(removed);
            }
        }
    }

    /// Republishes all of this node's facts.
    pub(crate) fn republish(&mut self, env: &mut Env) {
        let facts = self.facts.republish();
        self.push_facts(env, facts);
    }

    /// Publishes a fact that another module has encoded, or retracts it if `value` is `None`.
    pub(crate) fn publish_bytes(&mut self, env: &mut Env, key: FactKey, value: Option<Vec<u8>>) {
        let fact = self.facts.publish(key, value);
        self.push_facts(env, fact.into_iter().collect());
    }
}

/// The minimum interval between two published roots. All nodes have the same records, so all of them publish when any
/// of them needs the roots.
fn root_interval(view: &View, at: Instant) -> Millis {
    let registers = view.registers();
    let runs_once = |service: &Service| service.active().is_some_and(|spec| spec.runs_once());
    let is_catching_up = at.since(view.member_changed_at()) < CATCH_UP_WINDOW
        && view.services().iter().any(runs_once);
    if view.members().count() <= MAX_EAGER_MEMBERS || is_catching_up {
        Millis::ZERO
    } else if registers.expired_tombstones() > 0
        || registers.live(Kind::Completions).next().is_some()
    {
        ROOT_INTERVAL_FOR_GC
    } else {
        ROOT_INTERVAL_IDLE
    }
}

/// The other members' claims on the slots that this node is releasing. A peer that received the release without them
/// would see an orphan and start it.
fn claims_of_successors(
    env: &Env,
    service: ServiceId,
    kept: &BTreeMap<Slot, Claim>,
) -> Vec<SignedFact> {
    let table = env.view.claims();
    let mut keys = BTreeSet::new();
    for slot in table.own_slots(env.me, service).iter().filter(|slot| !kept.contains_key(slot)) {
        let key = FactKey::Claims { service, part: part_of(*slot) };
        keys.extend(table.on(SlotId { service, slot: *slot }).iter().map(|(node, _)| (*node, key)));
    }
    keys.into_iter().filter_map(|(node, key)| env.view.facts().get(node, key).cloned()).collect()
}

/// The part of a service's facts that a slot is published in.
pub(crate) fn part_of(slot: Slot) -> u16 {
    let part = match slot {
        Slot::Index(index) => index / SLOTS_PER_PART,
        Slot::Node(_) => 0,
    };
    u16::try_from(part).unwrap_or(u16::MAX)
}

/// Encodes claims as one fact. If they are too large, it shortens their reasons, and at last drops those and the
/// ports. `None` if even that does not fit.
fn encode_part(claims: Vec<Claim>) -> Option<Vec<u8>> {
    let mut part = ClaimPart { claims };
    if let Ok(bytes) = wire::encode(&part) {
        return Some(bytes);
    }
    let reasons = part.claims.iter_mut().flat_map(|claim| claim.task.reasons_mut());
    for text in reasons.flat_map(Reason::texts_mut) {
        text.truncate(text.floor_char_boundary(TRIMMED_TEXT));
    }
    if let Ok(bytes) = wire::encode(&part) {
        return Some(bytes);
    }
    for claim in &mut part.claims {
        claim.task.reasons_mut().for_each(|reason| *reason = Reason::default());
        claim.task.ports.clear();
    }
    wire::encode(&part).ok()
}
