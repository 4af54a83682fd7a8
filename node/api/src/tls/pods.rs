//! The Kubernetes API for this host's pods, on the host's address in each network of pods.
//!
//! It accepts only the tokens of pods, and has its own CA and its own limits on connections. The network config is empty
//! until the node has listed its containers and synced with its peers, so a starting node refuses no valid token.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use axum::http::HeaderMap;
use rustls::ServerConfig;
use shoal_model::io::network::config::{DesiredNetworkConfig, Subnet};
use shoal_model::io::network::devices::POD_API_PORT;
use shoal_model::spec::account::API_NAME;
use shoal_secrets::pod_tokens::TokenIssuer;
use shoal_system::problems::Problems;
use shoal_system::task::spawn_task;
use tokio::net::{TcpListener, TcpSocket};
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

use super::clients::Clients;
use super::{accept, handshake, new_connection, take_token};
use crate::caller::Caller;
use crate::dispatch::Dispatcher;

/// Interval between attempts to bind a port that is in use.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
const BACKLOG: u32 = 128;

#[derive(Debug)]
pub struct PodListener {
    pub issuer: Arc<TokenIssuer>,
    pub configs: watch::Receiver<Arc<DesiredNetworkConfig>>,
    pub problems: Problems,
}

/// The state that the sockets of all networks share.
#[derive(Clone)]
struct Server {
    issuer: Arc<TokenIssuer>,
    clients: Clients,
    dispatcher: Dispatcher,
    tasks: TaskTracker,
    stop: CancellationToken,
}

impl PodListener {
    /// Follows the network config until its channel closes. A failure to listen is reported and retried.
    pub(crate) async fn accept_all(
        &self,
        dispatcher: &Dispatcher,
        tasks: &TaskTracker,
        stop: &CancellationToken,
    ) {
        let server = Server {
            issuer: Arc::clone(&self.issuer),
            clients: Clients::default(),
            dispatcher: dispatcher.for_pods(),
            tasks: tasks.clone(),
            stop: stop.clone(),
        };
        let (mut configs, mut serving) = (self.configs.clone(), BTreeMap::new());
        loop {
            let config = Arc::clone(&configs.borrow_and_update());
            let (mut kept, mut failures) = (BTreeMap::new(), Vec::new());
            for network in config.networks.values() {
                let Some(domain) = &network.domain else { continue };
                let key @ (gateway, subnet) = (network.gateway, network.subnet);
                match serving.remove(&key).map_or_else(|| server.listen(gateway, subnet, domain), Ok) {
                    Ok(task) => drop(kept.insert(key, task)),
                    Err(error) => failures.push(format!(
                        "cannot listen on network {} at {gateway}:{POD_API_PORT}: {error}. This host's pods cannot reach the Kubernetes API until the port is free",
                        network.name
                    )),
                }
            }
            serving = kept;
            self.problems.set("API for pods", failures.clone());
            tokio::select! {
                changed = configs.changed() => if changed.is_err() { return },
                () = sleep(RETRY_INTERVAL), if !failures.is_empty() => {}
            }
        }
    }
}

impl Server {
    fn listen(
        &self,
        gateway: Ipv4Addr,
        subnet: Subnet,
        domain: &str,
    ) -> Result<AbortOnDropHandle<()>, Box<dyn std::error::Error>> {
        let socket = TcpSocket::new_v4()?;
        // The bridge may get its address later, and the previous process may have left connections that are closing.
        socket2::SockRef::from(&socket).set_freebind_v4(true)?;
        socket.set_reuseaddr(true)?;
        socket.bind(SocketAddr::from((gateway, POD_API_PORT)))?;
        let mut names = vec![gateway.to_string(), format!("{API_NAME}.{domain}")];
        names.extend([API_NAME, "kubernetes.default", "kubernetes"].map(str::to_owned));
        let (chain, key) = self.issuer.certify(&names)?;
        let provider = shoal_system::tls::provider();
        let config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_single_cert(chain, key)?;
        let serving = self.clone().serve(socket.listen(BACKLOG)?, subnet, Arc::new(config).into());
        Ok(AbortOnDropHandle::new(spawn_task(serving)))
    }

    async fn serve(self, listener: TcpListener, subnet: Subnet, acceptor: TlsAcceptor) {
        loop {
            let (stream, address) = accept(&listener).await;
            // Linux accepts packets for the gateway's address on every interface.
            if !matches!(address.ip(), IpAddr::V4(ip) if subnet.contains(ip)) {
                continue;
            }
            let (client, state) = (self.clients.admit(address), Arc::clone(&self.dispatcher.state));
            self.tasks.spawn(client.clone().watch(state.access.clone()));
            let connection = new_connection(&self.dispatcher, &client, &self.stop);
            let (issuer, acceptor) = (Arc::clone(&self.issuer), acceptor.clone());
            self.tasks.spawn(Box::pin(async move {
                let Some(stream) = handshake(stream, &acceptor, &client, &connection.stop).await
                else {
                    return;
                };
                let authenticate = move |headers: &mut HeaderMap| {
                    let claims = take_token(headers).and_then(|token| issuer.verify(&token));
                    let caller = Arc::new(Caller::of_pod(claims, address, &state.access()));
                    client.set_caller(&caller);
                    caller
                };
                connection.serve(stream, authenticate).await;
            }));
            // Evicted connections free their memory only when their tasks run.
            tokio::task::yield_now().await;
        }
    }
}
