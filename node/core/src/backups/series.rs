//! Derives the series of a target from the view: what is backed up, with which settings, and which hosts can do it.

use std::collections::{BTreeMap, BTreeSet};
use std::slice::from_ref;

use membership::id::{NodeId, ServiceId};
use membership::member::MemberState;
use membership::time::{Millis, Wall};
use shoal_model::io::backups::{
    BackupSource, MISSING_SERIES_PREFIX, VOLUME_SERIES_PREFIX, VolumeSeries,
};
use shoal_model::io::operations::Operation;
use shoal_model::io::retention::Rule;
use shoal_model::slot::{Slot, SlotId};
use shoal_model::spec::backup::{BackupPolicy, DumpHook, MAX_DUMPED_REPLICAS, PinnedData};
use shoal_model::spec::schedule::Schedule;

use super::local_data::{Gap, LocalData, PinnedSet, list_written};
use super::selection::select_in_bundle;
use super::stored::{BackupTarget, Progress};
use crate::desired::bundles::Bundle;
use crate::desired::operations::read_operation;
use crate::desired::services::Service;
use crate::desired::writer_terms::WriterTerm;
use crate::view::{View, to_placement};

pub const CLUSTER_SERIES: &str = "cluster";
/// A new service gets this long to initialise its data before its first unscheduled backup.
const STARTUP_GRACE: Millis = Millis::from_secs(300);

/// The hosts that can take a backup, in order of preference, or the reason why there is none.
type Candidates = Result<Vec<(NodeId, BackupSource)>, String>;

/// The successive backups of one source on one target.
#[derive(Debug)]
pub(crate) struct Series<'a> {
    pub target: &'a BackupTarget,
    pub name: String,
    pub subject: String,
    pub stacks: BTreeSet<String>,
    /// Empty unless it is a series of replicated volumes.
    pub volumes: Vec<String>,
    /// One for each service that uses the source. Empty if this version cannot read them.
    pub schedules: Vec<Schedule>,
    pub rules: Vec<Rule>,
    /// A dump whose service has no replicas, so that no backup is due.
    pub is_stopped: bool,
    /// A backup could have half-restored data, and displace the backup that the restore needs.
    pub is_being_restored: bool,
    /// When the source came into existence, as far as the records tell.
    pub created: Wall,
    /// The time of the latest `shoal backup run` that concerns it, or 0 if there was none.
    pub request: Wall,
    pub progress: Progress,
    pub candidates: Candidates,
    /// For the cluster state: the checksum and the end of the other backups, unless one of them is running.
    pub follows: Option<(u64, Wall)>,
    /// For the cluster state: the target's series of replicated volumes, except those that are being restored.
    pub volume_series: Vec<VolumeSeries>,
}

impl<'a> Series<'a> {
    /// The cluster state comes last.
    pub(crate) fn all(view: &View, target: &'a BackupTarget, wall: Wall) -> Vec<Self> {
        let mut all = Vec::new();
        let mut bundles = BTreeMap::new();
        let selected = selected_services(view, target);
        let local = LocalData::of(view, &selected);
        // An import gives a local volume a writer, and thereby a bundle, which needs no series of its own.
        let pinned = BTreeSet::from_iter(local.sources());
        for (service, policy) in selected {
            all.extend(Self::of_dumps(view, target, service, &policy));
            let sets = local.sets.iter().filter(|set| set.owner.id == service.id);
            all.extend(sets.map(|set| Self::of_pinned_data(view, target, set, &local)));
            all.extend(Self::of_gaps(view, target, service, &policy, &local.gaps));
            if policy.skips_volumes {
                continue;
            }
            let excluded = list_excluded(view, service, &policy);
            let is_local = |bundle: &Bundle| {
                bundle.copies == 0
                    && !service.is_member_group()
                    && bundle
                        .volumes
                        .iter()
                        .all(|name| pinned.contains(name) || excluded.contains(name))
            };
            // All members of a group have the same data, and a backup freezes the one that it reads.
            let is_backed_up =
                |bundle: &Bundle| !service.is_member_group() || is_of_first_member(service, bundle);
            for bundle in
                service.bundles.values().filter(|bundle| is_backed_up(bundle) && !is_local(bundle))
            {
                let (_, volumes, policies) =
                    bundles.entry(&bundle.volumes).or_insert((bundle, BTreeSet::new(), Vec::new()));
                volumes.extend(select_in_bundle(view, service, bundle));
                policies.push(policy.clone());
            }
        }
        for (bundle, volumes, policies) in bundles.into_values() {
            let volumes = Vec::from_iter(volumes);
            all.extend(Self::of_volumes(view, target, bundle, volumes, &policies));
        }
        all.push(Self::of_cluster_state(view, target, &all, wall));
        all
    }

