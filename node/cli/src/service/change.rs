//! Commands that change a service: create, scale, update and rollback. The node first persists the change on two hosts,
//! then the command waits for the service to converge.

use clap::Args;
use serde_json::{Value, json};
use shoal_model::spec::is_from_stack;
use shoal_model::spec::scale::{KEEP_LABEL, SCALE_LABEL};
use shoal_model::spec::schema::SubmittedSpec;

use super::flags::{ChangeFlags, CreateFlags, WaitFlags};
use super::replication::Surroundings;
use super::{assets, attach, converge, spec};
use crate::client::docker::{Receipt, Service};
use crate::client::{Client, Rollback};
use crate::exit::{Failure, Outcome};
use crate::output::{note, print_line};

/// Maximum attempts of an update that conflicts with concurrent updates.
const MAX_ATTEMPTS: usize = 5;

pub(super) async fn create(client: &Client, flags: &CreateFlags) -> Outcome {
    let mut new_spec = spec::create(flags)?;
    attach::change(
        &mut new_spec["TaskTemplate"],
        &attach::references(client, &flags.network).await?,
        &[],
    );
    let container = &mut new_spec["TaskTemplate"]["ContainerSpec"];
    for (kind, files) in [(assets::SECRETS, &flags.secret), (assets::CONFIGS, &flags.config)] {
        assets::change(container, kind, &assets::references(client, kind, files).await?, &[]);
    }
    Surroundings::read(client, &flags.mount, None).await?.protect_volumes(&mut new_spec)?;
    let created = client.submit("/services/create", &new_spec).await?;
    print_warnings(&created);
    let id = created.id().unwrap_or_default().to_owned();
    print_line(&id)?;
    let name = match &flags.name {
        Some(name) => name.clone(),
        None => client
            .service(&id)
            .await
            .map_or_else(|_| id.clone(), |service| service.name().to_owned()),
    };
    let converged = converge::wait(client, &id, &name, None, &flags.shared.wait).await;
    converged.map_err(|failure| {
        failure.with_state(format!("The service stays until `shoal service rm {name}`"))
    })
}

fn print_warnings(receipt: &Receipt) {
    for warning in &receipt.warnings {
        note(format!("warning: {warning}"));
    }
}

/// Does a read-modify-write of the spec, retrying after a concurrent update. Returns the service as it was before.
async fn edit(
    client: &Client,
    name_or_id: &str,
    rollback: Option<Rollback>,
    change: impl Fn(&mut Value) -> Result<(), Failure>,
) -> Result<Service, Failure> {
    let mut tries = MAX_ATTEMPTS;
    loop {
        let service = client.service(name_or_id).await?;
        let mut spec = service.spec.clone();
        change(&mut spec)?;
        match client.submit(&service.update_path(rollback), &spec).await {
            Ok(response) => {
                print_warnings(&response);
                return Ok(service);
            }
            Err(error) if error.is_out_of_sequence() && tries > 1 => tries -= 1,
            Err(error) => return Err(error.into()),
        }
    }
}

/// Returns the service as it was before.
pub(super) async fn set_replicas(
    client: &Client,
    service: &str,
    count: u64,
) -> Result<Service, Failure> {
    edit(client, service, None, |spec| {
        spec["Mode"]["Replicated"]["Replicas"] = json!(count);
        Ok(())
    })
    .await
}

pub(crate) async fn set_label(client: &Client, service: &str, name: &str, value: &str) -> Outcome {
    let change = |spec: &mut Value| {
        spec::set_label(spec, name, value);
        Ok(())
    };
    edit(client, service, None, change).await.map(drop)
}

pub(crate) async fn edit_constraints(
    client: &Client,
    service: &str,
    change: impl Fn(&mut Vec<String>),
) -> Outcome {
    let change = |spec: &mut Value| {
        let mut constraints = SubmittedSpec::of(spec).task_template.placement.constraints.clone();
        change(&mut constraints);
        let constraints = constraints.into_iter().map(Value::from).collect();
        spec::set_list(&mut spec["TaskTemplate"]["Placement"], "Constraints", constraints);
        Ok(())
    };
    edit(client, service, None, change).await.map(drop)
}

