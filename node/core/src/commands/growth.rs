//! The growth of a cluster. From its second host on, volumes need standby copies, and with the third their services can be fenced.
//!
//! Fencing replaces the policy that is stored beside the spec. The spec stays as it is, so no task restarts, no deploy sees a
//! difference, and no rollback undoes it.

use std::fmt;

use membership::feature::Feature;
use membership::id::{NodeId, ServiceId};
use membership::member::MemberState;
use membership::time::Now;
use shoal_model::collections::IndirectSort;
use shoal_model::io::command::{Outcome, done};

use crate::backups::Lineage;
use crate::commands::drafter::Drafter;
use crate::desired::releases::read_releases;
use crate::desired::rollout::Rollout;
use crate::desired::services::{Service, ServiceBody};
use crate::view::View;
use crate::view::members::MemberEntry;

/// A service that is `available` only because it was created with fewer than three hosts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnfencedService {
    pub id: ServiceId,
    pub name: String,
    pub obstacle: Option<FencingObstacle>,
}

/// The reason why a service cannot be fenced now. The strings are names of members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FencingObstacle {
    TooFewHosts,
    /// It may be writing or editing the service, and the majority may depend on it.
    AbsentMember(String),
    /// It grants no leases.
    OlderMember(String),
    /// It grants no new leases yet, so the writer would be frozen.
    NewMember(String),
    /// Another node may write the service's record, and one of the two writes would lose.
    Update,
    /// The host that was asked cannot freeze containers, and would stop a fenced task. It is usually the first host, which runs them all.
    NoFreezer,
}

impl FencingObstacle {
    /// Whether it usually ends without an operator.
    pub fn is_transient(&self) -> bool {
        matches!(self, Self::NewMember(_) | Self::Update)
    }
}

impl fmt::Display for FencingObstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::TooFewHosts => f.write_str("the cluster has fewer than three hosts"),
            Self::AbsentMember(name) => write!(f, "{name} is not up"),
            Self::OlderMember(name) => write!(f, "{name} runs an older shoal"),
            Self::NewMember(name) => write!(f, "{name} has only just joined or started"),
            Self::Update => f.write_str("an update is in progress"),
            Self::NoFreezer => f.write_str("shoal cannot freeze containers on this host"),
        }
    }
}

/// Whether the cluster has ever had two hosts. The admission of a host stays on record after it has left or was removed.
pub(crate) fn has_had_second_host(view: &View, me: NodeId) -> bool {
    let others = view.members().iter().filter(|(id, _)| *id != me);
    // Each restore replaces one host with another.
    let lineage = Lineage::read(view.registers().get(&Lineage::KEY));
    let is_replaced = |member: &MemberEntry| {
        member.is_removed()
            && member
                .admission
                .as_ref()
                .is_some_and(|admission| admission.since_ms <= lineage.restored.0)
    };
    others
        .enumerate()
        .any(|(index, (_, member))| index >= lineage.restores.len() || !is_replaced(member))
}

/// Sorted by name.
pub(crate) fn unfenced_services(view: &View, now: Now) -> Vec<UnfencedService> {
    let of_cluster = cluster_obstacle(view, now);
    let describe = |service: &Service| {
        // One fenced service fences its whole group, so they wait for each other.
        let mut group = service.groups.values().flat_map(|group| &group.services);
        let is_updating = group.any(|id| {
            view.services().get(*id).is_some_and(|partner| is_updating(view, partner, now))
        });
        UnfencedService {
            id: service.id,
            name: service.name().to_owned(),
            obstacle: of_cluster.clone().or(is_updating.then_some(FencingObstacle::Update)),
        }
    };
    let mut services = Vec::from_iter(view.services_unfenced_by_default().map(describe));
    services.sort_indirect_by(|one, other| one.name.cmp(&other.name));
    services
}

fn cluster_obstacle(view: &View, now: Now) -> Option<FencingObstacle> {
    if view.members().count() < 3 {
        return Some(FencingObstacle::TooFewHosts);
    }
    let name_of = |matches: &dyn Fn(&MemberEntry) -> bool| {
        let mut members = view.members().iter().map(|(_, member)| member);
        members.find(|member| member.is_member() && matches(member)).map(MemberEntry::name)
    };
    if let Some(name) = name_of(&|member| member.state == MemberState::Down) {
        return Some(FencingObstacle::AbsentMember(name));
    }
    if let Some(name) = view.members().lacking(Feature::Volumes).pop() {
        return Some(FencingObstacle::OlderMember(name));
    }
    let lease_term = view.longest_timeouts().lease_term;
    let grants_leases = |member: &MemberEntry| {
        member.is_at_admitted_addr()
            && member.voter_since.is_some_and(|since| now.at.since(since) > lease_term)
            && member
                .profile
                .as_ref()
                .is_some_and(|profile| now.wall.since(profile.started) > lease_term)
    };
    if let Some(name) = name_of(&|member| !grants_leases(member)) {
        return Some(FencingObstacle::NewMember(name));
    }
    name_of(&|member| member.state == MemberState::Unstable).map(FencingObstacle::AbsentMember)
}

fn is_updating(view: &View, service: &Service, now: Now) -> bool {
    let releases = service.submitted.stack().map(|stack| read_releases(view.registers(), stack));
    service.rollout.as_ref().is_some_and(Rollout::is_running)
        || releases.iter().flatten().any(|release| release.is_running(now.wall))
}

impl Drafter<'_> {
    /// Fences those of the [`unfenced_services`] that have no obstacle.
    pub(super) fn fence_services(&mut self, now: Now) -> Outcome {
        let mut records = Vec::new();
        for unfenced in unfenced_services(&self.env.view, now) {
            if unfenced.obstacle.is_none()
                && let Some(service) = self.env.view.services().snapshot(unfenced.id)
            {
                let partition = Some("fenced".to_owned());
                let body = ServiceBody { partition, ..service.body.clone() };
                records.extend(self.draft_hold(&service, &body, now)?);
            }
        }
        Ok((records, done()))
    }
}