    /// No service's policy weakens that of another: each pair of schedule and count applies separately.
    fn new(
        view: &View,
        target: &'a BackupTarget,
        name: String,
        policies: &[BackupPolicy],
        candidates: Candidates,
    ) -> Self {
        let (settings, registers) = (&target.settings, view.registers());
        let rule_of = |policy: &BackupPolicy| Rule {
            schedule: policy.schedule.as_ref().unwrap_or(&settings.schedule).clone(),
            zone: settings.zone.clone(),
            keep: policy.keep.unwrap_or(settings.keep),
        };
        let mut rules = Vec::from_iter(policies.iter().map(rule_of));
        rules.dedup();
        let schedules: Result<Vec<_>, _> =
            rules.iter().map(|rule| Schedule::in_zone(&rule.schedule, &rule.zone)).collect();
        let candidates = schedules.clone().and(candidates);
        Self {
            target,
            subject: String::new(),
            stacks: BTreeSet::new(),
            volumes: Vec::new(),
            candidates: candidates.and_then(|all| retain_available(view, all)),
            schedules: schedules.unwrap_or_default(),
            rules,
            is_stopped: false,
            is_being_restored: false,
            created: Wall(0),
            request: target.last_request(registers, &name),
            progress: target.progress_key(&name).read(registers).unwrap_or_default(),
            follows: None,
            volume_series: Vec::new(),
            name,
        }
    }

    /// The series for the selected `volumes` of a bundle. Without a recorded writer (a term), nothing has been written yet.
    fn of_volumes(
        view: &View,
        target: &'a BackupTarget,
        bundle: &Bundle,
        volumes: Vec<String>,
        policies: &[BackupPolicy],
    ) -> Option<Self> {
        let terms = bundle.terms.iter().filter(|term| volumes.contains(&term.volume));
        let term = terms.max_by_key(|term| term.epoch)?;
        let users = bundle.services.iter().filter_map(|id| view.services().get(*id));
        let stacks = BTreeSet::from_iter(users.flat_map(stack_of));
        let is_being_restored = is_being_restored(view, &bundle.volumes, &stacks);
        let candidates = volume_candidates(view, bundle, &volumes, is_being_restored);
        let series = Self::new(view, target, volume_series(&volumes), policies, candidates);
        Some(Self {
            subject: term.volume.clone(),
            stacks,
            volumes,
            is_being_restored,
            created: Wall(term.since_ms),
            ..series
        })
    }

    fn of_dumps(
        view: &View,
        target: &'a BackupTarget,
        service: &Service,
        policy: &BackupPolicy,
    ) -> Vec<Self> {
        let (Some(hook), Some(spec)) = (&policy.dump, service.active()) else { return Vec::new() };
        let of_slot = |index: u32| {
            let task = format!("{}.{index}", service.name());
            let slot_id = SlotId { service: service.id, slot: Slot::Index(index) };
            let candidates = if spec.is_member_group && spec.replicas > 0 {
                member_dump_candidates(view, service, hook)
            } else {
                dump_candidates(view, slot_id, &task, hook)
            };
            Self {
                subject: service.name().to_owned(),
                stacks: stack_of(service),
                created: Wall(service.created.ms),
                is_stopped: spec.replicas == 0,
                ..Self::new(view, target, dump_series(service, index), from_ref(policy), candidates)
            }
        };
        let count =
            if spec.is_member_group { 1 } else { spec.replicas.clamp(1, MAX_DUMPED_REPLICAS) };
        spec.gaps.slots(count).map(of_slot).collect()
    }

