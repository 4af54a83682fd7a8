//! Keeps a project with `x-shoal: {cluster: NAME}` away from other clusters.
//!
//! The name is compared with the one in the cluster, not with that of a context, so the check is the same on every machine. In a
//! project's directory it covers all stacks, because `-p` and full names also reach the project's services and its previews.

use serde_json::Value;
use shoal_wire::v1::{ClusterIdentity, check_cluster_name};

use super::compose::{self, Compose};
use super::{ProjectFlags, Target};
use crate::client::Client;
use crate::clusters;
use crate::exit::{Failure, Outcome};

/// `model` is Compose's description of the project.
pub(super) async fn check(client: &Client, model: &Value) -> Outcome {
    let setting = &model["x-shoal"]["cluster"];
    if setting.is_null() {
        return Ok(());
    }
    let required = crate::json::text(setting);
    check_cluster_name(required).map_err(|reason| {
        Failure::failed(format!("x-shoal.cluster is {setting}, but {reason}. Nothing was changed"))
    })?;
    let choose = "Choose a cluster from `shoal cluster ls` with --context";
    let naming = format!("an admin can run `shoal cluster name {required}`");
    let problem = match clusters::read_identity(client).await? {
        ClusterIdentity { name: Some(name), .. } if name == required => return Ok(()),
        ClusterIdentity { name: Some(name), .. } => format!("is in cluster {name}. {choose}"),
        ClusterIdentity { restored_from: Some(original), .. } => format!(
            "is in a cluster that was restored from a backup of {original}, and has no name. Unless it is a drill, {naming}"
        ),
        _ => {
            format!("is in a cluster without a name. {choose}. If this is the one, {naming}")
        }
    };
    Err(Failure::failed(format!(
        "the project belongs to cluster {required}, but {} {problem}. Nothing was changed",
        client.address()
    )))
}

/// For a command that takes no Compose file, but may change the project in this directory.
pub(crate) async fn check_directory(target: &Target) -> Outcome {
    if !compose::is_in_project() {
        return Ok(());
    }
    let flags = ProjectFlags::default();
    let checked = match Compose::find(target, &flags, None).and_then(|file| file.read_model()) {
        Ok(model) => check(&target.client, &model).await,
        Err(failure) if compose::has_file_with(&["x-shoal", "cluster"]) => {
            Err(failure.with_state("Cannot tell which cluster this directory's project belongs to"))
        }
        // Many of these commands work without Compose.
        Err(_) => Ok(()),
    };
    checked.map_err(|failure| {
        failure.with_state("To ignore the project's file, run the command in another directory")
    })
}
