//! Bundles: the replicated volumes that are on one host at a time, and the slots that mount them.
//!
//! A volume is replicated if any service labels it or if it has a writer record. Volumes that one slot mounts belong to one bundle,
//! so two services that share a volume bring all their replicated volumes into it. A label joins [further ones](super::bundle_label).
//!
//! One slot of a bundle is its *owner*: it is placed like a database, begins the writer term and chooses the standby hosts. The other
//! slots are *companions* and run on the owner's host. Bundles and owners follow from the records alone, so all nodes agree on them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use membership::id::{NodeId, ServiceId};
use shoal_model::slot::{Slot, SlotId};
use shoal_model::spec::volume_policy::VolumePolicy;
use shoal_model::spec::volumes::{VolumeReplication, is_writable};
use shoal_model::spec::{Mode, PARTITION_LABEL, Partition, ServiceSpec, bundle};

use crate::desired::bundle_label::{self, Anchor, LabelledBundle};
use crate::desired::services::Service;
use crate::desired::writer_terms::{WriterTerm, WriterTerms};

/// The volumes of a service are listed only if it has separate ones for at most this many slots.
const MAX_LISTED_SLOTS: u32 = 256;

/// Volumes that are replicated and moved as one unit.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Bundle {
    /// Sorted, never empty.
    pub volumes: Vec<String>,
    /// `None` while only jobs, finished slots and services without replicas mount the volumes.
    pub owner: Option<SlotId>,
    /// Every service that mounts one of the volumes.
    pub services: BTreeSet<ServiceId>,
    /// More than one slot mounts the volumes.
    pub is_shared: bool,
    /// The writer records of those volumes that have one. They differ after volumes with different histories were joined.
    pub terms: Vec<WriterTerm>,
    /// The largest number of standby copies that a service asks for.
    pub copies: u32,
    /// The strictest partition policy of the services, or the one that the writer has recorded.
    pub partition: Partition,
    /// The services have not chosen a partition policy, so the writer decides whether it is fenced.
    pub has_default_partition: bool,
    pub policy: VolumePolicy,
    /// The largest size in bytes that a service asks for each volume.
    pub sizes: BTreeMap<String, u64>,
    /// Set if one of the services has joined a bundle by the label.
    pub labelled: Option<LabelledBundle>,
}

impl Bundle {
    /// The record of the latest writer term.
    pub(crate) fn term(&self) -> Option<&WriterTerm> {
        self.terms.iter().max_by_key(|term| term.epoch)
    }

    /// The recorded writer, if all volumes that have a record name the same one.
    pub(crate) fn writer(&self) -> Option<NodeId> {
        let writer = self.terms.first()?.writer;
        self.terms.iter().all(|term| term.writer == writer).then_some(writer)
    }

    pub(crate) fn is_written_by(&self, node: NodeId) -> bool {
        self.writer() == Some(node)
    }

    pub(crate) fn is_unfenced_by_default(&self) -> bool {
        self.has_default_partition && self.partition != Partition::Fenced
    }

    /// Replaces the services' policy with what the writer has recorded. A standby takes over by itself only from a fenced writer,
    /// or if a label allows both sides of a network partition to write.
    fn apply_fencing(&mut self) {
        let has_term = |is_fenced| self.terms.iter().any(|term| term.fenced == Some(is_fenced));
        let (has_fenced_term, has_unfenced_term) = (has_term(true), has_term(false));
        if self.has_default_partition {
            self.partition = match self.partition {
                _ if has_fenced_term => Partition::Fenced,
                _ if has_unfenced_term => Partition::Available,
                // Nothing binds new volumes to a host yet, so both sides of a partition would start with empty ones.
                Partition::Available if self.terms.is_empty() && self.copies > 0 => {
                    Partition::Majority
                }
                stored => stored,
            };
        }
        self.policy.is_unfenced = self.copies > 0
            && match self.partition {
                Partition::Fenced => has_unfenced_term,
                Partition::Available | Partition::Majority => self.has_default_partition,
            };
        self.policy.waits_for_host |= self.policy.is_unfenced;
    }

    /// The volume names, for messages.
    pub(crate) fn name(&self) -> String {
        self.volumes.join(", ")
    }
}

/// The result of [`resolve`] for one service.
#[derive(Debug)]
pub(super) struct BundleMembership {
    /// The spec with the settings of its bundles applied.
    pub spec: ServiceSpec,
    /// The bundle of each replicated volume that the service mounts.
    pub bundles: BTreeMap<String, Arc<Bundle>>,
}

