//! The DNS server for this host's containers.
//!
//! It listens on this host's address in each network, which containers use as their name server. The core resolves
//! names (`shoal_model::io::network::names`) from the current desired network config, and responses have a TTL of zero, so they
//! are never staler than this node's view. Other names are forwarded to the host's resolvers. While this process restarts,
//! the `keeper` answers in its place.
//!
//! A container's second name server is on another host. It is asked only if the first does not respond or returns SERVFAIL.

mod handler;
mod keeper;
mod upstream;

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use hickory_server::Server;
use membership::id::NetworkId;
use shoal_model::io::network::config::DesiredNetworkConfig;
use shoal_system::problems::Problems;
use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::{TcpListener, UdpSocket};
use tokio::sync::watch;

use handler::DnsHandler;
pub use keeper::{KEEPER, dismiss_keeper, keeper_main, serve_with_keeper};
pub use upstream::Upstream;

/// The port on which containers expect a name server.
pub const PORT: u16 = shoal_model::io::network::devices::DNS_PORT;
/// Idle timeout for TCP connections.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of responses buffered per TCP connection.
const RESPONSE_BUFFER: usize = 32;
/// Interval between attempts to bind a port that is in use.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Serves DNS on this host's addresses in the desired network config, until the config channel closes.
///
/// A bind failure is reported and retried. The other addresses are still served.
pub fn serve(
    configs: watch::Receiver<Arc<DesiredNetworkConfig>>,
    port: u16,
    upstream: Upstream,
    problems: Problems,
) -> BoxFuture<'static, ()> {
    Box::pin(serve_networks(configs, port, upstream, problems))
}

async fn serve_networks(
    mut configs: watch::Receiver<Arc<DesiredNetworkConfig>>,
    port: u16,
    upstream: Upstream,
    problems: Problems,
) {
    let upstream = Arc::new(upstream);
    let mut serving: BTreeMap<(NetworkId, Ipv4Addr), Server<DnsHandler>> = BTreeMap::new();
    let mut failing: BTreeMap<(NetworkId, Ipv4Addr), String> = BTreeMap::new();
    loop {
        let config = configs.borrow_and_update().clone();
        let is_desired = |network: NetworkId, address: Ipv4Addr| {
            config.networks.get(&network).is_some_and(|one| one.gateway == address)
        };
        // Dropping a server closes its sockets.
        serving.retain(|(network, address), _| is_desired(*network, *address));
        failing.retain(|(network, address), _| is_desired(*network, *address));
        for (&network, one) in &config.networks {
            let key = (network, one.gateway);
            if serving.contains_key(&key) {
                continue;
            }
            let mut server =
                Server::new(DnsHandler::new(network, configs.clone(), upstream.clone()));
            match listen(SocketAddrV4::new(one.gateway, port)) {
                Ok((datagrams, connections)) => {
                    server.register_socket(datagrams);
                    server.register_listener(connections, IDLE_TIMEOUT, RESPONSE_BUFFER);
                    serving.insert(key, server);
                    failing.remove(&key);
                }
                Err(error) => {
                    let text = format!(
                        "cannot serve DNS on network {} at {}:{port}: {error}. This host's containers resolve names only through other hosts until the port is free",
                        one.name, one.gateway
                    );
                    failing.insert(key, text);
                }
            }
        }
        problems.set("DNS", failing.values().cloned());
        let changed = configs.changed();
        let changed = if failing.is_empty() {
            changed.await.is_ok()
        } else {
            tokio::time::timeout(RETRY_INTERVAL, changed).await.is_ok_and(|changed| changed.is_ok())
                || configs.has_changed().is_ok()
        };
        if !changed {
            return;
        }
    }
}

/// Binds with `IP_FREEBIND`, because the address may be assigned after the config arrives and may vanish briefly while
/// a bridge is repaired.
fn listen(address: SocketAddrV4) -> io::Result<(UdpSocket, TcpListener)> {
    let open = |kind, protocol| -> io::Result<Socket> {
        let socket = Socket::new(Domain::IPV4, kind, Some(protocol))?;
        socket.set_freebind_v4(true)?;
        // The node and the keeper overlap. Only processes of the same user can share the port.
        socket.set_reuse_port(true)?;
        socket.set_nonblocking(true)?;
        Ok(socket)
    };
    let address = SocketAddr::V4(address).into();
    let datagrams = open(Type::DGRAM, Protocol::UDP)?;
    datagrams.bind(&address)?;
    let connections = open(Type::STREAM, Protocol::TCP)?;
    // The previous process may have left connections that are still closing.
    connections.set_reuse_address(true)?;
    connections.bind(&address)?;
    connections.listen(128)?;
    Ok((UdpSocket::from_std(datagrams.into())?, TcpListener::from_std(connections.into())?))
}
