//! Applies a plan: runs its rollout, and sends the writes that the rollout asks for.

use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures_util::FutureExt;
use serde_json::{Value, json};
use shoal_compose::Stack;
use shoal_model::reason::wording::is_about_closed_route;
use shoal_model::spec::files::AssetKind;
use shoal_model::spec::schema::SubmittedSpec;
use shoal_model::spec::{is_equivalent, scale, with_replicas};
use shoal_release::{Action, Timeout, Verdict};
use shoal_wire::v1::{ReleaseUpdate, VERSION_OF_LABEL};

use super::builds::Builds;
use super::driver::{self, Driver, Finished, Written};
use super::plan::{Plan, Purpose};
use super::release::{self, Release, stack_path};
use super::steps::steps_of;
use super::unconfirmed::{self, Fate};
use super::{history, logins, registry};
use crate::client::docker::{Document, Receipt, Service, Task};
use crate::client::{Client, ClientError, Filters, Refusal, Rollback};
use crate::exit::{Failure, Outcome};
use crate::output::note;
use crate::service::flags::WaitFlags;

pub(super) struct Options {
    pub(super) rollout: shoal_release::Options,
    with_registry_auth: bool,
}

impl Options {
    pub(super) fn new(timeout: Option<Duration>, detach: bool, with_registry_auth: bool) -> Self {
        let mut rollout = driver::options_of(&WaitFlags { detach, quiet: false, timeout });
        if timeout.is_none() {
            rollout.timeout = Timeout::DEFAULT;
        }
        Self { rollout, with_registry_auth }
    }

    /// When a command that begins now stops waiting for another release.
    pub(super) fn lock_deadline(&self) -> Instant {
        Instant::now() + Duration::from_millis(self.rollout.timeout.limit().0)
    }
}

/// Creates the networks, secrets and configs, which affects no task. The services are then checked again with these.
pub(super) async fn prepare(client: &Client, mut plan: Plan) -> Result<Plan, Failure> {
    if plan.is_empty() {
        return Ok(plan);
    }
    let mut added = Vec::new();
    match create_and_check(client, &mut plan, &mut added).await {
        Ok(()) => Ok(plan),
        Err(failure) if added.is_empty() => Err(failure),
        Err(failure) => Err(failure.after_change(format!(
            "These stay unused until the next deploy, unless you remove them with `shoal network rm`, `secret rm` or `config rm`: {}",
            added.join(", ")
        ))),
    }
}

/// Describes each object that it creates in `added`.
async fn create_and_check(client: &Client, plan: &mut Plan, added: &mut Vec<String>) -> Outcome {
    for (name, network) in std::mem::take(&mut plan.new_networks) {
        let created = client.submit("/networks/create", &network).await?;
        added.push(format!("network {name}"));
        if !created.warning.is_empty() {
            note(format!("warning: network {name}: {}", created.warning));
        }
    }
    for (asset, version) in plan.stack.assets.iter().zip(&plan.changes.assets) {
        let (Some(content), None) = (&asset.content, &version.id) else { continue };
        let mut body = asset.spec.clone();
        body["Name"] = json!(version.name);
        body["Labels"][VERSION_OF_LABEL] = json!(asset.name);
        body["Data"] = json!(STANDARD.encode(content.bytes()));
        let created = client.submit(&format!("/{}s/create", asset.kind.name()), &body).await;
        let created = created.map_err(|error| {
            Failure::failed(format!(
                "{} {}: {error}. No service was changed",
                asset.kind.name(),
                version.name
            ))
        })?;
        added.push(format!("{} {}", asset.kind.name(), version.name));
        for service in &mut plan.stack.services {
            service.bind_asset(asset.kind, &version.name, &version.name, created.id());
        }
    }
    plan.check_services(client).await?;
    for (service, change) in plan.changed() {
        if change.version.is_some() {
            read_unchanged(client, &service.name, plan.cluster.spec_of(&service.name)).await?;
        }
    }
    Ok(())
}

/// Rolls the plan out. One without a release must be empty.
pub(super) async fn run(
    client: &Client,
    plan: &Plan,
    options: &Options,
    release: Option<&Release>,
    builds: &Builds,
) -> Result<Finished, Failure> {
    let query = release.map(|release| format!("?release={}", release.record.id));
    let path = format!("{}/progress{}", stack_path(&plan.stack.name), query.unwrap_or_default());
    let write =
        |action| write_with_upload(client, plan, options, release, builds, action).boxed_local();
    let driver = Driver { client, path, is_quiet: false, write: &write };
    let is_rollback = plan.purpose == Purpose::Rollback;
    let rollout = shoal_release::Options { is_rollback, ..options.rollout };
    let first_address = client.address();
    if options.with_registry_auth {
        Box::pin(logins::renew_unchanged(client, plan)).await?;
    }
    let finished = driver.run(steps_of(plan), rollout).await?;
    if options.with_registry_auth && !matches!(finished.verdict, Verdict::Failed(_)) {
        Box::pin(logins::pull_for_later_starts(client, plan)).await;
    }
    if finished.verdict == Verdict::Succeeded && client.address() != first_address {
        crate::interrupt::shield(unconfirmed::check_arrival(client, plan)).await?;
    }
    // The lock is still held, so no other deploy has a version that it is about to use.
    if release.is_some()
        && finished.verdict == Verdict::Succeeded
        && let Err(error) = remove_old_versions(client, &plan.stack).await
    {
        note(format!("warning: old versions of secrets and configs were kept: {error}"));
    }
    Ok(finished)
}