/// A service with named local volumes.
struct VolumeUser<'a> {
    service: &'a Service,
    spec: &'a ServiceSpec,
    /// The mount sources of its replicated volumes, and the slots that use them.
    follows: VolumeReplication,
    slots: Vec<u32>,
}

impl<'a> VolumeUser<'a> {
    /// At first `follows` lists all named local volumes.
    fn of(service: &'a Service) -> Option<Self> {
        let spec = service.declared.as_deref()?;
        // A service without replicas keeps its volumes in the bundle, so that they are in place when it is scaled up.
        let slots = match spec.mode {
            Mode::Replicated => spec.gaps.slots(spec.replicas.max(1)).collect(),
            Mode::ReplicatedJob => (0..spec.replicas.max(1)).collect(),
            Mode::Global | Mode::GlobalJob => return None,
        };
        let copies = spec.replication.as_ref().map_or(0, |follows| follows.copies);
        let follows = VolumeReplication::new(&spec.submitted, spec.local_volumes.clone(), copies);
        Some(Self { service, spec, follows, slots })
    }

    /// The volume names that a mount source expands to, over all slots.
    fn expansions<'s>(&'s self, source: &'s str) -> impl Iterator<Item = String> + 's {
        // A source with a template, such as `{{.Task.Slot}}`, may name another volume in each slot.
        let slots = if source.contains("{{") { self.slots.len() } else { 1 };
        self.slots.iter().take(slots).map_while(|slot| self.follows.expand(source, *slot).ok())
    }

    fn labelled(&self) -> impl Iterator<Item = String> + '_ {
        let sources = self.spec.replication.iter().flat_map(|follows| &follows.names);
        sources.flat_map(|source| self.expansions(source))
    }

    /// Whether the service has a policy of its own, which the writer of its volumes must not change.
    fn has_chosen_partition(&self) -> bool {
        self.spec.is_member_group || self.service.submitted.label(PARTITION_LABEL).is_some()
    }

    /// The policy that the service asks of its bundles. The default of a job does not count, because it runs only on the writer's host.
    fn partition(&self) -> Partition {
        if self.has_chosen_partition() {
            return self.spec.partition;
        }
        self.service.body.partition.as_deref().and_then(Partition::from_name).unwrap_or_default()
    }

    /// A service that has only volumes per slot stays out, even if only other services or the records make them replicated.
    fn bundle_name(&self) -> Option<String> {
        let is_per_slot = bundle::are_per_slot(&self.spec.submitted, &self.follows.names);
        if is_per_slot { None } else { self.service.bundle_name() }
    }

    /// The rank of a slot as an owner, lower is better; `None` if it cannot be one. An older service comes first, so that adding
    /// a service does not change the owner.
    fn rank(&self, index: u32) -> Option<impl Ord + use<>> {
        let (spec, service) = (self.spec, self.service);
        let runs = spec.mode == Mode::Replicated
            && spec.gaps.has_slot(spec.replicas, index)
            && !service.finished.contains(Slot::Index(index));
        let writes =
            self.follows.names.iter().any(|name| is_writable(&service.task_template, name));
        runs.then_some((spec.runs_once(), !writes, service.created, service.id, index))
    }
}

/// The mount sources of a service's local volumes, and the names that they expand to. `None` if there are too many.
pub(super) fn mounted_volumes(service: &Service) -> Option<BTreeSet<String>> {
    let Some(spec) = service.declared.as_deref() else { return Some(BTreeSet::new()) };
    let labelled = spec.replication.iter().flat_map(|follows| &follows.names);
    let sources: BTreeSet<String> = spec.local_volumes.iter().chain(labelled).cloned().collect();
    let mut names = sources.clone();
    for source in sources.iter().filter(|source| source.contains("{{")) {
        if spec.replicas > MAX_LISTED_SLOTS {
            return None;
        }
        let Some(user) = VolumeUser::of(service) else { break };
        names.extend(user.slots.iter().filter_map(|slot| user.follows.expand(source, *slot).ok()));
    }
    Some(names)
}

/// Disjoint sets of volume names (union-find). The smallest name is the root of its set.
#[derive(Default)]
struct DisjointSets(BTreeMap<String, String>);

impl DisjointSets {
    fn root<'s>(&'s self, mut name: &'s String) -> &'s String {
        while let Some(parent) = self.0.get(name) {
            name = parent;
        }
        name
    }

