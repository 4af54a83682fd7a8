//! The contents of a host's replicated volumes.
//!
//! A volume is a list that its container appends to. The list itself is not stored: entries are numbered uniquely
//! within a run and the checks know each one's predecessor, so the last entry determines the content. Volumes survive
//! process restarts and power failures.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;
use shoal_model::io::volumes::Position;
pub use shoal_model::io::volumes::VolumeMark;
use shoal_model::spec::schema::{Mount, TaskTemplate};
use shoal_model::spec::volumes::COPIES;

use crate::kernel::time::{At, Span};

/// One write by a container, numbered from 1. [`NOTHING`] represents an empty volume.
pub type Entry = u64;

pub const NOTHING: Entry = 0;
/// The predecessor of data that continues no history of the volume, not even an empty one.
pub const UNRELATED: Entry = Entry::MAX;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Volume {
    pub last: Entry,
    pub mark: Option<VolumeMark>,
    /// It became a copy by being sealed here, not by a round.
    pub own: bool,
    /// Represents the timestamps of its files.
    pub fingerprint: u64,
    pub seal: Option<u64>,
    /// The position and seal that it had before it was first marked as written.
    pub former: Option<(Position, u64)>,
    /// The fingerprint after the last difference that was applied.
    pub filled: Option<u64>,
    /// Since when its content has been damaged in a way that time stamps do not show.
    pub corrupt_since: Option<At>,
    /// When an inventory or a scrub last read all of its content.
    pub compared_at: Option<At>,
    /// The host has cached its hashes since the last boot.
    pub is_cached: bool,
    /// A scrub, a reread or a sync has failed, so the next stream starts from an inventory.
    pub is_damaged: bool,
    /// Until then, writes do not change the fingerprint.
    pub in_flight_until: At,
}

impl Volume {
    /// Replaces the mark and what is stored with it.
    pub fn set_mark(&mut self, mark: Option<VolumeMark>) {
        self.former = match (self.mark, mark) {
            (Some(VolumeMark::Copy(at)), Some(VolumeMark::Written { .. })) => {
                self.seal.map(|seal| (at, seal))
            }
            _ => None,
        };
        self.is_damaged &= mark.is_some();
        self.is_cached &= mark.is_some();
        (self.mark, self.own, self.seal, self.filled) = (mark, false, None, None);
    }
}

/// A conflict copy.
#[derive(Clone, Debug)]
pub struct ConflictCopy {
    /// The name of the original volume.
    pub of: String,
    pub last: Entry,
    /// It belongs on the list of conflict copies.
    pub listed: bool,
}

/// What it takes to read a host's volumes. The default is that of small ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReadCost {
    /// The freeze that a round needs.
    pub freeze: Span,
    /// The time that is added to each job that reads or writes the data.
    pub scan: Span,
    /// Every round of a running task fails.
    pub fails: bool,
}

/// All replicated volumes of a host.
#[derive(Clone, Debug, Default)]
pub struct Volumes {
    pub local: BTreeMap<String, Volume>,
    /// Conflict copies, by their current names.
    pub conflict_copies: BTreeMap<String, ConflictCopy>,
    /// The retained snapshots of each volume with their times, newest first.
    pub snapshots: BTreeMap<String, Vec<(Entry, At)>>,
    /// The latest snapshots that were taken for a round, by the first volume of the bundle.
    pub latest_rounds: BTreeMap<String, (Vec<Volume>, At)>,
    /// When a round of each sized or cached volume was last attempted for a running task.
    pub live_at: BTreeMap<String, At>,
    /// Until when a container outside the cluster mounts each volume read-write.
    pub second_writers: BTreeMap<String, At>,
    pub read_cost: ReadCost,
    /// The end of the pause that the manual allows after a long freeze.
    pub paused_until: At,
}

/// The sorted sources of a task template's replicated mounts.
pub fn mounted(template: &TaskTemplate) -> Vec<String> {
    // The label of a claim's volume is on the service.
    let is_replicated = |mount: &&Mount| {
        mount.source.contains("_pvc.") || mount.volume_options.labels.contains_key(COPIES)
    };
    let replicated = template.container().mounts.iter().filter(is_replicated);
    let sources: BTreeSet<&str> = replicated.map(|mount| mount.source.as_str()).collect();
    sources.into_iter().map(str::to_owned).collect()
}

/// Adds a second replicated volume to a service that has one.
pub fn mount_log(spec: &mut Value) {
    let Some(mounts) = spec["TaskTemplate"]["ContainerSpec"]["Mounts"].as_array_mut() else {
        return;
    };
    let mut log = mounts[0].clone();
    log["Source"] = format!("{}-log", log["Source"].as_str().unwrap_or_default()).into();
    log["Target"] = "/log".into();
    mounts.push(log);
}

/// Gives each replica of a service its own replicated volume with `copies` copies.
pub fn mount(spec: &mut Value, copies: u32) {
    let name = spec["Name"].as_str().unwrap_or_default();
    let source = format!("{name}-{{{{.Task.Slot}}}}");
    spec["TaskTemplate"]["ContainerSpec"]["Mounts"] = serde_json::json!([{
        "Type": "volume", "Source": source, "Target": "/data",
        "VolumeOptions": { "Labels": { COPIES: copies.to_string() } },
    }]);
}
