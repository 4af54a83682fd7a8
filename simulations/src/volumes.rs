//! What lies in the volumes of a host whose data follows a replica.
//!
//! A volume is a list that its container adds to. The list is not kept: each entry is numbered once in a run and the checks know what
//! it was written after, so the last one says all that is there. What is on the disk outlives the processes and power cuts.

use std::collections::BTreeMap;

use node::spec::volumes::COPIES;
use serde_json::Value;

/// One thing that a container wrote. The first is 1; [`NOTHING`] stands where nothing was.
pub type Entry = u64;

pub const NOTHING: Entry = 0;

/// Of which moment a copy is: the writer's tenure, and a number that rises within it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    pub epoch: u64,
    pub round: u64,
}

/// What stands beside the data: whose it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mark {
    /// It is as the original was at one moment.
    Copy(Position),
    /// A first copy that is on its way: of no moment.
    Filling,
    /// Written here, in this tenure.
    Written { epoch: u64 },
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Volume {
    pub last: Entry,
    pub mark: Option<Mark>,
    /// It became a copy when writing had ended here, and not by what another host sent.
    pub own: bool,
}

impl Volume {
    /// Who wrote last what is in it; None where it is of no one moment.
    pub fn epoch(&self) -> Option<u64> {
        match self.mark? {
            Mark::Copy(Position { epoch, .. }) | Mark::Written { epoch } => Some(epoch),
            Mark::Filling => None,
        }
    }
}

/// What was set aside.
#[derive(Clone, Debug)]
pub struct Kept {
    /// What it was called.
    pub of: String,
    /// The core has said that it is written down.
    pub listed: bool,
    /// Since then a store was put back to an earlier day: the record may have gone with it, as any other.
    pub may_be_forgotten: bool,
}

/// All such volumes of a host.
#[derive(Clone, Debug, Default)]
pub struct Volumes {
    pub here: BTreeMap<String, Volume>,
    /// What was set aside, by the names it has now.
    pub kept: BTreeMap<String, Kept>,
}

/// The volume in the template of a task that is to follow it, by its full name.
pub fn mounted(template: &Value) -> Option<String> {
    let mounts = template["ContainerSpec"]["Mounts"].as_array()?;
    let follows = |mount: &&Value| !mount["VolumeOptions"]["Labels"][COPIES].is_null();
    Some(mounts.iter().find(follows)?["Source"].as_str()?.to_owned())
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
