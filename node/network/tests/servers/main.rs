//! Tests of the HTTP ingress and the DNS server, on loopback, and of network policies without a kernel.

mod http_auth;
mod http_clients;
mod http_compression;
mod http_failover;
mod http_ipv6;
mod http_maintenance;
mod http_pool;
mod http_protocol;
mod http_request_log;
mod http_routes;
mod http_zones;
mod https;
mod names;
mod policies;
#[path = "../policy_cases/mod.rs"]
mod policy_cases;
mod txt_lookup;
