//! The packet rules that close unconfirmed ports in host mode to other machines.
//!
//! The engine binds such a port on all addresses, and could change that only for a new container. A filter can be removed
//! while the task runs. It precedes the engine's translation, and also covers the engine's proxy, which serves IPv6.

use shoal_model::io::network::config::DesiredNetworkConfig;

use crate::rules::{chain, protocol_name, set};
use crate::withheld::Listener;

/// The processes that hold the ports of containers.
const ENGINE_PROGRAMS: [&str; 2] = ["docker-proxy", "dockerd"];

const FILTER: &str = "\t\tmeta l4proto . th dport @unconfirmed iifname != \"lo\" fib daddr type local ct direction original drop\n";

/// The set and the chain, for the IPv4 and the IPv6 table.
pub(super) fn rules(config: &DesiredNetworkConfig, listening: &[Listener]) -> String {
    let mut closed = config.closed_host_ports();
    // No container can start with the port of a host process, such as sshd, which must stay reachable.
    for listener in listening {
        if listener.program.as_deref().is_some_and(|name| !ENGINE_PROGRAMS.contains(&name)) {
            closed.remove(&(listener.protocol, listener.port));
        }
    }
    if closed.is_empty() {
        return String::new();
    }
    let ports =
        closed.iter().map(|(protocol, port)| format!("{} . {port}", protocol_name(*protocol)));
    set("unconfirmed", "inet_proto . inet_service", ports)
        + &chain("host_mode", "filter hook prerouting priority -110", FILTER)
}
