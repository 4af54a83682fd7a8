//! Real cores told by hand what happens, one file for each subject; [`bench`] is the table that they lie on.

mod autoscaling;
mod bench;
mod certificate_core;
mod claim_settling;
mod confirmed;
mod conflict_copies;
mod finished_work;
mod host;
mod job_core;
mod older_members;
mod outages;
mod pauses;
mod ranges;
mod removal;
mod room;
mod volume_core;
mod volume_groups;
