//! Published ports that use the PROXY protocol ([`shoal_model::spec::proxy_protocol`]).
//!
//! Packet rules cannot insert a header into a connection, so this process proxies these ports. It accepts a connection,
//! picks a ready replica round-robin, writes the header, and then copies bytes in both directions. Unlike other
//! published ports, these are closed while shoal is down. A connection ends when either side closes it or when its
//! replica is removed, since a crashed host does not close its connections.

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use shoal_model::io::network::config::{DesiredNetworkConfig, Ingress};
use shoal_model::io::network::eligible::{eligible, should_fail_over};
use shoal_model::slot::Protocol;
use shoal_model::spec::proxy_protocol::ProxyProtocol;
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
struct ProxyState {
    configs: watch::Receiver<Arc<DesiredNetworkConfig>>,
    /// One limit across all ports.
    limiter: Arc<ConnectionLimiter>,
    turn: AtomicUsize,
}

/// Listens on the PROXY protocol ports in the desired network config until the config channel closes. Sends one message
/// to `failing` for each port that cannot be bound.
pub(super) async fn serve(
    mut configs: watch::Receiver<Arc<DesiredNetworkConfig>>,
    failing: watch::Sender<Vec<String>>,
) {
    let shared = Arc::new(ProxyState {
        configs: configs.clone(),
        limiter: Arc::new(ConnectionLimiter::new()),
        turn: AtomicUsize::new(0),
    });
    // Dropping the set aborts the listeners.
    let mut tasks = JoinSet::new();
    let mut listeners: BTreeMap<u16, AbortHandle> = BTreeMap::new();
    loop {
        let config = configs.borrow_and_update().clone();
        let is_desired = |port: u16| proxied(&config, port).is_some();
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
                    let task = tasks.spawn(accept(listener, port, Arc::clone(&shared)));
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

fn proxied(config: &DesiredNetworkConfig, port: u16) -> Option<(&Ingress, ProxyProtocol)> {
    let ingress = config.ingress.iter().find(|one| one.published == port && is_proxied(one))?;
    Some((ingress, ingress.proxy?))
}

async fn accept(listener: TcpListener, port: u16, shared: Arc<ProxyState>) {
    // Dropping the set aborts all connections.
    let mut connections = JoinSet::new();
    loop {
        let Some(reserved) = shared.limiter.acquire().await else { return };
        let (client, from) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(%error, port, "cannot accept a connection");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            }
        };
        while connections.try_join_next().is_some() {}
        let Some(permit) = shared.limiter.assign(reserved, from.ip()) else {
            tracing::debug!(%from, port, "client has reached the per-address connection limit");
            continue;
        };
        let shared = Arc::clone(&shared);
        connections.spawn(async move {
            let _permit = permit;
            proxy_connection(client, from, port, &shared).await;
        });
    }
}

async fn proxy_connection(mut client: TcpStream, from: SocketAddr, port: u16, shared: &ProxyState) {
    prepare(&client);
    let Some((mut replica, at)) = connect_replica(&client, from, port, shared).await else {
        // Reset the connection like a closed port, so that the client fails immediately.
        let _ = client.set_zero_linger();
        return;
    };
    let copied = tokio::select! {
        copied = copy_bidirectional_with_sizes(&mut client, &mut replica, BUFFER_BYTES, BUFFER_BYTES) => copied.is_ok(),
        () = wait_until_removed(shared.configs.clone(), port, *at.ip()) => false,
    };
    if !copied {
        // Reset both sides so that a truncated stream is not mistaken for a complete one.
        let _ = client.set_zero_linger();
        let _ = replica.set_zero_linger();
    }
}

/// Connects to a replica and sends the PROXY header.
async fn connect_replica(
    client: &TcpStream,
    from: SocketAddr,
    port: u16,
    shared: &ProxyState,
) -> Option<(TcpStream, SocketAddrV4)> {
    let destination = client.local_addr().ok()?;
    let turn = shared.turn.fetch_add(1, Ordering::Relaxed);
    let mut configs = shared.configs.clone();
    let mut tried = Vec::new();
    while tried.len() < MAX_ATTEMPTS {
        // The replicas may have changed during the previous attempt.
        let config = configs.borrow().clone();
        let (ingress, version) = proxied(&config, port)?;
        let untried = ingress.backends.iter().filter(|backend| !tried.contains(&backend.address));
        let replicas = eligible(untried, ingress.prefer_local);
        let address = replicas.get(turn.checked_rem(replicas.len())?)?.address;
        tried.push(address);
        let is_abandoned = |config: &Arc<DesiredNetworkConfig>| {
            proxied(config, port)
                .is_some_and(|(ingress, _)| should_fail_over(&ingress.backends, address, &tried))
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
                replica.write_all(&version.header(from, destination)).await.ok()?;
                return Some((replica, at));
            }
            Ok(Err(error)) => tracing::debug!(%error, replica = %at, "cannot connect to a replica"),
            Err(_) => tracing::debug!(replica = %at, "connecting to a replica timed out"),
        }
    }
    None
}

/// Waits until the replica is removed from the desired network config.
async fn wait_until_removed(
    mut configs: watch::Receiver<Arc<DesiredNetworkConfig>>,
    port: u16,
    replica: Ipv4Addr,
) {
    let is_present = |config: &Arc<DesiredNetworkConfig>| {
        proxied(config, port)
            .is_some_and(|(ingress, _)| ingress.backends.iter().any(|one| one.address == replica))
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
    async fn connection_starts_with_proxy_header_and_closes_with_its_replica() {
        let replica = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let SocketAddr::V4(at) = replica.local_addr().unwrap() else { panic!("IPv4") };
        let probe = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let port = probe.local_addr().unwrap().port();
        let (config_tx, configs) = watch::channel(config(port, at, true));
        let (failing, mut failed) = watch::channel(Vec::new());
        let serving = tokio::spawn(serve(configs, failing));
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
