//! `shoal deploy` and `shoal diff`: run a Compose project as a stack.
//!
//! Compose loads the project, `shoal_compose` translates it, and a node plans the change. After the confirmation a release locks
//! the stack, and `shoal_release` decides which change is sent when.
//!
//! The rollout runs in the client and sends ordinary requests. Each write therefore has the user's permissions, and a
//! repository's content reaches the daemon only as specs. No label marks a deploy, because a changed label would rerun
//! every job. The node finds a secret's version by its content, so that no hash of a secret is stored.

mod access;
mod adopt;
mod anonymous;
mod apply;
mod attempts;
mod builder;
mod builds;
mod compose;
mod directories;
mod domains;
pub(crate) mod down;
mod driver;
mod environment;
mod git;
pub(crate) mod history;
mod image_copies;
mod images;
mod ingress_ports;
mod local_engine;
pub(crate) mod maintenance_page;
mod member_engine;
mod nested_settings;
mod old_project;
mod origin;
mod original_states;
mod plan;
mod progress;
pub(crate) mod pull;
mod registry;
mod release;
mod report;
pub(crate) mod required_cluster;
pub(crate) mod restart;
pub(crate) mod rollback;
mod routes;
mod stack_flag;
mod steps;
mod successors;
mod target;
mod unconfirmed;
mod upload;
mod volumes;

use std::cell::Cell;
use std::hash::{BuildHasher, RandomState};
use std::path::PathBuf;
use std::rc::Rc;
use std::time::{Duration, Instant};

use clap::Args;
use serde_json::{Value, json};
use shoal_compose::Stack;
use shoal_wire::v1::{MAX_PLANNED_SERVICES, NewRelease, ReleaseHistory};

use self::access::WiderAccess;
use self::attempts::LastAttempt;
use self::builds::Builds;
use self::compose::Compose;
use self::directories::{Directories, DirectoryFlags};
use self::environment::LocalEnvironment;
use self::git::Checkout;
use self::old_project::OldProject;
use self::origin::Origins;
use self::plan::{Cluster, Fencing, Plan, Purpose};
use self::release::Release;
pub(crate) use self::stack_flag::StackFlag;
pub(crate) use self::target::Target;
use self::volumes::Survey;
use crate::client::Client;
use crate::exit::{Code, Failure, Outcome};
use crate::output::{self, Format, note};
use crate::prompt;

/// Both of two simultaneous releases may give way, so each waits for a random part of this time.
const MAX_BACKOFF_MS: u64 = 1_000;

/// The flags that select a project and its images.
#[derive(Args, Clone, Debug, Default)]
struct ProjectFlags {
    /// Compose file; later ones override earlier ones [default: as for docker compose]
    #[arg(long, short = 'f', value_name = "FILE")]
    file: Vec<PathBuf>,
    /// Name of the stack [default: the file's `name`, or that of its directory]
    #[arg(long, short = 'p', value_name = "NAME")]
    project_name: Option<String>,
    /// Enable the services of a profile
    #[arg(long, value_name = "NAME")]
    profile: Vec<String>,
    /// Read variables from this file instead of .env
    #[arg(long, value_name = "FILE")]
    env_file: Vec<PathBuf>,
    /// Use a branch, tag or commit of a git repository; relative paths then refer to its files
    #[arg(long, value_name = "URL[#REF]")]
    git: Option<String>,
    /// Resolve all image tags again, instead of keeping the digests that are running
    #[arg(long)]
    pull: bool,
    /// Use the latest existing images for the services that have `build`
    #[arg(long)]
    no_build: bool,
    /// Build on this host, or with `local` on this machine [default: the file's `x-shoal.build_on`, or a host that writes no replicated volume; `local` for a deployer]
    #[arg(long, value_name = "HOST", conflicts_with = "no_build")]
    build_on: Option<String>,
    /// The default; accepted for the habit of `docker compose up --build`
    #[arg(long = "build", hide = true, conflicts_with = "no_build")]
    _build: bool,
    /// Send the credentials of `docker login`, which the cluster stores with each changed service
    #[arg(long)]
    with_registry_auth: bool,
    /// Remove the stack's services that are no longer in the file; volumes are kept
    #[arg(long, alias = "remove-orphans")]
    prune: bool,
    /// Leave out the dependencies of the named services
    #[arg(long, requires = "services")]
    no_deps: bool,
    /// Only these services and their dependencies [default: all]
    #[arg(value_name = "SERVICE", conflicts_with = "prune")]
    services: Vec<String>,
}

