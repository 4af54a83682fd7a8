//! Proxies the connections to published ports that packet rules cannot forward.
//!
//! The rules can neither insert a header of the PROXY protocol ([`shoal_model::spec::proxy_protocol`]), nor connect an
//! [IPv6 client](super::ipv6_proxy) to a replica. This process accepts such a connection, picks a ready replica
//! round-robin, writes the header if there is one, and then copies bytes in both directions. Unlike other connections,
//! these end when shoal stops. A connection also ends when either side closes it or when its replica is removed, since a
//! crashed host does not close its connections.

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use shoal_model::io::network::config::{DesiredNetworkConfig, Ingress};
use shoal_model::io::network::eligible::{eligible, should_fail_over};
use shoal_model::slot::Protocol;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncWriteExt, copy_bidirectional_with_sizes};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::timeout;

use super::limits::ConnectionLimiter;
use super::tcp_listener::listen_dual_stack;

/// Timeout for connecting to a replica, and the number of replicas to try.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_ATTEMPTS: usize = 3;
/// Buffer size per connection and direction, in bytes.
const BUFFER_BYTES: usize = 16 * 1024;
/// Retry delays after a failed bind and after a failed accept.
const BIND_RETRY_INTERVAL: Duration = Duration::from_secs(5);
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(200);
/// Idle time before TCP keepalive probes are sent.
const KEEPALIVE_TIME: Duration = Duration::from_secs(60);

/// State shared by all ports.
#[derive(Debug)]
pub(super) struct ProxyState {
    configs: watch::Receiver<Arc<DesiredNetworkConfig>>,
    /// One limit across all ports.
    limiter: Arc<ConnectionLimiter>,
    turn: AtomicUsize,
}

impl ProxyState {
    pub(super) fn new(configs: watch::Receiver<Arc<DesiredNetworkConfig>>) -> Arc<Self> {
        let limiter = Arc::new(ConnectionLimiter::new());
        Arc::new(Self { configs, limiter, turn: AtomicUsize::new(0) })
    }
}

/// Returns the address and the published port to which a client has connected.
type Destination = fn(&TcpStream) -> io::Result<SocketAddr>;

/// Listens on the PROXY protocol ports in the desired network config until the config channel closes. Sends one message
/// to `failing` for each port that cannot be bound.
pub(super) async fn serve(shared: Arc<ProxyState>, failing: watch::Sender<Vec<String>>) {
    let mut configs = shared.configs.clone();
    // Dropping the set aborts the listeners.
    let mut tasks = JoinSet::new();
    let mut listeners: BTreeMap<u16, AbortHandle> = BTreeMap::new();
    loop {
        let config = configs.borrow_and_update().clone();
        let is_desired = |port: u16| proxied(&config, port).is_some_and(is_proxied);
        listeners.retain(|port, task| {
            let keep = is_desired(*port);
            if !keep {
                task.abort();
            }
            keep
        });
        let mut failed = Vec::new();
        for ingress in config.ingress.iter().filter(|one| is_proxied(one)) {
            let port = ingress.published;
            if listeners.contains_key(&port) {
                continue;
            }
            match listen_dual_stack(port) {
                Ok(listener) => {
                    let task = tasks.spawn(accept(listener, TcpStream::local_addr, Arc::clone(&shared)));
                    listeners.insert(port, task);
                }
                Err(error) => failed.push(format!(
                    "the published port {port}, which uses the PROXY protocol, cannot be bound on this host \
                     ({error}): it is closed here. Free the port; retrying every {} s",
                    BIND_RETRY_INTERVAL.as_secs()
                )),
            }
        }
        while tasks.try_join_next().is_some() {}
        let needs_retry = !failed.is_empty();
        failing.send_if_modified(|errors| {
            let changed = *errors != failed;
            if changed {
                failed.iter().for_each(|text| tracing::warn!("{text}"));
                *errors = failed;
            }
            changed
        });
        let changed = configs.changed();
        let is_open = if needs_retry {
            timeout(BIND_RETRY_INTERVAL, changed).await.unwrap_or(Ok(())).is_ok()
        } else {
            changed.await.is_ok()
        };
        if !is_open {
            return;
        }
    }
}

