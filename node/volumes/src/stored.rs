//! Reads what earlier releases have left in the engine. Its labels are immutable, so they cannot be upgraded in place.

use std::collections::BTreeMap;

use shoal_volume_sync::Dirs;

use super::disk::CONFLICT_LABEL;
use super::engine::Engine;

/// The former name of [`CONFLICT_LABEL`], which a whole conflict copy may have instead.
pub(super) const FORMER_CONFLICT_LABEL: &str = "shoal.kept";

/// Returns the volumes that are labelled as conflict copies under either name.
pub(super) async fn list_conflict_volumes(
    engine: &Engine,
) -> Result<BTreeMap<String, Dirs>, String> {
    let mut all = BTreeMap::from_iter(engine.labelled(CONFLICT_LABEL).await?);
    all.extend(engine.labelled(FORMER_CONFLICT_LABEL).await?);
    Ok(all)
}
