//! `/shoal/v1/trust`: revocations, how far they have spread, and the approval of pending hosts.

use std::collections::BTreeSet;

use axum::Json;
use axum::extract::Path;
use axum::http::StatusCode;
use membership::record::Digest;
use shoal_model::io::command::Command;

use crate::error::ApiError;
use crate::extensions::peers;
use crate::state::Api;
use crate::v1;

/// The route of the ids of a node's rotations and approvals. Other nodes may request it.
pub(crate) const LOCAL_PATH: &str = "/shoal/v1/trust/local";

pub(crate) async fn of_this_node(api: Api) -> Json<BTreeSet<Digest>> {
    Json(api.backend.trust().await.records)
}

pub(crate) async fn status(api: Api) -> Json<v1::Trust> {
    let (trust, members) = tokio::join!(api.backend.trust(), api.backend.members());
    let responses = peers::get_from_all::<BTreeSet<Digest>>(&api, LOCAL_PATH).await;
    let behind = responses.into_iter().filter(|(_, records)| {
        !trust.records.is_subset(records.as_ref().unwrap_or(&BTreeSet::new()))
    });
    let host = |(id, name): (membership::id::NodeId, String)| v1::Host { id: id.to_string(), name };
    let pending = members.into_iter().filter(|member| member.is_pending);
    Json(v1::Trust {
        rotations: trust.rotations,
        unconfirmed: behind.map(|(member, _)| host((member.id, member.name))).collect(),
        pending: pending.map(|member| host((member.id, member.name))).collect(),
        revoked: trust.revoked.into_iter().map(host).collect(),
    })
}

/// Whether this node has the revocations that the other members have.
pub(crate) enum CatchUp {
    Complete,
    Behind,
    NoResponse,
}

pub(crate) async fn compare_with_members(api: &Api) -> CatchUp {
    let responses = peers::get_from_all::<BTreeSet<Digest>>(api, LOCAL_PATH).await;
    let own = api.backend.trust().await.records;
    let mut theirs = responses.iter().filter_map(|(_, records)| records.as_ref()).peekable();
    if theirs.peek().is_none() && !responses.is_empty() {
        CatchUp::NoResponse
    } else if theirs.all(|records| records.is_subset(&own)) {
        CatchUp::Complete
    } else {
        CatchUp::Behind
    }
}

/// A full id may name a host of which this node has no record.
pub(crate) async fn approve(
    api: Api,
    Path(reference): Path<String>,
) -> Result<StatusCode, ApiError> {
    let id = match api.member(&reference).await {
        Ok(member) => member.id,
        Err(error) => reference.parse().map_err(|_| error)?,
    };
    api.command(Command::ApproveNode { id }).await?;
    Ok(StatusCode::NO_CONTENT)
}
