//! Suggests a size for a plain volume whose freezes approach their limit, beyond which no round would succeed.

use membership::time::Millis;
use shoal_replication::SnapshotOutcome;
use shoal_system::lock::locked;

use super::SizedVolumes;

/// A smaller volume freezes long only on an overloaded host.
const LARGE_VOLUME: u64 = 256 << 20;

/// The lengths of a volume's last three freezes. A single long one may only have waited for the disk.
#[derive(Debug, Default)]
pub(super) struct RecentFreezes([Millis; 3]);

impl RecentFreezes {
    /// `limit` is the time that this freeze was allowed.
    fn record(&mut self, snapshot: SnapshotOutcome, limit: Millis) {
        let frozen = match snapshot {
            SnapshotOutcome::Taken { frozen } => frozen,
            // The plain volumes of a bundle that has sized ones too.
            SnapshotOutcome::Captured { frozen, .. } if frozen > Millis::ZERO => frozen,
            SnapshotOutcome::TooLarge => limit,
            _ => return,
        };
        self.0.rotate_right(1);
        self.0[0] = frozen;
    }

    fn exceed_half_of(&self, max_freeze: Millis) -> bool {
        self.0.iter().all(|frozen| *frozen * 2 > max_freeze)
    }
}

impl SizedVolumes {
    pub(crate) fn record_freeze(
        &self,
        volumes: &[String],
        snapshot: SnapshotOutcome,
        limit: Millis,
    ) {
        let mut freezes = locked(&self.freezes);
        for volume in volumes {
            freezes.entry(volume.clone()).or_default().record(snapshot, limit);
        }
    }

    pub(super) fn suggest_size(&self, volume: &str, max_freeze: Millis) -> Option<String> {
        let are_long = locked(&self.freezes).get(volume)?.exceed_half_of(max_freeze);
        (are_long && self.bytes_of(volume) >= LARGE_VOLUME).then(|| format!(
            "its freezes take over half of the {max_freeze} that are allowed. To replicate it from snapshots instead, run `shoal volume convert {volume}`"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn three_long_freezes_in_a_row_count_even_with_pauses_between_the_writes() {
        let (limit, mut freezes) = (Millis(2_000), RecentFreezes::default());
        let taken = |ms| SnapshotOutcome::Taken { frozen: Millis(ms) };
        for (snapshot, is_suggested) in [
            (taken(1_001), false),
            (SnapshotOutcome::TooLarge, false),
            (SnapshotOutcome::Unchanged, false),
            (taken(1_500), true),
            (SnapshotOutcome::Unchanged, true),
            (taken(1_000), false),
        ] {
            freezes.record(snapshot, limit);
            assert_eq!(freezes.exceed_half_of(limit), is_suggested, "{snapshot:?}");
            assert!(!freezes.exceed_half_of(limit * 2));
        }
    }
}
