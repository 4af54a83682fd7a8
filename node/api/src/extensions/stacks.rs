//! `/shoal/v1/stacks/{name}`: the consequences of a deploy. These requests write no record, and return no confidential value.

use std::collections::{BTreeMap, BTreeSet};

use axum::Json;
use axum::extract::Path;
use axum::http::HeaderMap;
use bytes::Bytes;
use serde_json::Value;
use shoal_core::query::deploy::{DeployPreview, ServiceDraft, ServicePreview};
use shoal_core::what_if::{MoveKind, ServiceForecast, Snapshot};
use shoal_model::access::role::Role;
use shoal_model::io::answers::{AssetInfo, ServiceInfo};
use shoal_model::io::problem::texts;
use shoal_model::slot::Slot;
use shoal_model::spec::files::AssetKind;
use shoal_model::spec::json::name_of;
use shoal_model::spec::objects::AssetSpec;
use shoal_model::spec::schema::SubmittedSpec;
use shoal_model::spec::{routes, template_id};
use shoal_secrets::credentials;

use crate::docker_api::{auxiliary_images, local_images, networks, platforms, user_images};
use crate::error::ApiError;
use crate::extensions::shared_paths::{self, Requirement};
use crate::extensions::what_if::{PLANNERS, run_blocking};
use crate::extensions::{project_ports, stack_room};
use crate::requests::normalise::normalise;
use crate::requests::unsupported::refuse_networks;
use crate::requests::validate::validate;
use crate::requests::{asset, drafts, no_effect, updates};
use crate::responses::spec_changes;
use crate::state::{Api, read_json, read_typed};
use crate::v1::{
    AssetRequest, AssetVersion, MAX_PLANNED_SERVICES, ServiceChange, StackPlan, StackPlanRequest,
    VERSION_OF_LABEL,
};

const MAX_ASSETS: usize = 1_000;
/// Leaves room for a version number in the 64 characters of a name.
const MAX_STEM_CHARS: usize = 57;

pub(crate) async fn plan(
    api: Api,
    Path(stack): Path<String>,
    body: Bytes,
) -> Result<Json<StackPlan>, ApiError> {
    api.claim(&stack)?;
    let request: StackPlanRequest = read_typed(&body)?;
    if request.services.len().max(request.remove.len()) > MAX_PLANNED_SERVICES
        || request.assets.len().max(request.new_networks.len()) > MAX_ASSETS
    {
        return Err(ApiError::bad_request(format!(
            "a plan can have at most {MAX_PLANNED_SERVICES} services, and {MAX_ASSETS} secrets and configs: split the stack"
        )));
    }
    request.new_networks.iter().try_for_each(|name| api.claim(name))?;
    let mut plan = StackPlan::default();
    let secrets = api.backend.assets(AssetKind::Secret).await;
    let configs = api.backend.assets(AssetKind::Config).await;
    for asset in &request.assets {
        let stored = if asset.kind == AssetKind::Secret { &secrets } else { &configs };
        plan.assets.push(find_version(&api, asset, stored)?);
        // Each lookup may decrypt and hash several secrets.
        tokio::task::yield_now().await;
    }
    if !request.services.is_empty() {
        plan_services(&api, &stack, request, &mut plan).await?;
    }
    Ok(Json(plan))
}

/// Returns the paths of the `VOLUME`s in the image of a service spec. Only the image itself has them, so the node may fetch it.
pub(crate) async fn image_volumes(
    api: Api,
    Path(stack): Path<String>,
    headers: HeaderMap,
    body: Bytes,
) -> Result<Json<Vec<String>>, ApiError> {
    api.claim(&stack)?;
    let spec = SubmittedSpec::of(&read_json(&body)?);
    let current = find_in_stack(&api, &stack, &spec.name).await?;
    if !api.engine.exists() {
        return Ok(Json(Vec::new()));
    }
    user_images::check_image(&api, &spec, &spec.container().image, current.as_ref(), &headers)
        .await?;
    let image = local_images::inspect(&api, &spec, &headers).await?;
    let volumes = image["Config"]["Volumes"].as_object().into_iter().flatten();
    Ok(Json(volumes.map(|(path, _)| path.clone()).collect()))
}

