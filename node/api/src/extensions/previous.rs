//! Refuses a release by the client of 0.7.0 if it could lose data, because that client does not read the records of stacks.

use axum::http::HeaderMap;
use axum::http::header::USER_AGENT;
use shoal_model::reason::stored::is_removal;
use shoal_model::spec::files::AssetKind;
use shoal_model::spec::schema::STACK_LABEL;
use shoal_model::stack_record::{CONFIG_SUFFIX, StackRecord};

use crate::error::ApiError;
use crate::state::Api;

pub(super) async fn check_release(
    api: &Api,
    headers: &HeaderMap,
    stack: &str,
    origin: &str,
) -> Result<(), ApiError> {
    // Later clients name themselves.
    if headers.contains_key(USER_AGENT) {
        return Ok(());
    }
    let configs = api.backend.assets(AssetKind::Config).await;
    for config in configs.iter().filter(|config| config.name.ends_with(CONFIG_SUFFIX)) {
        let Some(owner) = config.spec.fields().labels.get(STACK_LABEL) else { continue };
        let record: StackRecord =
            serde_json::from_slice(config.content.bytes()).unwrap_or_default();
        let is_needed = if owner == stack {
            record.volumes.is_some() || record.adoption.is_some() || !record.directories.is_empty()
        } else {
            // A removal must not delete the volumes that another stack keeps.
            record.volumes.is_some() && is_removal(origin)
        };
        if is_needed {
            return Err(ApiError::bad_request(format!(
                "this client cannot read what a later version of shoal has recorded about the data of stack {owner}: upgrade the client"
            )));
        }
    }
    Ok(())
}
