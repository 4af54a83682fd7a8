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
mod buildx;
mod bundles;
mod comparison;
mod compose;
mod compose_limits;
mod directories;
mod dockerfiles;
mod domains;
pub(crate) mod down;
mod driver;
pub(crate) mod environment;
mod git;
pub(crate) mod history;
mod image_copies;
mod image_volumes;
mod images;
mod ingress_ports;
mod local_engine;
mod logins;
pub(crate) mod maintenance_page;
mod member_engine;
mod nested_settings;
mod old_project;
mod origin;
mod original_states;
mod paths;
mod plan;
mod progress;
mod project_size;
pub(crate) mod pull;
mod pulled_tags;
mod record;
mod registry;
pub(crate) mod release;
mod report;
pub(crate) mod required_cluster;
pub(crate) mod restart;
mod review;
pub(crate) mod rollback;
mod routes;
mod sources;
mod stack_flag;
mod steps;
mod successors;
mod target;
mod unconfirmed;
mod upload;
mod volumes;
mod written_files;

use std::cell::Cell;
use std::hash::{BuildHasher, RandomState};
use std::path::PathBuf;
use std::rc::Rc;
use std::time::{Duration, Instant};

use clap::Args;
use serde_json::Value;
use shoal_compose::Stack;
use shoal_wire::v1::{MAX_PLANNED_SERVICES, NewRelease, ReleaseHistory};

use self::access::WiderAccess;
use self::builds::Builds;
use self::compose::Compose;
use self::directories::{Directories, DirectoryFlags, unpinning};
use self::environment::translate;
use self::git::Checkout;
use self::old_project::OldProject;
use self::origin::Origins;
use self::plan::{Cluster, Plan, Purpose};
use self::release::Release;
use self::review::{review, show_difference};
use self::sources::Sources;
pub(crate) use self::stack_flag::StackFlag;
pub(crate) use self::target::Target;
use self::volumes::Survey;
use crate::client::Client;
use crate::exit::{Code, Failure, Outcome};
use crate::output::{Format, note};
use crate::{project_ports, prompt};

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
    /// Send the credentials of `docker login`, which the cluster stores with each service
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
    /// Adopt the project although its files or settings differ from those of the containers
    #[arg(long, requires = "adopt")]
    accept_changes: bool,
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
    sources: Sources,
    checkout: Option<Checkout>,
    /// Compose's description of the project.
    loaded: Value,
    /// The same, with the volumes of the images.
    model: Value,
    stack: Stack,
    cluster: Cluster,
    /// It is read before `cluster`, so a release that follows it is noticed.
    history: ReleaseHistory,
    /// Set once a failure must end the command, because the user has declined or services may have changed.
    is_failure_final: Rc<Cell<bool>>,
}

impl<'a> Project<'a> {
    async fn load(
        target: &'a Target,
        flags: &'a ProjectFlags,
        adopts: bool,
    ) -> Result<Self, Failure> {
        let checkout = match &flags.git {
            Some(source) => Some(Checkout::fetch(source).await?),
            None => None,
        };
        let mut compose = Compose::find(target, flags, checkout.as_ref())?;
        let (sources, model) =
            Box::pin(Sources::load(&target.client, &mut compose, adopts)).await?;
        required_cluster::check(&target.client, &model).await?;
        let history = history::read(&target.client, crate::json::text(&model["name"])).await?;
        let count = model["services"].as_object().map_or(0, serde_json::Map::len);
        if count > MAX_PLANNED_SERVICES {
            return Err(Failure::failed(format!(
                "the project has {count} services, and a stack can have at most {MAX_PLANNED_SERVICES}: split it. Nothing was changed"
            )));
        }
        let (stack, mut refusals) = translate(&target.client, &compose, &model, flags).await?;
        let cluster = Cluster::read(&target.client, &stack, &compose).await?;
        let is_failure_final = Rc::default();
        let mut project = Self {
            compose,
            sources,
            checkout,
            loaded: model.clone(),
            model,
            stack,
            cluster,
            history,
            is_failure_final,
        };
        if image_volumes::keep_stored(&mut project) {
            refusals = project.translate_again(&target.client, flags).await?;
        }
        for service in &project.stack.services {
            refusals.extend(service.check_passed_variables(project.cluster.spec_of(&service.name)));
        }
        if !refusals.is_empty() {
            return Err(refuse("the project cannot be deployed as it is", &refusals));
        }
        Ok(project)
    }

    /// Follows a change of the model, and returns the refusals.
    async fn translate_again(
        &mut self,
        client: &Client,
        flags: &ProjectFlags,
    ) -> Result<Vec<String>, Failure> {
        let (stack, refusals) = translate(client, &self.compose, &self.model, flags).await?;
        self.stack = stack;
        Ok(refusals)
    }

    async fn plan(&self, client: &Client, prune: bool) -> Result<Plan, Failure> {
        let purpose = if prune { Purpose::Prune } else { Purpose::Deploy };
        let mut plan = Plan::new(client, self.stack.clone(), self.cluster.clone(), purpose).await?;
        WiderAccess::of(&plan).add_to(&mut plan);
        Ok(plan)
    }

    fn directory(&self) -> &str {
        self.compose.directory.to_str().unwrap_or_default()
    }
}