    fn join(&mut self, names: &[String]) {
        let mut roots: BTreeSet<String> =
            names.iter().map(|name| self.root(name).clone()).collect();
        let Some(first) = roots.pop_first() else { return };
        self.0.extend(roots.into_iter().map(|root| (root, first.clone())));
    }
}

/// Computes the bundles of those services that mount a replicated volume. No other service may share their volumes.
pub(super) fn resolve<'a>(
    services: impl Iterator<Item = &'a Service>,
    terms: &WriterTerms,
) -> BTreeMap<ServiceId, BundleMembership> {
    let active = services.filter(|service| service.shadowed_by.is_none());
    let mut users: Vec<VolumeUser> = active.filter_map(VolumeUser::of).collect();
    let terms: BTreeMap<String, WriterTerm> =
        terms.iter().map(|term| (term.volume.clone(), term.clone())).collect();
    let labelled: BTreeSet<String> = users.iter().flat_map(VolumeUser::labelled).collect();
    if terms.is_empty() && labelled.is_empty() {
        return BTreeMap::new();
    }
    let is_replicated = |name: String| labelled.contains(&name) || terms.contains_key(&name);
    // Each service keeps only its replicated mount sources: those that any service labels, or that have a recorded
    // writer.
    for user in &mut users {
        let sources = user.follows.names.iter();
        let replicated = sources.filter(|source| user.expansions(source).any(is_replicated));
        user.follows.names = replicated.cloned().collect();
    }
    users.retain(|user| !user.follows.names.is_empty());
    let by_volume = form_bundles(&users, &terms);
    users.iter().map(|user| (user.service.id, membership(user, &by_volume))).collect()
}

/// A slot of a service, with the replicated volumes that it mounts.
type Mounts<'u> = (&'u VolumeUser<'u>, u32, Vec<String>);

/// The bundle of each replicated volume.
fn form_bundles(
    users: &[VolumeUser],
    terms: &BTreeMap<String, WriterTerm>,
) -> BTreeMap<String, Arc<Bundle>> {
    // The volumes that one slot mounts must be on the same host, so they are joined into one set. Each set becomes a
    // bundle.
    let mut sets = DisjointSets::default();
    let mut mounts: Vec<Mounts> = Vec::new();
    for user in users {
        for slot in &user.slots {
            let volumes = user.follows.volumes(*slot).unwrap_or_default();
            sets.join(&volumes);
            mounts.push((user, *slot, volumes));
        }
    }
    let mut by_root: BTreeMap<&String, Vec<&Mounts>> = BTreeMap::new();
    for mount in &mounts {
        if let Some(first) = mount.2.first() {
            by_root.entry(sets.root(first)).or_default().push(mount);
        }
    }
    // Sets whose services have the same key are then gathered. A volume without standby copies stays out.
    let mut bundles = Vec::new();
    let (mut bundled, mut labelled) = (DisjointSets::default(), Vec::new());
    for (root, mounts) in by_root {
        let bundle = build_bundle(&mounts, terms);
        let mut names = Vec::from_iter(mounts.iter().filter_map(|(user, ..)| user.bundle_name()));
        if names.is_empty() || bundle.copies == 0 {
            bundles.push(bundle);
        } else {
            names.push(root.clone());
            bundled.join(&names);
            labelled.push((root, (mounts, bundle)));
        }
    }
    let mut by_label: BTreeMap<&String, Vec<_>> = BTreeMap::new();
    for (root, part) in labelled {
        by_label.entry(bundled.root(root)).or_default().push(part);
    }
    bundles.extend(by_label.into_values().flat_map(|parts| join_labelled(parts, terms)));
    let mut by_volume = BTreeMap::new();
    for bundle in bundles.into_iter().map(Arc::new) {
        by_volume.extend(bundle.volumes.iter().map(|name| (name.clone(), Arc::clone(&bundle))));
    }
    by_volume
}

/// The parts of a labelled bundle, given the bundles that its services would form without the label.
fn join_labelled(
    mut parts: Vec<(Vec<&Mounts>, Bundle)>,
    terms: &BTreeMap<String, WriterTerm>,
) -> Vec<Bundle> {
    parts.sort_by_key(|(mounts, bundle)| {
        let best = mounts.iter().filter_map(|(user, index, _)| user.rank(*index)).min();
        (bundle.owner.is_none(), best)
    });
    let separate = Vec::from_iter(parts.iter().map(|(_, bundle)| bundle));
    let services =
        BTreeSet::from_iter(separate.iter().flat_map(|bundle| &bundle.services).copied());
    let mut bundles: Vec<Bundle> = Vec::new();
    for set in bundle_label::merge(&separate) {
        let mounts = Vec::from_iter(set.iter().flat_map(|index| &parts[*index].0).copied());
        let labelled =
            LabelledBundle { services: services.clone(), anchor: bundles.first().map(Anchor::of) };
        bundles.push(Bundle { labelled: Some(labelled), ..build_bundle(&mounts, terms) });
    }
    bundles
}