/// Finds the stored version with the requested content, or else names the next one. The names are numbered, because a hash
/// in a name would let a viewer test guesses of a secret.
fn find_version(
    api: &Api,
    request: &AssetRequest,
    stored: &[AssetInfo],
) -> Result<AssetVersion, ApiError> {
    let wanted = asset::parse(request.kind, request.spec.clone())?.fields;
    let name = &wanted.name;
    let existing = |asset: &AssetInfo| AssetVersion {
        name: asset.name.clone(),
        id: Some(asset.id.to_string()),
    };
    let Some(hash) = &request.sha256 else {
        let found = stored.iter().find(|asset| asset.name == *name && asset.shadowed_by.is_none());
        return found.map(existing).ok_or_else(|| {
            let kind = request.kind.name();
            ApiError::bad_request(format!(
                "the external {kind} {name} does not exist: create it with `shoal {kind} create {name}`"
            ))
        });
    };
    api.claim(name)?;
    let versions = Vec::from_iter(stored.iter().filter(|asset| {
        asset.spec.fields().labels.get(VERSION_OF_LABEL).unwrap_or(&asset.name) == name
    }));
    let settings = |spec: &AssetSpec| {
        let mut labels = spec.labels.clone();
        labels.remove(VERSION_OF_LABEL);
        (labels, spec.templating.name.clone())
    };
    let same = versions.iter().find(|asset| {
        settings(asset.spec.fields()) == settings(&wanted)
            && hash_content(api, asset).as_ref() == Some(hash)
    });
    if let Some(same) = same {
        return Ok(existing(same));
    }
    if versions.is_empty() {
        return Ok(AssetVersion { name: name.clone(), id: None });
    }
    let prefix = format!("{}-v", String::from_iter(name.chars().take(MAX_STEM_CHARS)));
    let numbers =
        stored.iter().filter_map(|asset| asset.name.strip_prefix(&prefix)?.parse::<u32>().ok());
    Ok(AssetVersion {
        name: format!("{prefix}{}", u64::from(numbers.max().unwrap_or(1)) + 1),
        id: None,
    })
}

/// `None` for a secret that cannot be decrypted, which a new version then replaces.
fn hash_content(api: &Api, asset: &AssetInfo) -> Option<String> {
    Some(match asset.kind {
        AssetKind::Config => credentials::hash(asset.content.bytes()).0,
        AssetKind::Secret => {
            credentials::hash(&api.backend.vault().decrypt(&asset.name, &asset.content).ok()?).0
        }
    })
}

pub(super) async fn find_in_stack(
    api: &Api,
    stack: &str,
    name: &str,
) -> Result<Option<ServiceInfo>, ApiError> {
    api.claim(name)?;
    match api.backend.find_service(name).await {
        Some(service) if service.spec.fields().stack() != Some(stack) => {
            Err(ApiError::conflict(format!(
                "service {name} exists, but does not belong to stack {stack}: remove it, or choose another name"
            )))
        }
        found => Ok(found),
    }
}

fn published_ports(spec: &SubmittedSpec) -> BTreeSet<i64> {
    spec.all_ports().iter().map(|port| port.published_port).collect()
}

/// Joins the refusals of all services, one on each line.
fn refuse_all(refusals: &[(String, ApiError)]) -> Result<(), ApiError> {
    let Some((_, first)) = refusals.first() else { return Ok(()) };
    let lines = refusals.iter().map(|(name, error)| format!("service {name}: {error}"));
    Err(ApiError::new(first.status, Vec::from_iter(lines).join("\n")))
}

