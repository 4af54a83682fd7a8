//! Reads the definition of one stack from the records of a backup.

use std::collections::BTreeSet;

use membership::id::NodeId;
use membership::record::Record;
use membership::time::Wall;
use serde_json::Value;
use shoal_model::io::restore::{SavedAsset, SavedService, SavedStack};
use shoal_model::spec::backup::BackupPolicy;

use crate::backups::BackupTarget;
use crate::backups::local_data::LocalData;
use crate::backups::series::Series;
use crate::commands::holds::{covered_volumes, view_of};
use crate::desired::services::Service;

/// Returns the stack's services, and the networks, secrets and configs that they use, including external ones.
pub fn read_saved_stack(records: &[Record], stack: &str, wall: Wall) -> SavedStack {
    let (view, mut saved) = (view_of(records, wall), SavedStack::default());
    let is_member = |service: &&Service| {
        service.submitted.stack() == Some(stack)
            && service.origin.is_none()
            && service.shadowed_by.is_none()
            && service.body.document.is_none()
            && service.submitted.one_off_origin().is_none()
    };
    let (pinned, mut names) = (LocalData::of_cluster(&view), BTreeSet::new());
    for target in BackupTarget::all(view.registers()) {
        let all = Series::all(&view, &target, wall).into_iter();
        names.extend(all.filter(|series| series.stacks.contains(stack)).map(|series| series.name));
    }
    saved.series = Some(names);
    let mut hosts_with_ports: Option<Vec<NodeId>> = None;
    for service in view.services().iter().filter(is_member) {
        saved.backed_up.extend(pinned.sources_of(service));
        let policy = BackupPolicy::parse(&service.submitted).unwrap_or_default();
        saved.backed_up.extend(covered_volumes(&view, service));
        saved.backed_up.extend(policy.pinned_sources().cloned());
        for attachment in service.submitted.all_networks() {
            let Ok(id) = attachment.target.parse() else { continue };
            let overlay = view.networks().get(id).filter(|network| !network.is_ingress());
            let local = view.networks().engine_local().get(&id).map(|network| &network.spec);
            if let Some(spec) = overlay.map(|network| &network.spec).or(local) {
                saved.networks.insert(attachment.target.clone(), Value::clone(spec));
            }
        }
        for file in service.submitted.task_template.files().unwrap_or_default() {
            if let Some(asset) = view.assets().get(file.kind, file.id) {
                let (spec, content) = (Value::clone(&asset.spec), asset.content.bytes().to_vec());
                saved
                    .assets
                    .insert(file.id.to_string(), SavedAsset { kind: file.kind, spec, content });
            }
        }
        if let Some(confirmed) = view.confirmations_for(&service.submitted) {
            let ports = service.submitted.public_ports();
            let hosts = hosts_with_ports.get_or_insert_with(|| {
                let members = view.members().iter().filter(|(_, member)| member.belongs());
                members.map(|(id, _)| id).collect()
            });
            hosts.retain(|host| view.closed_among(&ports, &confirmed, *host).is_empty());
        }
        let registry_auth = service.body.registry_auth.clone();
        saved.services.push(SavedService { spec: service.api_spec.parse(), registry_auth });
    }
    saved.hosts_with_ports =
        hosts_with_ports.map(|hosts| hosts.iter().map(ToString::to_string).collect());
    saved
}
