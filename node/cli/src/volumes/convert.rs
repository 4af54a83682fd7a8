//! `shoal volume convert`: gives the volumes of a service a size, and moves their bundle onto a converted copy.
//!
//! The hosts do the work. Each converts its standby copy once the label is set, but a writer's data is never converted in place. A temporary
//! constraint therefore causes an ordinary planned move, after which the former writer is a standby too.
//!
//! Every step follows from the state of the cluster, so a second run continues an interrupted one. The constraint is removed after any
//! failure or signal. If the process is killed instead, `shoal status` lists the operation, and the next run or deploy removes it.

mod bundle;
mod plan;
#[cfg(test)]
mod tests;

use std::time::Duration;

use shoal_model::spec::volume_size::{
    SIZE, find_move_constraint, is_move_constraint, move_constraint,
};
use shoal_model::units::parse_size;
use tokio::time::{Instant, sleep};

use self::bundle::{Bundle, Progress};
use self::plan::Plan;
use crate::client::{Client, Filters};
use crate::exit::{Failure, Outcome};
use crate::operation::{Ending, Operation, Tracker};
use crate::output::{note, print_line};
use crate::service::{edit_constraints, set_label};
use crate::{interrupt, prompt};

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How long an obstacle may last. It covers the retry of a failed conversion, and a restart of shoal on a host.
const OBSTACLE_TIMEOUT: Duration = Duration::from_secs(180);
/// A node stops the task after at most an hour of verification.
const MOVE_TIMEOUT: Duration = Duration::from_secs(90 * 60);

#[derive(clap::Args, Clone, Debug)]
pub(crate) struct ConvertFlags {
    /// Name of a replicated volume
    volume: String,
    /// Its size, such as 20g, which can grow later but never shrink [default: three times its data]
    #[arg(long, value_parser = parse_bytes)]
    size: Option<u64>,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
}

fn parse_bytes(text: &str) -> Result<u64, String> {
    let size = parse_size::<u64>(text).filter(|size| ((1 << 30)..=(15 << 40)).contains(size));
    size.ok_or_else(|| "expected a size from 1g to 15t".to_owned())
}

pub(super) async fn run(client: &Client, flags: &ConvertFlags) -> Outcome {
    let name = &flags.volume;
    let bundle = Bundle::read(client, name).await?;
    let services = client.services().await?;
    let plan = Plan::new(&bundle, &services, name, flags.size).map_err(|reason| {
        let failure = Failure::failed(format!("{reason}. Nothing was changed"));
        let owner = services.iter().find(|service| service.name() == bundle.owner);
        match owner.and_then(|owner| find_move_constraint(&owner.fields()).cloned()) {
            Some(constraint) => failure.with_state(describe_leftover(&bundle.owner, &constraint)),
            None => failure,
        }
    })?;
    if plan.has_changes() {
        plan.describe(&bundle).iter().try_for_each(print_line)?;
        if !flags.yes {
            prompt::confirm(client, "\nConvert?", "nothing was changed", "--yes").await?;
        }
    }
    // It is printed first, because a deploy removes the label after an interrupted run too.
    plan.compose_lines.iter().try_for_each(print_line)?;
    let remedy = format!(
        "To finish it, run `shoal volume convert {name}` again. Until then, service {} may be kept off its previous host",
        bundle.owner
    );
    let operation = Operation {
        name: format!("convert:{}", bundle.name),
        subject: bundle.name.clone(),
        description: format!("the conversion of volume {name}"),
        remedy,
        ..Operation::default()
    };
    let tracker = Tracker::begin(client, operation).await?;
    let mut has_begun = plan.labels.is_empty();
    let result = async {
        for (service, value) in &plan.labels {
            set_label(client, service, SIZE, value).await?;
            has_begun = true;
        }
        convert(client, name, &bundle.owner).await
    }
    .await;
    match (result, has_begun) {
        (Ok(()), _) => {
            tracker.end(Ending::Finished).await;
            print_line(format!("volume {name} is sized on all its hosts"))
        }
        (Err(failure), false) => {
            tracker.end(Ending::Unchanged).await;
            Err(failure)
        }
        (Err(failure), true) => {
            tracker.end(Ending::Unfinished).await;
            Err(failure.after_change(format!(
                "The label {SIZE} stays, and the hosts go on converting their standby copies. To finish, run `shoal volume convert {name}` again"
            )))
        }
    }
}

