//! Warns while this host cannot open a directory target.
//!
//! A failed backup does not reveal that for long, because another host takes over and its success ends the outage. If the
//! directory is not a share, all backups are then on that one host.

use std::time::Duration;

use shoal_api::backup_repository::decrypt_target;
use shoal_backups::{Error, Location, Repository};
use shoal_core::Node;
use shoal_model::spec::files::RedactedBytes;

use crate::LocalNode;

const POLL_INTERVAL: Duration = Duration::from_secs(10);

/// Runs until the core stops.
pub(crate) async fn watch(node: LocalNode) {
    while let Some(targets) = node.core.read(Node::backup_targets).await {
        let mut warnings = Vec::new();
        for target in targets.into_iter().filter(|target| !target.is_paused) {
            let (name, stored) = (target.settings.name, RedactedBytes::new(target.credentials));
            // The backups themselves report all other errors.
            if let Ok(target) = decrypt_target(&node.vault, &name, &stored)
                && matches!(target.location, Location::Directory(_))
                && let Err(Error::NoRepository(_) | Error::Storage { .. }) =
                    Repository::open(&target).await
            {
                // Viewers see warnings, but must not see the location.
                warnings.push(format!(
                    "backup target {name}: this host finds no repository in its directory. Mount the same share on every host, or the backups are lost with the host that has them"
                ));
            }
        }
        node.problems().set("backup directories", warnings);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
