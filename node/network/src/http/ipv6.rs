//! The IPv6 listener beside one for all IPv4 addresses.
//!
//! It is a socket of its own, so that the cluster's switch opens and closes it without disturbing IPv4 clients, and so
//! that a client's connection is refused while it is off. Connections that are already open continue.

use std::sync::Arc;
use std::time::Duration;

use shoal_model::io::network::config::DesiredNetworkConfig;
use shoal_system::problems::Problems;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::tcp_listener::listen_ipv6;

const BIND_RETRY_INTERVAL: Duration = Duration::from_secs(5);

pub(super) struct Ipv6Listener {
    pub(super) port: u16,
    /// The name under which its problem is reported.
    pub(super) name: &'static str,
    pub(super) configs: watch::Receiver<Arc<DesiredNetworkConfig>>,
    pub(super) problems: Problems,
}

impl Ipv6Listener {
    /// Runs `accept` on a listener whenever the cluster accepts IPv6. Returns if the kernel has no IPv6, or the config
    /// channel closes.
    pub(super) async fn serve<F: Future<Output = ()>>(mut self, accept: impl Fn(TcpListener) -> F) {
        while self.wait_for_switch(true).await {
            let (port, name, problems) = (self.port, self.name, self.problems.clone());
            let serving = async {
                match bind_with_retries(port, name, &problems).await {
                    Some(listener) => accept(listener).await,
                    None => tracing::debug!(port, "this host has no IPv6"),
                }
            };
            tokio::select! {
                () = serving => return,
                is_open = self.wait_for_switch(false) => if !is_open { return },
            }
            problems.set(name, None);
        }
    }

    /// Returns `false` if the config channel closes first.
    async fn wait_for_switch(&mut self, is_on: bool) -> bool {
        self.configs.wait_for(|config| config.accepts_ipv6 == is_on).await.is_ok()
    }
}

async fn bind_with_retries(
    port: u16,
    name: &'static str,
    problems: &Problems,
) -> Option<TcpListener> {
    loop {
        match listen_ipv6(port) {
            Ok(listener) => {
                problems.set(name, None);
                return listener;
            }
            Err(error) => {
                let text = format!(
                    "the HTTP ingress cannot listen on [::]:{port} ({error}), and serves only IPv4 clients on this port. \
                     Free the port; retrying every {} s",
                    BIND_RETRY_INTERVAL.as_secs()
                );
                problems.set(name, [text]);
            }
        }
        sleep(BIND_RETRY_INTERVAL).await;
    }
}
