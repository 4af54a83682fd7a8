//! `/shoal/v1/volumes` and `/shoal/v1/conflict-copies`: the state of replicated volumes, and their lines in `shoal status`.

use std::collections::BTreeSet;

use axum::Json;
use axum::extract::Path;
use axum::http::StatusCode;
use shoal_core::query::volumes::{ConflictCopyInfo, VolumeCatalog, VolumeHost};
use shoal_model::io::command::{Command, ConflictCopyChange};
use shoal_model::io::problem::{Problem, ProblemKind, Subject};
use shoal_model::reason::wording::is_unrecorded_copy;
use shoal_model::rfc3339;
use shoal_model::spec::volume_policy::VolumePolicy;
use shoal_model::spec::volumes::is_partial_copy;
use shoal_model::units::format_size;
use shoal_volumes::ReplicationState as CopyState;

use crate::backend::ReplicatedVolume;
use crate::error::ApiError;
use crate::requests::filters::Params;
use crate::state::Api;
use crate::v1;

/// The margin that the released wording of a copy's state adds to its age.
const RELEASED_MARGIN_SECONDS: u64 = 5;

/// Whether a copy is reported in `shoal status`: after a minute, or a fifth of a long allowed lag, beyond the
/// interval that the labels ask for.
fn is_lagging(behind_ms: u64, policy: VolumePolicy) -> bool {
    let max_lag = policy.max_lag().0;
    behind_ms > (policy.interval().0 + (max_lag / 5).max(60_000)).min(max_lag)
}

pub(crate) async fn list(api: Api) -> Json<Vec<v1::Volume>> {
    let (volumes, catalog) =
        tokio::join!(api.backend.replicated_volumes(), api.backend.volume_catalog());
    Json(show(&volumes, &catalog))
}

pub(super) fn show(volumes: &[ReplicatedVolume], catalog: &VolumeCatalog) -> Vec<v1::Volume> {
    let copy = |(host, state): &(String, Option<CopyState>), policy: VolumePolicy| {
        let age_ms = state.as_ref().and_then(|state| state.behind_ms);
        let is_in_sync = age_ms <= Some(policy.max_lag().0)
            && state.as_ref().is_some_and(|state| state.reason.is_empty());
        v1::StandbyCopy {
            host: host.clone(),
            state: released_state(state.as_ref()),
            status: Some(copy_status(state.as_ref(), policy)),
            healthy: is_healthy(state.as_ref(), policy),
            behind_ms: if is_in_sync { age_ms } else { None },
            age_ms,
            verified_ms: state.as_ref().and_then(|state| state.verified_ms),
            mismatches: state.as_ref().map_or(0, |state| state.rounds.mismatches),
        }
    };
    let volume = |volume: &ReplicatedVolume| {
        let copies = volume.copies.iter().filter_map(|(_, state)| state.as_ref());
        let round = volume.writer.as_ref().and_then(|state| state.rounds.latest);
        v1::Volume {
            name: volume.term.volume.clone(),
            host: volume.term.writer.clone(),
            since: rfc3339::from_wall(volume.term.since),
            bytes: volume.writer.iter().chain(copies).find_map(|state| state.bytes),
            size_bytes: volume.size,
            services: catalog
                .services_of(&volume.term.volume)
                .into_iter()
                .map(Into::into)
                .collect(),
            owner: volume.owner.clone(),
            problem: writer_problem(volume, catalog),
            unprotected: super::unprotected::reason(volume),
            awaits_second_host: volume.term.awaits_second_host,
            method: round.map(|(method, _)| method.name().to_owned()),
            freeze_ms: round.map(|(_, frozen)| frozen.0),
            copies: volume.copies.iter().map(|standby| copy(standby, volume.term.policy)).collect(),
        }
    };
    volumes.iter().map(volume).collect()
}

/// The value of the JSON key `state`. Clients may match on it, so the wording is fixed.
fn released_state(copy: Option<&CopyState>) -> String {
    match copy {
        None => "cannot be asked".to_owned(),
        Some(CopyState { reason, .. }) if !reason.is_empty() => reason.clone(),
        Some(CopyState { behind_ms: Some(behind), .. }) => {
            format!("whole, {} s behind at most", behind.div_ceil(1_000) + RELEASED_MARGIN_SECONDS)
        }
        Some(CopyState { arrived, .. }) => {
            format!("being filled, {} MB have come", arrived / 1_000_000)
        }
    }
}