fn is_proxied(ingress: &Ingress) -> bool {
    ingress.proxy.is_some() && ingress.protocol == Protocol::Tcp
}

/// Finds a port that this process serves, for either reason.
fn proxied(config: &DesiredNetworkConfig, port: u16) -> Option<&Ingress> {
    let mut ports = config.ingress.iter();
    ports.find(|one| one.published == port && (is_proxied(one) || config.proxies_ipv6(one)))
}

/// Whether network policies let a client through to this replica. The packet rules cannot decide that for an IPv6 client,
/// because the connection that they see comes from this host. A client on loopback passes, as it does over IPv4, and
/// is the only one that passes an unconfirmed port.
fn is_permitted(
    config: &DesiredNetworkConfig,
    ingress: &Ingress,
    client: SocketAddr,
    replica: Ipv4Addr,
) -> bool {
    let policies = config.policies.as_deref();
    let is_allowed = is_proxied(ingress)
        || policies.is_none_or(|rules| rules.allows_ipv6_client(replica, ingress.target));
    client.ip().to_canonical().is_loopback() || is_allowed && !ingress.is_unconfirmed
}

pub(super) async fn accept(
    listener: TcpListener,
    destination: Destination,
    shared: Arc<ProxyState>,
) {
    // Dropping the set aborts all connections.
    let mut connections = JoinSet::new();
    loop {
        let Some(reserved) = shared.limiter.acquire().await else { return };
        let (client, from) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection to a published port");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            }
        };
        while connections.try_join_next().is_some() {}
        let Some(permit) = shared.limiter.assign(reserved, from.ip()) else {
            tracing::debug!(%from, "client has reached the per-address connection limit");
            continue;
        };
        let shared = Arc::clone(&shared);
        connections.spawn(async move {
            let _permit = permit;
            match destination(&client) {
                Ok(to) => proxy_connection(client, from, to, &shared).await,
                Err(error) => tracing::debug!(%from, %error, "a connection has no destination"),
            }
        });
    }
}

async fn proxy_connection(
    mut client: TcpStream,
    from: SocketAddr,
    to: SocketAddr,
    shared: &ProxyState,
) {
    prepare(&client);
    let Some((mut replica, at)) = connect_replica(from, to, shared).await else {
        // Reset the connection like a closed port, so that the client fails immediately.
        let _ = client.set_zero_linger();
        return;
    };
    let copied = tokio::select! {
        copied = copy_bidirectional_with_sizes(&mut client, &mut replica, BUFFER_BYTES, BUFFER_BYTES) => copied.is_ok(),
        () = wait_until_removed(shared.configs.clone(), to.port(), *at.ip()) => false,
    };
    if !copied {
        // Reset both sides so that a truncated stream is not mistaken for a complete one.
        let _ = client.set_zero_linger();
        let _ = replica.set_zero_linger();
    }
}

/// Connects to a replica, and sends the PROXY header if the port has one.
async fn connect_replica(
    from: SocketAddr,
    to: SocketAddr,
    shared: &ProxyState,
) -> Option<(TcpStream, SocketAddrV4)> {
    let port = to.port();
    let turn = shared.turn.fetch_add(1, Ordering::Relaxed);
    let mut configs = shared.configs.clone();
    let mut tried = Vec::new();
    while tried.len() < MAX_ATTEMPTS {
        // The replicas may have changed during the previous attempt.
        let config = configs.borrow().clone();
        let ingress = proxied(&config, port)?;
        let untried = ingress.backends.iter().filter(|backend| {
            !tried.contains(&backend.address)
                && is_permitted(&config, ingress, from, backend.address)
        });
        let replicas = eligible(untried, ingress.prefer_local);
        let address = replicas.get(turn.checked_rem(replicas.len())?)?.address;
        tried.push(address);
        let is_abandoned = |config: &Arc<DesiredNetworkConfig>| {
            proxied(config, port)
                .is_some_and(|ingress| should_fail_over(&ingress.backends, address, &tried))
        };
        let abandoned = async { configs.wait_for(is_abandoned).await.is_ok() };
        let at = SocketAddrV4::new(address, ingress.target);
        let connected = tokio::select! {
            connected = timeout(CONNECT_TIMEOUT, TcpStream::connect(at)) => connected,
            true = abandoned, if tried.len() < MAX_ATTEMPTS => continue,
        };
        match connected {
            Ok(Ok(mut replica)) => {
                prepare(&replica);
                if let Some(version) = ingress.proxy {
                    replica.write_all(&version.header(from, to)).await.ok()?;
                }
                return Some((replica, at));
            }
            Ok(Err(error)) => tracing::debug!(%error, replica = %at, "cannot connect to a replica"),
            Err(_) => tracing::debug!(replica = %at, "connecting to a replica timed out"),
        }
    }
    None
}

