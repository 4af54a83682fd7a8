//! The QUIC endpoint. Server and client share one UDP socket, so each node has a single address.
//!
//! An idle node's CPU time is spread over about 40 wakeups per second. Background workers cause only two, so aligning
//! their timers would gain little. Most are for probes: a node sends eight per second and answers eight, and QUIC
//! acknowledges each answer in a separate packet after a timer. Fewer probes would delay failure detection. The next
//! probe cannot carry the acknowledgement: quinn delays it by at most 25 ms on a LAN, and a longer delay would also
//! postpone retransmissions. Acknowledging at once avoids the timer, but sends 30% more packets.

mod coalescing;
mod runtime;
mod udp;

use std::io;
use std::net::SocketAddr;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use quinn::{AsyncUdpSocket, EndpointConfig, IdleTimeout, Incoming, TransportConfig, VarInt};
use quinn_proto::HashedConnectionIdGenerator;
use tokio::net::lookup_host;
use tokio::sync::{Notify, Semaphore, mpsc, watch};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::{debug, info};

use self::coalescing::CoalescingSocket;
use self::runtime::QuicRuntime;
use self::udp::UdpSocket;
use crate::config::{Config, NetworkProfile, StartError};
use crate::counters::Counters;
use crate::event::{EVENT_QUEUE_CAPACITY, GossipEvent};
use crate::facts::{FactGossip, FactGossipConfig};
use crate::handle::{GossipHandle, MAX_PORT_CHECKS};
use crate::lock::locked;
use crate::peers::blobs::{self, BlobConnections};
use crate::peers::chitchat_transport::QuicTransport;
use crate::peers::connection::local_ip_towards;
use crate::peers::directory::PeerTable;
use crate::peers::net::{ConnectionEvents, Net, forward_connection_events};
use crate::peers::receive::{LARGE_READS, STREAMS_PER_PEER};
use crate::peers::routing::{self, Routing};
use crate::peers::sessions::{self, Sessions};
use crate::peers::tunnel::{self, Tunnels};
use crate::peers::{admission, dial, keep_alive};
use crate::relay::RelaySocket;
use crate::trust::identity::NodeKey;
use crate::trust::pool::PoolGate;
use crate::trust::signature::KeySigner;
use crate::trust::tls::{self, Certificates, Purpose, TlsConfigs};

/// Maximum concurrent incoming handshakes. Further attempts are ignored, and the client retransmits.
const MAX_HANDSHAKES: usize = 128;

/// Above this many concurrent handshakes, clients must validate their address (QUIC retry), so that spoofed addresses
/// cannot exhaust the permits.
const RETRY_THRESHOLD: usize = 16;

/// The entry point that starts a node's networking.
#[derive(Debug)]
pub struct Gossip;

impl Gossip {
    /// Binds the socket and starts accepting, dialling and gossiping.
    ///
    /// # Errors
    /// [`StartError`]; nothing is left running. An unreachable seed is not an error: it is reported as
    /// [`GossipEvent::SeedFailed`] and retried.
    pub async fn start(
        config: Config,
    ) -> Result<(GossipHandle, mpsc::Receiver<GossipEvent>), StartError> {
        for seed in &config.seeds {
            check_seed(seed)?;
        }
        let socket = bind_socket(config.listen).map_err(StartError::listen(config.listen))?;
        Self::start_on(socket, config).await
    }