fn describe_leftover(service: &str, constraint: &str) -> String {
    format!(
        "A conversion still keeps {service} off a host. To end that, run `shoal service update --constraint-rm '{constraint}' {service}`"
    )
}

async fn convert(client: &Client, name: &str, owner: &str) -> Outcome {
    let moved = move_to_image(client, name, owner).await;
    // As long as the former writer is excluded, it is no standby, and another host would get a whole new copy.
    match (moved, interrupt::shield(allow_all_hosts(client, owner)).await) {
        (Err(failure), Err(other)) => return Err(failure.with_state(other.message)),
        (moved, allowed) => moved.and(allowed)?,
    }
    wait(async || {
        let tasks = client.tasks(&Filters::by("service", [owner])).await?;
        if tasks.iter().any(|task| task.is_running() && task.desired_state == "running") {
            return Ok(Bundle::read(client, name).await?.progress_of_all());
        }
        Ok(Progress::Blocked(format!("{owner} is not running: see `shoal service ps {owner}`")))
    })
    .await
}

async fn move_to_image(client: &Client, name: &str, owner: &str) -> Outcome {
    wait(async || {
        let bundle = Bundle::read(client, name).await?;
        Ok(if bundle.is_writer_converted() {
            Progress::Done
        } else {
            bundle.progress_of_standbys()
        })
    })
    .await?;
    // The service may have moved or failed over meanwhile.
    let bundle = Bundle::read(client, name).await?;
    if bundle.is_writer_converted() {
        return Ok(());
    }
    let writer = bundle.writer();
    edit_constraints(client, owner, |constraints| {
        constraints.retain(|constraint| !is_move_constraint(constraint));
        constraints.push(move_constraint(writer));
    })
    .await?;
    let deadline = Instant::now() + MOVE_TIMEOUT;
    wait(async || {
        if Instant::now() >= deadline {
            return Err(Failure::not_converged(format!(
                "{owner} has not left {writer}: `shoal service ps {owner}` shows why"
            )));
        }
        Ok(Bundle::read(client, name).await?.progress_of_move(writer))
    })
    .await
}

/// Removes the constraint of this run or of an earlier one.
async fn allow_all_hosts(client: &Client, owner: &str) -> Outcome {
    let service = client.service(owner).await.map_err(|error| {
        Failure::from(error).with_state(format!("A constraint may still keep {owner} off a host"))
    })?;
    let Some(constraint) = find_move_constraint(&service.fields()).cloned() else { return Ok(()) };
    let removal = edit_constraints(client, owner, |all| all.retain(|one| !is_move_constraint(one)));
    removal.await.map_err(|failure| failure.with_state(describe_leftover(owner, &constraint)))
}

/// Waits for as long as the hosts work, and for a limited time while something keeps them from it.
async fn wait(read: impl AsyncFn() -> Result<Progress, Failure>) -> Outcome {
    let (mut working_at, mut shown) = (Instant::now(), String::new());
    loop {
        let text = match read().await? {
            Progress::Done => return Ok(()),
            Progress::Working(text) => {
                working_at = Instant::now();
                text
            }
            Progress::Blocked(reason) if working_at.elapsed() >= OBSTACLE_TIMEOUT => {
                return Err(Failure::not_converged(reason));
            }
            Progress::Blocked(reason) => format!("waiting: {reason}"),
        };
        if text != shown {
            note(&text);
            shown = text;
        }
        interrupt::cancellable(sleep(POLL_INTERVAL)).await?;
    }
}
