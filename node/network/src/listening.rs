//! Finds local processes that listen on published ports.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::net::SocketAddr;

use procfs::net::{TcpNetEntries, UdpNetEntries, UdpState};
use procfs::process::{FDTarget, all_processes};
use procfs::{FromReadSI, current_system_info};
use shoal_model::io::network::config::DesiredNetworkConfig;
use shoal_model::slot::Protocol;
use shoal_packet_rules::withheld::Listener;
use tokio::task::spawn_blocking;

use super::sock_diag::list_tcp_listeners;

/// The kernel's socket tables for this thread's network namespace, which tests change.
const TABLES: &str = "/proc/thread-self/net";
/// The kernel's state codes for listening sockets.
const TCP_LISTEN: &str = "0A";
const SCTP_LISTEN: &str = "10";

/// Caches socket owners, because finding them requires scanning every process.
#[derive(Debug, Default)]
pub(super) struct SocketOwners {
    /// Keyed by socket inode.
    known: BTreeMap<u64, Option<String>>,
}

impl SocketOwners {
    /// Returns the listeners on the ports that `config` publishes.
    pub(super) async fn listeners_on_published_ports(
        &mut self,
        config: &DesiredNetworkConfig,
    ) -> Vec<Listener> {
        let mut ports = config.closed_host_ports();
        ports.extend(config.ingress.iter().map(|ingress| (ingress.protocol, ingress.published)));
        let protocols = BTreeSet::from_iter(ports.iter().map(|(protocol, _)| *protocol));
        let mut found = Vec::from_iter(protocols.into_iter().flat_map(list_listeners));
        found.retain(|(_, one)| ports.contains(&(one.protocol, one.port)));
        let sockets: BTreeSet<u64> = found.iter().map(|(socket, _)| *socket).collect();
        self.known.retain(|socket, _| sockets.contains(socket));
        if sockets.iter().any(|socket| !self.known.contains_key(socket)) {
            let scanned = spawn_blocking(move || owners(&sockets)).await;
            self.known = scanned.unwrap_or_default();
        }
        let mut listeners: Vec<Listener> = found
            .into_iter()
            .map(|(socket, one)| {
                let program = self.known.get(&socket).cloned().flatten();
                Listener { program, ..one }
            })
            .collect();
        // A server may listen more than once: on IPv4 and IPv6, or from several processes.
        listeners.sort();
        listeners.dedup();
        listeners
    }
}

/// Returns all listeners with the inodes of their sockets.
fn list_listeners(protocol: Protocol) -> Vec<(u64, Listener)> {
    let sockets = match protocol {
        Protocol::Tcp => list_tcp_listeners()
            .unwrap_or_else(|_| ["tcp", "tcp6"].into_iter().flat_map(read_tcp).collect()),
        Protocol::Udp => ["udp", "udp6"].into_iter().flat_map(read_udp).collect(),
        Protocol::Sctp => read_lines("sctp/eps").flat_map(|line| parse_sctp(&line)).collect(),
    };
    sockets.into_iter().map(|(socket, addr)| (socket, listener_at(addr, protocol))).collect()
}

/// A table is absent if the host lacks IPv6 or SCTP.
fn read_lines(table: &str) -> impl Iterator<Item = String> {
    let file = File::open(format!("{TABLES}/{table}"));
    file.into_iter().flat_map(|file| BufReader::new(file).lines().map_while(Result::ok))
}

fn read_tcp(table: &str) -> Vec<(u64, SocketAddr)> {
    // The heading and the listening sockets come before the connections, which can be very numerous.
    let is_wanted =
        |line: &String| matches!(line.split_whitespace().nth(3), Some("st" | TCP_LISTEN));
    let text = Vec::from_iter(read_lines(table).take_while(is_wanted)).join("\n");
    let table = TcpNetEntries::from_read(text.as_bytes(), current_system_info());
    let sockets = table.into_iter().flat_map(|table| table.0);
    sockets.map(|socket| (socket.inode, socket.local_address)).collect()
}

fn read_udp(table: &str) -> Vec<(u64, SocketAddr)> {
    let table = UdpNetEntries::from_file(format!("{TABLES}/{table}"), current_system_info());
    let sockets = table.into_iter().flat_map(|table| table.0);
    let unconnected = sockets.filter(|socket| socket.state == UdpState::Close);
    unconnected.map(|socket| (socket.inode, socket.local_address)).collect()
}

fn listener_at(addr: SocketAddr, protocol: Protocol) -> Listener {
    let ip = addr.ip().to_canonical();
    // An IPv6 wildcard socket usually accepts IPv4 as well.
    let address = if ip.is_unspecified() { None } else { Some(ip) };
    Listener { protocol, port: addr.port(), address, program: None }
}