async fn plan_services(
    api: &Api,
    stack: &str,
    request: StackPlanRequest,
    plan: &mut StackPlan,
) -> Result<(), ApiError> {
    let (mut removed, mut released_ports) = (Vec::new(), BTreeSet::new());
    for name in &request.remove {
        if let Some(service) = find_in_stack(api, stack, name).await? {
            released_ports.extend(published_ports(service.spec.fields()));
            removed.push(service.id);
        }
    }
    let (mut drafts, mut stored, mut refusals) = (Vec::new(), Vec::new(), Vec::new());
    for mut spec in request.services {
        let mut warnings = normalise(&mut spec);
        let name = name_of(&spec).unwrap_or_default().to_owned();
        let current = find_in_stack(api, stack, &name).await?;
        let draft = check_spec(
            api,
            spec,
            current.as_ref(),
            &request.new_networks,
            &released_ports,
            &mut warnings,
        );
        let draft = match draft.await {
            Ok(draft) => draft,
            Err(error) => {
                refusals.push((name, error));
                continue;
            }
        };
        if let Some(current) = &current {
            released_ports.extend(
                &published_ports(current.spec.fields())
                    - &published_ports(&SubmittedSpec::of(&draft.spec)),
            );
        }
        let version = current.as_ref().map(|current| current.version);
        plan.services.push(ServiceChange { name, version, warnings, ..ServiceChange::default() });
        drafts.push(draft);
        stored.push(current);
    }
    let permit = PLANNERS.acquire().await;
    let DeployPreview { services, before, after } =
        api.backend.preview_deploy(drafts, removed).await?;
    let specs = services.iter().flatten().map(|preview| preview.spec.clone()).collect();
    let ports = api.backend.ports_to_confirm(stack, specs).await?;
    plan.ports = ports.into_iter().map(project_ports::show).collect();
    let question = stack_room::Question::prepare(api, stack, &services).await;
    let paths_of =
        |preview: &ServicePreview| Requirement::all_of(&preview.spec.submitted, preview.id, &after);
    let paths = services.iter().flatten().flat_map(paths_of).collect();
    let (before, baseline, mut forecasts, room) = run_blocking(move || {
        let _permit = permit;
        let room = question.map(|question| question.answer(&after));
        let forecasts = before.compare_with(after).services;
        let baseline = before.compare_with(before.clone()).services;
        (before, baseline, forecasts, room)
    })
    .await?;
    plan.room = room;
    let networks = network_names(api, request.new_networks).await;
    for ((change, preview), current) in plan.services.iter_mut().zip(services).zip(stored) {
        let mut preview = match preview {
            Ok(preview) => preview,
            Err(error) => {
                refusals.push((change.name.clone(), error.into()));
                continue;
            }
        };
        let skips_gates = request.is_rollback && current.is_some();
        if skips_gates {
            preview.runs_predeploy = false;
            preview.warnings.retain(|text| *text != shoal_core::promotion_warning(&change.name));
        }
        describe_spec(change, &preview, current.as_ref(), skips_gates, &networks);
        if let Some(index) = forecasts.iter().position(|forecast| forecast.id == preview.id) {
            describe_tasks(change, &preview, &forecasts.remove(index), &before);
        }
    }
    refuse_all(&refusals)?;
    for other in forecasts.iter().filter(|other| !other.stops.is_empty()) {
        // Only the stops that the deploy causes are of interest.
        if baseline.iter().any(|anyway| anyway.id == other.id && anyway.stops == other.stops) {
            continue;
        }
        let is_visible = api.caller.permissions.has_for(Role::Viewer, &other.name);
        let name = if is_visible { other.name.as_str() } else { "a service in another namespace" };
        plan.warnings.push(format!("replicas of {name} that stop: {}", other.stops.len()));
    }
    plan.warnings.extend(before.caveats);
    let verdict = Box::pin(shared_paths::judge(api, paths)).await;
    plan.refused_paths = texts(&verdict.unshared);
    plan.unshared_paths = [plan.refused_paths.clone(), texts(&verdict.unconfirmed)].concat();
    plan.warnings.extend_from_slice(&plan.unshared_paths);
    Ok(())
}

/// Applies the checks of a create or update request to a normalised spec.
async fn check_spec(
    api: &Api,
    mut spec: Value,
    current: Option<&ServiceInfo>,
    new_networks: &[String],
    released_ports: &BTreeSet<i64>,
    warnings: &mut Vec<String>,
) -> Result<ServiceDraft, ApiError> {
    let placeholders = drafts::add_placeholders(&mut spec, new_networks);
    validate(&spec)?;
    let submitted = SubmittedSpec::of(&spec);
    if !api.engine.exists() {
        refuse_networks(&submitted)?;
    }
    if current.is_some_and(|current| current.spec.fields().mode.kind() != submitted.mode.kind()) {
        return Err(ApiError::bad_request(format!(
            "its mode cannot change to {}: remove it with `shoal service rm`, and deploy again",
            submitted.mode.kind().name()
        )));
    }
    networks::resolve_except(api, &mut spec, &placeholders).await?;
    warnings.extend(no_effect::of_service(&submitted));
    warnings.extend(auxiliary_images::pin(api, &mut spec, current, None).await);
    if let Some(current) = current {
        updates::keep_list_order(&mut spec, &current.spec);
    }
    warnings.extend(platforms::restrict(api, &mut spec, current, &HeaderMap::new()).await);
    Ok(drafts::prepare(spec, &placeholders, released_ports))
}

/// The names of the networks by their ids.
async fn network_names(api: &Api, new: Vec<String>) -> BTreeMap<String, String> {
    let existing = api
        .backend
        .networks()
        .await
        .into_iter()
        .map(|network| (network.id.to_string(), network.name));
    existing.chain((0..).map(drafts::network_placeholder).zip(new)).collect()
}