pub(super) async fn update(client: &Client, flags: &ChangeFlags) -> Outcome {
    if flags.rollback {
        let rollback_flags =
            RollbackFlags { wait: flags.shared.wait.clone(), service: flags.service.clone() };
        return rollback(client, &rollback_flags).await;
    }
    let networks = attach::references(client, &flags.network_add).await?;
    let detached = attach::ids(client, &flags.network_rm).await?;
    let secrets = assets::references(client, assets::SECRETS, &flags.secret_add).await?;
    let configs = assets::references(client, assets::CONFIGS, &flags.config_add).await?;
    let unpinned = if flags.constraint_rm.is_empty() { None } else { Some(flags.service.as_str()) };
    let surroundings = Surroundings::read(client, &flags.mount_add, unpinned).await?;
    let before = edit(client, &flags.service, None, |spec| {
        spec::change(spec, flags)?;
        surroundings.protect_volumes(spec)?;
        attach::change(&mut spec["TaskTemplate"], &networks, &detached);
        let container = &mut spec["TaskTemplate"]["ContainerSpec"];
        assets::change(container, assets::SECRETS, &secrets, &flags.secret_rm);
        assets::change(container, assets::CONFIGS, &configs, &flags.config_rm);
        Ok(())
    })
    .await?;
    print_line(&flags.service)?;
    converge::wait(client, &before.id, before.name(), Some(&before), &flags.shared.wait).await
}

#[derive(Args, Clone, Debug)]
pub(crate) struct RollbackFlags {
    #[command(flatten)]
    wait: WaitFlags,
    /// Name, id or id prefix
    #[arg(value_name = "SERVICE")]
    pub(super) service: String,
}

pub(super) async fn rollback(client: &Client, flags: &RollbackFlags) -> Outcome {
    let service = edit(client, &flags.service, Some(Rollback::ToPrevious), |_| Ok(())).await?;
    print_line(&flags.service)?;
    converge::wait_for_rollback(client, &service.id, service.name(), &flags.wait).await
}

#[derive(Args, Clone, Debug)]
pub(crate) struct PromoteFlags {
    #[command(flatten)]
    wait: WaitFlags,
    /// Promote even if some canary replicas are not ready
    #[arg(long)]
    force: bool,
    /// Name, id or id prefix
    #[arg(value_name = "SERVICE")]
    pub(super) service: String,
}

pub(super) async fn promote(client: &Client, flags: &PromoteFlags) -> Outcome {
    let service = client.service(&flags.service).await?;
    let id = &service.id;
    client
        .post(&format!("/shoal/v1/services/{id}/promote?force={}", flags.force), &Value::Null)
        .await?;
    print_line(&flags.service)?;
    converge::wait(client, id, service.name(), Some(&service), &flags.wait).await
}

#[derive(Args, Clone, Debug)]
pub(crate) struct ScaleFlags {
    #[command(flatten)]
    wait: WaitFlags,
    /// Services and their replica counts; a range such as 2..40 enables autoscaling between those bounds
    #[arg(required = true, value_name = "SERVICE=REPLICAS", value_parser = parse_count)]
    services: Vec<(String, ReplicaCount)>,
}

impl ScaleFlags {
    pub(super) fn services_mut(&mut self) -> Vec<&mut String> {
        self.services.iter_mut().map(|(service, _)| service).collect()
    }
}

/// The replica count argument of `shoal service scale`.
#[derive(Clone, Debug, PartialEq, Eq)]
enum ReplicaCount {
    Fixed(u64),
    /// An autoscaling range, in the syntax of the `shoal.scale` label.
    Range(String),
}

fn parse_count(text: &str) -> Result<(String, ReplicaCount), String> {
    if let Some((name, range)) = text.split_once('=').filter(|(_, count)| count.contains("..")) {
        return Ok((name.to_owned(), ReplicaCount::Range(range.to_owned())));
    }
    parse_scale(text).map(|(name, count)| (name, ReplicaCount::Fixed(count)))
}

