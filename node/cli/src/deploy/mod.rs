//! `shoal deploy` and `shoal diff`: run a Compose project as a stack.
//!
//! Compose loads the project, `shoal_compose` translates it, and a node plans the change. The changes are then sent one by
//! one through Docker's API. There is no transaction: after an interruption, the same command completes the stack.

mod adopt;
mod anonymous;
mod apply;
mod attempts;
mod compose;
mod environment;
mod git;
mod health;
mod images;
mod old_project;
mod origin;
mod original_states;
mod plan;
pub(crate) mod pull;
mod registry;
mod report;
mod target;
mod volumes;

use std::path::PathBuf;

use clap::Args;
use serde_json::{Value, json};
use shoal_compose::Stack;

use self::attempts::LastAttempt;
use self::compose::Compose;
use self::environment::LocalEnvironment;
use self::git::Checkout;
use self::images::BuildTags;
use self::old_project::OldProject;
use self::origin::Origins;
use self::plan::{Cluster, Fencing, Plan};
pub(crate) use self::target::Target;
use self::volumes::Survey;
use crate::client::Client;
use crate::exit::{Code, Failure, Outcome};
use crate::output::{self, Format, note};
use crate::prompt;
use crate::service::flags::WaitFlags;

/// The flags that select a project and its images.
#[derive(Args, Clone, Debug)]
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
    /// The default; accepted for the habit of `docker compose up --build`
    #[arg(long = "build", hide = true, conflicts_with = "no_build")]
    _build: bool,
    /// Send the credentials of `docker login`, which the cluster stores with each changed service
    #[arg(long)]
    with_registry_auth: bool,
    /// Remove the stack's services that are no longer in the file; volumes are kept
    #[arg(long, alias = "remove-orphans")]
    prune: bool,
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
    #[arg(long, conflicts_with_all = ["detach", "git", "prune"])]
    adopt: bool,
    /// Proceed although a service would lose access to a volume or directory; only anonymous volumes are deleted
    #[arg(long)]
    leave_data: bool,
    /// Deploy each commit only once, and afterwards only report differences; for scheduled jobs
    #[arg(long, requires = "git", conflicts_with = "detach")]
    if_new: bool,
    /// Store all changes at once, without waiting for any service
    #[arg(long, short = 'd')]
    detach: bool,
    /// How long to wait for each service
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = crate::service::timeout)]
    timeout: std::time::Duration,
}

impl DeployFlags {
    fn options(&self) -> apply::Options {
        apply::Options {
            wait: WaitFlags { detach: self.detach, quiet: false, timeout: Some(self.timeout) },
            with_registry_auth: self.project.with_registry_auth,
        }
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
}

impl<'a> Project<'a> {
    async fn load(target: &'a Target, flags: &'a ProjectFlags) -> Result<Self, Failure> {
        let checkout = match &flags.git {
            Some(source) => Some(Checkout::fetch(source).await?),
            None => None,
        };
        let compose = Compose::find(target, flags, checkout.as_ref())?;
        let model = compose.load()?;
        plan::check_node(&target.client, crate::json::text(&model["name"])).await?;
        let is_on_host = target.is_local() && checkout.is_none();
        let environment = LocalEnvironment::new(&target.client, &compose, is_on_host).await?;
        let mut stack = shoal_compose::translate(&model, &environment)
            .map_err(|refusals| refuse("the project cannot be deployed as it is", &refusals))?;
        for service in &mut stack.services {
            let image = images::familiar_image(&service.fields().container().image);
            shoal_compose::set_image(&mut service.spec, &image, &Value::Null);
        }
        let cluster = Cluster::read(&target.client, &stack, &compose).await?;
        Ok(Self { compose, checkout, model, stack, cluster })
    }

    async fn plan(&self, client: &Client, prune: bool, fencing: Fencing) -> Result<Plan, Failure> {
        let mut plan = Plan::new(client, self.stack.clone(), self.cluster.clone(), prune).await?;
        plan.fence(client, fencing).await?;
        Ok(plan)
    }

