//! Commands that change backup targets, and the admission of a service's backup labels.

use std::collections::BTreeSet;

use membership::record::Record;
use membership::time::{Now, Wall};
use rand::RngExt;
use shoal_model::io::backups::{TargetChange, TargetSettings};
use shoal_model::io::command::{CommandError, Outcome, Reply, conflict, invalid, not_found};
use shoal_model::spec::backup::{BackupPolicy, DUMP, EXCLUDE, MAX_DUMPED_REPLICAS, PATHS, TARGETS};
use shoal_model::spec::{Mode, ServiceSpec, written_data};

use crate::backups::local_data::LocalData;
use crate::backups::series::{Series, selected_services};
use crate::backups::stored::{BackupTarget, RunRequest};
use crate::commands::drafter::Drafter;
use crate::commands::limits::peak_replicas;
use crate::desired::services::Service;
use crate::records::json_body;
use crate::view::View;

const MAX_TARGETS: usize = 16;

impl Drafter<'_> {
    pub(super) fn change_backup_target(&mut self, change: TargetChange, now: Now) -> Outcome {
        let (view, wall) = (&self.env.view, self.peers.schedule_time(self.env, now));
        let (mut writes, mut warnings) = (Vec::new(), Vec::new());
        match change {
            TargetChange::Validate(settings) => check_new_target(view, &settings)?,
            TargetChange::Add { settings, location, credentials } => {
                check_new_target(view, &settings)?;
                let target = BackupTarget {
                    v: 1,
                    id: self.env.rng.random::<u64>().max(1),
                    settings,
                    location,
                    credentials: credentials.bytes().to_vec(),
                    since: wall,
                    is_paused: false,
                };
                let gaps = LocalData::of(view, &selected_services(view, &target)).gaps;
                let missing = BTreeSet::from_iter(gaps.iter().map(|gap| gap.source.as_str()));
                if !missing.is_empty() {
                    warnings.push(format!(
                        "the backups fail until they include or exclude {}: see `shoal backup status`",
                        Vec::from_iter(missing).join(", ")
                    ));
                }
                writes.push((BackupTarget::key(&target.settings.name), json_body(&target)?));
            }
            TargetChange::Update { name, settings, credentials } => {
                let old = find_target(view, &name)?;
                let settings = settings.apply_to(&old.settings);
                settings.check().map_err(invalid)?;
                let credentials =
                    credentials.map_or_else(|| old.credentials.clone(), |new| new.bytes().to_vec());
                let target = BackupTarget { settings, credentials, since: wall, ..old.clone() };
                warnings.extend(deselection_warning(view, &old, &target));
                writes.push((BackupTarget::key(&name), json_body(&target)?));
            }
            // An operator has pruned these series of backups, which settles the findings that asked for it.
            TargetChange::Pruned { name, series, accepts_size } => {
                let target = find_target(view, &name)?;
                for key in series.iter().map(|series| target.progress_key(series)) {
                    let mut progress = key.read(view.registers()).unwrap_or_default();
                    let Some(success) = &mut progress.success else { continue };
                    success.findings.surplus = 0;
                    if accepts_size {
                        success.findings.shrinkage = None;
                    }
                    writes.push(key.write(&progress)?);
                }
            }
            TargetChange::Remove { name } => {
                let state = find_target(view, &name)?.state_records(view.registers());
                writes.push((BackupTarget::key(&name), None));
                writes.extend(state.iter().map(|record| (record.key, None)));
            }
            TargetChange::SetPaused { name, is_paused } => {
                let target = BackupTarget { is_paused, since: wall, ..find_target(view, &name)? };
                writes.push((BackupTarget::key(&name), json_body(&target)?));
            }
            TargetChange::Run { name } => {
                let (target, request) = prepare_request(view, &name, wall)?;
                writes.push(target.request_key().write(&request)?);
            }
            TargetChange::RunSeries { name, series } => {
                let (target, request) = prepare_request(view, &name, wall)?;
                for series in &series {
                    writes.push(target.series_request_key(series).write(&request)?);
                }
            }
        }
        Ok((self.draft_all(writes, now)?, Reply::Done { warnings }))
    }
}

