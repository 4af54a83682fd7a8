//! The life cycle of PersistentVolumeClaims. Only the deletion of a claim removes its volume, and only once no workload uses it.
//!
//! A deletion has three steps: the claim is marked, its volume is removed, and the claim is removed. Each step follows from the
//! state, so any node can complete a deletion that was postponed or interrupted.

use std::collections::BTreeSet;

use membership::time::Wall;
use serde_json::Value;
use shoal_core::query::volumes::VolumeCatalog;
use shoal_model::io::command::Command;

use crate::admit::{Change, Validation, admit};
use crate::json::Json;
use crate::resources::Target;
use crate::stored::Stored;
use crate::view::{Document, Workload};
use crate::{ApiFailure, Resource, commands, names, translate};

pub const KIND: &str = "PersistentVolumeClaim";

pub fn target(namespace: &str, name: &str) -> Target {
    Target::new(Resource::known(KIND), namespace, name)
}

/// The claims of a StatefulSet's pods that do not exist yet.
pub fn find_missing(
    workload: &Value,
    replicas: u64,
    existing: &[Document],
) -> Result<Vec<(Target, Stored)>, ApiFailure> {
    let existing = BTreeSet::from_iter(existing.iter().map(|claim| claim.stored.object.name()));
    let missing = translate::template_claims(workload, replicas)
        .filter(|claim| !existing.contains(claim.name()));
    let create = |claim: Value| {
        let target = target(workload.namespace(), claim.name());
        let admitted = admit(&target, &Change::Create(claim), None, Validation::Ignore)?;
        Ok((target, admitted.stored))
    };
    missing.map(create).collect()
}

/// The claim as it is stored when it is deleted. `None` if it is marked already.
pub fn mark_deleted(claim: &Stored, now: Wall) -> Option<Stored> {
    claim.deleted_ms.is_none().then(|| Stored { deleted_ms: Some(now.0), ..claim.clone() })
}

/// The next step for each marked claim that no workload uses. The claims and the workloads are those of one namespace.
///
/// The core refuses to remove a volume that another service mounts, and the claim then stays. A shared volume belongs to the
/// admin who defined it, and is not removed.
pub fn plan_removals(
    claims: &[Document],
    workloads: &[Workload],
    volumes: &VolumeCatalog,
) -> Vec<(Target, Command)> {
    // Scaling to 0 releases the claims, so that a database can be reset. A job keeps them for its next run.
    let is_idle = |workload: &&Workload| {
        matches!(workload.stored.kind(), "Deployment" | "StatefulSet")
            && workload.service.info.desired == 0
    };
    let idle_users =
        Vec::from_iter(workloads.iter().filter(is_idle).map(|workload| workload.service.info.id));
    let used = workloads.iter().filter(|workload| !is_idle(workload)).flat_map(|workload| {
        translate::claims_in_use(&workload.manifest, workload.service.info.desired)
    });
    let used = BTreeSet::from_iter(used);
    let is_due = |claim: &&Document| {
        claim.stored.deleted_ms.is_some() && !used.contains(claim.stored.object.name())
    };
    let plan = |claim: &Document| {
        let target = target(claim.stored.object.namespace(), claim.stored.object.name());
        let name = names::volume(&target.namespace, &target.name);
        let has_volume = volumes.writers.contains_key(&name);
        (
            target,
            if has_volume {
                Command::RemoveVolume { name, idle_users: idle_users.clone(), is_move: false }
            } else {
                commands::remove_document(claim)
            },
        )
    };
    claims.iter().filter(is_due).map(plan).collect()
}