fn build_bundle(mounts: &[&Mounts], terms: &BTreeMap<String, WriterTerm>) -> Bundle {
    let volumes: BTreeSet<&String> = mounts.iter().flat_map(|(_, _, names)| names).collect();
    let users = || mounts.iter().map(|(user, ..)| *user);
    // The slot with the best rank becomes the owner, whose host the other slots follow.
    let candidates = mounts.iter().filter_map(|(user, index, _)| {
        let slot_id = SlotId { service: user.service.id, slot: Slot::Index(*index) };
        Some((user.rank(*index)?, slot_id))
    });
    let sizes = volumes.iter().filter_map(|name| {
        let asked = mounts.iter().filter_map(|(user, index, _)| user.follows.size_of(name, *index));
        Some(((*name).clone(), asked.max()?))
    });
    // The policy of a predeploy job or of a one-off container is not the user's, and must not extend to its service.
    let originals = || {
        users().filter(|user| {
            user.service.origin.is_none() && user.service.submitted.one_off_origin().is_none()
        })
    };
    // Both sides may write only if every service agrees. A job has no say in that, because it follows the writer.
    let services = || originals().filter(|user| !user.spec.mode.is_job());
    let is_chosen = services().next().is_some() && services().all(VolumeUser::has_chosen_partition)
        || originals().any(|user| {
            user.spec.is_member_group
                || user.has_chosen_partition() && user.spec.partition == Partition::Fenced
        });
    let mut bundle = Bundle {
        sizes: sizes.collect(),
        owner: candidates.min().map(|(_, slot_id)| slot_id),
        services: users().map(|user| user.service.id).collect(),
        is_shared: mounts.len() > 1,
        terms: volumes.iter().filter_map(|name| terms.get(*name)).cloned().collect(),
        copies: users().map(|user| user.follows.copies).max().unwrap_or_default(),
        partition: strictest(originals().map(VolumeUser::partition)),
        has_default_partition: !is_chosen,
        policy: users()
            .map(|user| user.follows.policy)
            .fold(VolumePolicy::default(), VolumePolicy::strictest),
        volumes: volumes.into_iter().cloned().collect(),
        labelled: None,
    };
    bundle.apply_fencing();
    bundle
}

fn strictest(policies: impl Iterator<Item = Partition>) -> Partition {
    let strictness = |policy: &Partition| match policy {
        Partition::Available => 0,
        Partition::Majority => 1,
        Partition::Fenced => 2,
    };
    policies.max_by_key(strictness).unwrap_or_default()
}

/// Applies the settings of its bundles to a service's spec: the most standby copies, and the strictest partition policy.
fn membership(user: &VolumeUser, by_volume: &BTreeMap<String, Arc<Bundle>>) -> BundleMembership {
    let volumes = user.follows.names.iter().flat_map(|source| user.expansions(source));
    let bundles: BTreeMap<String, Arc<Bundle>> = volumes
        .filter_map(|name| by_volume.get(&name).cloned().map(|bundle| (name, bundle)))
        .collect();
    let mut follows = user.follows.clone();
    follows.copies = bundles.values().map(|bundle| bundle.copies).fold(follows.copies, u32::max);
    let mut spec = user.spec.clone();
    spec.replication = Some(follows);
    let own = if user.has_chosen_partition() { spec.partition } else { Partition::Available };
    // The first start of one replica needs a majority, which must not keep the others from restarting beside their data.
    let has_data = bundles.values().any(|bundle| !bundle.terms.is_empty());
    let deciding = bundles
        .values()
        .filter(|bundle| !(has_data && bundle.terms.is_empty() && bundle.is_unfenced_by_default()));
    spec.partition = strictest(deciding.map(|bundle| bundle.partition).chain([own]));
    spec.has_tie_breaker = !user.has_chosen_partition()
        && bundles.values().all(|bundle| bundle.is_unfenced_by_default());
    // With start-first the old and the new task of a slot would both have the volume open.
    (spec.update.start_first, spec.rollback.start_first) = (false, false);
    BundleMembership { spec, bundles }
}
