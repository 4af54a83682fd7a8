//! Tests on real Docker hosts, one file for each subject.
//!
//! One program, so that it is linked once and several beds stand side by side: most of a test is waiting.
//! `tests/run --hosts NAME` runs those whose names contain NAME, as `heal` or `heal::a_silent`.

mod added;
mod ansible;
mod backup;
mod certificates;
mod conformance;
mod data_follows;
mod database;
mod durability;
mod encrypted;
mod hardware;
mod heal;
mod hosts_follow;
mod http;
mod image_backups;
mod image_faults;
mod images;
mod isolation;
mod jobs;
mod join;
mod migrate;
mod network;
mod network_balance;
mod objects;
mod page;
mod partition;
mod passthrough;
mod plan;
mod prometheus;
mod rare_stack;
mod reboot;
mod registry;
mod remote_containers;
mod run;
mod scaling;
mod shared_volumes;
mod spread;
mod status;
mod swarm_words;
mod testbed;
mod volume_faults;
mod volumes;
