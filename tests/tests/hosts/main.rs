//! Tests on real Docker hosts, one file per subject.
//!
//! They form a single binary, so that it is linked once and several testbeds can run in parallel; tests spend most of
//! their time waiting. `tests/run --hosts NAME` runs the tests whose names contain NAME, such as `heal` or
//! `heal::lost_host`.

mod added;
mod ansible;
mod backup;
mod certificates;
mod conformance;
mod database;
mod durability;
mod encrypted;
mod engine_faults;
mod example;
mod hardware;
mod heal;
mod http;
mod image_backups;
mod image_faults;
mod images;
mod isolation;
mod jobs;
mod join;
mod kubernetes;
mod large_volumes;
mod lifecycle;
mod migrate;
mod network;
mod network_balance;
mod objects;
mod page;
mod partition;
mod passthrough;
mod plan;
mod pools;
mod prometheus;
mod provisioning;
mod rare_stack;
mod reboot;
mod registry;
mod remote_containers;
mod replicated_volumes;
mod run;
mod scaling;
mod shared_volumes;
mod sharing;
mod spread;
mod start_conditions;
mod status;
mod swarm_commands;
mod teams;
mod testbed;
mod tutorial;
mod volume_faults;
mod volumes;