    fn directory(&self) -> &str {
        self.compose.directory.to_str().unwrap_or_default()
    }
}

pub(crate) async fn diff(target: &Target, flags: &DiffFlags) -> Outcome {
    let mut project = Project::load(target, &flags.project).await?;
    images::pin_all(&target.client, &mut project, &flags.project, BuildTags::Preview).await?;
    let plan = project.plan(&target.client, flags.project.prune, Fencing::Propose).await?;
    let volumes = Survey::take(&target.client, &plan.stack).await?;
    if flags.format == Format::Json {
        let mut document = json!(plan.changes);
        document["orphans"] = json!(plan.cluster.orphans);
        document["data_left_behind"] = json!(plan.data_left_behind());
        document["added_volumes"] = json!(volumes.added_volumes(&plan.stack));
        output::json(&document)?;
        volumes
            .warnings(&plan.stack)
            .iter()
            .for_each(|warning| note(format!("warning: {warning}")));
    } else {
        report::print(&plan, &volumes)?;
    }
    let origin = Origins::read(&target.client, &project).await?.check(&project);
    let writers = volumes.check_writers(&plan, project.directory(), None);
    let containers = OldProject::find(&target.client, &plan.stack, &plan.cluster, false).await;
    let data = check_data(&target.client, &plan, None, &flags.project, false).await;
    for refusal in [origin.err(), containers.err(), writers.err(), data.err()].into_iter().flatten()
    {
        note(format!("warning: a deploy would be refused: {refusal}"));
    }
    for (name, service) in &plan.cluster.services {
        if health::find_working_tasks(&target.client, name, service).await?.is_none() {
            note(format!(
                "warning: {name} lacks replicas or has a paused update; see `shoal service ps {name}`"
            ));
        }
    }
    if plan.is_empty() {
        Ok(())
    } else {
        Err(Failure::not_converged(format!("stack {} differs from the project", plan.stack.name)))
    }
}

pub(crate) async fn deploy(target: &Target, flags: &DeployFlags) -> Outcome {
    let client = &target.client;
    let mut project = Project::load(target, &flags.project).await?;
    let commit = match &project.checkout {
        Some(checkout) if flags.if_new => checkout.commit.clone(),
        _ => return plan_and_apply(client, project, flags).await,
    };
    let name = &project.stack.name;
    let last = LastAttempt::read(client, name, "last-commit", Some(name)).await?;
    if !last.is(&commit) {
        let outcome = plan_and_apply(client, project, flags).await;
        // Any other failure may be temporary, so the next run tries again.
        if outcome.as_ref().err().is_none_or(|failure| failure.code == Code::NotConverged) {
            last.replace(client, &commit).await?;
        }
        return outcome;
    }
    images::keep_all(&mut project);
    let plan = project.plan(client, flags.project.prune, Fencing::Keep).await?;
    report::print(&plan, &Survey::take(client, &plan.stack).await?)?;
    if plan.is_empty() {
        // This stores nothing, but fails while a service does not work.
        return apply::run(client, &plan, &flags.options()).await;
    }
    Err(Failure::not_converged(format!(
        "the stack differs from commit {commit:.12}, which has failed or was changed afterwards. Nothing was changed: push a new commit, or deploy without --if-new"
    )))
}

async fn plan_and_apply(client: &Client, mut project: Project<'_>, flags: &DeployFlags) -> Outcome {
    let origins = Origins::read(client, &project).await?;
    origins.check(&project)?;
    let old = OldProject::find(client, &project.stack, &project.cluster, flags.adopt).await?;
    let unreplaced = old.as_ref().filter(|old| !old.is_replaced);
    if let (Some(old), false) = (unreplaced, flags.project.pull) {
        old.keep_images(client, &mut project.stack).await?;
    }
    images::pin_all(client, &mut project, &flags.project, BuildTags::FromFile).await?;
    let plan = project.plan(client, flags.project.prune, Fencing::Propose).await?;
    let volumes = Survey::take(client, &plan.stack).await?;
    report::print(&plan, &volumes)?;
    if let Some(old) = unreplaced {
        volumes.check_adoption(&plan.stack, &old.host.name)?;
    }
    volumes.check_writers(&plan, project.directory(), old.as_ref())?;
    if let Some(old) = &old {
        old.print(client).await?;
    }
    check_data(client, &plan, unreplaced, &flags.project, flags.leave_data).await?;
    if (!plan.is_empty() || old.is_some()) && !flags.yes {
        prompt::confirm("\nDeploy?", "nothing was changed", "--yes")?;
    }
    let options = flags.options();
    if let Some(old) = old {
        Box::pin(adopt::run(client, &old, &project, &options)).await?;
        origins.save(client).await;
        return Ok(());
    }
    let plan = apply::prepare(client, plan).await?;
    origins.save(client).await;
    adopt::abandon(client, &plan).await?;
    apply::run(client, &plan, &options).await
}

async fn check_data(
    client: &Client,
    plan: &Plan,
    old: Option<&OldProject>,
    flags: &ProjectFlags,
    may_leave_data: bool,
) -> Outcome {
    anonymous::warn_of_unchanged(client, plan).await;
    let deleted = plan.data_deleted();
    if !deleted.is_empty() {
        return Err(refuse(
            "restarts would delete these anonymous volumes. If their data is temporary, set `x-shoal: {anonymous_volumes: {SERVICE: discard}}`. Otherwise save it with `docker cp` or a dump, mount a named volume there, and restore it",
            &deleted,
        ));
    }
    let mut losses = plan.data_left_behind();
    losses.extend(old.iter().flat_map(|old| old.data_left_behind(&plan.stack)));
    if !losses.is_empty() && !may_leave_data {
        return Err(refuse(
            "services would lose access to their data. If that is intended, add --leave-data",
            &losses,
        ));
    }
    losses.iter().for_each(|loss| note(format!("warning: {loss}")));
    anonymous::check_images(client, plan, flags.with_registry_auth).await
}

fn refuse(summary: &str, reasons: &[String]) -> Failure {
    let lines = Vec::from_iter(reasons.iter().map(|reason| crate::escape::line(reason)));
    Failure::failed(format!("{summary}. Nothing was changed.\n- {}", lines.join("\n- ")))
}