/// The human-readable state of a standby copy.
pub(super) fn copy_status(copy: Option<&CopyState>, policy: VolumePolicy) -> String {
    match copy {
        None => "no response".to_owned(),
        Some(CopyState { reason, .. }) if is_unrecorded_copy(reason) => {
            "finishing its sync".to_owned()
        }
        Some(CopyState { reason, behind_ms: Some(behind), .. }) if !reason.is_empty() => {
            format!("{reason} (the copy is {} s old)", behind.div_ceil(1_000))
        }
        Some(CopyState { reason, .. }) if !reason.is_empty() => reason.clone(),
        Some(CopyState { behind_ms: Some(behind), .. }) => {
            let state = if is_lagging(*behind, policy) { "lagging" } else { "in sync" };
            // The copy has everything that was written until then. An idle volume is compared less often, so this is no loss.
            let failover = if policy.is_unfenced { " (manual failover)" } else { "" };
            format!("{state}, as of {} s ago{failover}", behind.div_ceil(1_000).max(1))
        }
        Some(CopyState { arrived, .. }) => format!("syncing, {} received", format_size(*arrived)),
    }
}

/// Whether a standby copy is in sync or making progress towards that.
fn is_healthy(copy: Option<&CopyState>, policy: VolumePolicy) -> bool {
    copy.is_some_and(|state| {
        (state.reason.is_empty() || is_unrecorded_copy(&state.reason))
            && state.behind_ms.is_none_or(|behind| !is_lagging(behind, policy))
    })
}

fn writer_problem(volume: &ReplicatedVolume, catalog: &VolumeCatalog) -> Option<String> {
    match catalog.writers.get(&volume.term.volume) {
        Some(writer) if !writer.reachable => Some(lost_writer(volume, writer, catalog)),
        _ => volume
            .writer
            .as_ref()
            .map(|state| state.reason.clone())
            .filter(|reason| !reason.is_empty()),
    }
}

/// Describes what is left of a volume without its writer, and the commands that recover it.
fn lost_writer(volume: &ReplicatedVolume, writer: &VolumeHost, catalog: &VolumeCatalog) -> String {
    let name = &volume.term.volume;
    let (state, run) = match &writer.removable_as {
        Some(_) => ("unreachable", "Bring the host back. If it is gone for good, run"),
        None => ("no longer a member", "Run"),
    };
    if volume.term.policy.never_fails_over
        && let Some(group) = catalog.services_of(name).first()
    {
        return format!(
            "{state}, and a member of the group {group} waits for it. {run} `shoal service replace` for that member. `shoal service ps --no-trunc {group}` shows the whole command"
        );
    }
    let is_usable = |(host, state): &(String, Option<CopyState>)| {
        let mut copies = volume.term.copies.iter();
        let is_recorded = copies.any(|(id, name)| name == host && volume.term.in_sync.contains(id));
        is_recorded && state.as_ref().is_some_and(|state| state.bytes.is_some())
    };
    if volume.copies.iter().any(is_usable) && !volume.term.policy.is_unfenced {
        return state.to_owned();
    }
    let dated =
        volume.copies.iter().filter_map(|(host, state)| Some((state.as_ref()?.behind_ms?, host)));
    if let Some((behind, host)) = dated.min() {
        return format!(
            "{state}, and the copy on {host} is {} s old. {run} `shoal volume force-promote {name}` on {host}",
            behind.div_ceil(1_000)
        );
    }
    let standbys = volume.term.in_sync.difference(&volume.term.usable);
    let standbys = standbys.filter_map(|id| volume.term.copies.get(id));
    let holders = Vec::from_iter(writer.removable_as.iter().chain(standbys).map(String::as_str));
    let mut text = format!("{state}, and no reachable host has an in-sync copy. ");
    let is_abandoned = writer.removable_as.is_none() && catalog.services_of(name).is_empty();
    if holders.is_empty() && is_abandoned {
        text += "No service mounts it. If you need its data and it has a backup, run ";
    } else if holders.is_empty() {
        text += "Run ";
    } else if writer.removable_as.is_some() && !writer.is_long_down {
        let any = holders.join(" or ");
        return text
            + &format!(
                "Bring {any} back. If that is impossible, see \"Something is down\" in the manual"
            );
    } else {
        let (any, all) = (holders.join(" or "), holders.join(" "));
        text += &format!(
            "Bring {any} back. If that is impossible, run `shoal node rm {all}` and then "
        );
    }
    text += &format!(
        "`shoal volume restore {name}`. Without a backup target, use `shoal volume import {name} FILE`"
    );
    let mut copies = catalog.conflict_copies.iter().filter(|copy| !is_partial_copy(&copy.name));
    if copies.any(|copy| copy.volume == *name && copy.host.reachable && !copy.discarded) {
        text += ". A conflict copy may be newer than the backup: see `shoal volume ls --conflicts`";
    }
    if is_abandoned {
        text +=
            &format!(". If you do not need it, `shoal volume rm --data {name}` ends this warning");
    }
    text
}

