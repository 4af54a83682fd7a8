//! News into a view: records, facts of members, and the states that follow from them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use membership::detector::{EdgeReport, Jury};
use membership::fact::{FactKey, SignedFact};
use membership::id::{AssetId, Incarnation, NetworkId, NodeId, ServiceId};
use membership::member::{Health, MemberState, Profile};
use membership::record::{Digest, Key, Record};
use membership::registers::Merge;
use membership::time::{Instant, Now, Wall};
use membership::wire::{self, WireError};

use crate::desired::assets::Asset;
use crate::slot::{Claim, History, Slot};
use crate::spec::files::AssetKind;
use crate::view::View;
use crate::view::members::StateChange;

/// How many staggers a member that has settled in a new incarnation gets to say its claims again before
/// those of its earlier life are forgotten: time for a lost push and for the gossip that repairs it.
const FORGET_AFTER_STAGGERS: u64 = 4;

impl View {
    /// Acts on a fact that [`crate::view::facts::Facts::keep_if_newer`] found to be news.
    ///
    /// # Errors
    /// When the value cannot be read; what the member said before stands.
    pub(crate) fn take_fact(&mut self, fact: &SignedFact, now: Now) -> Result<(), WireError> {
        let owner = fact.owner;
        let known = self.members.entry(owner, now);
        if fact.incarnation > known.incarnation {
            known.incarnation = fact.incarnation;
            self.members_moved = true;
        }
        match (fact.key, fact.value.as_deref()) {
            (FactKey::Profile, Some(bytes)) => {
                let profile: Profile = wire::decode(bytes)?;
                self.members.entry(owner, now).profile = Some(profile);
                self.host_changed(owner);
                self.members_moved = true;
            }
            (FactKey::Health, Some(bytes)) => {
                let health = wire::decode(bytes)?;
                self.take_health(owner, fact.incarnation, health, now);
            }
            (FactKey::Edges, Some(bytes)) => {
                let report = wire::decode::<EdgeReport>(bytes)?;
                self.jury.on_report(owner, fact.incarnation, report);
            }
            (FactKey::Edges, None) => self.jury.forget(owner),
            (FactKey::Profile | FactKey::Health, None) => {}
            (FactKey::Claims { .. }, value) => self.take_claims(owner, fact.key, value)?,
            (FactKey::History { service }, Some(bytes)) => {
                let history: History = wire::decode(bytes)?;
                self.histories.insert((service, owner), history.ended);
                // The steward of a rollout reads there why a task failed.
                self.note_news(service);
            }
            (FactKey::History { service }, None) => {
                self.histories.remove(&(service, owner));
            }
            (FactKey::Blocks { network }, value) => self.take_blocks(owner, network, value)?,
            (FactKey::Endpoints { service, part }, value) => {
                self.take_endpoints(owner, service, part, value)?;
            }
            (FactKey::Wireguard, value) => self.take_wireguard(owner, value)?,
            (FactKey::Containers { network }, value) => {
                self.take_containers(owner, network, value)?;
            }
        }
        Ok(())
    }

    fn take_health(&mut self, owner: NodeId, incarnation: Incarnation, health: Health, now: Now) {
        let settled = !health.settling;
        let known = self.members.entry(owner, now);
        let counts = |h: &Health| (h.engine.clone(), h.leaving, h.settling);
        let matters = known.health.as_ref().map(counts) != Some(counts(&health));
        known.health = Some(health);
        if matters {
            self.members_dirty = true;
            self.host_changed(owner);
            self.look_everywhere = true;
        }
        if settled && self.facts.takes_earlier(owner, incarnation) {
            let at = now.at + self.stagger * FORGET_AFTER_STAGGERS;
            let due = self.forgetting.entry(owner).or_insert((incarnation, at));
            if due.0 < incarnation {
                *due = (incarnation, at);
            }
        }
    }

    /// A member's claims on some slots of a service, as it told them under `key`.
    ///
    /// # Errors
    /// When the value cannot be read; what the member said before stands.
    pub(crate) fn take_claims(
        &mut self,
        owner: NodeId,
        key: FactKey,
        value: Option<&[u8]>,
    ) -> Result<(), WireError> {
        let places = self.claims.apply(owner, key, value)?;
        if let FactKey::Claims { service, .. } = key {
            self.note_news(service);
        }
        self.touch(places);
        Ok(())
    }

    /// A member's claims on all slots of a service that it holds.
    pub(crate) fn set_claims(
        &mut self,
        owner: NodeId,
        service: ServiceId,
        claims: &BTreeMap<Slot, Claim>,
    ) {
        let places = self.claims.set_own(owner, service, claims);
        self.note_news(service);
        self.touch(places);
    }

