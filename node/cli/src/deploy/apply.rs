//! Applies a plan. A service is updated only after its dependencies, so a failed migration leaves the application as it was.

use std::collections::BTreeSet;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hyper::Method;
use serde_json::{Value, json};
use shoal_api::v1::VERSION_OF_LABEL;
use shoal_compose::Stack;
use shoal_compose::data::common_data;
use shoal_model::spec::objects::AssetSpec;
use shoal_model::spec::routes::CLOSED_ROUTE;
use shoal_model::spec::schema::SubmittedSpec;
use shoal_model::spec::{is_equivalent, scale, with_replicas};

use super::plan::{Plan, stack_filter};
use super::{health, registry};
use crate::client::Client;
use crate::exit::{Failure, Outcome};
use crate::json::{items, service_name, service_spec, text};
use crate::output::note;
use crate::service::flags::WaitFlags;

pub(super) struct Options {
    pub(super) wait: WaitFlags,
    pub(super) with_registry_auth: bool,
}

/// Creates the networks, secrets and configs, which affects no task. The services are then checked again with these.
pub(super) async fn prepare(client: &Client, mut plan: Plan) -> Result<Plan, Failure> {
    if plan.is_empty() {
        return Ok(plan);
    }
    for (name, network) in std::mem::take(&mut plan.new_networks) {
        let created = client.post("/networks/create", &network).await?;
        if !text(&created["Warning"]).is_empty() {
            note(format!("warning: network {name}: {}", text(&created["Warning"])));
        }
    }
    for (asset, version) in plan.stack.assets.iter().zip(&plan.changes.assets) {
        let (Some(content), None) = (&asset.content, &version.id) else { continue };
        let mut body = asset.spec.clone();
        body["Name"] = json!(version.name);
        body["Labels"][VERSION_OF_LABEL] = json!(asset.name);
        body["Data"] = json!(STANDARD.encode(content.bytes()));
        let created = client.post(&format!("/{}s/create", asset.kind.name()), &body).await;
        let created = created.map_err(|error| {
            Failure::failed(format!(
                "{} {}: {error}. No service was changed",
                asset.kind.name(),
                version.name
            ))
        })?;
        for service in &mut plan.stack.services {
            service.bind_asset(asset.kind, &version.name, &version.name, created["ID"].as_str());
        }
    }
    plan.check_services(client).await?;
    for (service, change) in plan.changed() {
        if change.version.is_some() {
            read_unchanged(client, &service.name, plan.cluster.service(&service.name)).await?;
        }
    }
    Ok(plan)
}

pub(super) async fn run(client: &Client, plan: &Plan, options: &Options) -> Outcome {
    let mut remaining = Vec::from_iter(plan.changed().map(|(service, _)| service.name.as_str()));
    let outcome = tokio::select! {
        biased;
        _ = tokio::signal::ctrl_c() => Err(Failure::not_converged("interrupted; the change is stored as far as it was sent, which may include the next service")),
        outcome = Box::pin(roll_out(client, plan, options, &mut remaining)) => outcome,
    };
    outcome.map_err(|mut failure| {
        if !remaining.is_empty() {
            failure.message += &format!("\nNot deployed: {}", remaining.join(", "));
        }
        failure
    })
}

async fn roll_out(
    client: &Client,
    plan: &Plan,
    options: &Options,
    remaining: &mut Vec<&str>,
) -> Outcome {
    let (first, last): (Vec<&String>, Vec<&String>) =
        plan.removals.iter().partition(|name| is_in_the_way(plan, name));
    for name in first {
        remove(client, plan.cluster.service(name)).await?;
    }
    let mut stored: Vec<(&str, &Value)> = Vec::new();
    let mut ready = BTreeSet::new();
    for (service, change) in plan.changed() {
        let before = plan.cluster.service(&service.name);
        // The cluster itself holds back the tasks of a new service.
        if !before.is_null() {
            let dependencies = plan
                .stack
                .services
                .iter()
                .filter(|other| service.dependencies.contains(&other.key));
            for name in dependencies.map(|other| other.name.clone()) {
                // An unchanged job may still be running, after a deploy that was interrupted.
                let is_job = service_spec(plan.cluster.service(&name)).mode.kind().is_job();
                if (is_job || stored.iter().any(|(other, _)| *other == name))
                    && ready.insert(name.clone())
                {
                    health::wait(client, &name, plan.cluster.service(&name), &options.wait).await?;
                }
            }
        }
        note(format!(
            "{} {}",
            if before.is_null() { "creating" } else { "updating" },
            service.name
        ));
        let warnings = submit(client, &service.spec, before, options.with_registry_auth).await?;
        for warning in warnings {
            // The plan has checked the routes against the whole stack, of which only a part is stored yet.
            if !change.warnings.contains(&warning) && !warning.contains(CLOSED_ROUTE) {
                note(format!("warning: {}: {warning}", service.name));
            }
        }
        remaining.retain(|name| *name != service.name);
        stored.push((service.name.as_str(), before));
    }
    for service in plan.stack.services.iter().filter(|service| !ready.contains(&service.name)) {
        let (name, before) = (service.name.as_str(), plan.cluster.service(&service.name));
        // Repeating a deploy that has failed must not succeed just because its specs are stored.
        if !stored.iter().any(|(other, _)| *other == name) {
            if health::is_settled(client, name, before).await? {
                continue;
            }
            stored.push((name, before));
        }
        health::wait(client, name, before, &options.wait).await?;
    }
    health::verify(client, &stored, &options.wait).await?;
    for name in last {
        remove(client, plan.cluster.service(name)).await?;
    }
    if !plan.is_empty() && !options.wait.detach {
        remove_old_versions(client, &plan.stack).await?;
        note(format!("deployed stack {}", plan.stack.name));
    }
    Ok(())
}