#[derive(Args, Clone, Debug)]
pub(crate) struct DiffFlags {
    #[command(flatten)]
    project: ProjectFlags,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    format: Format,
}

#[derive(Args, Clone, Debug)]
pub(crate) struct DeployFlags {
    #[command(flatten)]
    project: ProjectFlags,
    /// Apply the plan without a prompt
    #[arg(long, short = 'y')]
    yes: bool,
    /// Take over the project that `docker compose` runs on the node's host, with its volumes
    #[arg(long, conflicts_with_all = ["detach", "git", "prune", "services"])]
    adopt: bool,
    /// Proceed although a service would lose access to a volume or directory; only anonymous volumes are deleted
    #[arg(long)]
    leave_data: bool,
    #[command(flatten)]
    directories: DirectoryFlags,
    /// Deploy each commit only once, and afterwards only report differences; for scheduled jobs
    #[arg(long, requires = "git", conflicts_with_all = ["detach", "services"])]
    if_new: bool,
    /// Store all changes at once, without waiting for any service
    #[arg(long, short = 'd')]
    detach: bool,
    /// How long to wait for each service, and for another release [default: until a service has made no progress for 10m, plus the start period of its tasks]
    #[arg(long, value_name = "DURATION", value_parser = crate::service::timeout)]
    timeout: Option<Duration>,
}

impl DeployFlags {
    pub(crate) fn adopts(&self) -> bool {
        self.adopt
    }

    fn options(&self) -> apply::Options {
        apply::Options::new(self.timeout, self.detach, self.project.with_registry_auth)
    }
}

/// A translated project, and the state of the cluster that it is compared with.
struct Project<'a> {
    compose: Compose<'a>,
    checkout: Option<Checkout>,
    /// Compose's description of the project.
    model: Value,
    stack: Stack,
    cluster: Cluster,
    /// It is read before `cluster`, so a release that follows it is noticed.
    history: ReleaseHistory,
    /// Set once a failure must end the command, because the user has declined or services may have changed.
    is_failure_final: Rc<Cell<bool>>,
}

impl<'a> Project<'a> {
    async fn load(target: &'a Target, flags: &'a ProjectFlags) -> Result<Self, Failure> {
        let checkout = match &flags.git {
            Some(source) => Some(Checkout::fetch(source).await?),
            None => None,
        };
        let compose = Compose::find(target, flags, checkout.as_ref())?;
        let model = compose.load()?;
        required_cluster::check(&target.client, &model).await?;
        let history = history::read(&target.client, crate::json::text(&model["name"])).await?;
        let count = model["services"].as_object().map_or(0, serde_json::Map::len);
        if count > MAX_PLANNED_SERVICES {
            return Err(Failure::failed(format!(
                "the project has {count} services, and a stack can have at most {MAX_PLANNED_SERVICES}: split it. Nothing was changed"
            )));
        }
        let is_on_host = target.client.is_local() && checkout.is_none();
        let environment = LocalEnvironment::new(&target.client, &compose, is_on_host).await?;
        let (mut stack, mut refusals) = shoal_compose::translate_partially(&model, &environment);
        for service in &mut stack.services {
            let image = images::familiar_image(&service.fields().container().image);
            shoal_compose::set_image(&mut service.spec, &image, &Value::Null);
        }
        if !flags.services.is_empty() {
            stack.select(&flags.services, !flags.no_deps).map_err(Failure::usage)?;
        }
        let cluster = Cluster::read(&target.client, &stack, &compose).await?;
        for service in &stack.services {
            refusals.extend(service.check_passed_variables(cluster.spec_of(&service.name)));
        }
        if !refusals.is_empty() {
            let refusal = refuse("the project cannot be deployed as it is", &refusals);
            // A built image does not exist yet, and the others are fetched now instead of in the next run.
            let pulled = stack.services.iter().filter(|service| {
                !service.is_built && !cluster.services.contains_key(&service.name)
            });
            let images = anonymous::find_undecided(
                &target.client,
                &stack.name,
                pulled,
                flags.with_registry_auth,
            );
            refuse_all([Err(refusal), anonymous::refuse_undecided(&images.await.0)])?;
        }
        Ok(Self {
            compose,
            checkout,
            model,
            stack,
            cluster,
            history,
            is_failure_final: Rc::default(),
        })
    }

    async fn plan(&self, client: &Client, prune: bool, fencing: Fencing) -> Result<Plan, Failure> {
        let purpose = if prune { Purpose::Prune } else { Purpose::Deploy };
        let mut plan = Plan::new(client, self.stack.clone(), self.cluster.clone(), purpose).await?;
        plan.fence(client, fencing).await?;
        WiderAccess::of(&plan).add_to(&mut plan);
        Ok(plan)
    }

