//! Decides what becomes of the data that services write outside their replicated volumes: it is backed up on the host of a pinned
//! service, a label leaves it out, or it is a [`Gap`] that makes the backups fail.
//!
//! The named volumes and project directories of a pinned service need no label. Services that share such data get one backup of one
//! moment, as those of a bundle do.

use std::collections::BTreeSet;

use membership::feature::Feature;
use placement::Constraint;
use shoal_model::spec::backup::{BackupPolicy, EXCLUDE, PATHS, PinnedData, is_directory};
use shoal_model::spec::volumes::{COPIES, PER_HOST};
use shoal_model::spec::written_data::{self, Storage, WrittenData};

use crate::desired::services::Service;
use crate::desired::volumes;
use crate::view::View;

/// Data on one host that is backed up together.
#[derive(Debug)]
pub(crate) struct PinnedSet<'v> {
    /// The series is named after this service.
    pub owner: &'v Service,
    /// The services whose data it has, including the owner.
    pub users: Vec<(&'v Service, BackupPolicy)>,
    pub data: PinnedData,
}

/// Data that no backup has, although no label leaves it out.
#[derive(Debug)]
pub(crate) struct Gap<'v> {
    pub service: &'v Service,
    pub source: String,
    /// The cause and the remedy.
    pub reason: String,
}

#[derive(Debug, Default)]
pub(crate) struct LocalData<'v> {
    pub sets: Vec<PinnedSet<'v>>,
    pub gaps: Vec<Gap<'v>>,
}

fn pin_of(service: &Service) -> Option<&Constraint> {
    service.spec.as_ref().ok()?.pin()
}

impl<'v> PinnedSet<'v> {
    fn new(service: &'v Service, policy: &BackupPolicy, data: PinnedData) -> Self {
        Self { owner: service, users: vec![(service, policy.clone())], data }
    }

    pub(crate) fn is_used_by(&self, service: &Service) -> bool {
        self.users.iter().any(|(user, _)| user.id == service.id)
    }

    fn is_on_host_of(&self, service: &Service) -> bool {
        pin_of(self.owner).map(Constraint::value) == pin_of(service).map(Constraint::value)
    }

    /// Whether it has the source, or a directory around it.
    fn includes(&self, source: &str) -> bool {
        self.data.sources.iter().any(|own| {
            let rest = source.strip_prefix(own.as_str());
            rest.is_some_and(|rest| rest.is_empty() || is_directory(own) && rest.starts_with('/'))
        })
    }

    /// The volumes that may not have been created yet: those of jobs, and those of a service without replicas, which must not fail
    /// the backup of a running one. If all are stopped, a missing volume more likely means that their pin has changed.
    fn find_optional(&self, written: &[(&Service, WrittenData)]) -> BTreeSet<String> {
        let is_running = |service: &Service| {
            service.job.is_none() && service.active().is_some_and(|spec| spec.replicas > 0)
        };
        let any_runs = self.users.iter().any(|(user, _)| is_running(user));
        let mut optional = self.data.sources.clone();
        optional.retain(|source| !is_directory(source));
        for (user, policy) in self.users.iter().filter(|(user, _)| user.job.is_none()) {
            optional.retain(|source| policy.pinned_sources().all(|listed| listed != source));
            if is_running(user) || !any_runs {
                for (_, data) in written.iter().filter(|(writer, _)| writer.id == user.id) {
                    optional.remove(&data.source);
                }
            }
        }
        optional
    }

    /// Whether a label asks for it. Its series then keeps its name.
    fn is_labelled(&self) -> bool {
        let mut labelled = self.users.iter().flat_map(|(_, policy)| policy.pinned_sources());
        labelled.any(|source| self.data.sources.contains(source))
    }
}

