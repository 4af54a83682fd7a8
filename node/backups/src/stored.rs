//! Upgrades the manifests that earlier releases stored, when they are read. The objects stay as they are.

use crate::{Error, Manifest, Repository};

/// Stands for the original cluster if the marker is lost, and no manifest names it.
const UNNAMED: &str = "unnamed";

/// A manifest of protocol 17 has no lineage, and counts as one of the original cluster.
pub(crate) async fn upgrade(repository: &Repository, all: &mut [Manifest]) -> Result<(), Error> {
    if all.iter().all(|manifest| !manifest.lineage.is_empty()) {
        return Ok(());
    }
    let original = match repository.read_marker().await? {
        Some(owner) => owner.original_name().to_owned(),
        None => {
            let named = all.iter().find_map(|manifest| manifest.lineage.first());
            named.map_or(UNNAMED, String::as_str).to_owned()
        }
    };
    for manifest in all.iter_mut().filter(|manifest| manifest.lineage.is_empty()) {
        manifest.lineage.push(original.clone());
    }
    Ok(())
}
