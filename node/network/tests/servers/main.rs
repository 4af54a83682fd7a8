//! Tests of the HTTP ingress and the DNS server, on loopback.

mod http_clients;
mod http_pool;
mod http_protocol;
mod http_routes;
mod https;
mod names;
