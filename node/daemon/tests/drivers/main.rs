//! Tests of the IO drivers other than the runtimes and the API: HTTP ingress, DNS, and a node that joins another
//! cluster.

mod http_pool;
mod http_routes;
mod https;
mod moving;
mod names;