pub(crate) fn parse_scale(text: &str) -> Result<(String, u64), String> {
    text.split_once('=')
        .filter(|(name, _)| !name.is_empty())
        .and_then(|(name, count)| Some((name.to_owned(), count.parse().ok()?)))
        .ok_or_else(|| format!("'{text}' is not SERVICE=REPLICAS, such as web=5"))
}

/// Returns the keys of a spec's mode and of its count.
fn count_keys(service: &str, spec: &Value) -> Result<(&'static str, &'static str), Failure> {
    match spec::mode_key(spec) {
        "Replicated" => Ok(("Replicated", "Replicas")),
        "ReplicatedJob" => Ok(("ReplicatedJob", "TotalCompletions")),
        _ => Err(Failure::failed(format!(
            "{service} is a global service: it runs once on every node and cannot be scaled"
        ))),
    }
}

/// Adds the services that a failed `scale` has changed, which are given as they were before, and those that it has not tried.
fn describe_partial_scale(
    mut failure: Failure,
    changed: &[Service],
    flags: &ScaleFlags,
) -> Failure {
    let describe = |before: &Service| {
        let (name, spec) = (before.name(), &before.spec);
        let count =
            count_keys(name, spec).map(|(mode, count)| spec["Mode"][mode][count].to_string());
        let range = SubmittedSpec::of(spec).labels.remove(SCALE_LABEL);
        format!("{name} (from {})", range.or(count.ok()).unwrap_or_default())
    };
    if !changed.is_empty() {
        let scaled = Vec::from_iter(changed.iter().map(describe)).join(", ");
        failure = failure.after_change(format!("Already scaled: {scaled}"));
    }
    let rest = flags.services.iter().skip(changed.len() + 1).map(|(name, _)| name.as_str());
    match Vec::from_iter(rest).join(", ").as_str() {
        "" => failure,
        rest => failure.with_state(format!("Not scaled: {rest}")),
    }
}

pub(super) async fn scale(client: &Client, flags: &ScaleFlags) -> Outcome {
    // A mistake in a later name must not leave the earlier services scaled.
    for (service, _) in flags.services.iter().skip(1) {
        count_keys(service, &client.service(service).await?.spec)?;
    }
    let mut changed = Vec::new();
    // Store all changes before waiting, so that the services scale concurrently.
    for (service, replicas) in &flags.services {
        let before = edit(client, service, None, |spec| {
            let (mode, count) = count_keys(service, spec)?;
            match replicas {
                ReplicaCount::Fixed(replicas) => spec["Mode"][mode][count] = json!(replicas),
                ReplicaCount::Range(range) => {
                    if !spec["Labels"].is_object() {
                        spec["Labels"] = json!({});
                    }
                    // A range that is in the stack file stays under the file's control.
                    let labels = SubmittedSpec::of(spec).labels;
                    if is_from_stack(&labels) && !labels.contains_key(SCALE_LABEL) {
                        spec["Labels"][KEEP_LABEL] = json!("true");
                    }
                    spec["Labels"][SCALE_LABEL] = json!(range);
                    // A count of 0 would keep autoscaling suspended.
                    if spec["Mode"][mode][count] == 0 {
                        spec["Mode"][mode][count] = json!(1);
                    }
                }
            }
            Ok(())
        })
        .await
        .map_err(|failure| describe_partial_scale(failure, &changed, flags))?;
        match replicas {
            ReplicaCount::Fixed(replicas) => print_line(format!("{service} scaled to {replicas}"))?,
            ReplicaCount::Range(range) => {
                print_line(format!("{service} autoscales within {range} replicas"))?;
            }
        }
        changed.push(before);
    }
    for service in &changed {
        converge::wait(client, &service.id, service.name(), Some(service), &flags.wait).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scale_arguments_are_parsed() {
        assert_eq!(parse_scale("web=5"), Ok(("web".to_owned(), 5)));
        for bad in ["web", "=5", "web=", "web=-1", "web=x"] {
            assert!(parse_scale(bad).is_err() && parse_count(bad).is_err(), "{bad}");
        }
        let range = ReplicaCount::Range("2..40".to_owned());
        assert_eq!(parse_count("web=2..40"), Ok(("web".to_owned(), range)));
    }
}
