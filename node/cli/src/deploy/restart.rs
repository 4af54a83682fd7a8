//! `shoal restart`: replaces the tasks of services, one service after another, each like an update.

use clap::Args;
use serde_json::Value;
use shoal_wire::v1::Warnings;

use super::{StackFlag, Target, anonymous};
use crate::client::Client;
use crate::client::docker::{Service, parse};
use crate::exit::Outcome;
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

fn keeps_running(service: &Service) -> bool {
    let spec = service.fields();
    let restarts = matches!(spec.task_template.restart_policy.condition.as_str(), "" | "any");
    !spec.mode.kind().is_job()
        && (service.counts.running_tasks > 0 || restarts && service.counts.desired_tasks > 0)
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
            note(format!("a restart of {} deletes its anonymous volumes: {paths}", service.name()));
            loses_data = true;
        }
    }
    if loses_data && !flags.yes {
        prompt::confirm(client, "Restart?", "nothing was changed", "--yes").await?;
    }
    for (index, service) in services.iter().enumerate() {
        let rest = Vec::from_iter(services[index + 1..].iter().map(Service::name)).join(", ");
        restart(client, service, &flags.wait).await.map_err(|failure| match rest.as_str() {
            "" => failure,
            rest => failure.with_state(format!("Not restarted: {rest}")),
        })?;
    }
    Ok(())
}

async fn restart(client: &Client, service: &Service, wait: &WaitFlags) -> Outcome {
    let (id, name) = (&service.id, service.name());
    let before = client.service(id).await?;
    let path = format!("/shoal/v1/services/{id}/restart?version={}", before.version.index);
    let Warnings { warnings } = parse(&client.post(&path, &Value::Null).await?);
    warnings.iter().for_each(|warning| note(format!("warning: {warning}")));
    print_line(name)?;
    converge::wait(client, id, name, Some(&before), wait).await
}
