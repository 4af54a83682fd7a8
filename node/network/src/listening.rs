//! Finds local processes that listen on published ports.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::net::{IpAddr, SocketAddr};

use shoal_model::io::network::config::DesiredNetworkConfig;
use shoal_model::slot::Protocol;
use shoal_packet_rules::withheld::Listener;
use tokio::task::spawn_blocking;

use super::sock_diag::list_tcp_listeners;

/// The kernel's socket tables for this thread's network namespace, which tests change.
const SOCKET_TABLES: [(&str, Protocol); 5] = [
    ("/proc/thread-self/net/tcp", Protocol::Tcp),
    ("/proc/thread-self/net/tcp6", Protocol::Tcp),
    ("/proc/thread-self/net/udp", Protocol::Udp),
    ("/proc/thread-self/net/udp6", Protocol::Udp),
    ("/proc/thread-self/net/sctp/eps", Protocol::Sctp),
];
/// The kernel's state codes for a listening TCP socket and an unconnected UDP socket.
const TCP_LISTEN: &str = "0A";
const UDP_UNCONNECTED: &str = "07";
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
    if protocol == Protocol::Tcp
        && let Ok(sockets) = list_tcp_listeners()
    {
        let convert = |(socket, addr)| (socket, listener_at(addr, protocol));
        return sockets.into_iter().map(convert).collect();
    }
    read_socket_tables(protocol)
}

fn read_socket_tables(protocol: Protocol) -> Vec<(u64, Listener)> {
    let mut found = Vec::new();
    for (path, _) in SOCKET_TABLES.into_iter().filter(|(_, listed)| *listed == protocol) {
        // The table is absent if the host lacks IPv6 or SCTP.
        let Ok(file) = File::open(path) else { continue };
        let lines = BufReader::new(file).lines().skip(1).map_while(Result::ok);
        // The kernel lists listening sockets before connections, which can be very numerous.
        let listening = lines.map_while(|line| match protocol {
            Protocol::Sctp => Some(read_sctp(&line)),
            _ => read(&line, protocol).map(Vec::from_iter),
        });
        found.extend(listening.flatten());
    }
    found
}

fn listener_at(addr: SocketAddr, protocol: Protocol) -> Listener {
    let ip = addr.ip().to_canonical();
    // An IPv6 wildcard socket usually accepts IPv4 as well.
    let address = if ip.is_unspecified() { None } else { Some(ip) };
    Listener { protocol, port: addr.port(), address, program: None }
}

/// Parses one line of a socket table. Returns `None` at the first TCP connection and `Some(None)` for an irrelevant
/// line.
fn read(line: &str, protocol: Protocol) -> Option<Option<(u64, Listener)>> {
    let fields: Vec<&str> = line.split_whitespace().collect();
    let [_, local, _, state, _, _, _, _, _, socket, ..] = fields.as_slice() else {
        return Some(None);
    };
    match (protocol, *state) {
        (Protocol::Tcp, TCP_LISTEN) | (Protocol::Udp, UDP_UNCONNECTED) => {}
        (Protocol::Tcp, _) => return None,
        _ => return Some(None),
    }
    let listener = parse_endpoint(local).map(|addr| listener_at(addr, protocol));
    Some(socket.parse().ok().zip(listener))
}

/// Parses one line of the SCTP table, where a socket may have several addresses.
fn read_sctp(line: &str) -> Vec<(u64, Listener)> {
    let fields: Vec<&str> = line.split_whitespace().collect();
    let [_, _, _, SCTP_LISTEN, _, port, _, socket, addresses @ ..] = fields.as_slice() else {
        return Vec::new();
    };
    let on = |address: &&str| {
        let addr =
            SocketAddr::new(address.trim_start_matches('*').parse().ok()?, port.parse().ok()?);
        Some((socket.parse().ok()?, listener_at(addr, Protocol::Sctp)))
    };
    addresses.iter().filter_map(on).collect()
}

/// Parses an address in native byte order, such as `0100007F:0016` for 127.0.0.1:22.
fn parse_endpoint(text: &str) -> Option<SocketAddr> {
    let (address, port) = text.split_once(':')?;
    let words = (0..address.len() / 8)
        .map(|n| u32::from_str_radix(address.get(n * 8..n * 8 + 8)?, 16).ok().map(u32::to_ne_bytes))
        .collect::<Option<Vec<[u8; 4]>>>()?;
    let address = match words.as_slice() {
        [four] => IpAddr::from(*four),
        _ => IpAddr::from(<[u8; 16]>::try_from(words.concat()).ok()?),
    };
    Some(SocketAddr::new(address, u16::from_str_radix(port, 16).ok()?))
}

/// Finds the process that owns each socket. Kernel sockets have no owner, and other users' processes may be hidden.
fn owners(sockets: &BTreeSet<u64>) -> BTreeMap<u64, Option<String>> {
    let mut owners: BTreeMap<u64, Option<String>> =
        sockets.iter().map(|socket| (*socket, None)).collect();
    let by_link_target: BTreeMap<String, u64> =
        sockets.iter().map(|socket| (format!("socket:[{socket}]"), *socket)).collect();
    for process in std::fs::read_dir("/proc").into_iter().flatten().flatten() {
        let Ok(files) = std::fs::read_dir(process.path().join("fd")) else { continue };
        for file in files.flatten() {
            let target = std::fs::read_link(file.path()).unwrap_or_default();
            let Some(socket) = target.to_str().and_then(|target| by_link_target.get(target)) else {
                continue;
            };
            let name = std::fs::read_to_string(process.path().join("comm")).unwrap_or_default();
            let number = process.file_name();
            let text = format!("{}, process {}", name.trim(), number.to_string_lossy());
            owners.insert(*socket, Some(text));
        }
    }
    owners
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, Ipv6Addr, TcpListener};

    use super::*;

    fn line(local: &str, state: &str) -> String {
        format!(
            "   0: {local} 00000000:0000 {state} 00000000:00000000 00:00000000 00000000 0 0 77 1"
        )
    }

    #[test]
    #[cfg(target_endian = "little")]
    fn socket_table_lines_are_parsed() {
        let of = |local: &str| read(&line(local, TCP_LISTEN), Protocol::Tcp).unwrap();
        let at = |local: &str| of(local).map(|(_, one)| (one.address, one.port));
        assert_eq!(at("00000000:0016"), Some((None, 22)));
        assert_eq!(at("3500007F:0035"), Some((Some(IpAddr::from([127, 0, 0, 53])), 53)));
        assert_eq!(at(&format!("{:0>32}:0016", "")), Some((None, 22)));
        assert_eq!(
            at("0000000000000000FFFF00000100007F:0050"),
            Some((Some(IpAddr::V4(Ipv4Addr::LOCALHOST)), 80))
        );
        assert_eq!(
            at("00000000000000000000000001000000:0016"),
            Some((Some(IpAddr::V6(Ipv6Addr::LOCALHOST)), 22))
        );
        for odd in [":", "zz:1", "00000000", "0000000é:0016"] {
            assert_eq!(at(odd), None, "{odd}");
        }
        assert_eq!(of("00000000:0016").unwrap().0, 77);
        // A TCP connection ends the scan; a connected UDP socket does not.
        assert_eq!(read(&line("00000000:0016", "01"), Protocol::Tcp), None);
        assert_eq!(read(&line("00000000:0016", "01"), Protocol::Udp), Some(None));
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
