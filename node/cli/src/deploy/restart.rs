//! `shoal restart`: replaces the tasks of services, one service after another, each like an update.

use clap::Args;
use serde_json::Value;

use super::{StackFlag, Target, anonymous};
use crate::client::Client;
use crate::exit::Outcome;
use crate::json::{items, service_name, service_spec, text};
use crate::output::{note, print_line};
use crate::service::converge;
use crate::service::flags::WaitFlags;
use crate::{prompt, stacks};

#[derive(Args, Clone, Debug)]
pub(crate) struct RestartFlags {
    #[command(flatten)]
    stack: StackFlag,
    #[command(flatten)]
    wait: WaitFlags,
    /// Do not ask, even if anonymous volumes are deleted
    #[arg(long, short = 'y')]
    yes: bool,
    /// [default: all of the stack that keep running, which excludes jobs]
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
}

fn keeps_running(service: &Value) -> bool {
    let spec = service_spec(service);
    let has_tasks = |count: &str| service["ServiceStatus"][count].as_u64().unwrap_or(0) > 0;
    let restarts = matches!(spec.task_template.restart_policy.condition.as_str(), "" | "any");
    !spec.mode.kind().is_job()
        && (has_tasks("RunningTasks") || restarts && has_tasks("DesiredTasks"))
}

pub(crate) async fn run(target: &Target, flags: &RestartFlags) -> Outcome {
    let client = &target.client;
    let mut services = stacks::select(target, &flags.stack, &flags.services).await?;
    if flags.services.is_empty() {
        services.retain(keeps_running);
    }
    let mut loses_data = false;
    for service in &services {
        let paths = anonymous::find_paths(client, service).await?.join(", ");
        if !paths.is_empty() {
            note(format!(
                "a restart of {} deletes its anonymous volumes: {paths}",
                service_name(service)
            ));
            loses_data = true;
        }
    }
    if loses_data && !flags.yes {
        prompt::confirm("Restart?", "nothing was changed", "--yes")?;
    }
    for (index, service) in services.iter().enumerate() {
        let rest = Vec::from_iter(services[index + 1..].iter().map(service_name)).join(", ");
        restart(client, service, &flags.wait).await.map_err(|failure| match rest.as_str() {
            "" => failure,
            rest => failure.with_state(format!("Not restarted: {rest}")),
        })?;
    }
    Ok(())
}

async fn restart(client: &Client, service: &Value, wait: &WaitFlags) -> Outcome {
    let (id, name) = (text(&service["ID"]), service_name(service));
    let before = client.get(&format!("/services/{id}")).await?;
    let path = format!("/shoal/v1/services/{id}/restart?version={}", before["Version"]["Index"]);
    let response = client.post(&path, &Value::Null).await?;
    items(&response["warnings"]).for_each(|warning| note(format!("warning: {}", text(warning))));
    print_line(name)?;
    converge::wait(client, id, name, &before, wait).await
}
