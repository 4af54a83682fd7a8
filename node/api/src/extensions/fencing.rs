//! `/shoal/v1/unfenced-services`: the services that were created with fewer than three hosts, which `shoal node add` fences.

use axum::Json;
use shoal_core::query::volumes::{FencingObstacle, UnfencedService};
use shoal_model::io::command::Command;

use crate::error::ApiError;
use crate::state::Api;
use crate::v1;

type ListResult = Result<Json<Vec<v1::UnfencedService>>, ApiError>;

pub(crate) async fn list(api: Api) -> ListResult {
    let show = |UnfencedService { name, obstacle, .. }| v1::UnfencedService {
        name,
        is_transient: obstacle.as_ref().is_some_and(FencingObstacle::is_transient),
        needs_hosts: obstacle == Some(FencingObstacle::TooFewHosts),
        obstacle: obstacle.map(|obstacle| obstacle.to_string()),
    };
    let services = api.backend.unfenced_services().await;
    let mut services = services.ok_or_else(|| ApiError::unavailable("this node is stopping"))?;
    if !api.backend.as_admin()?.can_freeze() {
        for service in &mut services {
            service.obstacle = Some(FencingObstacle::NoFreezer);
        }
    }
    Ok(Json(services.into_iter().map(show).collect()))
}

/// Fences the services that have no obstacle, and lists the others.
pub(crate) async fn fence(api: Api) -> ListResult {
    if api.backend.as_admin()?.can_freeze() {
        api.command(Command::FenceServices).await?;
    }
    list(api).await
}
