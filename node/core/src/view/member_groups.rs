//! Tells which members of a [group](shoal_model::spec::member_group) are available, and which one planned work has to wait for.
//!
//! A drained host may be rebooted at any moment, so its member is as good as down for work that is less urgent.

use std::fmt;

use membership::id::NodeId;
use membership::member::MemberState;
use membership::time::Wall;
use shoal_model::io::answers::Availability;
use shoal_model::reason::Obstacle;
use shoal_model::slot::{Slot, SlotId};

use crate::desired::service_records::Hold;
use crate::desired::services::Service;
use crate::desired::skipped_members::is_skipped;
use crate::view::View;
use crate::view::drain_turns::is_just_changed;
use crate::view::occupancy::is_desired;
use crate::view::primaries::Primary;

/// Why a host is about to go away. The member on the host with the greater value stops first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Departure {
    Staying,
    /// It is leaving the cluster, or shutting down.
    Leaving,
    Drained,
}

/// A member that keeps planned work from stopping another one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct AwaitedMember {
    pub slot: Slot,
    /// As `SERVICE.SLOT`.
    name: String,
    cause: String,
}

impl fmt::Display for AwaitedMember {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, cause, .. } = self;
        write!(
            f,
            "waiting for {name}, {cause}. Only if that is going to last, run `shoal service skip {name}`, which may cost the group its majority"
        )
    }
}

impl Service {
    pub(crate) fn is_member_group(&self) -> bool {
        self.active().is_some_and(|spec| spec.is_member_group)
    }

    /// The desired slots of a group, in ascending order. Other services have none.
    pub(crate) fn group_members(&self) -> impl Iterator<Item = SlotId> + '_ {
        let spec = self.active().filter(|spec| spec.is_member_group);
        let slots = spec.into_iter().flat_map(|spec| spec.gaps.slots(spec.replicas));
        slots.map(|index| SlotId { service: self.id, slot: Slot::Index(index) })
    }

    pub(crate) fn member_name(&self, slot: Slot) -> String {
        format!("{}.{slot}", self.name())
    }

    /// Explains why [`View::awaits_primary`] holds for a member, which the sentence calls `subject`.
    pub(crate) fn describe_primary_wait(&self, subject: &str, slot: Slot) -> Obstacle {
        Obstacle::NoPrimary { subject: subject.to_owned(), member: self.member_name(slot) }
    }

    /// Whether the group waits for an operator to resume it after a restore of one of this member's volumes.
    pub(crate) fn is_restored_member(&self, slot: Slot) -> bool {
        let Some(Hold::RestoredMembers(restored)) = &self.body.hold else { return false };
        self.volumes_of(slot).iter().any(|volume| restored.contains(volume))
    }

    /// Continues the description of a restored group's hold with the members that are left to replace.
    pub(crate) fn describe_replacements(&self) -> Option<String> {
        if !matches!(self.body.hold, Some(Hold::RestoredMembers(_))) {
            return None;
        }
        // A member still needs replacing if it has old data: it was neither restored nor already set to start empty.
        let left = self.group_members().filter(|member| {
            let term = self.bundle_of(member.slot).and_then(|bundle| bundle.term());
            term.is_some_and(|term| !term.starts_empty) && !self.is_restored_member(member.slot)
        });
        let left = Vec::from_iter(left.map(|member| self.member_name(member.slot)));
        Some(if !left.is_empty() {
            format!(". Replace {} with `shoal service replace --force`", left.join(", "))
        } else if self.group_members().count() < 2 {
            ". Scale the group up, and replace the other members".to_owned()
        } else {
            ". No member is left to replace. Check that the group has its full size".to_owned()
        })
    }
}

impl View {
    pub(crate) fn departure(&self, host: NodeId) -> Departure {
        match self.members().get(host) {
            Some(member) if member.settings.availability == Availability::Drain => {
                Departure::Drained
            }
            Some(member) if member.health.as_ref().is_some_and(|health| health.leaving) => {
                Departure::Leaving
            }
            _ => Departure::Staying,
        }
    }

    /// The host on which a member is ready. The claims of a host whose node or engine does not respond may be outdated.
    pub(crate) fn ready_host(&self, slot_id: SlotId) -> Option<NodeId> {
        let host = self.occupancy(slot_id.service)?.best(slot_id.slot)?;
        let member = self.members().get(host)?;
        let responds = matches!(member.state, MemberState::Alive | MemberState::Draining)
            && member.engine_down_since.is_none();
        (responds && self.is_ready_on(slot_id, host)).then_some(host)
    }