/// Waits until the replica is removed from the desired network config, and is not awaited either.
async fn wait_until_removed(
    mut configs: watch::Receiver<Arc<DesiredNetworkConfig>>,
    port: u16,
    replica: Ipv4Addr,
) {
    let is_present = |config: &Arc<DesiredNetworkConfig>| {
        proxied(config, port).is_some_and(|ingress| {
            config.is_awaited(replica) || ingress.backends.iter().any(|one| one.address == replica)
        })
    };
    // Without config updates, assume that the replica still exists.
    if configs.wait_for(|config| !is_present(config)).await.is_err() {
        std::future::pending::<()>().await;
    }
}

fn prepare(stream: &TcpStream) {
    // On failure the system defaults apply.
    let _ = stream.set_nodelay(true);
    let _ = SockRef::from(stream).set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE_TIME));
}

#[cfg(test)]
mod tests {
    use membership::id::{NodeId, ServiceId, TaskId};
    use shoal_model::io::network::config::Backend;
    use shoal_model::io::network::policy::PolicyRules;
    use shoal_model::spec::network_policy::{AddressSet, PortRange};
    use shoal_model::spec::proxy_protocol::ProxyProtocol;
    use tokio::io::AsyncReadExt;

    use super::*;

    fn config(published: u16, replica: SocketAddrV4, ready: bool) -> Arc<DesiredNetworkConfig> {
        let backend = Backend {
            address: *replica.ip(),
            node: NodeId(1),
            local: true,
            task: TaskId(1),
            slot_name: "web.1".to_owned(),
            hostname: None,
            ready,
            draining: false,
            is_canary: false,
            is_suspected: false,
            in_preferred_zone: false,
        };
        let ingress = Ingress {
            service: ServiceId(1),
            addresses: [].into(),
            is_unconfirmed: false,
            protocol: Protocol::Tcp,
            published,
            target: replica.port(),
            prefer_local: false,
            on_other_networks: false,
            proxy: Some(ProxyProtocol::V1),
            backends: vec![backend],
        };
        Arc::new(DesiredNetworkConfig { ingress: vec![ingress], ..DesiredNetworkConfig::default() })
    }

    async fn connect(port: u16) -> io::Result<TcpStream> {
        // The port is bound shortly after the config is sent.
        for _ in 0..200 {
            if let Ok(stream) = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await {
                return Ok(stream);
            }
            tokio::time::sleep(Duration::from_millis(25)).await;
        }
        Err(io::ErrorKind::ConnectionRefused.into())
    }

