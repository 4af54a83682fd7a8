//! How volumes fare whose data follows their replica.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::checks::Truth;
use crate::links::HostIx;
use crate::seen::{Data, Seen};
use crate::time::{At, Span};
use crate::volumes::NOTHING;

/// Each container writes once a second, so a longer pause is one without a writer.
const PAUSE: Span = Span::ms(1_500);

/// Over all volumes of a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Volumes {
    pub entries: u64,
    /// Entries that a new writer began without; one is written each second. What a host that returns still has is set aside.
    pub lost: u64,
    /// Between the last entry of one writer and the first of the next one.
    pub unwritten_ms: u64,
    pub longest_ms: u64,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Writers {
    pub(super) volumes: Volumes,
    written: BTreeMap<String, At>,
}

impl Writers {
    pub(super) fn see(&mut self, at: At, seen: &Seen, truth: &Truth) {
        let Seen::Volume { host, volume, what } = seen else { return };
        match what {
            Data::Wrote { .. } => {
                self.volumes.entries += 1;
                let before = self.written.insert(volume.clone(), at).unwrap_or(at);
                let pause = at.since(before);
                if pause > PAUSE {
                    self.volumes.unwritten_ms += pause.as_ms();
                    self.volumes.longest_ms = self.volumes.longest_ms.max(pause.as_ms());
                }
            }
            Data::Begins { .. } => self.volumes.lost += missing(*host, volume, truth),
            _ => {}
        }
    }
}

/// How many entries some other host has more than this one.
fn missing(host: HostIx, volume: &str, truth: &Truth) -> u64 {
    let entries = &truth.entries;
    let mine = entries.last.get(&(host, volume.to_owned())).copied().unwrap_or(NOTHING);
    let others = entries.last.iter().filter(|((_, of), _)| of == volume);
    let more = others.filter_map(|(_, last)| entries.beyond(mine, *last));
    more.map(|more| more.len() as u64).max().unwrap_or(0)
}
