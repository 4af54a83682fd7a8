//! `/shoal/v1/cluster-name`: the name by which a project chooses its cluster.

use axum::body::Bytes;
use axum::http::StatusCode;
use serde_json::{Value, json};
use shoal_model::io::command::Command;

use crate::backend::CLUSTER_NAME;
use crate::error::ApiError;
use crate::responses::swarm_json::updated_spec;
use crate::state::{Api, read_typed};
use crate::v1;

pub(crate) async fn set(api: Api, body: Bytes) -> Result<StatusCode, ApiError> {
    let v1::NewClusterName { name, force } = read_typed(&body)?;
    v1::check_cluster_name(&name).map_err(ApiError::bad_request)?;
    api.log.iter().for_each(|log| log.set_subject(&name));
    // The version is read first, so that the update fails if the name changes after its check.
    let cluster = api.backend.cluster().await;
    let identity = api.backend.cluster_identity().await;
    if let Some(old) = identity.name
        && old != name
        && !force
    {
        return Err(ApiError::conflict(format!(
            "this cluster is named {old}, and was not renamed. With --force it becomes {name}, and refuses the projects of {old}"
        )));
    }
    let mut spec = updated_spec(&cluster, &Value::Null);
    spec[CLUSTER_NAME] = json!({ "Name": name, "Lineage": identity.lineage });
    api.command(Command::UpdateCluster { version: cluster.version, spec }).await?;
    Ok(StatusCode::NO_CONTENT)
}
