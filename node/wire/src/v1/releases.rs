//! The releases of a stack.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::Value;
use shoal_model::io::releases::ReleaseOutcome;

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NewRelease {
    /// The latest number when the plan was made, or 0.
    pub after: u64,
    pub origin: String,
    /// For a rollback: the number of its target.
    #[serde(default)]
    pub returns_to: Option<u64>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(tag = "step", rename_all = "snake_case", deny_unknown_fields)]
pub enum ReleaseUpdate {
    Renew,
    Fail { reason: String },
    End { outcome: ReleaseOutcome },
}

responses! {
    pub struct ReleaseHistory {
        /// Oldest first.
        pub releases: Vec<Release>,
        /// The number of the release that all services run, if there is one.
        pub current: Option<u64>,
        /// Whether the stored specs differ from those of `current`, for example in a replica count.
        pub is_edited: bool,
        /// The id of the release to which a rollback returns by default.
        pub rollback_target: Option<u32>,
        /// The services that keep running or have a schedule.
        pub services: Vec<ServingService>,
    }

    pub struct Release {
        pub id: u32,
        pub number: u64,
        /// running, succeeded, unverified, failed or abandoned
        pub state: String,
        /// deploy, rollback or found
        pub kind: String,
        pub returns_to: Option<u64>,
        pub author: String,
        pub origin: String,
        pub started: String,
        /// Why it has failed.
        pub reason: String,
        /// Whether it still has its specs. The next two are empty otherwise.
        pub is_kept: bool,
        pub images: BTreeSet<String>,
        /// The ids of its secrets and configs.
        pub assets: BTreeSet<String>,
    }

    pub struct StartedRelease {
        pub release: Release,
        pub warnings: Vec<String>,
    }

    pub struct ServingService {
        pub name: String,
        pub desired: u64,
        /// The number of ready replicas, by the number of their release. 0 stands for a version that no kept release has.
        pub replicas: BTreeMap<u64, u64>,
    }

    pub struct ReleaseSpecs {
        pub services: Vec<Value>,
        /// The specs of the jobs without a schedule, and of the services that had run to completion.
        pub jobs: Vec<Value>,
    }

    pub struct ReleaseWarnings {
        pub warnings: Vec<String>,
    }
}
