//! The contents of a host's volumes, and the containers outside the cluster that write them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The state of one host, as its API sends it to other members.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct VolumeUsage {
    /// Those of the requested volumes whose data is on this host's disk.
    pub volumes: BTreeMap<String, LocalVolume>,
    pub second_writers: Vec<SecondWriter>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct LocalVolume {
    /// Also true if the directory cannot be read.
    pub has_files: bool,
    /// Replication has marked it as the writer's data or a copy.
    pub is_marked: bool,
    /// A stack or a Compose project has created it.
    pub is_of_project: bool,
    /// The running containers outside the cluster that may write it, unless they declare that.
    pub containers: Vec<String>,
    #[serde(default)]
    pub image: Option<ImageState>,
}

/// Whether a host keeps a volume in the image of a sized volume, or could do so.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ImageState {
    pub exists: bool,
    /// An image is being filled from the plain directory.
    pub is_converting: bool,
    /// What the host lacks for any image.
    pub obstacle: Option<String>,
    /// Why the last attempt to create one has failed.
    pub failure: Option<String>,
    /// The space that new images may take.
    pub available_bytes: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecondWriter {
    /// The name of a volume, or a path on the host.
    pub source: String,
    /// Names the container, but not the host.
    pub warning: String,
}