    /// Lets go of what members said in earlier incarnations and have not said again. Not at once: the
    /// fact that it has settled is small and overtakes its claims, which are not, and a member whose
    /// claims are missing for a moment looks as if it had lost everything it runs.
    pub(crate) fn forget_earlier(&mut self, at: Instant) {
        let due: Vec<NodeId> =
            self.forgetting.iter().filter(|(_, (_, due))| *due <= at).map(|(id, _)| *id).collect();
        for owner in due {
            let Some((incarnation, _)) = self.forgetting.remove(&owner) else { continue };
            for key in self.facts.settled(owner, incarnation) {
                // Without a value there is nothing that could not be read.
                let _ = match key {
                    FactKey::Blocks { network } => self.take_blocks(owner, network, None),
                    FactKey::Endpoints { service, part } => {
                        self.take_endpoints(owner, service, part, None)
                    }
                    FactKey::Wireguard => self.take_wireguard(owner, None),
                    FactKey::Containers { network } => self.take_containers(owner, network, None),
                    _ => self.take_claims(owner, key, None),
                };
                if let FactKey::History { service } = key {
                    self.histories.remove(&(service, owner));
                }
            }
        }
    }

    /// Tells the jury who belongs to the cluster now.
    pub(crate) fn seat_jury(&mut self) {
        self.members_moved = false;
        self.members_dirty = true;
        let incarnations: BTreeMap<NodeId, Incarnation> = self
            .members
            .iter()
            .filter(|(_, k)| k.belongs())
            .map(|(id, k)| (id, k.incarnation))
            .collect();
        self.jury.set_members(&incarnations);
    }

    /// Turns verdicts, facts and records into member states. `None` when nothing of that is new.
    pub(crate) fn judge(&mut self, now: Now) -> Option<Vec<StateChange>> {
        self.jury.judge(now.at);
        let news = self.jury.version() != self.judged;
        if !news && !self.members_dirty && !self.members.engine_grace_running() {
            return None;
        }
        self.judged = self.jury.version();
        self.members_dirty = false;
        let turns = self.members.judge(self.jury.verdicts(), now);
        let minority = !self.members.has_majority();
        self.had_majority |= !minority;
        self.minority_since = minority.then(|| self.minority_since.unwrap_or(now.at));
        for turn in &turns {
            self.members_turned = now.at;
            if turn.to == MemberState::Down {
                self.losses.note(now.at);
            }
            self.host_changed(turn.id);
        }
        (news || !turns.is_empty()).then_some(turns)
    }

    /// Places about which somebody said something.
    fn touch(&mut self, places: BTreeSet<crate::slot::Place>) {
        self.touched.extend(places);
    }

    /// Whether a fact is news.
    pub(crate) fn keep_if_newer(&mut self, fact: &SignedFact) -> bool {
        self.facts.keep_if_newer(fact)
    }

    /// What an earlier life of this node claimed.
    pub(crate) fn remember_epochs(&mut self, fact: &SignedFact) {
        self.claims.remember_epochs(fact.key, fact.value.as_deref());
    }

    pub(crate) fn forget_claims(&mut self, service: ServiceId) {
        self.claims.forget_service(service);
    }

    /// For the detector, which puts this node's own report beside the others'.
    pub(crate) fn jury_mut(&mut self) -> &mut Jury {
        &mut self.jury
    }

    /// A peer is connected from this address. Whether that is another one than it had.
    pub(crate) fn seen_at(&mut self, peer: NodeId, addr: SocketAddr, now: Now) -> bool {
        let known = self.members.entry(peer, now);
        let moved = known.addr() != Some(addr);
        known.seen_at = Some(addr);
        if moved {
            if let Some(profile) = &mut known.profile {
                profile.addr = addr;
            }
            self.host_changed(peer);
        }
        moved
    }

    /// What its own node says. A view that is shared gets that as a fact.
    pub(crate) fn take_own_profile(
        &mut self,
        profile: &Profile,
        incarnation: Incarnation,
        now: Now,
    ) {
        let Some(me) = self.whose else { return };
        let known = self.members.entry(me, now);
        known.profile = Some(profile.clone());
        known.incarnation = incarnation;
        self.host_changed(me);
    }

    pub(crate) fn take_own_health(&mut self, health: &Health, now: Now) {
        let Some(me) = self.whose else { return };
        let known = self.members.entry(me, now);
        if known.health.as_ref() != Some(health) {
            known.health = Some(health.clone());
            self.members_dirty = true;
            self.host_changed(me);
        }
    }

    /// A record that is on the disk. What follows from it is read when all of its batch are merged.
    pub(crate) fn merge(&mut self, record: Record) -> Merge {
        self.registers.merge(record)
    }

    pub(crate) fn read_members(&mut self, now: Now) {
        for id in self.members.read_records(&self.registers, now) {
            self.host_changed(id);
        }
    }

    /// Returns the asset as it was before.
    pub(crate) fn read_asset(&mut self, kind: AssetKind, id: AssetId) -> Option<Asset> {
        self.assets.refresh(kind, id, &self.registers)
    }

    pub(crate) fn read_network(&mut self, key: &Key) {
        self.networks.refresh(NetworkId(key.id), &self.registers);
        self.note_removal(*key);
        self.attached_changed = true;
    }

    /// Old tombstones no longer count when records are compared.
    pub(crate) fn expire(&mut self, wall: Wall) {
        self.registers.expire(wall);
    }

    /// Drops those that all members are known to have.
    pub(crate) fn collect_garbage(
        &mut self,
        wall: Wall,
        heard: Vec<(Digest, Wall)>,
    ) -> Vec<Record> {
        self.registers.collect_garbage(wall, heard)
    }
}
