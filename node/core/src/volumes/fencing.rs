//! Decides whether this host writes its volumes under a lease, where no service has chosen a partition policy.
//!
//! A lease needs a majority, so with fewer than three hosts the loss of a standby would freeze the writer. Such a writer runs
//! unfenced, and its standbys never take over by themselves. As soon as the cluster tolerates a failure, the writer requests a
//! lease, and records in its term that it is fenced once it has one. Only the writer changes that record, and it obeys the
//! record before any other node can read it. No spec changes and no task restarts.

use membership::feature::Feature;
use membership::id::NodeId;
use membership::member::MemberState;
use membership::time::Instant;
use shoal_model::io::{Effect, Notice};
use shoal_model::spec::{Partition, ServiceSpec};

use crate::desired::bundles::Bundle;
use crate::env::Env;
use crate::tasks::Tasks;
use crate::view::View;
use crate::view::members::MemberEntry;
use crate::volumes::Volumes;

/// The number of members from which one of them can fail without ending the majority.
const MIN_FENCING_MEMBERS: usize = 3;

/// Whether the writers on this host should start, keep or end fencing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum FencingGoal {
    /// Fenced volumes stay fenced, and the others unfenced.
    #[default]
    Keep,
    Fence,
    /// The cluster has shrunk, and the remaining member knows that, so it cannot get a lease without this one.
    Unfence,
    /// The cluster is large enough, but this host cannot freeze containers.
    NoFreezer,
}

impl FencingGoal {
    fn of(env: &Env) -> Self {
        let members = env.view.members();
        let others = || members.iter().filter(|(id, member)| *id != env.me && member.is_member());
        // An older member goes by the policy that is stored with the service.
        let follows_terms = |member: &MemberEntry| {
            member.profile.as_ref().is_none_or(|profile| profile.supports(Feature::SafeDefaults))
        };
        if !others().all(|(_, member)| follows_terms(member)) {
            return Self::Keep;
        }
        if members.count() < MIN_FENCING_MEMBERS {
            let root = env.view.registers().root();
            let has_same_records = |member: &MemberEntry| {
                member.health.as_ref().is_some_and(|health| health.root == root)
            };
            let is_agreed = !env.view.is_joining()
                && others().all(|(_, member)| is_up(member) && has_same_records(member));
            return if is_agreed { Self::Unfence } else { Self::Keep };
        }
        if !env.settings.can_freeze {
            return Self::NoFreezer;
        }
        let grants_leases = |(_, member): &(NodeId, &MemberEntry)| {
            is_up(member) && member.is_voter() && member.is_at_admitted_addr()
        };
        let after_a_failure = others().filter(grants_leases).skip(1).map(|(id, _)| id);
        if members.is_majority(after_a_failure.chain([env.me])) { Self::Fence } else { Self::Keep }
    }
}

fn is_up(member: &MemberEntry) -> bool {
    matches!(member.state, MemberState::Alive | MemberState::Draining)
}

/// Whether a task of this spec writes the volume only under a lease. The replicas of a service may have a volume each, which their
/// hosts fence one by one.
pub(super) fn needs_lease(view: &View, volume: &str, spec: &ServiceSpec) -> bool {
    spec.partition == Partition::Fenced && !is_unfenced_by_default(view, volume)
}

pub(super) fn is_unfenced_by_default(view: &View, volume: &str) -> bool {
    let bundle = view.services().mounted_bundle(volume);
    bundle.is_some_and(|bundle| bundle.is_unfenced_by_default())
}

impl Volumes {
    /// Reconciles the services with volumes on this host when the cluster allows something else.
    pub(super) fn update_fencing_goal(&mut self, env: &mut Env, tasks: &Tasks) {
        let goal = if self.mounted.is_empty() { FencingGoal::Keep } else { FencingGoal::of(env) };
        let before = std::mem::replace(&mut self.leases.goal, goal);
        if goal == before {
            return;
        }
        self.stale = true;
        // `Unfence` comes and goes with every record, and concerns only the volumes that are still fenced.
        let is_concerned = |bundle: &Bundle| {
            bundle.has_default_partition
                && match goal {
                    FencingGoal::Fence => bundle.partition != Partition::Fenced,
                    FencingGoal::Unfence => bundle.partition == Partition::Fenced,
                    FencingGoal::Keep | FencingGoal::NoFreezer => false,
                }
        };
        let services = tasks.slots().keys().map(|slot_id| slot_id.service).filter(|id| {
            let service = env.view.services().get(*id);
            service
                .is_some_and(|service| service.bundles.values().any(|bundle| is_concerned(bundle)))
        });
        env.agenda.mark_dirty(services);
        if [before, goal].contains(&FencingGoal::NoFreezer) {
            let mut texts = Vec::new();
            if goal == FencingGoal::NoFreezer {
                texts.push("the volumes that are written here do not fail over by themselves, because shoal cannot freeze containers on this host. Run it as root on the engine's host, or in a container with --cgroupns host -v /sys/fs/cgroup:/sys/fs/cgroup".to_owned());
            }
            env.out.push(Effect::Notice(Notice::Problems { about: "failover".to_owned(), texts }));
        }
    }

    /// Whether this host asks for the lease of a volume that does not need one yet, in order to fence it.
    pub(super) fn is_about_to_fence(&self, env: &Env, volume: &str) -> bool {
        let bundle = env.view.services().mounted_bundle(volume);
        self.leases.goal == FencingGoal::Fence
            && bundle.is_some_and(|bundle| {
                bundle.is_unfenced_by_default() && bundle.copies > 0 && bundle.is_written_by(env.me)
            })
    }

    /// Whether this host writes the volume under a lease from now on, which it records in its term. `None` if no service mounts it.
    /// Fencing ends for lack of a freezer only if the term `is_new`, because a majority then has the record before a task starts.
    pub(super) fn fencing_to_record(
        &self,
        env: &Env,
        volume: &str,
        is_new: bool,
        at: Instant,
    ) -> Option<bool> {
        let bundle = env.view.services().mounted_bundle(volume)?;
        let is_fenced = bundle.partition == Partition::Fenced;
        if !bundle.has_default_partition {
            return Some(is_fenced);
        }
        let has_lease = |volume: &String| self.has_lease(&env.view, volume, at) == Some(true);
        Some(match self.leases.goal {
            FencingGoal::Fence => is_fenced || bundle.volumes.iter().all(has_lease),
            FencingGoal::Unfence => false,
            FencingGoal::NoFreezer => is_fenced && !is_new,
            FencingGoal::Keep => is_fenced,
        })
    }
}