    /// The series for local data of a service that is pinned to one host. Its name has no host in it, so a service that
    /// starts empty on another host shows as a series that has shrunk.
    fn of_pinned_data(
        view: &View,
        target: &'a BackupTarget,
        set: &PinnedSet<'_>,
        local: &LocalData<'_>,
    ) -> Self {
        let PinnedSet { owner, users, data } = set;
        let name = format!("{}/{}", if data.is_live { "live" } else { "pinned" }, owner.name());
        let stacks = BTreeSet::from_iter(users.iter().flat_map(|(user, _)| stack_of(user)));
        // A restore on another host leaves the data of the other label empty until it is restored too.
        let is_being_restored = is_being_restored(view, &local.sources_of(owner), &stacks);
        let candidates = if is_being_restored {
            Err("its restore has not been finished or dismissed".to_owned())
        } else if users.iter().any(|(user, _)| user.body.hold.is_some()) {
            Err("its service is held after a restore".to_owned())
        } else {
            pinned_candidates(view, owner, data)
        };
        let policies = Vec::from_iter(users.iter().map(|(_, policy)| policy.clone()));
        Self {
            subject: owner.name().to_owned(),
            stacks,
            is_being_restored,
            created: Wall(owner.created.ms),
            ..Self::new(view, target, name, &policies, candidates)
        }
    }

