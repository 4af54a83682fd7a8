//! `/shoal/v1/services/{id}/members/{number}/…`: the operator's decisions about one member of a group.

use axum::Json;
use axum::extract::Path;
use axum::http::StatusCode;
use shoal_model::io::command::{Command, Reply};
use shoal_model::slot::{Slot, SlotId};

use crate::error::ApiError;
use crate::requests::filters::Params;
use crate::state::Api;
use crate::v1::ReplacedMember;

async fn find_slot(api: &Api, reference: &str, number: &str) -> Result<SlotId, ApiError> {
    let service = api.service(reference).await?;
    api.claim(&service.name)?;
    let index = number
        .parse()
        .map_err(|_| ApiError::bad_request(format!("{number:?} is not the number of a member")))?;
    Ok(SlotId { service: service.id, slot: Slot::Index(index) })
}

/// `POST …/replace?force=true`: starts the member empty on another host.
pub(crate) async fn replace(
    api: Api,
    Path((reference, number)): Path<(String, String)>,
    params: Params,
) -> Result<Json<ReplacedMember>, ApiError> {
    let slot = find_slot(&api, &reference, &number).await?;
    let force = params.strict_flag("force")?;
    let notes = match api.command(Command::ReplaceMember { slot, force }).await? {
        Reply::Done { warnings } => warnings,
        _ => Vec::new(),
    };
    Ok(Json(ReplacedMember { notes }))
}

/// `POST …/skip`: lets planned work go on while the member is unavailable.
pub(crate) async fn skip(
    api: Api,
    Path((reference, number)): Path<(String, String)>,
) -> Result<StatusCode, ApiError> {
    let slot = find_slot(&api, &reference, &number).await?;
    api.command(Command::SkipMember { slot }).await?;
    Ok(StatusCode::NO_CONTENT)
}