/// Waits until the services of an empty plan work. This stores nothing but new registry logins.
pub(super) async fn check(client: &Client, plan: &Plan, options: &Options) -> Outcome {
    let (Finished { verdict, code }, stack) =
        (run(client, plan, options, None, &Builds::default()).await?, &plan.stack.name);
    let history = crate::interrupt::shield(history::read(client, stack)).await?;
    if let Verdict::Failed(failure) = verdict {
        let advice = release::advise(&history, stack, None);
        return Err(Failure::new(
            code,
            format!("{}\n{advice}", release::describe_failure(&failure)),
        ));
    }
    if !history.releases.is_empty() {
        note(history::describe_serving(&history));
    }
    Ok(())
}

/// Until the release has ended, only the node that has received a deployer's image accepts it. After a failover, the new node
/// therefore gets it too.
async fn write_with_upload(
    client: &Client,
    plan: &Plan,
    options: &Options,
    release: Option<&Release>,
    builds: &Builds,
    action: Action,
) -> Written {
    let send = || Box::pin(write_through_failover(client, plan, options, release, action.clone()));
    let written = send().await;
    let (Action::Submit(name), Err(ClientError::Refused { reason: Refusal::ImageForbidden, .. })) =
        (&action, &written)
    else {
        return written;
    };
    let Some((service, _)) = plan.changed().find(|(service, _)| service.name == *name) else {
        return written;
    };
    let image = service.fields().container().image.clone();
    match builds.upload_again(client, &plan.stack.name, &image).await {
        Ok(true) => send().await,
        Ok(false) => written,
        Err(failure) => {
            crate::interrupt::check()?;
            Err(refusal(format!("cannot upload the image {image} again: {failure}. Deploy again")))
        }
    }
}

async fn write_through_failover(
    client: &Client,
    plan: &Plan,
    options: &Options,
    release: Option<&Release>,
    action: Action,
) -> Written {
    loop {
        let written = Box::pin(write(client, plan, options, release, action.clone())).await;
        let Err(ClientError::Unconfirmed { address, member }) = &written else { return written };
        let name = action.service().unwrap_or("the release");
        note(format!("checking whether {address} has stored the change to {name}"));
        // The way back depends on the result, so a signal must not end this.
        let fate =
            crate::interrupt::shield(unconfirmed::find_fate(client, plan, &action, member)).await;
        match fate {
            Fate::Stored => return Ok(Vec::new()),
            Fate::Lost => {
                note(format!("{address} is down, and has not passed it on: sending it again"))
            }
            Fate::Unknown => return written,
        }
    }
}

async fn write(
    client: &Client,
    plan: &Plan,
    options: &Options,
    release: Option<&Release>,
    action: Action,
) -> Written {
    match action {
        Action::Submit(name) => {
            let Some((service, change)) = plan.changed().find(|(service, _)| service.name == name)
            else {
                return Ok(Vec::new());
            };
            let (before, is_rollback) =
                (plan.cluster.services.get(&name), plan.purpose == Purpose::Rollback);
            let mut warnings =
                submit(client, &service.spec, before, options.with_registry_auth, is_rollback)
                    .await?;
            if let Some(before) = before
                && let Err(error) = restart_paused_update(client, before).await
            {
                warnings.push(format!("its paused update may not have been restarted: {error}"));
            }
            // The plan has checked the routes against the whole stack, of which only a part is stored yet.
            warnings.retain(|text| !change.warnings.contains(text) && !is_about_closed_route(text));
            Ok(warnings)
        }
        Action::Remove(name) => {
            let Some(service) = plan.cluster.services.get(&name) else { return Ok(Vec::new()) };
            client.remove_service(&service.id).await.map(|()| Vec::new())
        }
        Action::Restore(name) => roll_back(client, &name, Some(plan.cluster.spec_of(&name))).await,
        Action::Revert(name) => roll_back(client, &name, None).await,
        Action::RecordFailure(reason) => match release {
            Some(release) => release.update(&ReleaseUpdate::Fail { reason }).await,
            None => Ok(Vec::new()),
        },
    }
}

/// An error of this command that, like a node's refusal, has left the service as it was.
fn refusal(message: String) -> ClientError {
    ClientError::Refused { reason: Refusal::Conflict, message }
}

