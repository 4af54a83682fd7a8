//! `shoal rollback`: returns a stack to the specs of an earlier release. It is a release too, with the same plan and rollout.

use std::collections::BTreeSet;
use std::time::Duration;

use clap::Args;
use serde_json::Value;
use shoal_compose::{Service, Stack};
use shoal_model::spec::files::AssetKind;
use shoal_model::spec::json::name_of;
use shoal_model::spec::scale::SCALE_LABEL;
use shoal_model::spec::schema::SubmittedSpec;
use shoal_model::spec::{Mode, start_order, with_replicas};
use shoal_release::ReplicaCounts;
use shoal_wire::v1::{self, NewRelease, ReleaseHistory, ReleaseSpecs};

use super::access::WiderAccess;
use super::builds::Builds;
use super::history;
use super::plan::{Cluster, Plan, Purpose};
use super::release::{self, Release, stack_path};
use super::review::check_losses;
use super::volumes::Survey;
use super::{StackFlag, Target, apply, origin, refuse_all, report, routes};
use crate::client::Client;
use crate::exit::{Failure, Outcome};
use crate::output::note;
use crate::{project_ports, prompt};

#[derive(Args, Clone, Debug)]
pub(crate) struct RollbackFlags {
    /// Number of the release, from `shoal releases` [default: the previous version; after a failed release or an edit by hand, the last good one]
    release: Option<u64>,
    #[command(flatten)]
    stack: StackFlag,
    /// Apply the plan without a prompt
    #[arg(long, short = 'y')]
    yes: bool,
    /// Proceed although a service would lose access to a volume or directory
    #[arg(long)]
    leave_data: bool,
    /// Send the credentials of `docker login`; by default each service keeps its own
    #[arg(long)]
    with_registry_auth: bool,
    /// How long to wait for each service, and for another release [default: until a service has made no progress for 10m, plus the start period of its tasks]
    #[arg(long, value_name = "DURATION", value_parser = crate::service::timeout)]
    timeout: Option<Duration>,
}

pub(crate) async fn run(target: &Target, flags: &RollbackFlags) -> Outcome {
    let (client, stack) = (&target.client, flags.stack.resolve(target).await?);
    let mut options = apply::Options::new(flags.timeout, false, flags.with_registry_auth);
    options.rollout.may_go_back = true;
    release::wait_until_free(client, &stack, options.lock_deadline()).await?;
    let history = history::read(client, &stack).await?;
    super::down::refuse_during_return(client, &stack).await?;
    let chosen = choose(&history, &stack, flags.release)?;
    let (number, started) = (chosen.number, crate::age::ago(&chosen.started));
    let source = match chosen.returns_to {
        Some(target) => format!("a rollback to {target}"),
        None => history::describe_source(chosen),
    };
    note(format!("returning to release {number}: {source}, {started}"));
    if history.releases.iter().filter(|release| release.number == number).count() > 1 {
        note(format!(
            "warning: both sides of a partition have had a release {number}; this is the later good one"
        ));
    }
    let (mut plan, keeps_counts) = plan(client, &stack, &history, chosen.id).await.map_err(|failure| {
        Failure::new(failure.code, format!(
            "{failure}\nRelease {number} was not restored. If a network or a secret that it used was removed, deploy its files again"
        ))
    })?;
    let mut access = WiderAccess::of(&plan);
    access.add_to(&mut plan);
    let volumes = Survey::take(client, &plan.stack).await?;
    report::print(&plan, &volumes)?;
    refuse_all([
        volumes.check_writers(&plan, "/nonexistent", None),
        routes::check(&plan, &volumes.others),
        check_losses(&plan.data_left_behind(&volumes, &[]), flags.leave_data),
    ])?;
    let has_changes = !plan.is_empty() || !plan.changes.ports.is_empty();
    if plan.is_empty() && !history::is_unsettled(&history) {
        if keeps_counts {
            return Err(Failure::failed(format!(
                "release {number} differs only in replica counts that a rollback keeps: change them with `shoal service scale`, or name another release. Nothing was changed"
            )));
        }
        if plan.bundle.labels.values().any(|key| !key.is_empty()) {
            return Err(Failure::failed(format!(
                "release {number} differs only in its lack of a bundle, which a rollback keeps: deploy with `x-shoal: {{bundle: false}}`, or name another release. Nothing was changed"
            )));
        }
        if !has_changes {
            return apply::check(client, &plan, &options).await;
        }
    }
    if has_changes && !flags.yes {
        prompt::confirm(client, "\nRoll back?", "nothing was changed", "--yes").await?;
    }
    let (after, origin) = (history::latest_number(&history), origin::describe_user());
    let request = NewRelease { after, origin, returns_to: Some(number) };
    // After another release, the default target would be a different one. That is not what the user has asked for.
    let release = Release::begin(client, &stack, &request).await?;
    let release =
        release.map_err(|reason| Failure::failed(format!("{reason}. Nothing was changed")))?;
    let finished = async {
        project_ports::confirm_all(client, &plan.changes.ports).await?;
        apply::run(client, &plan, &options, Some(&release), &Builds::default()).await
    };
    let finished = Box::pin(finished).await;
    access.narrow_to(&finished);
    access.conclude(release.end(finished).await)
}