    fn directory(&self) -> &str {
        self.compose.directory.to_str().unwrap_or_default()
    }
}

pub(crate) async fn diff(target: &Target, flags: &DiffFlags) -> Outcome {
    let mut project = Project::load(target, &flags.project).await?;
    let builds = images::pin_all(&target.client, &mut project, &flags.project).await?;
    let outcome = show_difference(target, &project, flags).await;
    builds.discard(&target.client).await;
    outcome
}

async fn show_difference(target: &Target, project: &Project<'_>, flags: &DiffFlags) -> Outcome {
    let plan = project.plan(&target.client, flags.project.prune, Fencing::Propose).await?;
    let volumes = Survey::take(&target.client, &plan.stack).await?;
    if flags.format == Format::Json {
        let mut document = json!(plan.changes);
        document["cluster"] = json!(plan.cluster.name);
        document["orphans"] = json!(plan.cluster.orphans);
        document["data_left_behind"] = json!(plan.data_left_behind(&volumes));
        document["added_volumes"] = json!(volumes.added_volumes(&plan.stack));
        output::json(&document)?;
        volumes
            .warnings(&plan.stack)
            .iter()
            .for_each(|warning| note(format!("warning: {warning}")));
    } else {
        report::print(&plan, &volumes)?;
    }
    let origin = Origins::read(&target.client, project).await?.check(project);
    let writers = volumes.check_writers(&plan, project.directory(), None);
    let containers = OldProject::find(&target.client, &plan.stack, &plan.cluster, false).await;
    let data = check_data(&target.client, &plan, &volumes, None, &flags.project, false).await;
    let routes =
        routes::check(&plan, &volumes.others).and(domains::check(&target.client, &plan).await);
    let renames = Box::pin(successors::check(&target.client, &plan)).await;
    let ports = ingress_ports::check(&target.client, &plan).await;
    let undecided = DirectoryFlags::default();
    let directories = Directories::plan(&target.client, project, &volumes, None, &undecided).await;
    if let (Ok(directories), false) = (&directories, flags.format == Format::Json) {
        directories.print()?;
    }
    let checks = [
        origin,
        containers.map(drop),
        writers,
        routes,
        ports,
        renames,
        data,
        directories.map(drop),
    ];
    for refusal in checks.into_iter().filter_map(Result::err) {
        note(format!("warning: a deploy would be refused: {refusal}"));
    }
    for name in plan.cluster.unready() {
        note(format!(
            "warning: {name} lacks replicas or has a paused update; see `shoal service ps {name}`"
        ));
    }
    if plan.is_empty() {
        Ok(())
    } else {
        Err(Failure::not_converged(format!("stack {} differs from the project", plan.stack.name)))
    }
}

/// How an attempt to deploy has ended, unless it has failed.
enum Attempt {
    Done,
    /// Another release has come first, for this reason.
    Outdated(String),
}

pub(crate) async fn deploy(target: &Target, flags: &DeployFlags) -> Outcome {
    let (client, deadline) = (&target.client, flags.options().lock_deadline());
    let mut may_start_over = true;
    loop {
        let project = Project::load(target, &flags.project).await?;
        if project.history.releases.iter().any(|release| release.state == "running") {
            release::wait_until_free(client, &project.stack.name, deadline).await?;
            continue;
        }
        let (address, is_final) = (client.address(), Rc::clone(&project.is_failure_final));
        let reason = match Box::pin(deploy_if_new(client, project, flags)).await {
            Ok(Attempt::Done) => return Ok(()),
            Ok(Attempt::Outdated(reason)) => reason,
            // The builds may be gone with that host. The new plan finds the networks, secrets and configs that were stored.
            Err(failure) if client.address() != address && !is_final.get() && may_start_over => {
                note(format!("warning: {failure}"));
                crate::interrupt::check()?;
                note(format!(
                    "{address} was lost before any service had changed: making a new plan"
                ));
                may_start_over = false;
                continue;
            }
            Err(failure) => return Err(failure),
        };
        if Instant::now() >= deadline {
            return Err(Failure::failed(format!("{reason}. Nothing was changed")));
        }
        note(format!("{reason}: making a new plan"));
        tokio::time::sleep(Duration::from_millis(RandomState::new().hash_one(()) % MAX_BACKOFF_MS))
            .await;
    }
}

