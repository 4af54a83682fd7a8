//! Whole clusters in virtual time, one file for each subject.

mod acknowledged;
mod certificate_orders;
mod clocks;
mod clones;
mod cuts;
mod fleet;
mod foresight;
mod generic;
mod healing;
mod images;
mod job_runs;
mod loads;
mod membership;
mod mutants;
mod networks;
mod once_runs;
mod replay;
mod routes;
mod scenarios;
mod seeds;
mod soak;
mod spreading;
mod stops;
mod tombstones;
mod updates;
mod volumes;