    /// A series that is always due and that no host can take, so that whatever watches backups reports the service's missing data.
    fn of_gaps(
        view: &View,
        target: &'a BackupTarget,
        service: &Service,
        policy: &BackupPolicy,
        gaps: &[Gap<'_>],
    ) -> Option<Self> {
        let own = Vec::from_iter(gaps.iter().filter(|gap| gap.service.id == service.id));
        // The volumes of a mount's slots have the same reason.
        let sentences = own.chunk_by(|one, next| one.reason == next.reason).map(|gaps| {
            let sources = Vec::from_iter(gaps.iter().map(|gap| gap.source.as_str()));
            format!("no backup has {}, because {}", sources.join(", "), gaps[0].reason)
        });
        let reason = sentences.reduce(|all, next| format!("{all}. Also, {next}"))?;
        let name = format!("{MISSING_SERIES_PREFIX}{}", service.name());
        Some(Self {
            subject: service.name().to_owned(),
            stacks: stack_of(service),
            ..Self::new(view, target, name, from_ref(policy), Err(reason))
        })
    }

    /// The state is backed up again after the other series, so that it has the services and secrets of the newest data.
    fn of_cluster_state(
        view: &View,
        target: &'a BackupTarget,
        others: &[Self],
        wall: Wall,
    ) -> Self {
        let hosts = view.members().iter().map(|(id, _)| (id, BackupSource::ClusterState));
        let name = CLUSTER_SERIES.to_owned();
        let counts = others.iter().flat_map(|series| &series.rules).map(|rule| rule.keep);
        let keep = Some(counts.fold(target.settings.keep, u32::max));
        let policy = BackupPolicy { keep, ..BackupPolicy::default() };
        let mut state = Self::new(view, target, name, &[policy], Ok(hosts.collect()));
        // An ended series is pruned only with its successors, and a restore may be reading it.
        let may_prune = |series: &&Self| !series.volumes.is_empty() && !series.is_being_restored;
        for series in others.iter().filter(may_prune) {
            let Self { name, volumes, rules, .. } = series;
            let (name, volumes, rules) = (name.clone(), volumes.clone(), rules.clone());
            state.volume_series.push(VolumeSeries { name, volumes, rules });
        }
        if others.iter().all(|series| series.running(view, wall).is_none()) {
            let complete = others.iter().filter_map(|series| series.progress.success.as_ref());
            state.follows = complete
                .map(|success| (success.attempt.id, success.ended))
                .reduce(|a, b| (a.0 ^ b.0, a.1.max(b.1)));
        }
        state
    }

    /// When the first backup is due: at once for a source that is older than the target.
    pub(super) fn first_due(&self) -> Wall {
        if self.created <= self.target.since {
            return self.target.since;
        }
        let after_startup = Wall(self.created.0.saturating_add(STARTUP_GRACE.0));
        self.next_tick(self.created).min(after_startup)
    }
}

fn is_of_first_member(service: &Service, bundle: &Bundle) -> bool {
    let first = service.active().and_then(|spec| spec.gaps.slots(1).next());
    first.is_some_and(|index| service.volumes_of(Slot::Index(index)) == bundle.volumes)
}

fn list_excluded(view: &View, service: &Service, policy: &BackupPolicy) -> Vec<String> {
    if policy.excluded.is_empty() {
        return Vec::new();
    }
    let written = list_written(view, service).into_iter();
    written.filter(|data| policy.excluded.contains(&data.target)).map(|data| data.source).collect()
}

fn volume_series(volumes: &[String]) -> String {
    format!("{VOLUME_SERIES_PREFIX}{}", volumes.join(","))
}

fn stack_of(service: &Service) -> BTreeSet<String> {
    service.submitted.stack().into_iter().map(str::to_owned).collect()
}

fn dump_series(service: &Service, slot: u32) -> String {
    format!("dump/{}.{slot}", service.name())
}

/// The names of the series that return when a service is scaled up again.
pub(super) fn possible_series(view: &View, target: &BackupTarget) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for (service, policy) in selected_services(view, target) {
        if policy.dump.is_some() {
            names.extend((1..=MAX_DUMPED_REPLICAS).map(|slot| dump_series(service, slot)));
        }
    }
    for term in view.writer_terms().iter() {
        let volumes = if term.bundle.is_empty() { from_ref(&term.volume) } else { &term.bundle };
        names.insert(volume_series(volumes));
    }
    names
}

/// The services that are backed up to a target.
pub(crate) fn selected_services<'v>(
    view: &'v View,
    target: &BackupTarget,
) -> Vec<(&'v Service, BackupPolicy)> {
    let mut selected = Vec::new();
    for service in view.services().iter().filter(|service| service.origin.is_none()) {
        // An older release may have stored invalid labels. They are reported as an outage.
        let policy = BackupPolicy::parse(&service.submitted).unwrap_or_default();
        let named = policy.targets.as_ref().map(|names| names.contains(&target.settings.name));
        if named.unwrap_or(!target.settings.opt_in) {
            selected.push((service, policy));
        }
    }
    selected
}

fn is_being_restored<'v>(
    view: &View,
    volumes: impl IntoIterator<Item = &'v String>,
    stacks: &BTreeSet<String>,
) -> bool {
    let names = volumes.into_iter().map(|volume| Operation::restore_name(volume));
    let mut names = names.chain(stacks.iter().map(|stack| Operation::stack_restore_name(stack)));
    names.any(|name| read_operation(view.registers(), &name).is_some())
}