/// Whether a service that is pruned has a port or data that its successor needs. Any other stays until the deploy has succeeded.
fn is_in_the_way(plan: &Plan, name: &str) -> bool {
    let old = SubmittedSpec::of(plan.cluster.spec_of(name));
    let ports = |spec: &SubmittedSpec| {
        BTreeSet::from_iter(
            spec.endpoint_spec
                .ports
                .iter()
                .map(|port| port.published_port)
                .filter(|number| *number != 0),
        )
    };
    let mut successors = plan.changed().map(|(service, _)| service.fields());
    successors
        .any(|new| !common_data(&old, &new).is_empty() || !ports(&old).is_disjoint(&ports(&new)))
}

pub(super) async fn remove(client: &Client, service: &Value) -> Outcome {
    note(format!("removing {}", service_name(service)));
    client.delete(&format!("/services/{}", text(&service["ID"]))).await?;
    Ok(())
}

/// Reads a service again. Its version also advances with rollouts and autoscaling, so the specs are compared instead.
async fn read_unchanged(client: &Client, name: &str, before: &Value) -> Result<Value, Failure> {
    let current = client.get(&format!("/services/{name}")).await?;
    let [old, new] =
        [before, &current].map(|service| match service_spec(service).label(scale::SCALE_LABEL) {
            Some(_) => with_replicas(&service["Spec"], 0),
            None => service["Spec"].clone(),
        });
    if !is_equivalent(&old, &new) {
        return Err(Failure::failed(format!(
            "{name} has changed since the plan was made: run the command again"
        )));
    }
    Ok(current)
}

/// Creates a service if `before` is null, and otherwise updates it. Returns the node's warnings.
pub(super) async fn submit(
    client: &Client,
    spec: &Value,
    before: &Value,
    with_registry_auth: bool,
) -> Result<Vec<String>, Failure> {
    let fields = SubmittedSpec::of(spec);
    let auth =
        if with_registry_auth { registry::credentials(&fields.container().image)? } else { None };
    let mut retries = 3;
    loop {
        let path = if before.is_null() {
            "/services/create".to_owned()
        } else {
            let current = read_unchanged(client, &fields.name, before).await?;
            format!(
                "/services/{}/update?version={}",
                text(&current["ID"]),
                current["Version"]["Index"]
            )
        };
        match client.send_with_registry_auth(Method::POST, &path, Some(spec), auth.as_deref()).await
        {
            Ok(response) => {
                return Ok(items(&response["Warnings"])
                    .map(|warning| text(warning).to_owned())
                    .collect());
            }
            Err(error) if error.is_out_of_sequence() && retries > 0 => retries -= 1,
            Err(error) => return Err(error.into()),
        }
    }
}

/// Removes the earlier versions of the file's secrets and configs that neither a service nor its rollback needs. One that has left
/// the file stays, because it may be the key to the volume of a removed service.
async fn remove_old_versions(
    client: &Client,
    Stack { name: stack, assets, .. }: &Stack,
) -> Outcome {
    // An id is random, so it occurs only where it is used. Running tasks may be older than the previous spec.
    let mut users = client.get("/services").await?.to_string();
    let tasks = client.get(&format!("/tasks?{}", stack_filter(stack))).await?;
    users.extend(items(&tasks).filter(|task| !health::has_ended(task)).map(Value::to_string));
    for kind in ["secrets", "configs"] {
        for asset in items(&client.get(&format!("/{kind}?{}", stack_filter(stack))).await?) {
            let (id, fields) = (text(&asset["ID"]), AssetSpec::from(&asset["Spec"]));
            let original = fields.labels.get(VERSION_OF_LABEL);
            if users.contains(id) || !assets.iter().any(|asset| Some(&asset.name) == original) {
                continue;
            }
            note(match client.delete(&format!("/{kind}/{id}")).await {
                Ok(_) => format!("removed the old version {}", fields.name),
                Err(error) => format!("warning: the old version {} was kept: {error}", fields.name),
            });
        }
    }
    Ok(())
}
