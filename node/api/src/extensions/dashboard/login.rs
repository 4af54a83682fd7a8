//! `/shoal/v1/session`: opens and ends the dashboard's [sessions](crate::sessions).

use axum::Json;
use axum::http::StatusCode;
use shoal_model::rfc3339::from_wall;
use shoal_secrets::credentials;
use shoal_system::clock::wall_now;

use crate::caller::Identity;
use crate::error::ApiError;
use crate::sessions::{Session, SessionKind};
use crate::state::Api;
use crate::v1::SessionToken;

/// Exchanges a token or a login link for a session.
pub(crate) async fn sign_in(api: Api) -> Result<Json<SessionToken>, ApiError> {
    if api.caller.session().is_some_and(|link| !link.end()) {
        return Err(ApiError::new(
            StatusCode::UNAUTHORIZED,
            "this login link has already been used",
        ));
    }
    open(&api, SessionKind::Browser)
}

pub(crate) async fn create_link(api: Api) -> Result<Json<SessionToken>, ApiError> {
    open(&api, SessionKind::Link)
}

pub(crate) async fn sign_out(api: Api) -> Result<StatusCode, ApiError> {
    let session = api.caller.session();
    session.ok_or_else(|| ApiError::bad_request("this request has no dashboard session"))?.end();
    Ok(StatusCode::NO_CONTENT)
}

fn open(api: &Api, kind: SessionKind) -> Result<Json<SessionToken>, ApiError> {
    let Identity::User { name, credential, .. } = &api.caller.identity else {
        return Err(ApiError::bad_request(
            "only a user of the TLS API can have a dashboard session",
        ));
    };
    let token =
        credentials::generate_token().map_err(|error| ApiError::unavailable(error.to_string()))?;
    let now = wall_now();
    let session = Session::new(kind, name, credential.hash.clone(), now);
    let expires = credential.expires.map_or(session.expires, |end| end.min(session.expires));
    api.sessions.insert(credentials::hash(token.as_bytes()), session, now);
    Ok(Json(SessionToken { token, expires: from_wall(expires) }))
}