/// Parses one line of the SCTP table, where a socket may have several addresses.
fn parse_sctp(line: &str) -> Vec<(u64, SocketAddr)> {
    let fields: Vec<&str> = line.split_whitespace().collect();
    let [_, _, _, SCTP_LISTEN, _, port, _, socket, addresses @ ..] = fields.as_slice() else {
        return Vec::new();
    };
    let on = |address: &&str| {
        let addr =
            SocketAddr::new(address.trim_start_matches('*').parse().ok()?, port.parse().ok()?);
        Some((socket.parse().ok()?, addr))
    };
    addresses.iter().filter_map(on).collect()
}

/// Finds the process that owns each socket. Kernel sockets have no owner, and other users' processes may be hidden.
fn owners(sockets: &BTreeSet<u64>) -> BTreeMap<u64, Option<String>> {
    let mut owners: BTreeMap<u64, Option<String>> =
        sockets.iter().map(|socket| (*socket, None)).collect();
    for process in all_processes().into_iter().flatten().flatten() {
        for file in process.fd().into_iter().flatten().flatten() {
            if let FDTarget::Socket(socket) = file.target
                && let Some(owner) = owners.get_mut(&socket)
            {
                let name = process.stat().map(|stat| stat.comm).unwrap_or_default();
                *owner = Some(format!("{name}, process {}", process.pid));
            }
        }
    }
    owners
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, Ipv4Addr, TcpListener, TcpStream, UdpSocket};

    use super::*;

    #[test]
    fn the_socket_tables_yield_listeners_but_no_connections() {
        let server = TcpListener::bind("127.0.0.1:0").unwrap();
        let client = TcpStream::connect(server.local_addr().unwrap()).unwrap();
        let [open, connected] = [(); 2].map(|()| UdpSocket::bind("127.0.0.1:0").unwrap());
        connected.connect(open.local_addr().unwrap()).unwrap();
        // A read can skip a socket if another process closes one meanwhile.
        let tcp = [read_tcp("tcp"), read_tcp("tcp")].concat();
        let udp = [read_udp("udp"), read_udp("udp")].concat();
        for (table, addr, is_listed) in [
            (&tcp, server.local_addr().unwrap(), true),
            (&tcp, client.local_addr().unwrap(), false),
            (&udp, open.local_addr().unwrap(), true),
            (&udp, connected.local_addr().unwrap(), false),
        ] {
            assert_eq!(table.iter().any(|(_, found)| *found == addr), is_listed, "{addr}");
        }
    }

    #[test]
    fn a_wildcard_has_no_address_and_a_mapped_address_is_ipv4() {
        let address = |addr: &str| listener_at(addr.parse().unwrap(), Protocol::Tcp).address;
        assert_eq!(["0.0.0.0:22", "[::]:22"].map(address), [None; 2]);
        assert_eq!(address("[::ffff:127.0.0.1]:80"), Some(IpAddr::V4(Ipv4Addr::LOCALHOST)));
    }

    #[test]
    fn netlink_lists_more_sockets_than_fit_in_one_datagram() {
        // The host may lack IPv6.
        let addresses = ["127.0.0.1:0"; 400].into_iter().chain(["[::1]:0"]);
        let sockets = Vec::from_iter(addresses.flat_map(TcpListener::bind));
        let listed = match list_tcp_listeners() {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return,
            listed => listed.unwrap(),
        };
        // A dump can skip a socket if another process closes one meanwhile.
        let listed = [listed, list_tcp_listeners().unwrap()].concat();
        for addr in sockets.iter().map(|socket| socket.local_addr().unwrap()) {
            assert!(listed.iter().any(|(_, found)| *found == addr), "{addr}");
        }
    }

    #[tokio::test]
    async fn a_socket_of_this_process_is_found_with_its_name() {
        let socket = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = socket.local_addr().unwrap().port();
        let ingress = shoal_model::io::network::config::Ingress {
            service: membership::id::ServiceId(1),
            addresses: [].into(),
            is_unconfirmed: false,
            protocol: Protocol::Tcp,
            published: port,
            target: 80,
            prefer_local: false,
            on_other_networks: false,
            proxy: None,
            backends: Vec::new(),
        };
        let config =
            DesiredNetworkConfig { ingress: vec![ingress], ..DesiredNetworkConfig::default() };
        let found = SocketOwners::default().listeners_on_published_ports(&config).await;
        let own = format!("process {}", std::process::id());
        assert_eq!(found.len(), 1, "{found:?}");
        assert!(found[0].program.as_ref().is_some_and(|program| program.ends_with(&own)));
        assert_eq!(found[0].address, Some(IpAddr::V4(Ipv4Addr::LOCALHOST)));
    }
}
