//! Keeps the encrypting TUN device open while a network is encrypted or crosses NAT.
//!
//! The device disappears when this process exits, and the kernel removes the tunnels on top of it. While shoal is down,
//! packets of encrypted networks are therefore dropped instead of leaving the host in plaintext.
//!
//! The transport is chosen for each pair of hosts, and no container restarts when it changes. After a restart behind
//! NAT, plain VXLAN goes to a host on the same LAN only once the two have reconnected.

use std::io;
use std::sync::Arc;

use gossip::GossipHandle;
use membership::id::NodeId;
use shoal_model::io::network::config::DesiredNetworkConfig;
use shoal_model::io::network::devices::ENCRYPTED;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::tun::{Tun, forward};

#[derive(Debug)]
pub(super) struct EncryptedDevice {
    me: NodeId,
    gossip: GossipHandle,
    configs: watch::Receiver<Arc<DesiredNetworkConfig>>,
    forwarder: Option<JoinHandle<io::Result<()>>>,
}

impl EncryptedDevice {
    pub(super) fn new(
        me: NodeId,
        gossip: GossipHandle,
        configs: watch::Receiver<Arc<DesiredNetworkConfig>>,
    ) -> Self {
        Self { me, gossip, configs, forwarder: None }
    }

    /// Creates the device if it is desired and missing, and removes it if it is no longer desired.
    ///
    /// # Errors
    /// Fails if the device cannot be created or its forwarding task has failed. The next call retries.
    pub(super) async fn ensure(&mut self, desired: bool) -> io::Result<()> {
        if !desired {
            self.stop();
            return Ok(());
        }
        if let Some(forwarder) = self.forwarder.take_if(|forwarder| forwarder.is_finished()) {
            forwarder.await.unwrap_or_else(|error| Err(io::Error::other(error)))?;
        }
        if self.forwarder.is_none() {
            self.start()?;
        }
        Ok(())
    }

    fn start(&mut self) -> io::Result<()> {
        let (tunnel, inbox) = self.gossip.tunnel();
        let runtime = tunnel.runtime().clone();
        // The device registers with the current runtime.
        let _entered = runtime.enter();
        let tun = Tun::open(ENCRYPTED)?;
        let forwarder = forward(self.me, tun, tunnel, inbox, self.configs.clone());
        self.forwarder = Some(runtime.spawn(forwarder));
        Ok(())
    }

    fn stop(&mut self) {
        if let Some(forwarder) = self.forwarder.take() {
            forwarder.abort();
        }
    }
}

impl Drop for EncryptedDevice {
    fn drop(&mut self) {
        self.stop();
    }
}
