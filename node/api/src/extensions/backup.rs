//! Export, import and promotion of volumes: chooses the host that does the work, and relays archives.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::Json;
use axum::body::Body;
use axum::extract::{Path, Query};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures_util::stream;
use http_body_util::StreamBody;
use hyper::body::Frame;
use membership::id::NodeId;
use serde::Deserialize;
use serde_json::json;
use shoal_core::query::volumes::{ServiceMount, VolumeHost};
use shoal_model::io::answers::MemberInfo;
use shoal_model::spec::volumes::{is_partial_copy, refuse_partial_copy};
use shoal_volumes::admin::{
    AdminFailure, FailureKind, Incoming, Operation, VolumeAdmin, check_name,
};

use super::volumes::conflict_copy;
use crate::error::ApiError;
use crate::state::Api;
use crate::v1::ERROR_TRAILER;

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Options {
    /// The member that does the work, instead of the default one.
    node: Option<String>,
    /// Ends a failed export with a trailer. Otherwise the connection is aborted, which every HTTP client reports as an error.
    error_trailer: bool,
}

impl From<AdminFailure> for ApiError {
    fn from(failure: AdminFailure) -> Self {
        let status = match failure.kind {
            FailureKind::Invalid => StatusCode::BAD_REQUEST,
            FailureKind::NotFound => StatusCode::NOT_FOUND,
            FailureKind::Conflict => StatusCode::CONFLICT,
            FailureKind::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
            FailureKind::Pending => StatusCode::GATEWAY_TIMEOUT,
        };
        Self::new(status, failure.message)
    }
}

fn admin(api: &Api) -> Result<Arc<VolumeAdmin>, ApiError> {
    let unsupported =
        || ApiError::unsupported("this command", "the process runtime has no volumes");
    api.backend.volume_admin().ok_or_else(unsupported)
}

async fn member(api: &Api, id: NodeId) -> Result<MemberInfo, ApiError> {
    api.member(&id.to_string()).await
}

/// The response begins once the snapshot has been taken.
pub(crate) async fn export(
    api: Api,
    Path(volume): Path<String>,
    Query(options): Query<Options>,
) -> Result<Response, ApiError> {
    check_name(&volume).map_err(ApiError::bad_request)?;
    api.claim(&volume)?;
    let host = match &options.node {
        Some(node) => api.member(node).await?,
        None => export_host(&api, &volume).await?,
    };
    let mut archive = admin(&api)?.start(&host, Operation::Export { volume })?;
    let bytes = archive.ready().await?;
    let mut headers = HeaderMap::new();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/x-tar"));
    headers.insert("shoal-volume-bytes", bytes.into());
    headers.insert("shoal-volume-host", header_text(&host.name));
    if options.error_trailer {
        headers.insert(header::TRAILER, HeaderValue::from_static(ERROR_TRAILER));
    }
    Ok((headers, relay(archive, options.error_trailer)).into_response())
}

/// The writer of a replicated volume, the host of a conflict copy, or else this node.
async fn export_host(api: &Api, volume: &str) -> Result<MemberInfo, ApiError> {
    let catalog = api.backend.volume_catalog().await;
    if let Some(writer) = catalog.writers.get(volume) {
        if writer.reachable {
            return member(api, writer.id).await;
        }
        let volumes = api.backend.replicated_volumes().await;
        let copies = volumes
            .iter()
            .filter(|status| status.term.volume == volume)
            .flat_map(|status| &status.copies);
        let hosts: Vec<String> = copies
            .filter(|(_, state)| state.is_some())
            .map(|(host, _)| format!("--node {host}"))
            .collect();
        let remedy = if hosts.is_empty() {
            "No host with a standby copy responds either".to_owned()
        } else {
            format!(
                "A standby copy may lack the last writes; export it with {}",
                hosts.join(" or ")
            )
        };
        return Err(ApiError::unavailable(format!(
            "the writer of volume {volume}, {}, is unreachable. {remedy}",
            writer.name
        )));
    }
    let copies = catalog.conflict_copies.iter().filter(|copy| copy.name == volume);
    match copies.map(|copy| &copy.host).collect::<Vec<_>>()[..] {
        [] => api.member("self").await,
        [host] if host.reachable => member(api, host.id).await,
        [host] => Err(ApiError::unavailable(format!(
            "{volume} is on {}, which is unreachable",
            host.name
        ))),
        _ => Err(ApiError::bad_request(format!(
            "several hosts have a conflict copy named {volume}: choose one with --node HOST"
        ))),
    }
}

fn relay(archive: Incoming, error_trailer: bool) -> Body {
    let frames = stream::unfold(Some(archive), move |archive| async move {
        let mut archive = archive?;
        match archive.data().await {
            Ok(data) => Some((Ok(Frame::data(data?)), Some(archive))),
            Err(failure) if error_trailer => {
                let mut trailers = HeaderMap::new();
                trailers.insert(ERROR_TRAILER, header_text(&failure.message));
                Some((Ok(Frame::trailers(trailers)), None))
            }
            Err(failure) => Some((Err(failure), None)),
        }
    });
    Body::new(StreamBody::new(frames))
}

