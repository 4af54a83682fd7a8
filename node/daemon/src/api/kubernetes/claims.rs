//! The life cycle of PersistentVolumeClaims. Only the deletion of a claim removes its volume, and only once no workload uses it.

use std::collections::BTreeSet;

use kubernetes::admit::{self, Change, Validation};
use kubernetes::json::Json;
use kubernetes::resources::Target;
use kubernetes::stored::Stored;
use kubernetes::view::Document;
use kubernetes::{Failure, Resource, names, translate};
use node::io::command::Command;
use serde_json::Value;

use super::store;
use crate::api::state::Api;
use crate::clock::wall_now;

const PLURAL: &str = "persistentvolumeclaims";

fn target(namespace: &str, name: &str) -> Target {
    Target::new(Resource::known("PersistentVolumeClaim"), namespace, name)
}

/// Stores the claims of a StatefulSet's pods that do not exist yet.
pub(super) async fn create_from_templates(
    api: &Api,
    workload: &Value,
    replicas: u64,
) -> Result<(), Failure> {
    let wanted = Vec::from_iter(translate::template_claims(workload, replicas));
    if wanted.is_empty() {
        return Ok(());
    }
    let existing = store::documents(api, PLURAL, workload.namespace(), "").await?;
    let existing = BTreeSet::from_iter(existing.iter().map(|it| it.stored.object.name()));
    for claim in wanted.into_iter().filter(|it| !existing.contains(it.name())) {
        let target = target(workload.namespace(), claim.name());
        let admitted = admit::admit(&target, &Change::Create(claim), None, Validation::Ignore)?;
        let put = store::put(api, &target, None, &admitted.stored, None)?;
        unless_outdated(
            &target,
            store::execute(api, &target, store::change(put, false)).await.map(drop),
        )?;
    }
    Ok(())
}

/// Another request has changed the claim, and its change stands.
fn unless_outdated(target: &Target, result: Result<(), Failure>) -> Result<(), Failure> {
    result.or_else(|failure| {
        if failure == Failure::outdated(target.resource, &target.name) {
            Ok(())
        } else {
            Err(failure)
        }
    })
}

pub(super) async fn delete(api: &Api, target: &Target, claim: &Document) -> Result<(), Failure> {
    let is_used = in_use(api, &target.namespace).await?.contains(&target.name);
    if !is_used && remove_volume(api, target).await? {
        return store::remove(api, target, claim).await;
    }
    if claim.stored.deleted_ms.is_some() {
        return Ok(());
    }
    let mut stored: Stored = claim.stored.clone();
    stored.deleted_ms = Some(wall_now().0);
    let put = store::put(api, target, Some(claim), &stored, None)?;
    store::execute(api, target, store::change(put, false)).await.map(drop)
}

/// Completes the deletion of the claims that workloads no longer use.
pub(super) async fn sweep(api: &Api, namespace: &str) -> Result<(), Failure> {
    for claim in store::documents(api, PLURAL, namespace, "").await? {
        if claim.stored.deleted_ms.is_some() {
            let target = target(namespace, claim.stored.object.name());
            unless_outdated(&target, delete(api, &target, &claim).await)?;
        }
    }
    Ok(())
}

async fn in_use(api: &Api, namespace: &str) -> Result<BTreeSet<String>, Failure> {
    let workloads = store::workloads(api, namespace, |_| true, false).await?;
    Ok(workloads
        .iter()
        .flat_map(|it| translate::claims_in_use(&it.stored.object, it.service.info.desired))
        .collect())
}

/// Returns false if a service still mounts the volume. A shared volume belongs to the admin who defined it, and stays.
async fn remove_volume(api: &Api, claim: &Target) -> Result<bool, Failure> {
    let name = names::volume(&claim.namespace, &claim.name);
    if !api.node.volume_catalog().await.writers.contains_key(&name) {
        return Ok(true);
    }
    match store::execute(api, claim, Command::RemoveVolume { name }).await {
        Err(failure) if failure.code == 409 => Ok(false),
        Err(failure) if failure.code != 404 => Err(failure),
        _ => Ok(true),
    }
}