pub(crate) async fn diff(target: &Target, flags: &DiffFlags) -> Outcome {
    let mut project = Project::load(target, &flags.project, false).await?;
    let builds =
        Box::pin(image_volumes::pin_and_mount(&target.client, &mut project, None, &flags.project))
            .await?;
    let outcome = show_difference(target, &project, flags).await;
    builds.discard(&target.client).await;
    outcome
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
        let project = Project::load(target, &flags.project, flags.adopt).await?;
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
    let name = project.stack.name.clone();
    let config = format!("{name:.50}_last-commit");
    let last = attempts::find_config(client, &config).await?;
    if last.as_ref().and_then(attempts::read_label).as_ref() != Some(&commit) {
        let outcome = build_and_apply(client, project, flags).await;
        let stored = attempts::store_label(client, &config, Some(&name), last.as_ref(), &commit);
        // Any other failure may be temporary, so the next run tries again.
        if matches!(outcome, Ok(Attempt::Done) | Err(Failure { code: Code::NotConverged, .. }))
            && let Err(error) = crate::interrupt::shield(stored).await
        {
            let result = outcome
                .map_or_else(|failure| failure.message, |_| "The deploy has succeeded".to_owned());
            return Err(Failure::from(error).after_change(format!(
                "{result}\nCommit {commit:.12} was not recorded, so the next run deploys it again"
            )));
        }
        return outcome;
    }
    images::keep_all(&mut project);
    let mut plan = project.plan(client, flags.project.prune).await?;
    // Nobody reads this plan, so it confirms no port.
    plan.changes.ports.clear();
    report::print(&plan, &Survey::take(client, &plan.stack).await?)?;
    project_ports::warn_of_closed(client, Some(&plan.stack.name)).await;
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
    down::refuse_during_return(client, &project.stack.name).await?;
    let origins = Origins::read(client, &project).await?;
    origins.check(&project)?;
    let mut old = OldProject::find(client, &project.stack, &project.cluster, flags.adopt).await?;
    let pinned = image_volumes::pin_and_mount(client, &mut project, old.as_mut(), &flags.project);
    let builds = Box::pin(pinned).await?;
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
        Ok(Attempt::Done) => {
            if project.sources.is_recorded
                && !flags.adopt
                && let Err(error) =
                    sources::remember(client, &project.compose, &project.stack.name).await
            {
                note(format!(
                    "warning: cannot record the files of this deploy, so name them in the next one too: {error}"
                ));
            }
            Box::pin(pulled_tags::move_all(client, &project.stack, &flags.project)).await;
            warnings.for_each(note);
        }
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
    if (has_changes || !plan.changes.ports.is_empty()) && !flags.yes {
        let answer = prompt::confirm(client, "\nDeploy?", "nothing was changed", "--yes").await;
        project.is_failure_final.set(answer.is_err());
        answer?;
    }
    if !has_changes && (flags.detach || !history::is_unsettled(&project.history)) {
        project_ports::confirm_all(client, &plan.changes.ports).await?;
        builds.publish(client).await?;
        Box::pin(directories.apply(client, &plan.stack)).await?;
        origins.save(client).await;
        return apply::check(client, &plan, &options).await.map(|()| Attempt::Done);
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
            sources::remember(client, &project.compose, &plan.stack.name).await?;
            project_ports::confirm_all(client, &plan.changes.ports).await?;
            builds.publish(client).await?;
            Box::pin(directories.apply(client, &plan.stack)).await?;
            Box::pin(adopt::run(client, &old, project, &options, &release)).await
        };
        release.end_with(adopted.await).await?;
        origins.save(client).await;
        return Ok(Attempt::Done);
    }
    // The earlier specs of the services could not start without their directories.
    let moved = directories.moved();
    options.rollout.may_go_back = moved.is_empty();
    let mut access = WiderAccess::of(&plan);
    let finished = async {
        project_ports::confirm_all(client, &plan.changes.ports).await?;
        builds.publish(client).await?;
        Box::pin(directories.apply(client, &plan.stack)).await?;
        let mut plan = apply::prepare(client, plan).await?;
        origins.save(client).await;
        project.is_failure_final.set(true);
        if !moved.is_empty() {
            Box::pin(unpinning::run(client, project, &moved, options.lock_deadline())).await?;
            plan.cluster.services = Cluster::read_stored(client, &plan.stack.name).await?.services;
            plan.check_services(client).await?;
        }
        adopt::abandon(client, &plan).await?;
        apply::run(client, &plan, &options, Some(&release), builds).await
    };
    let finished = Box::pin(finished).await;
    access.narrow_to(&finished);
    access.conclude(release.end(finished).await).map(|()| Attempt::Done)
}

fn refuse(summary: &str, reasons: &[String]) -> Failure {
    let lines = Vec::from_iter(reasons.iter().map(|reason| crate::escape::line(reason)));
    Failure::failed(format!("{summary}. Nothing was changed.\n- {}", lines.join("\n- ")))
}

/// Fails if there is any reason.
fn refuse_any(summary: &str, reasons: &[String]) -> Outcome {
    if reasons.is_empty() { Ok(()) } else { Err(refuse(summary, reasons)) }
}

/// Fails with the messages of all checks that have failed, and the code of the first.
fn refuse_all(checks: impl IntoIterator<Item = Outcome>) -> Outcome {
    let join = |all: Failure, next: Failure| Failure::new(all.code, format!("{all}\n{next}"));
    checks.into_iter().filter_map(Result::err).reduce(join).map_or(Ok(()), Err)
}
