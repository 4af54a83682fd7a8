//! Decrypts the core's join policy for the gossip layer.

use std::sync::Arc;

use gossip::{RotationSecret, TokenRotation};
use shoal_model::io::JoinPolicy;
use shoal_secrets::vault::{ENTRY, Vault};
use tracing::error;

/// The secrets with which this node reads a join policy.
#[derive(Clone, Debug)]
pub(super) struct JoinSecrets {
    pub(super) vault: Arc<Vault>,
    /// The rotated token with which this node joined. The records that it has received so far may all be older.
    pub(super) joined_with: Option<RotationSecret>,
}

impl JoinSecrets {
    /// Returns `None` if the token has never been rotated.
    pub(super) fn rotation(&self, policy: Option<JoinPolicy>) -> Option<TokenRotation> {
        let Some(policy) = policy else {
            return self.joined_with.clone().map(TokenRotation::joining);
        };
        let decrypt = |secret| RotationSecret::from_bytes(&self.vault.decrypt(ENTRY, secret).ok()?);
        let current: Vec<_> = policy.secrets.iter().filter_map(decrypt).collect();
        let combined = RotationSecret::combine(&current);
        let secret = combined.filter(|_| current.len() == policy.secrets.len()).or_else(|| {
            // Admit the members only, rather than everyone who has the first token.
            error!("cannot decrypt the join token, so no host can join: run `shoal token rotate`");
            RotationSecret::generate().ok()
        })?;
        let earlier = self.joined_with.iter().cloned().chain(current);
        let earlier = earlier.chain(policy.earlier.iter().filter_map(decrypt));
        let earlier = earlier.filter(|earlier| *earlier != secret).collect();
        Some(TokenRotation { secret, earlier, members: policy.members })
    }
}
