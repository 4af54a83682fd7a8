//! Derives from a cluster's records what a restore from a backup target has left to do, so that it can be repeated.

use std::collections::BTreeSet;

use membership::id::NodeId;
use membership::record::{Kind, Record};
use membership::time::Wall;
use shoal_model::io::restore::RestoreProgress;
use shoal_model::spec::backup::{BackupPolicy, is_directory};

use crate::backups::local_data::LocalData;
use crate::commands::holds::view_of;
use crate::desired::service_records::Hold;
use crate::view::members::{Admission, AdmissionBody};

fn is_admitted(record: &Record) -> bool {
    record.key.kind == Kind::Admission
        && serde_json::from_slice::<AdmissionBody>(record.body.as_deref().unwrap_or_default())
            .is_ok_and(|body| body.state == Admission::Admitted)
}

pub fn read_restore_progress(records: &[Record], wall: Wall) -> RestoreProgress {
    let admissions = records.iter().filter(|record| is_admitted(record));
    let members = Vec::from_iter(admissions.map(|record| NodeId(record.key.id)));
    let mut progress = RestoreProgress {
        members: members.iter().map(NodeId::to_string).collect(),
        ..RestoreProgress::default()
    };
    let view = view_of(records, wall);
    let (mut writable, pinned) = (BTreeSet::new(), LocalData::of_cluster(&view));
    progress.pinned_sources.extend(pinned.sources().cloned());
    for service in view.services().iter().filter(|service| service.origin.is_none()) {
        let volumes = service.bundles.values().flat_map(|bundle| bundle.volumes.iter().cloned());
        let mut local = pinned.sources_of(service);
        local.retain(|source| !is_directory(source));
        let volumes = volumes.chain(local.clone());
        let policy = BackupPolicy::parse(&service.submitted).unwrap_or_default();
        progress.pinned_sources.extend(policy.pinned_sources().cloned());
        // This hold keeps a service stopped until its volumes are imported. Without a `next` one, it starts afterwards.
        if let Some(Hold::Restore { until, next }) = &service.body.hold {
            progress.until = Some(*until);
            if next.is_none() {
                progress.starts_services = true;
                progress.required.extend(service.bundles.keys().cloned().chain(local));
            }
            progress.held.push(service.id.to_string());
            progress.pending.extend(volumes);
        } else {
            writable.extend(volumes);
        }
    }
    // A writer term names the hosts that have a volume's data. The volume is imported once one of them is a current
    // member.
    for term in view.writer_terms().iter() {
        let has_data = members.iter().any(|member| term.has_data_on(*member));
        // The first import gives the whole bundle a writer, so the records do not show whether the others followed.
        let may_be_partial =
            progress.until.is_some() && !term.bundle.is_empty() && !writable.contains(&term.volume);
        if has_data && !may_be_partial {
            progress.pending.remove(&term.volume);
        } else {
            progress.pending.insert(term.volume.clone());
        }
        let bundle = term.bundle.iter().chain([&term.volume]).cloned().collect();
        progress.bundles.insert(term.volume.clone(), bundle);
    }
    for set in &pinned.sets {
        let mut bundle = set.data.sources.clone();
        bundle.retain(|source| !is_directory(source));
        progress.bundles.extend(bundle.iter().map(|volume| (volume.clone(), bundle.clone())));
    }
    progress
}