    /// The members that are not ready, and that an operator has chosen to do without.
    pub(crate) fn skipped_members(&self, service: &Service, wall: Wall) -> Vec<Slot> {
        let skipped = service.group_members().filter(|slot_id| {
            self.ready_host(*slot_id).is_none() && is_skipped(&self.registers, *slot_id, wall)
        });
        skipped.map(|slot_id| slot_id.slot).collect()
    }

    /// Whether a replaced primary has to wait for a successor. If it returned sooner, it could keep its role, and the others would
    /// copy its empty data. No timeout ends the wait, and neither does the state of the others, which may be unready without a primary.
    pub(crate) fn awaits_primary(&self, service: &Service, slot: Slot, wall: Wall) -> bool {
        let term = service.bundle_of(slot).and_then(|bundle| bundle.term());
        let is_successor = |primary: &Primary| primary.is_confirmed && primary.slot != slot;
        term.is_some_and(|term| term.awaits_primary)
            && service.primary_name().is_some()
            && service.group_members().any(|other| other.slot != slot)
            && !self.primaries(service.id).iter().any(is_successor)
            && !is_skipped(&self.registers, SlotId { service: service.id, slot }, wall)
    }

    /// The members that must stay up while `slot` is down, each with its host. `urgency` is the departure of the slot's own host.
    ///
    /// # Errors
    /// One of them is unavailable, and is not skipped.
    pub(crate) fn remaining_members(
        &self,
        service: &Service,
        slot: Slot,
        urgency: Departure,
        wall: Wall,
    ) -> Result<Vec<(SlotId, NodeId)>, AwaitedMember> {
        let mut remaining = Vec::new();
        for other in service.group_members().filter(|other| other.slot != slot) {
            let cause = match self.ready_host(other).map(|host| (host, self.departure(host))) {
                // A ready member counts as staying up, unless its host is going away more urgently than this one.
                Some((host, departure)) if departure <= urgency => {
                    remaining.push((other, host));
                    continue;
                }
                _ if is_skipped(&self.registers, other, wall) => continue,
                Some((host, Departure::Drained)) => {
                    format!(
                        "whose host {0} is drained and may be rebooted. If it will not be, run `shoal node update --availability active {0}`",
                        self.node_name(host)
                    )
                }
                Some((host, _)) => format!("whose host {} is going away", self.node_name(host)),
                None => "which is not ready".to_owned(),
            };
            return Err(AwaitedMember {
                slot: other.slot,
                name: service.member_name(other.slot),
                cause,
            });
        }
        Ok(remaining)
    }

    /// The member that planned work on the task of `slot` on `host` has to wait for.
    pub(crate) fn awaited_member(
        &self,
        service: &Service,
        slot: Slot,
        host: NodeId,
        wall: Wall,
    ) -> Option<AwaitedMember> {
        self.remaining_members(service, slot, self.departure(host), wall).err()
    }

    /// The desired members that a host claims, each with its group.
    pub(crate) fn members_on(&self, host: NodeId) -> impl Iterator<Item = (&Service, Slot)> {
        self.claims.slots_of(host).filter_map(|slot_id| {
            let service = self.services.get(slot_id.service)?;
            let spec = service.active()?;
            (spec.is_member_group && is_desired(spec, slot_id.slot))
                .then_some((service, slot_id.slot))
        })
    }

    /// Describes the members that have to be available before a host with another member may go down.
    pub(crate) fn reboot_obstacles(&self, host: NodeId, wall: Wall) -> Vec<String> {
        self.describe_waits(host, Departure::Staying, wall)
    }

    /// Like [`Self::reboot_obstacles`], for work that the drains of other hosts do not concern.
    pub(crate) fn unready_members_beside(&self, host: NodeId, wall: Wall) -> Vec<String> {
        self.describe_waits(host, Departure::Drained, wall)
    }

    fn describe_waits(&self, host: NodeId, urgency: Departure, wall: Wall) -> Vec<String> {
        let awaited = self.members_on(host).filter_map(|(service, slot)| {
            let awaited = self.remaining_members(service, slot, urgency, wall).err()?;
            Some(format!("{} is {awaited}", service.member_name(slot)))
        });
        awaited.collect()
    }

    /// Whether the host has a member, and the other members' hosts may not have heard of its drain yet.
    pub(crate) fn is_drain_unsettled(&self, host: NodeId, wall: Wall) -> bool {
        self.members_on(host).next().is_some()
            && self
                .members()
                .get(host)
                .is_some_and(|member| is_just_changed(&member.settings, wall))
    }

    /// Whether a drain leaves a member where it is, because no other host can take it.
    pub(crate) fn is_member_staying(&self, service: &Service, slot: Slot, host: NodeId) -> bool {
        let (Some(spec), Slot::Index(index)) = (service.active(), slot) else { return false };
        spec.is_member_group
            && is_desired(spec, slot)
            && self.move_target(service, index, host, |_| false).is_none()
    }
}