async fn deploy_if_new(
    client: &Client,
    mut project: Project<'_>,
    flags: &DeployFlags,
) -> Result<Attempt, Failure> {
    let commit = match &project.checkout {
        Some(checkout) if flags.if_new => checkout.commit.clone(),
        _ => return build_and_apply(client, project, flags).await,
    };
    let name = &project.stack.name;
    let last = LastAttempt::read(client, name, "last-commit", Some(name)).await?;
    if !last.is(&commit) {
        let outcome = build_and_apply(client, project, flags).await;
        // Any other failure may be temporary, so the next run tries again.
        if matches!(outcome, Ok(Attempt::Done) | Err(Failure { code: Code::NotConverged, .. }))
            && let Err(failure) = crate::interrupt::shield(last.replace(client, &commit)).await
        {
            let result = outcome
                .map_or_else(|failure| failure.message, |_| "The deploy has succeeded".to_owned());
            return Err(failure.after_change(format!(
                "{result}\nCommit {commit:.12} was not recorded, so the next run deploys it again"
            )));
        }
        return outcome;
    }
    images::keep_all(&mut project);
    let plan = project.plan(client, flags.project.prune, Fencing::Keep).await?;
    report::print(&plan, &Survey::take(client, &plan.stack).await?)?;
    if plan.is_empty() {
        return apply::check(client, &plan, &flags.options()).await.map(|()| Attempt::Done);
    }
    Err(Failure::not_converged(format!(
        "the stack differs from commit {commit:.12}, which has failed or was changed afterwards. Nothing was changed: push a new commit, or deploy without --if-new"
    )))
}

async fn build_and_apply(
    client: &Client,
    mut project: Project<'_>,
    flags: &DeployFlags,
) -> Result<Attempt, Failure> {
    let origins = Origins::read(client, &project).await?;
    origins.check(&project)?;
    let old = OldProject::find(client, &project.stack, &project.cluster, flags.adopt).await?;
    if let Some(old) = old.as_ref().filter(|old| !old.is_replaced && !flags.project.pull) {
        old.keep_images(client, &mut project.stack).await?;
    }
    old.iter().for_each(|old| old.keep_hostnames(&mut project.stack));
    let builds = images::pin_all(client, &mut project, &flags.project).await?;
    let outcome = Box::pin(plan_and_apply(client, &project, old, origins, &builds, flags)).await;
    crate::interrupt::shield(builds.discard(client)).await;
    outcome
}

async fn plan_and_apply(
    client: &Client,
    project: &Project<'_>,
    old: Option<OldProject>,
    origins: Origins,
    builds: &Builds,
    flags: &DeployFlags,
) -> Result<Attempt, Failure> {
    let plan = review(client, project, old.as_ref(), flags).await?;
    let unshared_paths = plan.0.changes.unshared_paths.clone();
    let attempt =
        Box::pin(confirm_and_apply(client, project, plan, old, origins, builds, flags)).await;
    // The rollout's output has pushed the plan off the screen.
    let warnings =
        unshared_paths.iter().map(|text| crate::escape::line(&format!("warning: {text}")));
    match attempt {
        Ok(Attempt::Done) => warnings.for_each(note),
        Err(failure) => return Err(warnings.fold(failure, Failure::with_state)),
        Ok(Attempt::Outdated(_)) => {}
    }
    attempt
}

async fn confirm_and_apply(
    client: &Client,
    project: &Project<'_>,
    (plan, directories): (Plan, Directories),
    old: Option<OldProject>,
    origins: Origins,
    builds: &Builds,
    flags: &DeployFlags,
) -> Result<Attempt, Failure> {
    let (has_changes, mut options) = (!plan.is_empty() || old.is_some(), flags.options());
    if !has_changes && (flags.detach || !history::is_unsettled(&project.history)) {
        builds.publish(client).await?;
        Box::pin(directories.apply(client, &plan.stack)).await?;
        origins.save(client).await;
        return apply::check(client, &plan, &options).await.map(|()| Attempt::Done);
    }
    if has_changes && !flags.yes {
        let answer = prompt::confirm(client, "\nDeploy?", "nothing was changed", "--yes").await;
        project.is_failure_final.set(answer.is_err());
        answer?;
    }
    image_copies::secure_all(client, &plan, options.rollout.timeout).await;
    let (after, origin) =
        (history::latest_number(&project.history), origin::describe(project).await);
    let request = NewRelease { after, origin, returns_to: None };
    let release = match Release::begin(client, &plan.stack.name, &request).await? {
        Ok(release) => release,
        Err(reason) => return Ok(Attempt::Outdated(reason)),
    };
    if let Some(old) = old {
        let adopted = async {
            builds.publish(client).await?;
            Box::pin(directories.apply(client, &plan.stack)).await?;
            Box::pin(adopt::run(client, &old, project, &options, &release)).await
        };
        release.end_with(adopted.await).await?;
        origins.save(client).await;
        return Ok(Attempt::Done);
    }
    options.rollout.may_go_back = true;
    let mut access = WiderAccess::of(&plan);
    let finished = async {
        builds.publish(client).await?;
        Box::pin(directories.apply(client, &plan.stack)).await?;
        let plan = apply::prepare(client, plan).await?;
        origins.save(client).await;
        project.is_failure_final.set(true);
        adopt::abandon(client, &plan).await?;
        apply::run(client, &plan, &options, Some(&release), builds).await
    };
    let finished = Box::pin(finished).await;
    access.narrow_to(&finished);
    access.conclude(release.end(finished).await).map(|()| Attempt::Done)
}

