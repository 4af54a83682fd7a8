//! Corrects a plan for images that only the lost hosts have. Snapshots do not record image locations, so the members
//! are queried.

use membership::member::MemberState;
use shoal_core::what_if::WhatIfPlan;
use shoal_images::PlannedStarts;

use crate::state::Api;

/// Turns starts that would find no image into pending slots.
pub(super) async fn block_starts(api: &Api, plan: &mut WhatIfPlan) {
    let lost = plan.hosts.iter().filter(|host| host.state.1 == MemberState::Down);
    let mut starts =
        PlannedStarts { lost: lost.map(|host| host.id).collect(), ..PlannedStarts::default() };
    if starts.lost.is_empty() {
        return;
    }
    for forecast in &plan.services {
        starts
            .targets
            .insert(forecast.id, forecast.moves.iter().map(|planned| planned.to).collect());
    }
    let blocked = api.backend.starts_without_image(&starts).await;
    for forecast in plan.services.iter_mut().filter(|forecast| !forecast.moves.is_empty()) {
        if let Some(reason) = blocked.get(&forecast.id) {
            forecast.block_starts(reason);
        }
    }
}
