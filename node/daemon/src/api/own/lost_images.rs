//! Corrects a plan for images that only the lost hosts have. Snapshots do not record image locations, so the members
//! are queried.

use futures_util::future::join_all;
use membership::member::MemberState;
use node::images::ImageDigest;
use node::what_if::{ServiceForecast, WhatIfPlan};

use crate::api::endpoints::stale_images::image_of;
use crate::api::state::Api;
use crate::images::is_in_registry;

/// Turns starts that would find no image into pending slots.
pub(super) async fn block_starts(api: &Api, plan: &mut WhatIfPlan) {
    let lost = plan.hosts.iter().filter(|host| host.state.1 == MemberState::Down);
    let lost: Vec<_> = lost.collect();
    if lost.is_empty() {
        return;
    }
    let services = api.backend.services().await;
    let check = async |forecast: &mut ServiceForecast| {
        let image = image_of(&services.iter().find(|service| service.id == forecast.id)?.spec);
        let content = ImageDigest::pinned(image)?;
        let holders = api.backend.image_holders(content).await;
        let name_if_lost = |node| Some(lost.iter().find(|host| host.id == node)?.name.as_str());
        let hosts: Vec<&str> =
            holders.iter().map(|it| name_if_lost(it.node)).collect::<Option<_>>()?;
        let engine = api.backend.engine()?;
        if !holders.iter().any(|it| it.is_image_id) || is_in_registry(&engine, image).await {
            return None;
        }
        let name = image.split('@').next()?;
        forecast.block_starts(&format!("the image {name} is only on {}", hosts.join(", ")));
        Some(())
    };
    let mut checks = Vec::new();
    for forecast in plan.services.iter_mut().filter(|forecast| !forecast.moves.is_empty()) {
        checks.push(check(forecast));
    }
    join_all(checks).await;
}