    async fn start_on(
        socket: Arc<dyn AsyncUdpSocket>,
        config: Config,
    ) -> Result<(GossipHandle, mpsc::Receiver<GossipEvent>), StartError> {
        let counters = Arc::new(Counters::default());
        let socket = Arc::new(RelaySocket::new(socket, counters.clone()));
        let key = config.key.clone();
        let certificates = match &config.pool {
            Some(pool) => Ok(pool.certificates.clone()),
            None => Certificates::issue(&config.token, key.public_key(), false)
                .map_err(|error| error.to_string()),
        };
        let tls_configs = certificates.and_then(|own| tls::build_configs(&key, &own));
        let tls_configs = tls_configs.map_err(|reason| StartError::Key { reason })?;
        let tunnels =
            Tunnels::new(quinn::ClientConfig::new(tls_configs.tunnel.clone()), config.profile);
        let blob_connections = BlobConnections::new(
            quinn::ClientConfig::new(tls_configs.blobs.clone()),
            config.profile,
        );
        let sessions =
            Sessions::new(quinn::ClientConfig::new(tls_configs.sessions.clone()), config.profile);
        let (endpoint, client, swept_server) =
            create_endpoint(socket.clone(), &key, tls_configs, config.profile)
                .map_err(StartError::listen(config.listen))?;
        let listen = StartError::listen(config.listen);
        let local = endpoint.local_addr().map_err(listen)?;
        let advertised = resolve_advertised(config.advertise, local, &config.seeds)
            .await
            .map_err(|source| StartError::NoAdvertise { source })?;

        let (events, receiver) = mpsc::channel(EVENT_QUEUE_CAPACITY);
        let net = Arc::new(Net {
            me: key.id(),
            cluster: config
                .pool
                .as_ref()
                .map_or_else(|| config.token.cluster(), |pool| pool.cluster),
            cell: config.cell,
            instance: rand::random(),
            incarnation: AtomicU64::new(config.incarnation.0),
            local,
            advertised,
            profile: config.profile,
            endpoint,
            client,
            swept_server: Arc::new(swept_server),
            signer: Arc::new(KeySigner::new(key.clone())),
            peers: Mutex::new(PeerTable::new(key.id(), config.profile)),
            socket,
            routing: Mutex::new(Routing::new(advertised, config.profile)),
            route: Notify::new(),
            path_changes: watch::Sender::new(()),
            counters,
            tunnels,
            blob_connections,
            sessions,
            events,
            probes: Mutex::default(),
            connection_events: ConnectionEvents::default(),
            to_chitchat: Mutex::default(),
            facts: OnceLock::new(),
            dial: Notify::new(),
            large_reads: Semaphore::new(LARGE_READS),
            port_checks: Arc::new(Semaphore::new(MAX_PORT_CHECKS)),
            warned_peers: Mutex::default(),
            outdated: Mutex::default(),
            tickets: Arc::default(),
            tasks: TaskTracker::new(),
            stop: CancellationToken::new(),
            runtime: tokio::runtime::Handle::current(),
        });
        start_tasks(&net, config);
        info!(node = %net.me, cluster = %net.cluster, %local, %advertised, "listening for peers");
        Ok((GossipHandle::new(net), receiver))
    }
}

/// Applies the admission rules, and then starts accepting, dialling and gossiping.
fn start_tasks(net: &Arc<Net>, config: Config) {
    net.tickets.set_rotation(config.rotation.as_ref().map(|entry| entry.secret.clone()));
    locked(&net.peers).pools = PoolGate::new(config.pool.map(|certificate| certificate.issuer));
    // There are no connections to close yet.
    let _ = locked(&net.peers).set_rotation(config.rotation);
    let facts = FactGossipConfig {
        cluster: net.cluster,
        cell: net.cell,
        generation: config.incarnation,
        advertise: net.advertised,
        profile: config.profile,
    };
    let chitchat_transport = Arc::new(QuicTransport(Arc::downgrade(net)));
    // This is the only place that sets it.
    let _ = net.facts.set(FactGossip::spawn(
        facts,
        chitchat_transport,
        net.signer.clone(),
        net.events.clone(),
    ));

    net.spawn(accept(net.clone()));
    net.spawn(dial::run(net.clone()));
    net.spawn(routing::run(net.clone()));
    net.spawn(keep_alive::run(net.clone()));
    net.spawn(crate::peers::port_check::listen_tcp(
        net.local,
        Arc::clone(&net.tickets),
        config.token.clone(),
    ));
    net.spawn(forward_connection_events(net.clone()));
    for seed in config.seeds {
        net.spawn(dial::maintain_seed(net.clone(), seed));
    }
}

/// Checks the `HOST:PORT` syntax. The name is resolved later, on every attempt.
fn check_seed(seed: &str) -> Result<(), StartError> {
    let well_formed = seed.parse::<SocketAddr>().is_ok()
        || seed.rsplit_once(':').is_some_and(|(host, port)| {
            !host.is_empty()
                && !host.contains(|c: char| c.is_whitespace() || c == ':' || c == '/')
                && port.parse::<u16>().is_ok_and(|port| port > 0)
        });
    if well_formed { Ok(()) } else { Err(StartError::BadSeed { seed: seed.to_owned() }) }
}