impl<'v> LocalData<'v> {
    /// For the services that one target backs up.
    pub(crate) fn of(view: &View, services: &[(&'v Service, BackupPolicy)]) -> Self {
        let mut local = Self::default();
        // A series is named after its oldest service, so that a new one does not rename it.
        let mut by_age = Vec::from_iter(services.iter().filter(|(service, _)| {
            service.shadowed_by.is_none() && service.submitted.one_off_origin().is_none()
        }));
        by_age.sort_by_key(|(service, _)| (service.created, service.id));
        for (service, policy) in &by_age {
            let labelled = policy.pinned.iter().cloned();
            local.sets.extend(labelled.map(|data| PinnedSet::new(service, policy, data)));
        }
        let mut written = Vec::new();
        for (service, policy) in by_age {
            let own = list_unreplicated(view, service, policy);
            if find_obstacle(view, service).is_none() {
                local.add_defaults(service, policy, &own);
            }
            written.extend(own.into_iter().map(|data| (*service, data)));
        }
        for set in &mut local.sets {
            set.data.optional = set.find_optional(&written);
        }
        for (service, data) in written {
            // A volume that has a writer is backed up with its bundle.
            if !service.bundles.contains_key(&data.source) && !local.covers(service, &data) {
                let reason = local.explain_gap(view, service, &data);
                local.gaps.push(Gap { service, source: data.source, reason });
            }
        }
        local
    }

    /// For all services that have not opted out, whichever targets they use.
    pub(crate) fn of_cluster(view: &'v View) -> Self {
        let services = view.services().iter().filter(|service| service.origin.is_none());
        let with_policies = services
            .map(|service| (service, BackupPolicy::parse(&service.submitted).unwrap_or_default()));
        Self::of(view, &Vec::from_iter(with_policies.filter(|(_, policy)| !policy.opts_out())))
    }

    pub(crate) fn sources(&self) -> impl Iterator<Item = &String> {
        self.sets.iter().flat_map(|set| &set.data.sources)
    }

    /// The data that is backed up together with that of a service.
    pub(crate) fn sources_of(&self, service: &Service) -> Vec<String> {
        let sets = self.sets.iter().filter(|set| set.is_used_by(service));
        sets.flat_map(|set| set.data.sources.iter().cloned()).collect()
    }

    fn add_defaults(&mut self, service: &'v Service, policy: &BackupPolicy, own: &[WrittenData]) {
        let mut sources = BTreeSet::new();
        for WrittenData { source, storage, .. } in own {
            // A restore finds a backup by the name of its source, so that name must mean the data of one host.
            let is_taken = self.sets.iter().any(|set| {
                set.data.sources.contains(source)
                    && (set.data.is_live || !set.is_on_host_of(service))
            });
            if matches!(storage, Storage::Volume | Storage::ProjectDirectory) && !is_taken {
                sources.insert(source.clone());
            }
        }
        if sources.is_empty() {
            return;
        }
        let is_related = |set: &PinnedSet<'_>| {
            !set.data.is_live
                && (set.is_used_by(service) || !set.data.sources.is_disjoint(&sources))
        };
        let Some(first) = self.sets.iter().position(is_related) else {
            let data = PinnedData { sources, ..PinnedData::default() };
            self.sets.push(PinnedSet::new(service, policy, data));
            return;
        };
        let is_merged = |set: &mut PinnedSet<'_>| is_related(set) && !set.is_labelled();
        for other in Vec::from_iter(self.sets.extract_if(first + 1.., is_merged)) {
            self.sets[first].users.extend(other.users);
            self.sets[first].data.sources.extend(other.data.sources);
        }
        sources.retain(|source| self.sources().all(|known| known != source));
        let joined = &mut self.sets[first];
        joined.data.sources.extend(sources);
        if !joined.is_used_by(service) {
            joined.users.push((service, policy.clone()));
        }
    }

    fn covers(&self, service: &Service, data: &WrittenData) -> bool {
        // Such a service finds the same directory on every host, so that of any host will do.
        let is_on_share = is_directory(&data.source)
            && pin_of(service).is_none()
            && !service.submitted.mode.kind().is_global()
            && service.submitted.label(PER_HOST).is_none();
        let mut sets = self.sets.iter().filter(|set| set.includes(&data.source));
        sets.any(|set| is_on_share || set.is_on_host_of(service))
    }

    fn explain_gap(&self, view: &View, service: &Service, data: &WrittenData) -> String {
        let WrittenData { source, target, storage } = data;
        let rival = self.sets.iter().find(|set| set.data.sources.contains(source));
        let cause = match (storage, find_obstacle(view, service), rival) {
            (Storage::Unsupported, ..) => {
                "shoal cannot read its storage. Use your own tools".into()
            }
            (_, Some(Obstacle::OlderMember), _) => {
                "a member runs an older shoal. Finish the upgrade".into()
            }
            (_, Some(Obstacle::Restricted), _) => {
                "restricted hosts take no backups. Use your own tools".into()
            }
            (_, Some(Obstacle::Unpinned), _) if service.submitted.mode.kind().is_global() => {
                "each host has its own. Use your own tools".into()
            }
            (Storage::Volume, Some(Obstacle::Unpinned), _) => {
                format!("it is not replicated. Give it the label {COPIES}=1, or pin the service")
            }
            (_, Some(Obstacle::Unpinned), _) => format!(
                "the service is not pinned to a host. Add the path to the label {PATHS} of a service that is"
            ),
            (_, None, Some(set)) => {
                format!("{} backs up that name on another host. Rename one", set.owner.name())
            }
            (_, None, None) => {
                format!(
                    "it is a path of the host. If it is a directory, add {target} to the label {PATHS}, and if it is a file, mount its directory instead"
                )
            }
        };
        format!("{cause}. To leave it out, add {target} to the label {EXCLUDE}")
    }
}

/// The reason for which no host backs up the local data of a service.
enum Obstacle {
    Unpinned,
    Restricted,
    /// It would back up only what the labels list, and delete the progress records of other series.
    OlderMember,
}

fn find_obstacle(view: &View, service: &Service) -> Option<Obstacle> {
    if service.submitted.pool().is_some() {
        return Some(Obstacle::Restricted);
    }
    if pin_of(service).is_none() {
        return Some(Obstacle::Unpinned);
    }
    let is_older = view.members().iter().any(|(id, member)| {
        member.profile.as_ref().is_some_and(|profile| !profile.supports(Feature::SafeDefaults))
            && view.members().holds_claims(id)
    });
    is_older.then_some(Obstacle::OlderMember)
}

/// The data of a service's current slots. A stopped service has that of the slots that its spec asks for.
pub(crate) fn list_written(view: &View, service: &Service) -> Vec<WrittenData> {
    let mut written = match service.active().map(|spec| spec.replicas) {
        Some(replicas @ 1..) => {
            written_data::list_with_replicas(&service.submitted, replicas.into())
        }
        _ => written_data::list(&service.submitted),
    };
    for data in &mut written {
        // The cluster has the definition of a shared volume, so its mounts look like those of a local one.
        if volumes::read(view.registers(), &data.source).is_some() {
            data.storage = Storage::Unsupported;
        }
    }
    written
}

/// The data that the service's labels do not leave out, and that has no standby copies. An import gives a local volume a writer, and
/// thereby a bundle, but it stays pinned data.
fn list_unreplicated(view: &View, service: &Service, policy: &BackupPolicy) -> Vec<WrittenData> {
    if policy.skips_volumes {
        return Vec::new();
    }
    let mut written = list_written(view, service);
    written.retain(|data| {
        let bundle = service.bundles.get(&data.source);
        !policy.excluded.contains(&data.target)
            && bundle.is_none_or(|bundle| bundle.copies == 0 && !service.is_member_group())
    });
    written
}
