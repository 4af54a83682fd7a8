//! Starts and stops the network driver and the DNS server, which only the Docker runtime uses.

use std::sync::Arc;

use gossip::GossipHandle;
use shoal_engine::DockerClient;
use shoal_model::io::network::config::DesiredNetworkConfig;
use shoal_model::io::network::devices::TUNNEL_PORT;
use shoal_network::names;
use shoal_network::{DriverOptions, DriverStatus, WireguardIdentity, drive};
use shoal_runtime::Runtime;
use shoal_settings::{RuntimeKind, Settings};
use shoal_system::problems::Problems;
use shoal_system::task::spawn_task;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tracing::warn;
use zeroize::Zeroizing;

/// A handle to the running network driver.
pub(super) struct NetworkDriverHandle {
    stop: CancellationToken,
    driver: JoinHandle<()>,
    name_server: JoinHandle<()>,
}

impl NetworkDriverHandle {
    /// Stops the driver and, if `left` is set, removes everything that it created.
    pub(super) async fn stop(self, left: bool, engine: &dyn Runtime) {
        self.stop.cancel();
        // Wait for the driver, so that it cannot recreate what is removed below.
        let _ = self.driver.await;
        let _ = self.name_server.await;
        if !left {
            return;
        }
        names::dismiss_keeper().await;
        for text in engine.leave_networks().await {
            warn!(
                "this node has left the cluster, but its engine still has a cluster network: {text}"
            );
        }
        if let Err(error) = shoal_network::clear().await {
            warn!(%error, "cannot remove all of this node's network configuration from the host");
        }
    }
}

/// This host's WireGuard identity, or the reason why WireGuard is unavailable.
pub(super) async fn wireguard(
    settings: &Settings,
    key: &gossip::NodeKey,
) -> Result<WireguardIdentity, String> {
    if settings.runtime != RuntimeKind::Docker {
        return Err("networks require the Docker runtime".to_owned());
    }
    let secret = Zeroizing::new(key.derive("wireguard"));
    WireguardIdentity::probe(key.id(), secret).await.map_err(|error| error.to_string())
}

/// Starts the network driver and the DNS server. Returns the driver's reports and its handle.
pub(super) fn start(
    settings: &Settings,
    docker: &DockerClient,
    gossip: &GossipHandle,
    wireguard: Result<WireguardIdentity, String>,
    configs: &watch::Sender<Arc<DesiredNetworkConfig>>,
    problems: &Problems,
    stop: &CancellationToken,
) -> (watch::Receiver<DriverStatus>, Option<NetworkDriverHandle>) {
    let (report_tx, network_reports) = watch::channel(DriverStatus::default());
    let network_driver = (settings.runtime == RuntimeKind::Docker).then(|| {
        let stop = stop.child_token();
        let host = DriverOptions {
            address: gossip.advertised().ip(),
            port: TUNNEL_PORT,
            engine: docker.clone(),
            me: gossip.node(),
            gossip: Some(gossip.clone()),
            wireguard,
        };
        let driver = spawn_task(drive(host, configs.subscribe(), report_tx, stop.clone()));
        let serving = names::serve_with_keeper(configs.subscribe(), problems.clone(), stop.clone());
        NetworkDriverHandle { stop, driver, name_server: spawn_task(serving) }
    });
    (network_reports, network_driver)
}