/// Standbys come first, because a snapshot on the writer's host freezes the containers.
fn volume_candidates(
    view: &View,
    bundle: &Bundle,
    volumes: &[String],
    is_being_restored: bool,
) -> Candidates {
    // A hold keeps a restored service from running until an operator releases it.
    let is_held = |id: &ServiceId| {
        view.services().get(*id).is_some_and(|service| service.body.hold.is_some())
    };
    if bundle.services.iter().all(is_held) {
        return Err("its service is held after a restore".to_owned());
    }
    if is_being_restored {
        return Err("its restore has not been finished or dismissed".to_owned());
    }
    let (Some(writer), true) = (bundle.writer(), bundle.terms.len() == bundle.volumes.len()) else {
        return Err("its volumes are not on one host yet".to_owned());
    };
    // Only the writer can confirm that a standby copy is current.
    if !view.members().holds_claims(writer) {
        return Err(format!("its writer, {}, is down or has been removed", view.node_name(writer)));
    }
    if bundle.terms.iter().any(|term| term.missing) {
        return Err(format!("its data is missing on {}", view.node_name(writer)));
    }
    // The other members of a group go on writing without it.
    if let Some(owner) = bundle.owner
        && let Some(service) = view.services().get(owner.service)
        && service.is_member_group()
        && view.ready_host(owner).is_none()
    {
        return Err(format!(
            "member {} is not ready, so its data may be outdated",
            service.member_name(owner.slot)
        ));
    }
    let standbys = WriterTerm::in_sync_for_all(&bundle.terms).into_iter();
    let hosts = standbys.filter(|host| *host != writer).chain([writer]);
    let source = |is_standby| BackupSource::Volumes { names: volumes.to_vec(), is_standby };
    Ok(hosts.map(|host| (host, source(host != writer))).collect())
}

/// The service need not be running.
fn pinned_candidates(view: &View, service: &Service, data: &PinnedData) -> Candidates {
    let pin = service.spec.as_ref().ok().and_then(|spec| spec.pin());
    let pin = pin.ok_or("its service is not pinned to a host")?;
    let mut hosts = view.members().iter().filter(|(id, member)| {
        view.members().holds_claims(*id)
            && to_placement::host(*id, member).is_some_and(|host| pin.holds(&host))
    });
    // Exactly one live host must match the pin.
    let (Some((host, _)), None) = (hosts.next(), hosts.next()) else {
        return Err(format!(
            "its host, {}, is down or unknown, or two hosts have that name",
            pin.value()
        ));
    };
    let mut terms = view.writer_terms().iter().filter(|term| data.sources.contains(&term.volume));
    if let Some(term) = terms.find(|term| term.writer != host || term.missing) {
        return Err(format!("the data of volume {} is not on {}", term.volume, pin.value()));
    }
    Ok(vec![(host, BackupSource::Pinned(data.clone()))])
}

fn dump_candidates(view: &View, slot_id: SlotId, task: &str, hook: &DumpHook) -> Candidates {
    for (host, claim) in view.claims().on(slot_id) {
        if claim.is_running()
            && view.members().holds_claims(*host)
            && let Some(container) = claim.task.container.clone()
        {
            let source =
                BackupSource::Dump { task: task.to_owned(), container, hook: hook.clone() };
            return Ok(vec![(*host, source)]);
        }
    }
    Err(format!("task {task} is not running"))
}

/// A group is dumped once, through any member that is ready.
fn member_dump_candidates(view: &View, service: &Service, hook: &DumpHook) -> Candidates {
    let of_member = |slot_id: SlotId| {
        dump_candidates(view, slot_id, &service.member_name(slot_id.slot), hook).ok()
    };
    let candidates = Vec::from_iter(service.group_members().filter_map(of_member).flatten());
    if candidates.is_empty() {
        return Err("no member is ready".to_owned());
    }
    Ok(candidates)
}

fn retain_available(view: &View, mut candidates: Vec<(NodeId, BackupSource)>) -> Candidates {
    candidates.retain(|(host, _)| {
        view.members().get(*host).is_some_and(|member| {
            member.is_member()
                && matches!(member.state, MemberState::Alive | MemberState::Draining)
                && member.profile.is_some()
        })
    });
    if candidates.is_empty() {
        return Err("the hosts that have the data are unstable".to_owned());
    }
    Ok(candidates)
}
