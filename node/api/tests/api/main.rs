//! Tests the API from a client's side: exact status codes, bodies and headers over a real socket, backed by real
//! cores.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

mod harness;
mod server;

mod accounts;
mod assets;
mod builds;
mod controllers;
mod dashboard;
mod dashboard_actions;
mod dashboard_sessions;
mod distribution;
mod engine;
mod events;
mod garbage;
mod kubernetes;
mod kubernetes_clients;
mod large;
mod namespaces;
mod network_policies;
mod networks;
mod nodes;
mod own;
mod platforms;
mod pod_replacement;
mod quotas;
mod releases;
mod services;
mod socket;
mod stack_plans;
mod streams;
mod tasks;
mod users;
mod volumes;
mod what_if;
mod wrong_types;

#[cfg(feature = "docker-cli")]
mod docker_cli;
