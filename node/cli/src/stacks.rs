//! `shoal stack`, and the commands that show all services of a stack: `shoal ps` and `shoal logs`.

use std::collections::{BTreeMap, BTreeSet};

use clap::{Args, Subcommand};
use futures_util::future::try_join_all;
use serde::Serialize;
use serde_json::json;
use shoal_model::spec::routes::{ENABLE_REQUEST_LOG, has_request_log};
use shoal_model::spec::schema::STACK_LABEL;

use crate::client::docker::{Service, Task};
use crate::client::{Client, Filters};
use crate::deploy::{StackFlag, Target};
use crate::exit::{Code, Failure, Outcome};
use crate::output::{self, Format};
use crate::service::logs::{self, LogFlags};
use crate::service::{FormatFlag, print_tasks, try_each};

#[derive(Subcommand, Clone, Debug)]
pub(crate) enum StackCommand {
    /// List stacks with their numbers of services and replicas
    #[command(alias = "list")]
    Ls(FormatFlag),
}

#[derive(Args, Clone, Debug)]
pub(crate) struct PsFlags {
    #[command(flatten)]
    stack: StackFlag,
    #[command(flatten)]
    list: TaskListFlags,
    /// [default: all of the stack, or of the cluster outside a project's directory]
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
}

#[derive(Args, Clone, Debug)]
struct TaskListFlags {
    /// Also list the tasks that have been replaced
    #[arg(long, short = 'a')]
    all: bool,
    /// Do not truncate ids and errors
    #[arg(long)]
    no_trunc: bool,
    /// Print task ids only
    #[arg(long, short = 'q')]
    quiet: bool,
    #[command(flatten)]
    format: FormatFlag,
}

#[derive(Args, Clone, Debug)]
pub(crate) struct StackLogFlags {
    #[command(flatten)]
    stack: StackFlag,
    #[command(flatten)]
    log: LogFlags,
    /// Names or ids of services or tasks [default: all services of the stack]
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
}

#[derive(Default, Serialize)]
struct Stack {
    name: String,
    services: usize,
    /// The replicas of the services that are not jobs.
    running: u64,
    desired: u64,
}

pub(crate) async fn run(client: &Client, StackCommand::Ls(flags): StackCommand) -> Outcome {
    list(client, flags.format).await
}

/// Returns the services of a stack with their one-off containers, and the other services.
pub(crate) fn split_off(services: &[Service], stack: &str) -> (Vec<Service>, Vec<Service>) {
    let own = services.iter().filter(|service| service.fields().stack() == Some(stack));
    let names = BTreeSet::from_iter(own.map(Service::name));
    services.iter().cloned().partition(|service| {
        let spec = service.fields();
        names.contains(spec.one_off_origin().unwrap_or(&spec.name))
    })
}

/// Returns the named services, or else all of the stack.
pub(crate) async fn select(
    target: &Target,
    stack: &StackFlag,
    names: &[String],
) -> Result<Vec<Service>, Failure> {
    let (client, mut services) = (&target.client, Vec::new());
    for name in names {
        let name = stack.find_service(target, name).await?;
        services.push(client.service(&name).await?);
    }
    if names.is_empty() {
        let stack = stack.resolve(target).await?;
        services = split_off(&client.services_with_counts().await?, &stack).0;
        if services.is_empty() {
            return Err(Failure::failed(format!(
                "stack {stack} has no services at {}: see `shoal stack ls`",
                client.address()
            )));
        }
    }
    Ok(services)
}

pub(crate) async fn list_tasks(target: &Target, flags: &PsFlags) -> Outcome {
    let (client, list) = (&target.client, &flags.list);
    let mut stack = flags.stack.read_only();
    if flags.services.is_empty() {
        stack.project_name = stack.find(target).await?;
    }
    let mut filters = Filters::default();
    if stack.project_name.is_some() || !flags.services.is_empty() {
        let mut services = select(target, &stack, &flags.services).await?;
        services.extend(find_derived(client, &services).await?);
        filters = Filters::by("service", services.iter().map(|service| &service.id));
    }
    let tasks = client.tasks(&filters).await?;
    let tasks = if list.all { tasks } else { current_tasks(&tasks).collect() };
    print_tasks(client, tasks, list.format.format, list.no_trunc, list.quiet).await
}