/// Prints the plan, and refuses it with all its obstacles.
async fn review(
    client: &Client,
    project: &Project<'_>,
    old: Option<&OldProject>,
    flags: &DeployFlags,
) -> Result<(Plan, Directories), Failure> {
    let plan = project.plan(client, flags.project.prune, Fencing::Propose).await?;
    let volumes = Survey::take(client, &plan.stack).await?;
    report::print(&plan, &volumes)?;
    if let Some(old) = old {
        old.print(client).await?;
        old.warn_of_neighbours(client).await?;
    }
    let unreplaced = old.filter(|old| !old.is_replaced);
    let directories =
        Directories::plan(client, project, &volumes, unreplaced, &flags.directories).await;
    let (directories, filling) = match directories {
        Ok(directories) => (directories, Ok(())),
        Err(failure) => (Directories::default(), Err(failure)),
    };
    directories.print()?;
    refuse_all([
        filling,
        unreplaced.map_or(Ok(()), |old| volumes.check_adoption(&plan.stack, &old.host.name)),
        volumes.check_writers(&plan, project.directory(), old),
        routes::check(&plan, &volumes.others),
        domains::check(client, &plan).await,
        ingress_ports::check(client, &plan).await,
        Box::pin(successors::check(client, &plan)).await,
        check_data(client, &plan, &volumes, unreplaced, &flags.project, flags.leave_data).await,
    ])?;
    Ok((plan, directories))
}

async fn check_data(
    client: &Client,
    plan: &Plan,
    volumes: &Survey,
    old: Option<&OldProject>,
    flags: &ProjectFlags,
    may_leave_data: bool,
) -> Outcome {
    anonymous::warn_of_unchanged(client, plan).await;
    let mut losses = plan.data_left_behind(volumes);
    losses.extend(old.iter().flat_map(|old| old.data_left_behind(&plan.stack)));
    refuse_all([
        check_deletions(plan),
        check_losses(&losses, may_leave_data),
        anonymous::check_images(client, plan, flags.with_registry_auth).await,
    ])
}

fn check_deletions(plan: &Plan) -> Outcome {
    let deleted = plan.data_deleted();
    if deleted.is_empty() {
        return Ok(());
    }
    Err(refuse(
        "restarts would delete these anonymous volumes. If their data is temporary, set `x-shoal: {anonymous_volumes: {SERVICE: discard}}`. Otherwise save it with `docker cp` or a dump, mount a named volume there, and restore it",
        &deleted,
    ))
}

fn check_losses(losses: &[String], may_leave_data: bool) -> Outcome {
    if !losses.is_empty() && !may_leave_data {
        return Err(refuse(
            "services would lose access to their data. If that is intended, add --leave-data",
            losses,
        ));
    }
    losses.iter().for_each(|loss| note(format!("warning: {loss}")));
    Ok(())
}

fn refuse(summary: &str, reasons: &[String]) -> Failure {
    let lines = Vec::from_iter(reasons.iter().map(|reason| crate::escape::line(reason)));
    Failure::failed(format!("{summary}. Nothing was changed.\n- {}", lines.join("\n- ")))
}

/// Fails with the messages of all checks that have failed, and the code of the first.
fn refuse_all(checks: impl IntoIterator<Item = Outcome>) -> Outcome {
    let join = |all: Failure, next: Failure| Failure::new(all.code, format!("{all}\n{next}"));
    checks.into_iter().filter_map(Result::err).reduce(join).map_or(Ok(()), Err)
}