/// One line for each writer or standby copy that needs attention.
pub(super) fn problems(volumes: &[ReplicatedVolume], catalog: &VolumeCatalog) -> Vec<Problem> {
    let mut lines = Vec::new();
    for volume in volumes {
        let (name, writer) = (&volume.term.volume, &volume.term.writer);
        let of_part = |part: String, summary: String| {
            Problem::new(ProblemKind::Replication, Subject::Volume(name.clone()), summary)
                .with_heading(format!("volume {name}, {part}"))
        };
        let problem = writer_problem(volume, catalog);
        lines.extend(problem.map(|problem| of_part(format!("writer {writer}"), problem)));
        for (host, state) in &volume.copies {
            if !is_healthy(state.as_ref(), volume.term.policy) {
                let status = copy_status(state.as_ref(), volume.term.policy);
                lines.push(of_part(format!("standby copy on {host}"), status));
            }
        }
    }
    lines
}

/// Returns `None` if no member has a conflict copy.
pub(super) fn conflict_copy_totals(catalog: &VolumeCatalog) -> Option<v1::ConflictCopyTotals> {
    let is_member = |host: &VolumeHost| host.reachable || host.removable_as.is_some();
    let copies =
        || catalog.conflict_copies.iter().filter(|copy| !copy.discarded && is_member(&copy.host));
    let count = Some(copies().count()).filter(|count| *count > 0)?;
    let bytes = copies().filter_map(|copy| copy.bytes).fold(0, u64::saturating_add);
    let noun = if count == 1 { "conflict copy" } else { "conflict copies" };
    let bound = if copies().all(|copy| copy.bytes.is_some()) { "" } else { "at least " };
    let text = format!(
        "{count} {noun} of volumes, {bound}{} (shoal volume ls --conflicts)",
        format_size(bytes)
    );
    Some(v1::ConflictCopyTotals { count, bytes, text })
}

pub(crate) async fn conflict_copies(api: Api) -> Json<Vec<v1::ConflictCopy>> {
    let copy = |copy: ConflictCopyInfo| v1::ConflictCopy {
        id: format!("{:032x}", copy.id),
        partial: is_partial_copy(&copy.name),
        name: copy.name,
        volume: copy.volume,
        host: copy.host.name,
        host_reachable: copy.host.reachable,
        bytes: copy.bytes,
        created: rfc3339::from_wall(copy.created),
        expires: copy.expires.map(rfc3339::from_wall),
        removing: copy.discarded,
        needed: copy.is_needed,
    };
    Json(api.backend.volume_catalog().await.conflict_copies.into_iter().map(copy).collect())
}

/// The data that the cluster would give up by removing the members in the filter `node`.
pub(crate) async fn removal_losses(
    api: Api,
    params: Params,
) -> Result<Json<Vec<String>>, ApiError> {
    let (filters, mut hosts) = (params.filters(&["node"])?, BTreeSet::new());
    for reference in filters.values("node") {
        // The removal reports a name that is unknown or ambiguous.
        if let Ok(member) = api.member(reference).await {
            hosts.insert(member.id);
        }
    }
    let losses = api.backend.removal_losses(hosts).await;
    losses.map(Json).ok_or_else(|| ApiError::unavailable("this node is stopping"))
}

/// Looks a conflict copy up by its full id.
pub(super) async fn conflict_copy(api: &Api, id: &str) -> Result<ConflictCopyInfo, ApiError> {
    let copies = api.backend.volume_catalog().await.conflict_copies;
    let found = copies.into_iter().find(|copy| format!("{:032x}", copy.id) == id);
    found.ok_or_else(|| ApiError::not_found("conflict copy", id))
}

/// Records the removal. The copy's host deletes the data as soon as it has the record.
pub(crate) async fn discard(api: Api, Path(id): Path<String>) -> Result<StatusCode, ApiError> {
    let id = conflict_copy(&api, &id).await?.id;
    api.command(Command::ConflictCopy(ConflictCopyChange::Discard { id })).await?;
    Ok(StatusCode::ACCEPTED)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use shoal_model::spec::schema::SubmittedSpec;
    use shoal_model::spec::volume_policy::{INTERVAL, MAX_LAG};

    use super::*;

    #[test]
    fn a_copy_lags_only_beyond_its_interval_but_always_beyond_the_allowed_lag() {
        let first_lagging_second = |labels: Value| {
            let policy = VolumePolicy::parse(&SubmittedSpec::of(&json!({ "Labels": labels })));
            let policy = policy.unwrap();
            (0..1_000).find(|seconds| is_lagging(seconds * 1_000, policy))
        };
        assert_eq!(first_lagging_second(json!({})), Some(61));
        assert_eq!(first_lagging_second(json!({ INTERVAL: "90s" })), Some(151));
        assert_eq!(first_lagging_second(json!({ INTERVAL: "20s", MAX_LAG: "1m" })), Some(61));
    }
}
