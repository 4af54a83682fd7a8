//! Persistent warnings about volumes, members and networks: cluster states that lose data or availability at the next
//! failure.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use membership::id::NodeId;
use membership::member::{MemberState, Profile};
use membership::time::Instant;
use placement::Constraint;
use shoal_model::io::problem::{Problem, ProblemKind, Subject};
use shoal_model::spec::volumes::COPIES;
use shoal_model::spec::{Mode, PARTITION_LABEL, Partition, ServiceSpec};

use crate::desired::bundles::Bundle;
use crate::desired::networks::Network;
use crate::desired::services::Service;
use crate::view::View;
use crate::view::members::MemberEntry;
use crate::view::quorum::{Quorum, Suffrage};

impl View {
    /// The warnings that `shoal status` lists for as long as their cause exists. Each says what to do.
    pub(crate) fn persistent_warnings(&self, at: Instant) -> Vec<Problem> {
        use ProblemKind::{Majority, Member, Path, Removed, Storage};
        if self.owner.is_some_and(|me| self.is_removed_member(me)) {
            let remedy =
                "To join again as a new node, stop shoal and move its data directory aside";
            let summary = "this node was removed from the cluster and runs no tasks";
            return vec![Problem::of_cluster(Removed, summary).with_remedy(remedy)];
        }
        let mut warnings = Vec::from_iter(Member.of_cluster(self.replaced_members()));
        warnings.extend(Member.of_cluster(self.pending_members()));
        warnings.extend(Member.of_cluster(self.duplicate_names()));
        warnings.extend(Path.of_cluster(self.path_warnings()));
        warnings.extend(Majority.of_cluster(self.quorum_warning(self.members().tally())));
        warnings.extend(Majority.of_cluster(self.lost_majority_warning(at)));
        warnings
            .extend(self.replicating_services().filter_map(|(_, spec)| plain_volume_warning(spec)));
        warnings.extend(self.services().volume_users().filter_map(|it| self.bundle_warning(it)));
        let global_mounts = self.services().global_mounts().into_iter();
        warnings.extend(Storage.of_cluster(global_mounts.map(|(service, volume)| {
            format!(
                "global service {service} mounts replicated volume {volume}: on all hosts but the writer's it finds an empty directory or a standby copy. Create it again with mode replicated"
            )
        })));
        let exhausted = self.networks().iter().filter_map(|network| self.blocks_warning(network));
        warnings.extend(ProblemKind::Network.of_cluster(exhausted.chain(self.subnet_warnings())));
        warnings
    }

    /// Warns if a network's address blocks have run out before every member has one. A member needs a block of its own
    /// to give its tasks addresses.
    fn blocks_warning(&self, network: &Network) -> Option<String> {
        let owners = self.blocks().get(&network.id)?.iter();
        let owners =
            owners.filter(|(id, _)| self.members().get(**id).is_some_and(MemberEntry::is_member));
        let taken_blocks: BTreeSet<u32> =
            owners.clone().flat_map(|(_, blocks)| blocks).map(|block| block.index).collect();
        let capable_members = self.members().iter().filter(|(_, member)| {
            member.is_member() && member.profile.as_ref().is_none_or(Profile::has_networks)
        });
        let member_count = capable_members.count();
        let blocks = network.layout.host_blocks();
        let lacking_count = member_count.saturating_sub(owners.count());
        if taken_blocks.len() < blocks as usize || lacking_count == 0 {
            return None;
        }
        let (effect, remedy) = if network.is_ingress() {
            (
                "serve published ports or HTTP routes",
                "Remove all published ports and routes, create a larger one with `docker network create -d overlay --ingress --subnet RANGE ingress`, and add them again",
            )
        } else {
            ("run its tasks", "Create it again with a larger --subnet")
        };
        Some(format!(
            "network {} has no free address block: all {blocks} of {} are taken, so {lacking_count} of {member_count} members cannot {effect}. {remedy}. A /14 has 1,008 blocks",
            network.name, network.subnet
        ))
    }

    /// The services with a volume that has standby copies.
    fn replicating_services(&self) -> impl Iterator<Item = (&Service, &ServiceSpec)> {
        let services = self.services().iter();
        let active = services.filter_map(|service| Some((service, service.active()?)));
        active.filter(|(_, spec)| {
            spec.replication.as_ref().is_some_and(|replication| replication.copies > 0)
        })
    }

    /// Warns if the loss of any one more member would stop the `fenced` services, which run only with a majority.
    pub(crate) fn quorum_warning(&self, quorum: Quorum) -> Option<String> {
        let (alive, all) = quorum.counts();
        // A single host has nothing to fail over to, and without a majority the services already report why they are
        // pending.
        if all < 2 || !quorum.has_majority() || quorum.without(Suffrage::Voter).has_majority() {
            return None;
        }
        let fenced_services = self.replicating_services().filter(|(service, spec)| {
            // With two members, the writer ends the fencing that nobody has chosen.
            let stays_fenced = |bundle: &Arc<Bundle>| all > 2 || !bundle.has_default_partition;
            spec.partition == Partition::Fenced && service.bundles.values().any(stays_fenced)
        });
        let services = names(fenced_services)?;
        let remedy = if alive < all {
            "Bring the members that are down back, or replace them".to_owned()
        } else {
            format!("Add a third host, or remove their label {PARTITION_LABEL}")
        };
        Some(format!(
            "the cluster tolerates no further failure: {alive} of {all} members are up, and the loss of any one stops the fenced services {services}. {remedy}"
        ))
    }

