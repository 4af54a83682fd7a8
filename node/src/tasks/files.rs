//! The files of a task, with the contents that the records have now.

use membership::id::AssetId;
use serde_json::Value;

use crate::desired::assets::Assets;
use crate::spec::files::{AssetKind, Reference, SecretDriver, TaskFile, TaskFiles};

impl TaskFiles {
    /// What the template asks for, with the contents as they are now.
    ///
    /// # Errors
    /// Which of it is not here (yet).
    pub(crate) fn gather(template: &Value, assets: &Assets) -> Result<Vec<TaskFile>, String> {
        let gather = |reference: Reference| {
            let found = assets.get(reference.kind, reference.id);
            let asset = found.ok_or_else(|| {
                format!("waiting for the {} {}", reference.kind.name(), reference.name)
            })?;
            Ok(TaskFile {
                path: reference.path(),
                kind: reference.kind,
                id: reference.id,
                name: reference.name,
                target: reference.target,
                uid: reference.uid,
                gid: reference.gid,
                mode: reference.mode,
                content: asset.content.clone(),
                driver: SecretDriver::of(asset.kind, &asset.spec),
                templated: asset.is_templated(),
                signal: asset.signal.clone(),
            })
        };
        Reference::all(template).map_err(|e| e.to_string())?.into_iter().map(gather).collect()
    }
}

/// Which contents of configs a task has: what is compared to see whether they have to be replaced.
pub(crate) type Editions = Vec<(AssetId, u64)>;

/// The editions of those configs that have been replaced since they were created. A task without
/// such a config has nothing to keep up with.
pub(crate) fn editions(template: &Value, assets: &Assets) -> Editions {
    let references = Reference::all(template).unwrap_or_default();
    references
        .iter()
        .filter(|r| r.kind == AssetKind::Config)
        .filter_map(|r| assets.get(r.kind, r.id))
        .filter(|asset| asset.edition > 0)
        .map(|asset| (asset.id, asset.digest))
        .collect()
}