    #[tokio::test]
    async fn an_ipv6_client_passes_only_the_switch_a_public_port_and_a_policy_for_everyone() {
        let replica = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let SocketAddr::V4(at) = replica.local_addr().unwrap() else { panic!("IPv4") };
        let mut off = Arc::unwrap_or_clone(config(8080, at, true));
        off.ingress[0].proxy = None;
        let on = DesiredNetworkConfig { accepts_ipv6: true, ..off.clone() };
        let mut private = on.clone();
        private.ingress[0].addresses = [Ipv4Addr::LOCALHOST].into();
        let mut unconfirmed = Arc::unwrap_or_clone(config(8080, at, true));
        unconfirmed.ingress[0].is_unconfirmed = true;
        let with_policy = |clients: &str, port: u16| {
            let mut rules = PolicyRules::default();
            rules.ingress.isolated.insert(*at.ip());
            let clients = AddressSet::from_cidr(clients).unwrap();
            let ports = PortRange::single(Protocol::Tcp, port);
            rules.ingress.grant(&clients, &AddressSet::from_iter([*at.ip()]), Some(ports));
            DesiredNetworkConfig { policies: Some(Arc::new(rules)), ..on.clone() }
        };
        let (visitor, localhost) = ("[2001:db8::1]:5", "[::1]:5");
        for (case, from, config, passes) in [
            ("on", visitor, on.clone(), true),
            ("unconfirmed", visitor, unconfirmed.clone(), false),
            ("unconfirmed, on loopback", "[::ffff:127.0.0.1]:5", unconfirmed, true),
            ("off", localhost, off, false),
            ("private", localhost, private, false),
            ("everyone", visitor, with_policy("0.0.0.0/0", at.port()), true),
            ("one range", visitor, with_policy("127.0.0.0/8", at.port()), false),
            ("another port", visitor, with_policy("0.0.0.0/0", 1), false),
            ("this host", localhost, with_policy("10.0.0.0/8", 1), true),
        ] {
            let (_sender, configs) = watch::channel(Arc::new(config));
            let (from, to) = (from.parse().unwrap(), "[::1]:8080".parse().unwrap());
            let connected = connect_replica(from, to, &ProxyState::new(configs)).await;
            assert_eq!(connected.is_some(), passes, "{case}");
        }
    }

    #[tokio::test]
    async fn connection_starts_with_proxy_header_and_closes_with_its_replica() {
        let replica = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let SocketAddr::V4(at) = replica.local_addr().unwrap() else { panic!("IPv4") };
        let probe = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let port = probe.local_addr().unwrap().port();
        let (config_tx, configs) = watch::channel(config(port, at, true));
        let (failing, mut failed) = watch::channel(Vec::new());
        let serving = tokio::spawn(serve(ProxyState::new(configs), failing));
        // The port is in use at first, and then released.
        failed
            .wait_for(|errors| errors.len() == 1 && errors[0].contains("cannot be bound"))
            .await
            .unwrap();
        drop(probe);
        config_tx.send_replace(config(port, at, true));
        let mut client = connect(port).await.unwrap();
        let (mut served, _) = replica.accept().await.unwrap();
        client.write_all(b"question").await.unwrap();
        let header = format!(
            "PROXY TCP4 127.0.0.1 127.0.0.1 {} {port}\r\nquestion",
            client.local_addr().unwrap().port()
        );
        let mut read = vec![0; header.len()];
        served.read_exact(&mut read).await.unwrap();
        assert_eq!(String::from_utf8(read).unwrap(), header);
        served.write_all(b"answer").await.unwrap();
        let mut answer = [0; 6];
        client.read_exact(&mut answer).await.unwrap();
        assert_eq!(&answer, b"answer");
        assert!(failed.borrow().is_empty());
        // The replica's host crashes, so the proxy has to close the connection.
        let elsewhere = SocketAddrV4::new(Ipv4Addr::new(127, 0, 0, 2), at.port());
        config_tx.send_replace(config(port, elsewhere, false));
        let ended = timeout(Duration::from_secs(30), client.read(&mut answer)).await.unwrap();
        assert!(ended.is_err(), "{ended:?}");
        // Without a ready replica connections are refused.
        let mut refused = connect(port).await.unwrap();
        let result = timeout(Duration::from_secs(30), refused.read(&mut answer)).await.unwrap();
        assert!(matches!(result, Err(_) | Ok(0)), "{result:?}");
        drop(config_tx);
        timeout(Duration::from_secs(30), serving).await.unwrap().unwrap();
    }
}