/// Reads a service again. Its version also advances with rollouts and autoscaling, so the specs are compared instead.
async fn read_unchanged(
    client: &Client,
    name: &str,
    before: &Value,
) -> Result<Service, ClientError> {
    let current = client.service(name).await?;
    let [old, new] = [before, &current.spec].map(|spec| {
        match SubmittedSpec::of(spec).label(scale::SCALE_LABEL) {
            Some(_) => with_replicas(spec, 0),
            None => spec.clone(),
        }
    });
    if !is_equivalent(&old, &new) {
        return Err(refusal(format!(
            "{name} has changed since the plan was made: run the command again"
        )));
    }
    Ok(current)
}

/// Repeats a write whose service has got another version in between, as it does when it is autoscaled.
async fn write_in_sequence(send: impl AsyncFn() -> Result<Receipt, ClientError>) -> Written {
    let mut retries = 3;
    loop {
        match send().await {
            Err(error) if error.is_out_of_sequence() && retries > 0 => retries -= 1,
            response => return Ok(response?.warnings),
        }
    }
}

/// Creates a service if `before` is null, and otherwise updates it.
pub(super) async fn submit(
    client: &Client,
    spec: &Value,
    before: Option<&Service>,
    with_registry_auth: bool,
    is_rollback: bool,
) -> Written {
    let fields = SubmittedSpec::of(spec);
    let auth = if with_registry_auth {
        registry::credentials(&fields.container().image)
    } else {
        Ok(None)
    };
    let auth = auth.map_err(|failure| refusal(failure.message))?;
    write_in_sequence(async || {
        let path = if let Some(before) = before {
            let current = read_unchanged(client, &fields.name, &before.spec).await?;
            current.update_path(Some(if is_rollback { Rollback::ToSpec } else { Rollback::No }))
        } else {
            "/services/create".to_owned()
        };
        client.submit_service(&path, spec, auth.as_deref()).await
    })
    .await
}

/// A change of the replica count alone leaves a paused update as it is, and the deploy would fail for the tasks of an earlier one.
/// Storing the same spec again restarts it.
async fn restart_paused_update(client: &Client, before: &Service) -> Written {
    let paused_update = |service: &Service| {
        let status = service.update_status.as_ref()?;
        service.update_state().ends_with("paused").then(|| status.started_at.clone())
    };
    let Some(earlier) = paused_update(before) else { return Ok(Vec::new()) };
    write_in_sequence(async || {
        let current = client.service(&before.id).await?;
        if paused_update(&current).as_ref() != Some(&earlier) {
            return Ok(Receipt::default());
        }
        client.submit(&current.update_path(Some(Rollback::No)), &current.spec).await
    })
    .await
}

/// Without a spec, the service returns to its own rollback target.
async fn roll_back(client: &Client, name: &str, spec: Option<&Value>) -> Written {
    write_in_sequence(async || {
        let current = client.service(name).await?;
        let rollback = if spec.is_some() { Rollback::ToSpec } else { Rollback::ToPrevious };
        client.submit(&current.update_path(Some(rollback)), spec.unwrap_or(&current.spec)).await
    })
    .await
}

/// Removes the earlier versions of the file's secrets and configs that no service, rollback or kept release needs. One that
/// has left the file stays, because it may be the key to the volume of a removed service.
async fn remove_old_versions(
    client: &Client,
    Stack { name: stack, assets, .. }: &Stack,
) -> Outcome {
    if assets.is_empty() {
        return Ok(());
    }
    // An id is random, so it occurs only where it is used. Running tasks may be older than the previous spec.
    let mut users = client.get("/services").await?.to_string();
    let filters = Filters::by_stack(stack);
    let tasks: Vec<Document<Task>> = client.read(&format!("/tasks?{filters}")).await?;
    let is_live = |task: &&Document<Task>| {
        let state = task.status.state.as_str();
        !matches!(state, "complete" | "failed" | "rejected" | "shutdown" | "remove" | "orphaned")
    };
    users.extend(tasks.iter().filter(is_live).map(|task| task.json().to_string()));
    let releases = history::read(client, stack).await?.releases.into_iter();
    let good = releases.filter(|release| release.state == "succeeded");
    users.extend(good.flat_map(|release| release.assets));
    for kind in [AssetKind::Secret, AssetKind::Config] {
        for asset in client.assets(kind, Some(&filters)).await? {
            let (id, fields) = (&asset.id, asset.fields());
            let original = fields.labels.get(VERSION_OF_LABEL);
            if users.contains(id) || !assets.iter().any(|asset| Some(&asset.name) == original) {
                continue;
            }
            note(match client.delete(&format!("/{}s/{id}", kind.name())).await {
                Ok(_) => format!("removed the old version {}", fields.name),
                Err(error) => format!("warning: the old version {} was kept: {error}", fields.name),
            });
        }
    }
    Ok(())
}
