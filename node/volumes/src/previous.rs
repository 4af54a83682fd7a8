//! What only 0.7.0 needs, in case the host is downgraded to it.

use serde_json::Value;
use shoal_volume_sync::Extent;

use super::stored::FORMER_CONFLICT_LABEL;

/// 0.7.0 finds a whole conflict copy only by the former label.
pub(super) fn add_conflict_label(labels: &mut Value, extent: Extent) {
    if matches!(extent, Extent::Whole) {
        labels[FORMER_CONFLICT_LABEL] = "".into();
    }
}