/// The predeploy jobs and canaries of services, which have no stack's label.
async fn find_derived(client: &Client, services: &[Service]) -> Result<Vec<Service>, Failure> {
    let names = BTreeSet::from_iter(services.iter().map(Service::name));
    let is_derived = |service: &Service| {
        service.name().rsplit_once('.').is_some_and(|(origin, _)| names.contains(origin))
    };
    Ok(client.services().await?.into_iter().filter(is_derived).collect())
}

/// The tasks that should run. A slot without a running task also has its last one that has ended, which says why.
fn current_tasks(tasks: &[Task]) -> impl Iterator<Item = Task> {
    let mut slots = BTreeMap::<_, Vec<&Task>>::new();
    for task in tasks {
        let slot = task.slot.ok_or(task.node());
        slots.entry((&task.service_id, slot)).or_default().push(task);
    }
    slots.into_values().flat_map(|tasks| {
        let (mut current, ended): (Vec<_>, Vec<_>) = tasks
            .into_iter()
            .partition(|task| !matches!(task.desired_state.as_str(), "shutdown" | "remove"));
        let latest = ended.into_iter().max_by_key(|task| &task.created_at);
        let is_running = current.iter().any(|task| task.is_running());
        current.extend(latest.filter(|task| {
            !is_running && (!current.is_empty() || task.status.state != "shutdown")
        }));
        current.into_iter().cloned()
    })
}

pub(crate) async fn show_logs(target: &Target, flags: &StackLogFlags) -> Outcome {
    let mut names = Vec::new();
    for name in &flags.services {
        names.push(flags.stack.read_only().find_service(target, name).await?);
    }
    if names.is_empty() {
        let mut services = select(target, &flags.stack.read_only(), &[]).await?;
        services.retain(|service| service.fields().one_off_origin().is_none());
        if flags.log.requests {
            services.retain(|service| has_request_log(&service.fields()));
            if services.is_empty() {
                return Err(Failure::failed(format!(
                    "no service of the stack has a request log. To give a service one, {ENABLE_REQUEST_LOG}"
                )));
            }
        }
        names.extend(services.iter().map(|service| service.name().to_owned()));
    }
    let show = async |name: &String| logs::run(&target.client, &flags.log.of(name)).await;
    if !flags.log.follow || names.len() == 1 {
        return try_each(&names, show).await;
    }
    // The other streams go on, so an error must not wait for their end.
    let follow = async |name| match show(name).await {
        Err(failure) if failure.code != Code::BrokenPipe => {
            output::note(format!("warning: {name}: {failure}"));
            Ok(false)
        }
        outcome => outcome.map(|()| true),
    };
    if try_join_all(names.iter().map(follow)).await?.contains(&false) {
        return Err(Failure::failed("some logs could not be followed"));
    }
    Ok(())
}

async fn list(client: &Client, format: Format) -> Outcome {
    let mut stacks = BTreeMap::<String, Stack>::new();
    for service in &client.services_with_counts().await? {
        let spec = service.fields();
        let Some(name) = spec.label(STACK_LABEL) else { continue };
        let stack = stacks.entry(name.to_owned()).or_default();
        name.clone_into(&mut stack.name);
        stack.services += 1;
        if !spec.mode.kind().is_job() {
            stack.running += service.counts.running_tasks;
            stack.desired += service.counts.desired_tasks;
        }
    }
    if format == Format::Json {
        return output::json(&json!(Vec::from_iter(stacks.values())));
    }
    let row = |Stack { name, services, running, desired }| {
        vec![name, services.to_string(), format!("{running}/{desired}")]
    };
    output::table(&["NAME", "SERVICES", "REPLICAS"], &Vec::from_iter(stacks.into_values().map(row)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slot_that_does_not_run_shows_its_last_failure() {
        let task = |id: &str, slot: u32, desired: &str, state: &str| json!({"CreatedAt": id, "Slot": slot, "DesiredState": desired, "Status": {"State": state}});
        let tasks = json!([
            task("a", 1, "shutdown", "failed"),
            task("b", 1, "running", "running"),
            task("c", 2, "shutdown", "failed"),
            task("d", 2, "shutdown", "failed"),
            task("e", 2, "ready", "ready"),
            task("f", 3, "shutdown", "shutdown"),
            task("g", 4, "shutdown", "complete"),
        ]);
        let shown = String::from_iter(
            current_tasks(&shoal_client::docker::parse::<Vec<_>>(&tasks))
                .map(|task| task.created_at),
        );
        assert_eq!(shown, "bedg");
    }
}
