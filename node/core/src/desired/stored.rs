//! Upgrades the bodies of records that earlier releases stored, when they are parsed.
//!
//! Nothing is written back: members compare records by digest, and old ones return with every restored backup. A field that was
//! added later needs no code here if its default is right. The forms of specs are upgraded by `shoal_model::spec`.

use membership::record::{Key, Kind};

use super::rollout::NoopUpdate;
use super::trust::TrustRecord;

/// A mutable copy of a rotation. Before 0.4.0 it was the only record of the join token.
pub(super) const LATEST_ROTATION: Key = Key { kind: Kind::Entry, id: 0 };

/// Reads a record of `Kind::Entry`. Returns `None` if it has another purpose, or is from a later release.
pub(super) fn read_trust_record(key: Key, body: &[u8]) -> Option<TrustRecord> {
    match key {
        LATEST_ROTATION => serde_json::from_slice(body).ok().map(TrustRecord::Rotation),
        key if key.is_immutable() => serde_json::from_slice(body).ok(),
        _ => None,
    }
}

/// Up to 0.6.0 the record names no template, and applies to the service's `current` one.
pub(super) fn read_noop_update(body: &[u8], current: Option<u64>) -> Option<NoopUpdate> {
    let update: NoopUpdate = serde_json::from_slice(body).ok()?;
    Some(NoopUpdate { template: update.template.or(current), ..update })
}

#[cfg(test)]
mod tests {
    use membership::clock::Stamp;

    use super::*;

    #[test]
    fn a_noop_update_without_a_template_repeats_the_current_one() {
        let repeats = |body: &str| {
            let update = read_noop_update(body.as_bytes(), Some(7)).unwrap();
            update.repeats(Some(7), Stamp { ms: 5, counter: 0 })
        };
        assert!(repeats(r#"{"v":1,"taken":{"ms":5,"counter":6}}"#));
        assert!(!repeats(r#"{"v":1,"taken":{"ms":5,"counter":6},"template":8}"#));
    }
}
