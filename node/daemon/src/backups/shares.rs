//! Warns while this host cannot open a directory target, or lacks the restic that a target needs.
//!
//! A failed backup does not reveal that for long, because another host takes over and its success ends the outage. If the
//! directory is not a share, all backups are then on that one host.

use std::time::Duration;

use shoal_api::backup_repository::decrypt_target;
use shoal_api::v1::Check;
use shoal_backups::{Repository, Target, restic_version};
use shoal_core::Node;
use shoal_model::spec::files::RedactedBytes;

use crate::LocalNode;

const POLL_INTERVAL: Duration = Duration::from_secs(10);

/// Returns the targets that are not paused, or `None` if the core has stopped. The backups report an undecryptable one.
async fn active_targets(node: &LocalNode) -> Option<Vec<(String, Target)>> {
    let targets = node.core.read(Node::backup_targets).await?;
    let decrypted = targets.into_iter().filter(|target| !target.is_paused).filter_map(|target| {
        let (name, stored) = (target.settings.name, RedactedBytes::new(target.credentials));
        decrypt_target(&node.vault, &name, &stored).ok().map(|target| (name, target))
    });
    Some(decrypted.collect())
}

/// Returns `None` if no target needs restic.
pub(crate) async fn check_restic(node: &LocalNode) -> Option<Check> {
    let targets = active_targets(node).await?;
    let (name, _) = targets.iter().find(|(_, target)| target.location.is_restic())?;
    Some(match restic_version().await {
        Ok(version) => Check::ok("restic", format!("version {version}")),
        Err(error) => Check::failed("restic", format!("backup target {name}: {error}")),
    })
}

/// Runs until the core stops.
pub(crate) async fn watch(node: LocalNode) {
    while let Some(targets) = active_targets(&node).await {
        let mut warnings = Vec::new();
        for (name, target) in targets {
            if !Box::pin(Repository::is_mounted(&target)).await {
                // Viewers see warnings, but must not see the location.
                warnings.push(format!(
                    "backup target {name}: this host finds no repository in its directory. Mount the same share on every host, or the backups are lost with the host that has them"
                ));
            }
        }
        let restic = check_restic(&node).await.filter(|check| check.result == Check::FAILED);
        warnings.extend(restic.map(|check| check.text));
        node.problems().set("backup directories", warnings);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