fn describe_spec(
    change: &mut ServiceChange,
    preview: &ServicePreview,
    current: Option<&ServiceInfo>,
    skips_gates: bool,
    networks: &BTreeMap<String, String>,
) {
    if let Some(current) = current {
        let [old, new] = [Value::clone(&current.spec), preview.after.clone()]
            .map(|spec| drafts::without_ids(spec, networks));
        change.fields = spec_changes::between(&old, &new);
        if current.running > 0 {
            change
                .warnings
                .extend(describe_moved_port(current.spec.fields(), &preview.spec.submitted));
        }
    }
    let keeps_template =
        current.is_some_and(|current| template_id(&current.spec) == template_id(&preview.after));
    change.starts_tasks = preview.is_paused || !keeps_template;
    change.is_changed = change.starts_tasks || !change.fields.is_empty();
    change.runs_predeploy = change.is_changed && preview.runs_predeploy;
    change.warnings.extend_from_slice(&preview.warnings);
    let spec = &preview.spec;
    let notes = [
        (preview.is_paused && keeps_template, "the paused update is retried"),
        (spec.mode.is_job() && spec.schedule.is_none(), "the job runs"),
        (preview.runs_predeploy, "the migration runs first"),
        (
            spec.canary().is_some() && !skips_gates && !preview.outdated.is_empty(),
            "a canary runs first",
        ),
    ];
    for (applies, note) in notes {
        if applies && change.is_changed {
            change.notes.push(note.to_owned());
        }
    }
}

/// All tasks of a service get their traffic on the container ports of its current spec, also those of the previous version.
fn describe_moved_port(old: &SubmittedSpec, new: &SubmittedSpec) -> Option<String> {
    let [old, new] = [old, new].map(|spec| {
        let ports = spec.all_ports().into_iter().filter(|port| port.publish_mode != "host");
        let ports = ports
            .map(|port| (format!("{}/{}", port.published_port, port.protocol), port.target_port));
        let routes = routes::of_spec(spec).0.into_iter();
        Vec::from_iter(ports.chain(routes.map(|route| (route.name, route.port.into()))))
    });
    let (from, to) = new.iter().find_map(|(entry, to)| {
        let (_, from) = old.iter().find(|(other, _)| other == entry)?;
        (!old.contains(&(entry.clone(), *to))).then_some((from, to))
    })?;
    Some(format!(
        "traffic moves from container port {from} to {to} at once, so requests fail until the update has ended. To avoid that, first deploy a version that listens on both"
    ))
}

fn describe_tasks(
    change: &mut ServiceChange,
    preview: &ServicePreview,
    forecast: &ServiceForecast,
    snapshot: &Snapshot,
) {
    // A scheduled job starts its tasks at its next tick.
    if !change.is_changed || preview.spec.schedule.is_some() {
        return;
    }
    let name = |slot: Slot| match slot {
        Slot::Index(index) => format!("{}.{index}", forecast.name),
        Slot::Node(node) => format!("{}.{}", forecast.name, snapshot.name(node)),
    };
    let mut restarts = BTreeSet::from_iter(preview.outdated.iter().copied());
    for moved in &forecast.moves {
        if moved.kind == MoveKind::Start {
            change.starts.push(name(moved.slot));
        } else {
            change.moves.push(name(moved.slot));
            restarts.insert(moved.slot);
        }
    }
    for stop in &forecast.stops {
        change.stops.push(name(stop.slot));
        restarts.remove(&stop.slot);
    }
    for replica in &forecast.pending {
        change.pending.entry(replica.reason.clone()).or_default().push(name(replica.slot));
        restarts.remove(&replica.slot);
    }
    change.rebalanced = forecast.rebalancing.iter().map(|moved| name(moved.slot)).collect();
    change.restarts = restarts.into_iter().map(name).collect();
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_another_container_port_behind_the_same_entry_interrupts_requests() {
        let spec = |published: u16, target: u16| {
            let ports = json!([{"PublishedPort": published, "TargetPort": target}]);
            SubmittedSpec::of(&json!({"EndpointSpec": {"Ports": ports}}))
        };
        let warning = describe_moved_port(&spec(8080, 80), &spec(8080, 81)).unwrap();
        assert!(warning.contains("from container port 80 to 81"), "{warning}");
        assert_eq!(describe_moved_port(&spec(8080, 80), &spec(8081, 81)), None);
        assert_eq!(describe_moved_port(&spec(8080, 80), &spec(8080, 80)), None);
    }
}