fn prepare_request(
    view: &View,
    name: &str,
    wall: Wall,
) -> Result<(BackupTarget, RunRequest), CommandError> {
    let target = find_target(view, name)?;
    if target.is_paused {
        return Err(conflict(format!(
            "backup target {name} is paused. Unless this cluster is a restore drill, run `shoal backup target resume {name}` first"
        )));
    }
    // The time of a request must exceed that of the last one, even if this node's clock is behind.
    let last = Series::all(view, &target, wall).iter().map(|series| series.request).max();
    let at = wall.max(Wall(last.unwrap_or_default().0.saturating_add(1)));
    Ok((target, RunRequest { v: 1, at }))
}

fn find_target(view: &View, name: &str) -> Result<BackupTarget, CommandError> {
    BackupTarget::named(view.registers(), name).ok_or_else(|| {
        not_found(format!(
            "there is no backup target {name:?}: `shoal backup target ls` lists them"
        ))
    })
}

fn check_new_target(view: &View, settings: &TargetSettings) -> Result<(), CommandError> {
    settings.check().map_err(invalid)?;
    if BackupTarget::named(view.registers(), &settings.name).is_some() {
        return Err(conflict(format!(
            "backup target {0} already exists: change it with `shoal backup target update {0}`, or print its key again with `shoal backup target key {0}`",
            settings.name
        )));
    }
    if BackupTarget::all(view.registers()).len() >= MAX_TARGETS {
        return Err(conflict(format!("a cluster can have at most {MAX_TARGETS} backup targets")));
    }
    Ok(())
}

/// Whether the service has anything to back up: a replicated volume, a dump, or data on the host that it is pinned to.
fn has_data(service: &Service, policy: &BackupPolicy) -> bool {
    !service.bundles.is_empty()
        || policy.dump.is_some()
        || !policy.pinned.is_empty()
        || service.active().is_some_and(has_pinned_data)
}

fn has_pinned_data(spec: &ServiceSpec) -> bool {
    spec.pin().is_some() && !written_data::list(&spec.submitted).is_empty()
}

fn deselection_warning(view: &View, old: &BackupTarget, new: &BackupTarget) -> Option<String> {
    let names = |target| {
        let selected = selected_services(view, target).into_iter();
        let with_data = selected.filter(|(service, policy)| has_data(service, policy));
        BTreeSet::from_iter(with_data.map(|(service, _)| service.name()))
    };
    let dropped = Vec::from_iter(&names(old) - &names(new));
    (!dropped.is_empty()).then(|| {
        let target = &new.settings.name;
        format!("these services are no longer backed up to {target}: {}", dropped.join(", "))
    })
}

/// Checks the backup labels of a spec. `replicated` has the sources of its replicated mounts.
pub(super) fn check_backup_labels(
    view: &View,
    old: Option<&Service>,
    spec: &ServiceSpec,
    replicated: &[String],
) -> Result<(), CommandError> {
    let policy = BackupPolicy::parse(&spec.submitted);
    if policy.as_ref().is_ok_and(|policy| policy.dump.is_some())
        && (spec.mode != Mode::Replicated
            || spec.submitted.pool().is_some()
            || peak_replicas(view, spec) > u64::from(MAX_DUMPED_REPLICAS))
    {
        return Err(invalid(format!(
            "label {DUMP}: only a replicated service with up to {MAX_DUMPED_REPLICAS} replicas, outside a pool, can have a dump"
        )));
    }
    if let Ok(policy) = &policy
        && !policy.pinned.is_empty()
    {
        check_pinned_data(view, spec, policy)?;
    }
    if let Ok(policy) = &policy {
        check_excluded(spec, policy)?;
    }
    // A service can still be updated after its target was removed.
    if old.is_some_and(|old| BackupPolicy::parse(&old.submitted) == policy) {
        return Ok(());
    }
    let policy = policy?;
    if !policy.needs_target() {
        return Ok(());
    }
    if policy.pinned.is_empty()
        && policy.dump.is_none()
        && (policy.skips_volumes || replicated.is_empty() && !has_pinned_data(spec))
    {
        return Err(invalid(format!(
            "the {TARGETS} labels select nothing to back up: replicate a volume with shoal.copies=1, pin the service, set {DUMP}, or set {TARGETS}=none"
        )));
    }
    check_targets_exist(&policy, &BackupTarget::all(view.registers())).map_err(invalid)
}

