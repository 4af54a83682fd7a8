//! A member's work for restricted hosts: admitting them, and encrypting secrets for their pools.

use gossip::{Enrolment, Token};
use shoal_core::PoolCipher;
use shoal_handle::CoreHandle;
use shoal_model::io::command::Command;
use shoal_model::spec::files::RedactedBytes;
use shoal_secrets::vault::Vault;
use tokio::sync::mpsc;
use tracing::info;
use zeroize::Zeroizing;

/// Derives each pool's key from the cluster token.
#[derive(Debug)]
pub(super) struct PoolKeys(pub(super) Token);

impl PoolCipher for PoolKeys {
    fn reencrypt(&self, pool: &str, name: &str, ciphertext: &[u8]) -> Option<Vec<u8>> {
        let [from, to] = [&self.0, &self.0.for_pool(pool)]
            .map(|token| Vault::new(&Zeroizing::new(token.secrets_key())));
        Some(from.reencrypt(&to, name, &RedactedBytes::new(ciphertext)).ok()?.bytes().to_vec())
    }
}

/// Records the admission of each host that has presented a pool's ticket.
pub(super) async fn admit_hosts(mut enrolments: mpsc::Receiver<Enrolment>, core: CoreHandle) {
    while let Some(Enrolment { id, name, addr, pool, admitted }) = enrolments.recv().await {
        info!(node = %id, %name, %addr, %pool, "a pool's ticket was used");
        let result = core.command(Command::AdmitRestricted { id, name, addr, pool }).await;
        // Fails only if the host has disconnected.
        let _ = admitted.send(result.map(drop).map_err(|error| error.to_string()));
    }
}
