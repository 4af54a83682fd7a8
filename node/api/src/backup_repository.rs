//! The inputs for opening a backup repository: the stored credentials of a target, and the cluster's identity.

use shoal_backups::{Identity, Target};
use shoal_model::spec::files::RedactedBytes;
use shoal_secrets::vault::{Vault, backup_target_name};
use shoal_store::backup::ClusterState;

pub(crate) fn encrypt_target(
    vault: &Vault,
    name: &str,
    target: &Target,
) -> Result<RedactedBytes, String> {
    let json = serde_json::to_vec(target).map_err(|error| error.to_string())?;
    vault.encrypt(&backup_target_name(name), &json).map_err(|error| error.to_string())
}

/// # Errors
/// The reason, which never quotes the credentials.
pub fn decrypt_target(vault: &Vault, name: &str, stored: &RedactedBytes) -> Result<Target, String> {
    let json =
        vault.decrypt(&backup_target_name(name), stored).map_err(|error| error.to_string())?;
    serde_json::from_slice(&json)
        .map_err(|_| format!("backup target {name} was added by a newer shoal: upgrade this host"))
}

pub fn identity_of(state: &ClusterState) -> Identity {
    Identity { cluster: state.token.cluster().to_string(), members: state.members().collect() }
}