fn header_text(text: &str) -> HeaderValue {
    let printable = text.replace(char::is_control, " ");
    HeaderValue::from_bytes(printable.as_bytes()).unwrap_or(HeaderValue::from_static("?"))
}

/// The body is the archive. The response is sent once the archive has become the volume's data.
pub(crate) async fn import(
    api: Api,
    Path(volume): Path<String>,
    Query(options): Query<Options>,
    body: Body,
) -> Result<Response, ApiError> {
    let mut archive = body.into_data_stream();
    let host = import_host(&api, &volume, options.node.as_deref()).await?;
    check_writer_idle(&api, &volume, &host).await?;
    admin(&api)?.import_on(&host, volume.clone(), &mut archive).await?;
    let warning = unused_warning(&api.backend.volume_catalog().await.mounts, &volume);
    Ok(Json(json!({ "host": host.name, "warnings": Vec::from_iter(warning) })).into_response())
}

/// Warns if no service will see the imported data. A stack's prefix is easily forgotten.
fn unused_warning(mounts: &[ServiceMount], volume: &str) -> Option<String> {
    if mounts.iter().any(|mount| mount.names(volume)) {
        return None;
    }
    let prefixed = mounts.iter().filter(|mount| mount.source.ends_with(&format!("_{volume}")));
    let names = BTreeSet::from_iter(prefixed.map(|mount| mount.source.as_str()));
    let names = Vec::from_iter(names).join(", ");
    let hint =
        (!names.is_empty()).then(|| format!("; the volumes of stacks have a prefix: {names}"));
    Some(format!("no service mounts volume {volume} yet{}", hint.unwrap_or_default()))
}

/// The last writer if it is reachable, or else this node.
async fn import_host(api: &Api, volume: &str, node: Option<&str>) -> Result<MemberInfo, ApiError> {
    check_name(volume).map_err(ApiError::bad_request)?;
    let catalog = api.backend.volume_catalog().await;
    if catalog.shared.iter().any(|shared| shared.name == volume) {
        return Err(ApiError::bad_request(format!(
            "volume {volume} is shared: restore its data on the share"
        )));
    }
    if let Some(copy) = catalog.conflict_copies.iter().find(|copy| copy.name == volume) {
        let text = format!("{volume} is a conflict copy: import into {} instead", copy.volume);
        return Err(ApiError::bad_request(text));
    }
    match (node, catalog.writers.get(volume)) {
        (None, Some(VolumeHost { id, reachable: true, .. })) => member(api, *id).await,
        _ => api.member(node.unwrap_or("self")).await,
    }
}

/// Refuses early if the volume is in use on its writer's host. `target` checks its own engine.
async fn check_writer_idle(api: &Api, volume: &str, target: &MemberInfo) -> Result<(), ApiError> {
    let writer = api.backend.volume_catalog().await.writers.remove(volume);
    let Some(writer) = writer.filter(|host| host.reachable && host.id != target.id) else {
        return Ok(());
    };
    let operation = Operation::CheckIdle { volume: volume.to_owned() };
    Ok(admin(api)?.start(&member(api, writer.id).await?, operation)?.finished().await?)
}

pub(crate) async fn promote(api: Api, Path(id): Path<String>) -> Result<StatusCode, ApiError> {
    let copy = conflict_copy(&api, &id).await?;
    // This comes first, so that nobody stops a service for a promotion that cannot succeed.
    if is_partial_copy(&copy.name) {
        return Err(ApiError::conflict(refuse_partial_copy(&copy.name)));
    }
    if !copy.host.reachable {
        let text = format!("{} is on {}, which is unreachable", copy.name, copy.host.name);
        return Err(ApiError::unavailable(text));
    }
    let host = member(&api, copy.host.id).await?;
    check_writer_idle(&api, &copy.volume, &host).await?;
    admin(&api)?.start(&host, Operation::Promote { copy: copy.name })?.finished().await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Makes one node's data the current data.
pub(crate) async fn force_promote(
    api: Api,
    Path(volume): Path<String>,
    Query(options): Query<Options>,
) -> Result<StatusCode, ApiError> {
    let host = api.member(options.node.as_deref().unwrap_or("self")).await?;
    admin(&api)?.start(&host, Operation::Take { volume })?.finished().await?;
    Ok(StatusCode::NO_CONTENT)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_import_that_no_service_mounts_suggests_the_stacks_volume() {
        let source = "shop_db".to_owned();
        let mounts = [ServiceMount { service: "db".to_owned(), source, context: json!({}) }];
        assert_eq!(unused_warning(&mounts, "shop_db"), None);
        assert!(unused_warning(&mounts, "db").unwrap().ends_with("have a prefix: shop_db"));
        assert!(unused_warning(&mounts, "files").unwrap().ends_with("volume files yet"));
    }
}