fn check_excluded(spec: &ServiceSpec, policy: &BackupPolicy) -> Result<(), CommandError> {
    let Some(replication) = &spec.replication else { return Ok(()) };
    for mount in &spec.submitted.container().mounts {
        if replication.names.contains(&mount.source)
            && policy.excluded.contains(mount.target.trim_end_matches('/'))
        {
            return Err(invalid(format!(
                "label {EXCLUDE}: volume {} is replicated, and is backed up together with the service's other replicated volumes. To leave all of them out, set {TARGETS}=none",
                mount.source
            )));
        }
    }
    Ok(())
}

/// Checks a service that backs up unreplicated data. That data exists on one host, to which a constraint must pin it.
fn check_pinned_data(
    view: &View,
    spec: &ServiceSpec,
    policy: &BackupPolicy,
) -> Result<(), CommandError> {
    let refuse = |reason: String| Err(invalid(format!("label {PATHS}: {reason}")));
    let Some(pin) = spec.pin() else {
        return refuse("the service could start on a host without its data. Pin it with a constraint such as node.hostname==HOST".to_owned());
    };
    if spec.submitted.pool().is_some() {
        return refuse("restricted hosts take no backups".to_owned());
    }
    let is_named = |name: &&String| policy.pinned_sources().any(|source| source == *name);
    if let Some(name) = spec.replication.iter().flat_map(|volumes| &volumes.names).find(is_named) {
        return refuse(format!("volume {name} is replicated, and is backed up without this label"));
    }
    // A restore finds a backup by the name of its source, so that name must mean the data of one host.
    for other in
        view.services().iter().filter(|other| other.origin.is_none() && other.name() != spec.name)
    {
        let theirs = BackupPolicy::parse(&other.submitted).unwrap_or_default();
        if let Some(source) = theirs.pinned_sources().find(is_named)
            && other
                .spec
                .as_ref()
                .is_ok_and(|other| other.pin().is_some_and(|theirs| theirs.value() != pin.value()))
        {
            return refuse(format!(
                "service {} backs up {source} of another host, and a restore could not tell the two apart. Rename one of them, or remove the other service's label",
                other.name()
            ));
        }
    }
    Ok(())
}

/// # Errors
/// The labels ask for backups that no target would take.
pub(crate) fn check_targets_exist(
    policy: &BackupPolicy,
    targets: &[BackupTarget],
) -> Result<(), String> {
    let is_missing = |name: &&String| targets.iter().all(|target| target.settings.name != **name);
    if let Some(name) = policy.targets.iter().flatten().find(is_missing) {
        return Err(format!(
            "label {TARGETS}: there is no backup target {name}. An admin adds it with `shoal backup target add`"
        ));
    }
    let needs_default = policy.targets.is_none() && policy.needs_target();
    if needs_default && targets.iter().all(|target| target.settings.opt_in) {
        return Err(format!(
            "no backup target applies to the service: add one with `shoal backup target add`, or name one in the label {TARGETS}"
        ));
    }
    Ok(())
}

/// Pauses the targets among restored records. The new cluster may be a drill, or may lack data yet.
pub(super) fn pause_targets(records: &mut [Record]) -> Result<(), CommandError> {
    for record in records {
        if let Some(target) = BackupTarget::of(record) {
            record.body = json_body(&BackupTarget { is_paused: true, ..target })?;
        }
    }
    Ok(())
}