fn choose<'h>(
    history: &'h ReleaseHistory,
    stack: &str,
    number: Option<u64>,
) -> Result<&'h v1::Release, Failure> {
    let is_usable = |release: &&v1::Release| release.state == "succeeded" && release.is_kept;
    let chosen = match number {
        // Both sides of a partition may have used the number.
        Some(number) => history.releases.iter().filter(is_usable).rfind(|one| one.number == number),
        None => history::rollback_target(history).filter(is_usable),
    };
    chosen.ok_or_else(|| {
        let usable = history.releases.iter().filter(is_usable).map(|one| one.number.to_string());
        let usable = Vec::from_iter(usable).join(", ");
        let problem = match number {
            _ if usable.is_empty() => {
                return Failure::failed(format!(
                    "stack {stack} has no good release. Nothing was changed"
                ));
            }
            Some(number) => {
                format!("release {number} of stack {stack} has not succeeded, or is not kept")
            }
            None => format!("stack {stack} has no previous version to return to by default"),
        };
        Failure::failed(format!(
            "{problem}. The good ones are {usable}: choose one with `shoal rollback N`. Nothing was changed"
        ))
    })
}

async fn read_specs(client: &Client, stack: &str, id: u32) -> Result<ReleaseSpecs, Failure> {
    Ok(client.get_as(&format!("{}/releases/{id}", stack_path(stack))).await?)
}

/// Gives the specs the replica counts that they get in a rollback. Returns a warning for each fixed count that is not restored.
fn keep_counts(specs: &mut [Value], cluster: &Cluster, deployed: &[Value]) -> Vec<String> {
    let count_of = |spec: &Value| {
        let mode = SubmittedSpec::of(spec).mode;
        if mode.kind() == Mode::Replicated { mode.count() } else { None }
    };
    let mut warnings = Vec::new();
    for spec in specs {
        let fields = SubmittedSpec::of(spec);
        let name = fields.name.as_str();
        let (Some(current), Some(target)) = (count_of(cluster.spec_of(name)), count_of(spec))
        else {
            continue;
        };
        let deployed = deployed.iter().find(|spec| name_of(spec) == Some(name)).and_then(count_of);
        let count = ReplicaCounts { current, deployed, target }.after_rollback();
        if count != target {
            *spec = with_replicas(spec, count);
            if fields.label(SCALE_LABEL).is_none() {
                warnings.push(format!(
                    "{name} keeps its replica count of {count}; `shoal service scale {name}={target}` sets that of the release"
                ));
            }
        }
    }
    warnings
}

/// Also returns whether a service keeps its replica count instead of getting that of the release.
async fn plan(
    client: &Client,
    name: &str,
    history: &ReleaseHistory,
    id: u32,
) -> Result<(Plan, bool), Failure> {
    let ReleaseSpecs { mut services, jobs } = read_specs(client, name, id).await?;
    let mut cluster = Cluster::read_stored(client, name).await?;
    let deployed = match history.releases.iter().rfind(|one| one.kind == "deploy" && one.is_kept) {
        Some(latest) => read_specs(client, name, latest.id).await?.services,
        None => Vec::new(),
    };
    let kept_counts = keep_counts(&mut services, &cluster, &deployed);
    let jobs = BTreeSet::from_iter(jobs.iter().map(|spec| SubmittedSpec::of(spec).name));
    let services = services.into_iter().map(|spec| restore_service(name, spec, &jobs, &cluster));
    let stack = Stack { name: name.to_owned(), services: services.collect(), ..Stack::default() };
    let is_added = |name: &&String| {
        !jobs.contains(*name) && stack.services.iter().all(|service| service.name != **name)
    };
    cluster.orphans = cluster.services.keys().filter(is_added).cloned().collect();
    let mut plan = Plan::new(client, stack, cluster, Purpose::Rollback).await?;
    for (service, change) in plan.stack.services.iter().zip(&mut plan.changes.services) {
        let stored = SubmittedSpec::of(plan.cluster.spec_of(&service.name));
        change.warnings.extend(describe_risks(&stored, &service.fields(), change.starts_tasks));
    }
    if !jobs.is_empty() {
        let jobs = Vec::from_iter(jobs).join(", ");
        plan.changes.warnings.push(format!("{jobs}: not run again, and no data is changed back"));
    }
    let keeps_counts = !kept_counts.is_empty();
    plan.changes.warnings.extend(kept_counts);
    Ok((plan, keeps_counts))
}

/// `jobs` are not created again, so the service must not wait for one that has been removed.
fn restore_service(
    stack: &str,
    spec: Value,
    jobs: &BTreeSet<String>,
    cluster: &Cluster,
) -> Service {
    let fields = SubmittedSpec::of(&spec);
    let key = fields.name.strip_prefix(&format!("{stack}_")).unwrap_or(&fields.name).to_owned();
    let mut service = Service { key, name: fields.name.clone(), spec, ..Service::default() };
    let after = start_order::parse(&fields).unwrap_or_default();
    let is_gone = |key: &&String| {
        let name = shoal_compose::service_name(stack, key);
        jobs.contains(&name) && !cluster.services.contains_key(&name)
    };
    let (gone, kept): (Vec<&String>, Vec<&String>) = after.iter().partition(is_gone);
    service.dependencies = kept.into_iter().cloned().collect();
    if !gone.is_empty() {
        let names = Vec::from_iter(service.dependencies.iter().map(String::as_str));
        service.set_label(start_order::LABEL, &names.join(","));
    }
    service
}

fn describe_risks(now: &SubmittedSpec, older: &SubmittedSpec, starts_tasks: bool) -> Vec<String> {
    let [in_use, wanted] = [now, older].map(|spec| spec.task_template.files().unwrap_or_default());
    let secrets = wanted.iter().filter(|file| {
        file.kind == AssetKind::Secret && in_use.iter().all(|other| other.id != file.id)
    });
    let mut risks = Vec::from_iter(secrets.map(|secret| {
        format!("the secret {} comes back, which a later release has replaced", secret.name)
    }));
    if starts_tasks
        && older.task_template.has_writable_mounts()
        && !now.name.is_empty()
        && now.container().image != older.container().image
    {
        risks.push("the older image opens data that the newer one may have converted".to_owned());
    }
    risks
}
