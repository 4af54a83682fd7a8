//! Metrics for replicated volumes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::checks::GroundTruth;
use crate::kernel::time::{At, Span};
use crate::models::links::HostIx;
use crate::models::volumes::NOTHING;
use crate::world::observation::{Observation, VolumeChange};

/// Each container writes once per second, so a longer pause means that the volume had no writer.
const PAUSE: Span = Span::ms(1_500);

/// Totals over all volumes of a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeMetrics {
    pub entries: u64,
    /// Entries missing when a new writer started; one is written per second. Entries still on a returning host become a
    /// conflict copy.
    pub lost: u64,
    /// Total time between one writer's last entry and the next writer's first.
    pub unwritten_ms: u64,
    pub longest_ms: u64,
}

#[derive(Clone, Debug, Default)]
pub(super) struct WriterTracker {
    pub(super) volumes: VolumeMetrics,
    last_write: BTreeMap<String, At>,
}

impl WriterTracker {
    pub(super) fn observe(&mut self, at: At, observation: &Observation, truth: &GroundTruth) {
        let Observation::Volume { host, volume, change } = observation else { return };
        match change {
            VolumeChange::Wrote { .. } => {
                self.volumes.entries += 1;
                let before = self.last_write.insert(volume.clone(), at).unwrap_or(at);
                let pause = at.since(before);
                if pause > PAUSE {
                    self.volumes.unwritten_ms += pause.as_ms();
                    self.volumes.longest_ms = self.volumes.longest_ms.max(pause.as_ms());
                }
            }
            VolumeChange::TermBegins { .. } => self.volumes.lost += missing(*host, volume, truth),
            _ => {}
        }
    }
}

/// Returns the largest number of entries that another host has beyond this host's copy.
fn missing(host: HostIx, volume: &str, truth: &GroundTruth) -> u64 {
    let entries = &truth.entries;
    let mine = entries.last.get(&(host, volume.to_owned())).copied().unwrap_or(NOTHING);
    let others = entries.last.iter().filter(|((_, of), _)| of == volume);
    let more = others.filter_map(|(_, last)| entries.beyond(mine, *last));
    more.map(|more| more.len() as u64).max().unwrap_or(0)
}
