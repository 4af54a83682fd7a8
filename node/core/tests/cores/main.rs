//! Tests that feed inputs directly to real cores, one file per subject. [`harness`] provides the shared fixtures.

mod admission;
mod autoscaling;
mod capacity;
mod certificate_core;
mod claim_convergence;
mod confinement;
mod confirmed;
mod conflict_copies;
mod finished_work;
mod harness;
mod host;
mod job_core;
mod lifecycle;
mod older_members;
mod outages;
mod overtaking;
mod pauses;
mod ranges;
mod removal;
mod restore;
mod retained;
mod single_node;
mod start_requests;
mod stop_grace;
mod volume_core;
mod volume_groups;
