//! Detects overlay networks that make the host's own name servers unreachable.

use std::net::Ipv4Addr;

use shoal_model::io::network::config::DesiredNetworkConfig;

/// Files that list the host's name servers. With systemd-resolved, the first has only the local stub.
pub const FILES: [&str; 2] = ["/etc/resolv.conf", "/run/systemd/resolve/resolv.conf"];

/// The IPv4 name servers of a `resolv.conf`, without those on the loopback network.
pub fn parse(text: &str) -> Vec<Ipv4Addr> {
    let named = text.lines().filter_map(|line| line.trim().strip_prefix("nameserver"));
    let read = named.filter_map(|server| server.trim().parse::<Ipv4Addr>().ok());
    read.filter(|server| !server.is_loopback()).collect()
}

/// Returns the host's non-loopback name servers.
pub fn of_host() -> Vec<Ipv4Addr> {
    let texts = FILES.iter().filter_map(|path| std::fs::read_to_string(path).ok());
    let mut servers: Vec<Ipv4Addr> = texts.flat_map(|text| parse(&text)).collect();
    servers.sort_unstable();
    servers.dedup();
    servers
}

/// Returns a warning for each of `servers` that lies in the subnet of one of this host's networks.
pub(super) fn shadowing_warnings(
    config: &DesiredNetworkConfig,
    servers: &[Ipv4Addr],
) -> Vec<String> {
    let mut warnings = Vec::new();
    for (id, network) in &config.networks {
        let remedy = if config.ingress_network == Some(*id) {
            "Remove all published ports and routes, then run `docker network create -d overlay --ingress --subnet RANGE ingress`"
        } else {
            "Create the network again with another --subnet"
        };
        warnings.extend(servers.iter().filter(|server| network.subnet.contains(**server)).map(|server| {
            format!(
                "this host cannot reach its name server {server}, which is in the range {} of network {}. {remedy}",
                network.subnet, network.name
            )
        }));
    }
    warnings
}
