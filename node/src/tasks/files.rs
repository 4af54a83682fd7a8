//! Collects a task's secret and config files with their current contents.

use membership::id::AssetId;

use crate::desired::assets::Assets;
use crate::spec::files::KeyFormat;
use crate::spec::files::{AssetKind, FileReference, SecretDriver, TaskFile, TaskFiles};
use crate::spec::schema::TaskTemplate;

impl TaskFiles {
    /// Returns the files that the template references, with their current contents.
    ///
    /// # Errors
    /// Names the secret or config that is not available on this node (yet).
    pub(crate) fn gather(
        template: &TaskTemplate,
        assets: &Assets,
    ) -> Result<Vec<TaskFile>, String> {
        let gather = |reference: FileReference| {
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
                keys: KeyFormat::of(&asset.spec).unwrap_or_default(),
                signal: asset.signal.clone(),
            })
        };
        template.files().map_err(|e| e.to_string())?.iter().cloned().map(gather).collect()
    }
}

/// The content digests of a task's configs, compared to detect when the files must be replaced.
pub(crate) type ConfigDigests = Vec<(AssetId, u64)>;

/// The digests of the referenced configs that have been replaced since their creation. A task without such configs
/// needs no refresh.
pub(crate) fn config_digests(template: &TaskTemplate, assets: &Assets) -> ConfigDigests {
    let references = template.files().unwrap_or_default();
    references
        .iter()
        .filter(|r| r.kind == AssetKind::Config)
        .filter_map(|r| assets.get(r.kind, r.id))
        .filter(|asset| asset.edition > 0)
        .map(|asset| (asset.id, asset.digest))
        .collect()
}