/// Returns the endpoint, and the client and server configurations for connections between members.
fn create_endpoint(
    socket: Arc<RelaySocket>,
    key: &NodeKey,
    tls_configs: TlsConfigs,
    profile: NetworkProfile,
) -> io::Result<(quinn::Endpoint, quinn::ClientConfig, quinn::ServerConfig)> {
    let mut server = quinn::ServerConfig::with_crypto(tls_configs.server);
    server.transport_config(Arc::new(transport_config(profile)));
    server.max_incoming(MAX_HANDSHAKES).incoming_buffer_size(64 * 1024);
    // An older acceptor negotiates its own shorter timeout, and sends the keep-alives.
    let mut swept = transport_config(profile);
    swept
        .max_idle_timeout(IdleTimeout::try_from(keep_alive::BACKSTOP_TIMEOUT).ok())
        .keep_alive_interval(None)
        // It would take more packets than the handshake, and bulk data has its own connections.
        .mtu_discovery_config(None)
        .congestion_controller_factory(Arc::new(keep_alive::ProbingControllerFactory));
    let swept = Arc::new(swept);
    let mut swept_server = server.clone();
    swept_server.transport_config(swept.clone());
    let mut client = quinn::ClientConfig::new(tls_configs.client);
    client.transport_config(swept).initial_dst_cid_provider(Arc::new(keep_alive::marked_id));

    // Derive the stateless reset key and the connection id key from the node key, so that peers accept a restarted
    // node's stateless resets. Without both, peers detect a restart only at the idle timeout (10 s instead of 0.2 ms).
    let reset =
        aws_lc_rs::hmac::Key::new(aws_lc_rs::hmac::HMAC_SHA256, &key.derive("stateless reset"));
    let mut config = EndpointConfig::new(Arc::new(reset));
    let [a, b, c, d, e, f, g, h, ..] = key.derive("connection ids");
    let ids = u64::from_be_bytes([a, b, c, d, e, f, g, h]);
    config.cid_generator(move || Box::new(HashedConnectionIdGenerator::from_key(ids)));

    let runtime = Arc::new(QuicRuntime);
    let endpoint =
        quinn::Endpoint::new_with_abstract_socket(config, Some(server), socket, runtime)?;
    Ok((endpoint, client, swept_server))
}

/// Binds the socket. A wildcard IPv6 socket keeps the system default, which on Linux is dual-stack unless
/// `net.ipv6.bindv6only` is set.
fn bind_socket(listen: SocketAddr) -> io::Result<Arc<dyn AsyncUdpSocket>> {
    let socket = std::net::UdpSocket::bind(listen).inspect(tunnel::enlarge_receive_buffer)?;
    Ok(Arc::new(CoalescingSocket::new(Arc::new(UdpSocket::new(socket)?))))
}

/// Builds the transport config. Windows are small because there is a connection to every member and most are idle. With
/// 512 KiB per stream and 1 MiB per connection, the largest record takes a few round trips.
fn transport_config(profile: NetworkProfile) -> TransportConfig {
    let mut transport = TransportConfig::default();
    // A few seconds always fit in an `IdleTimeout`.
    transport.max_idle_timeout(IdleTimeout::try_from(profile.idle_timeout()).ok());
    transport
        .keep_alive_interval(Some(profile.keep_alive_interval()))
        .initial_rtt(profile.initial_rtt())
        .max_concurrent_bidi_streams(VarInt::from_u32(1))
        .max_concurrent_uni_streams(VarInt::from_u32(STREAMS_PER_PEER))
        .stream_receive_window(VarInt::from_u32(512 * 1024))
        .receive_window(VarInt::from_u32(1024 * 1024))
        .send_window(1024 * 1024)
        // Also holds container packets, which arrive on connections that the peer opened; see `tunnel`.
        .datagram_receive_buffer_size(Some(1024 * 1024))
        .datagram_send_buffer_size(64 * 1024);
    transport
}

/// Accepts connections until the endpoint closes.
async fn accept(net: Arc<Net>) {
    let permits = Arc::new(Semaphore::new(MAX_HANDSHAKES));
    while let Some(incoming) = net.endpoint.accept().await {
        let Ok(permit) = permits.clone().try_acquire_owned() else {
            incoming.ignore();
            continue;
        };
        let under_load = MAX_HANDSHAKES - permits.available_permits() > RETRY_THRESHOLD;
        if under_load && !incoming.remote_address_validated() && incoming.may_retry() {
            // Fails only if the address is already validated.
            let _ = incoming.retry();
            continue;
        }
        let task = net.clone();
        net.spawn(async move {
            let _permit = permit;
            let from = incoming.remote_address();
            let admitted = timeout(task.profile.dial_timeout() * 2, admit(&task, incoming)).await;
            match admitted {
                Ok(Ok(())) => {}
                Ok(Err(error)) => {
                    task.counters.refused.add(1);
                    debug!(%from, %error, "incoming connection failed");
                }
                Err(_) => {
                    task.counters.refused.add(1);
                    debug!(%from, "incoming connection timed out");
                }
            }
        });
    }
}

