//! What lies in the volumes of a host whose data follows a replica.
//!
//! A volume is a list that its container adds to. The list is not kept: each entry is numbered once in a run and the checks know what
//! it was written after, so the last one says all that is there. What is on the disk outlives the processes and power cuts.

use std::collections::{BTreeMap, BTreeSet};

pub use node::io::volumes::Mark;
use node::io::volumes::Position;
use node::spec::volumes::COPIES;
use serde_json::Value;

use crate::time::At;

/// One thing that a container wrote. The first is 1; [`NOTHING`] stands where nothing was.
pub type Entry = u64;

pub const NOTHING: Entry = 0;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Volume {
    pub last: Entry,
    pub mark: Option<Mark>,
    /// It became a copy by being sealed here, not by a round.
    pub own: bool,
    /// Stands for the time stamps of its files.
    pub fingerprint: u64,
    pub seal: Option<u64>,
    /// The position and seal that it had before it was first marked as written.
    pub former: Option<(Position, u64)>,
    /// The fingerprint after the last difference that was applied.
    pub filled: Option<u64>,
    /// Since when its content has been damaged in a way that time stamps do not show.
    pub corrupt_since: Option<At>,
    /// Until then, writes do not change the fingerprint.
    pub in_flight_until: At,
}

impl Volume {
    /// Replaces the mark and what is stored with it.
    pub fn set_mark(&mut self, mark: Option<Mark>) {
        self.former = match (self.mark, mark) {
            (Some(Mark::Copy(at)), Some(Mark::Written { .. })) => self.seal.map(|seal| (at, seal)),
            _ => None,
        };
        (self.mark, self.own, self.seal, self.filled) = (mark, false, None, None);
    }
}

/// What was set aside.
#[derive(Clone, Debug)]
pub struct Kept {
    /// What it was called.
    pub of: String,
    pub last: Entry,
    /// It belongs on the list of conflict copies.
    pub listed: bool,
}

/// All such volumes of a host.
#[derive(Clone, Debug, Default)]
pub struct Volumes {
    pub here: BTreeMap<String, Volume>,
    /// What was set aside, by the names it has now.
    pub kept: BTreeMap<String, Kept>,
}

/// The sorted sources of a task template's replicated mounts.
pub fn mounted(template: &Value) -> Vec<String> {
    let mounts = template["ContainerSpec"]["Mounts"].as_array().into_iter().flatten();
    let replicated = mounts.filter(|mount| !mount["VolumeOptions"]["Labels"][COPIES].is_null());
    let sources: BTreeSet<&str> = replicated.filter_map(|mount| mount["Source"].as_str()).collect();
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

/// Has each replica of a service write a volume of its own, with so many copies.
pub fn mount(spec: &mut Value, copies: u32) {
    let name = spec["Name"].as_str().unwrap_or_default();
    let source = format!("{name}-{{{{.Task.Slot}}}}");
    spec["TaskTemplate"]["ContainerSpec"]["Mounts"] = serde_json::json!([{
        "Type": "volume", "Source": source, "Target": "/data",
        "VolumeOptions": { "Labels": { COPIES: copies.to_string() } },
    }]);
}
