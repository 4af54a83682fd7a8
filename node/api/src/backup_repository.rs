//! What the API and the daemon's backup jobs share: a target's stored credentials, the cluster's identity, and the events
//! of deletions.

use shoal_backups::state::ClusterState;
use shoal_backups::{CLUSTER_SERIES, Identity, Manifest, Target};
use shoal_core::backups::Lineage;
use shoal_model::io::event::{Event, EventKind};
use shoal_model::rfc3339::with_seconds;
use shoal_model::spec::files::RedactedBytes;
use shoal_secrets::vault::{Vault, backup_target_name};
use shoal_system::clock::wall_now;

use crate::backend::{Backend, Handles};

pub(crate) fn encrypt_target(
    vault: &Vault,
    name: &str,
    target: &Target,
) -> Result<RedactedBytes, String> {
    let json = serde_json::to_vec(target).map_err(|error| error.to_string())?;
    vault.encrypt(&backup_target_name(name), &json).map_err(|error| error.to_string())
}

/// # Errors
/// The reason, which never quotes the credentials.
pub fn decrypt_target(vault: &Vault, name: &str, stored: &RedactedBytes) -> Result<Target, String> {
    let json =
        vault.decrypt(&backup_target_name(name), stored).map_err(|error| error.to_string())?;
    serde_json::from_slice(&json)
        .map_err(|_| format!("backup target {name} was added by a newer shoal: upgrade this host"))
}

pub fn identity_of(state: &ClusterState) -> Identity {
    Identity {
        cluster: state.token.cluster().to_string(),
        members: state.members().collect(),
        restores: Lineage::read(&state.records).restores,
    }
}

/// The name under which a repository stores one of the core's series.
pub fn stored_series_name(series: &str) -> &str {
    if series == shoal_core::backups::CLUSTER_SERIES { CLUSTER_SERIES } else { series }
}

/// Returns a function that records the deletion of a backup as an event. `subject` is the series' volume or service.
pub async fn deletion_recorder(
    backend: &dyn Backend,
    target: &str,
    subject: &str,
    cause: &'static str,
) -> impl Fn(&Manifest) + Send + Sync + use<> {
    let Handles { core, history, .. } = backend.handles();
    let (target, subject, name) = (target.to_owned(), subject.to_owned(), subject.to_owned());
    let owners = core.read(move |node| {
        let namespace = node.access().namespaces.owner(&name).map(|owner| owner.name.clone());
        (node.find_service(&name).map(|service| service.name), namespace)
    });
    let (service, namespace) = owners.await.unwrap_or_default();
    move |backup: &Manifest| {
        let Manifest { id, series, taken, .. } = backup;
        let text = format!(
            "backup {id} of {series}, taken at {}, was deleted from {target} {cause}",
            with_seconds(*taken)
        );
        tracing::info!("{text}");
        let subject = if subject.is_empty() { &target } else { &subject };
        let event = Event::new(&text, wall_now(), EventKind::BackupDeleted, subject, &text);
        history.record(Event { service: service.clone(), namespace: namespace.clone(), ..event });
    }
}