async fn admit(net: &Arc<Net>, incoming: Incoming) -> Result<(), quinn::ConnectionError> {
    let connecting = if keep_alive::is_marked(&incoming.orig_dst_cid()) {
        incoming.accept_with(net.swept_server.clone())
    } else {
        incoming.accept()
    };
    let quic = connecting?.await?;
    let purpose = tls::purpose_of(&quic);
    if !admission::check_certificate(net, &quic, purpose) {
        return Ok(());
    }
    match purpose {
        Purpose::Members => admission::run_acceptor(net, quic).await,
        Purpose::Packets => {
            // Spawn, so that the connection is not subject to the handshake timeout.
            let task = net.clone();
            net.spawn(async move { tunnel::receive(&task, quic).await });
            Ok(())
        }
        Purpose::Session => {
            let task = net.clone();
            net.spawn(async move { sessions::receive(&task, quic).await });
            Ok(())
        }
        Purpose::Blobs => {
            let task = net.clone();
            net.spawn(async move { blobs::receive(&task, quic).await });
            Ok(())
        }
    }
}

/// Fills in an unspecified IP or port in `advertise`.
async fn resolve_advertised(
    advertise: SocketAddr,
    local: SocketAddr,
    seeds: &[String],
) -> io::Result<SocketAddr> {
    let port = if advertise.port() == 0 { local.port() } else { advertise.port() };
    if !advertise.ip().is_unspecified() {
        return Ok(SocketAddr::new(advertise.ip(), port));
    }
    if !local.ip().is_unspecified() {
        return Ok(SocketAddr::new(local.ip(), port));
    }
    for seed in seeds {
        let Ok(Ok(found)) = timeout(Duration::from_secs(3), lookup_host(seed)).await else {
            continue;
        };
        for addr in found {
            if let Ok(ip) = local_ip_towards(addr) {
                return Ok(SocketAddr::new(ip, port));
            }
        }
    }
    // Documentation addresses (RFC 5737, RFC 3849), used only for a route lookup. Nothing is sent.
    let ipv4 = SocketAddr::from(([192, 0, 2, 1], 9));
    let ipv6 = SocketAddr::from(([0x2001, 0xdb8, 0, 0, 0, 0, 0, 1], 9));
    local_ip_towards(ipv4)
        .or_else(|error| if local.is_ipv6() { local_ip_towards(ipv6) } else { Err(error) })
        .map(|ip| SocketAddr::new(ip, port))
}

#[cfg(test)]
mod nat_tests;
#[cfg(test)]
mod test_network;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeds_are_host_and_port() {
        for good in ["10.0.0.1:7946", "[fd00::1]:7946", "node-1.example.org:7946", "localhost:1"] {
            assert!(check_seed(good).is_ok(), "{good}");
        }
        for bad in
            ["", "node-1", ":7946", "node:0", "node:99999", "fd00::1", "http://node:1", "a b:1"]
        {
            assert!(matches!(check_seed(bad), Err(StartError::BadSeed { .. })), "{bad}");
        }
    }

    #[tokio::test]
    async fn unspecified_advertise_address_is_filled_in() {
        let addr = |text: &str| text.parse::<SocketAddr>().unwrap();
        let fill = async |advertise, local, seeds: &[&str]| {
            let seeds: Vec<String> = seeds.iter().map(|seed| (*seed).to_owned()).collect();
            resolve_advertised(addr(advertise), addr(local), &seeds).await.ok()
        };
        assert_eq!(fill("1.2.3.4:0", "0.0.0.0:7", &[]).await, Some(addr("1.2.3.4:7")));
        assert_eq!(fill("1.2.3.4:9", "0.0.0.0:7", &[]).await, Some(addr("1.2.3.4:9")));
        assert_eq!(fill("0.0.0.0:0", "10.0.0.1:7", &[]).await, Some(addr("10.0.0.1:7")));
        assert_eq!(
            fill("0.0.0.0:0", "0.0.0.0:7", &["127.0.0.1:5"]).await,
            Some(addr("127.0.0.1:7"))
        );
    }
}
