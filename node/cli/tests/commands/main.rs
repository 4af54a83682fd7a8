//! End-to-end tests of the `shoal` binary against the API of in-memory cores, and against nodes on loopback.

#![allow(clippy::unwrap_used, reason = "tests panic on failure")]

#[path = "../../../api/tests/api/harness/mod.rs"]
mod harness;

mod addresses;
mod at_rest;
mod backup_targets;
mod bundles;
mod cluster;
mod cluster_names;
mod demo;
mod departures;
mod deploy;
mod events;
mod failover;
mod failures;
mod growth;
mod import;
mod ingress;
mod inputs;
mod interruptions;
mod ipv6;
mod joining;
mod laptop;
mod member_groups;
mod notify;
mod pools;
mod profiles;
mod project_ports;
mod real_node;
mod released;
mod releases;
mod restore;
mod restore_stack;
mod roles;
mod run;
mod services;
mod simulate;
mod socket;
mod ssh;
mod stack_record;
mod users;
mod what_if;

#[cfg(feature = "docker-cli")]
mod jobs;
#[cfg(feature = "docker-cli")]
mod same_as_docker;
#[cfg(feature = "simulator")]
mod with_simulator;
