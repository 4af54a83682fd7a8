//! Executes the steps in the life cycle of PersistentVolumeClaims.

use serde_json::Value;
use shoal_kubernetes::json::Json;
use shoal_kubernetes::resources::Target;
use shoal_kubernetes::stored::Stored;
use shoal_kubernetes::view::Document;
use shoal_kubernetes::{ApiFailure, claims, commands};
use shoal_system::clock::wall_now;

use super::store;
use crate::state::Api;

async fn load(api: &Api, namespace: &str) -> Result<Vec<Document>, ApiFailure> {
    store::documents(api, "persistentvolumeclaims", namespace, "").await
}

async fn save(
    api: &Api,
    target: &Target,
    current: Option<&Document>,
    claim: &Stored,
) -> Result<(), ApiFailure> {
    let put = store::put(api, target, current, claim, None)?;
    store::execute(api, target, commands::change_document(put, false)).await.map(drop)
}

/// Stores the claims of a StatefulSet's pods that do not exist yet.
pub(super) async fn create_from_templates(
    api: &Api,
    workload: &Value,
    replicas: u64,
) -> Result<(), ApiFailure> {
    if !workload["spec"]["volumeClaimTemplates"].is_set() {
        return Ok(());
    }
    let existing = load(api, workload.namespace()).await?;
    for (target, claim) in claims::find_missing(workload, replicas, &existing)? {
        match save(api, &target, None, &claim).await {
            // Another request has created it.
            Err(failure) if failure == ApiFailure::outdated(target.resource, &target.name) => {}
            result => result?,
        }
    }
    Ok(())
}

/// Begins a deletion, which [`sweep`] completes.
pub(super) async fn mark_deleted(
    api: &Api,
    target: &Target,
    claim: &Document,
) -> Result<(), ApiFailure> {
    match claims::mark_deleted(&claim.stored, wall_now()) {
        Some(marked) => save(api, target, Some(claim), &marked).await,
        None => Ok(()),
    }
}

/// Completes the deletion of the claims that workloads no longer use.
pub(super) async fn sweep(api: &Api, namespace: &str) -> Result<(), ApiFailure> {
    // The first round removes the volumes, and the second their claims.
    for _ in 0..2 {
        let all = load(api, namespace).await?;
        if all.iter().all(|claim| claim.stored.deleted_ms.is_none()) {
            break;
        }
        let workloads = store::workloads(api, namespace, |_| true, false).await?;
        let steps = claims::plan_removals(&all, &workloads, &api.node.volume_catalog().await);
        for (target, command) in steps {
            match store::execute(api, &target, command).await {
                // Another request was faster, or a service mounts the volume.
                Err(failure) if matches!(failure.code, 404 | 409) => {}
                result => drop(result?),
            }
        }
    }
    Ok(())
}