    /// Says how to regain the majority, if a service needs it.
    fn lost_majority_warning(&self, at: Instant) -> Option<String> {
        if self.members().has_majority() {
            return None;
        }
        let active =
            self.services().iter().filter_map(|service| Some((service, service.active()?)));
        // A job without a schedule has usually finished, and otherwise reports why it waits.
        let is_stopped = |spec: &ServiceSpec| {
            !self.members().has_majority_for(spec)
                && (!spec.mode.is_job() || spec.schedule.is_some())
        };
        let services = names(active.filter(|(_, spec)| is_stopped(spec)))?;
        let down_members = self
            .members()
            .iter()
            .filter(|(_, member)| member.is_member() && member.state == MemberState::Down);
        let down_members = Vec::from_iter(down_members.map(|(id, _)| id));
        if down_members.is_empty() {
            return None;
        }
        // Removal is final, so it is suggested only for members that have been down for longer than a reboot takes.
        let last_resort = if down_members.iter().all(|id| self.members().is_long_down(*id, at)) {
            let mut names = Vec::from_iter(down_members.iter().map(|id| self.node_reference(*id)));
            names.sort();
            format!("run `shoal node rm {}`", names.join(" "))
        } else {
            "see \"Something is down\" in the manual".to_owned()
        };
        let (alive, all) = self.members().quorum();
        Some(format!(
            "no majority for services {services}: {alive} of {all} members are reachable. Bring the others back. If they are gone for good, and not just cut off from this node, {last_resort}"
        ))
    }

    /// How a command names a member: by its name, or by its id if the name is ambiguous or would need quoting.
    pub(crate) fn node_reference(&self, id: NodeId) -> String {
        let name = self.node_name(id);
        let is_plain = name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
        let mut other_members =
            self.members().iter().filter(|(other, member)| *other != id && !member.is_removed());
        if is_plain && other_members.all(|(_, member)| member.name() != name) {
            name
        } else {
            id.to_string()
        }
    }

    /// Members that are down and whose name and address belong to a member that is up: usually a reinstalled host.
    fn replaced_members(&self) -> Vec<String> {
        let members = || self.members().iter().filter(|(_, member)| member.is_member());
        let has_nat = self.has_nat();
        // A rebuilt virtual machine has new hardware, so only the site is compared.
        let identity = |member: &MemberEntry| {
            let (addr, fingerprint) = member.location(has_nat);
            (member.name(), addr, fingerprint.and_then(|fingerprint| fingerprint.router))
        };
        let live_members = members().filter(|(_, member)| member.state.holds_claims());
        let live_identities: BTreeSet<_> =
            live_members.map(|(_, member)| identity(member)).collect();
        let down_members = members().filter(|(_, member)| member.state == MemberState::Down);
        let replaced_members =
            down_members.filter(|(_, member)| live_identities.contains(&identity(member)));
        let warning = |(id, member): (_, &MemberEntry)| {
            format!(
                "member {id} is down, and a new member has its name {} and its address. It still counts for the majority: remove it with `shoal node rm {id}`",
                member.name()
            )
        };
        replaced_members.map(warning).collect()
    }

    fn pending_members(&self) -> impl Iterator<Item = String> {
        self.members().iter().filter(|(_, member)| member.is_pending).map(|(id, member)| {
            format!(
                "host {} joined with a token that had already been replaced, and is refused. If you know the host, run `shoal node approve {id}`. Otherwise run `shoal node rm {id}`, and treat the secrets that it could read as leaked",
                member.name()
            )
        })
    }

    /// Warns of live members with one name, as hosts made from one disk image often have. The old entry of a reinstalled
    /// host is briefly alive too, but has the same address.
    fn duplicate_names(&self) -> impl Iterator<Item = String> {
        let has_nat = self.has_nat();
        let mut addresses: BTreeMap<String, BTreeSet<_>> = BTreeMap::new();
        let is_up = |(id, member): &(_, &MemberEntry)| {
            member.state.holds_claims() && (member.profile.is_some() || self.owner == Some(*id))
        };
        for (_, member) in self.members().iter().filter(is_up) {
            addresses.entry(member.name()).or_default().insert(member.location(has_nat));
        }
        let counts = addresses.into_iter().map(|(name, addresses)| (name, addresses.len()));
        counts.filter(|(name, count)| *count > 1 && !name.is_empty()).map(|(name, count)| {
            format!(
                "{count} members are named {name}, so a node.hostname constraint matches each of them. Give each its own `name` in its settings, and restart shoal there"
            )
        })
    }
}

/// The sorted names of services as a list; `None` if there are none.
fn names<'s>(services: impl Iterator<Item = (&'s Service, &'s ServiceSpec)>) -> Option<String> {
    let names: BTreeSet<&str> = services.map(|(service, _)| service.name()).collect();
    (!names.is_empty()).then(|| Vec::from_iter(names).join(", "))
}

/// Warns of a service that would move with its replicated volumes and leave other named volumes behind.
fn plain_volume_warning(spec: &ServiceSpec) -> Option<Problem> {
    let is_pinned = spec.constraints.iter().any(Constraint::names_one_host);
    let plain_volumes = spec.plain_volumes().join(", ");
    (spec.mode == Mode::Replicated && !is_pinned && !plain_volumes.is_empty()).then(|| {
        let text = format!(
            "service {} moves with its replicated volumes, but volume {plain_volumes} is not replicated and is empty on another host. Give it the label {COPIES}=1, or make it an anonymous volume if its data is disposable",
            spec.name
        );
Problem::new(ProblemKind::Storage, Subject::Service(spec.name.clone()), text)
    })
}
