//! `shoal service …`: the docker CLI's service commands, for hosts without the docker CLI.

use std::fmt::Display;

use clap::Subcommand;
use serde_json::Value;

use crate::client::{Client, url_encode};
use crate::deploy::pull;
use crate::exit::{Failure, Outcome};
use crate::interrupt::{self, Interrupted};
use crate::output::Format;

mod assets;
mod attach;
mod change;
pub(crate) mod converge;
mod display;
pub(crate) mod downtime;
pub(crate) mod flags;
mod inspect;
mod log_lines;
pub(crate) mod logs;
mod ls;
mod members;
mod ports;
mod ps;
mod replication;
mod spec;
mod values;

pub(crate) use change::{edit_constraints, parse_scale, set_label};
pub(crate) use flags::value_name;
pub(crate) use ps::print_tasks;
pub(crate) use values::{bytes, cpus, duration, label, timeout};

#[derive(Subcommand, Clone, Debug)]
pub(crate) enum ServiceCommand {
    /// Create a service and wait until it is running
    #[command(after_help = "Example:\n  shoal service create --name web --replicas 3 nginx")]
    Create(Box<flags::CreateFlags>),
    /// List services
    #[command(alias = "list")]
    Ls(ls::LsFlags),
    /// List the tasks of services, with the reason for any that are not running
    Ps(ps::PsFlags),
    /// Show services in detail
    Inspect(inspect::InspectFlags),
    /// Change the number of replicas
    #[command(
        after_help = "Examples:\n  shoal service scale web=100 db=2\n  shoal service scale web=2..40     autoscale between 2 and 40 replicas"
    )]
    Scale(change::ScaleFlags),
    /// Update a service with a rolling update
    Update(Box<flags::ChangeFlags>),
    /// Update services whose image tag has a new digest, unless they were rolled back from it
    Pull(pull::PullFlags),
    /// Roll back to a service's previous spec
    Rollback(change::RollbackFlags),
    /// Let a canary's version replace all replicas of a service
    Promote(change::PromoteFlags),
    /// Let services run that `shoal restore` has held back; import their volumes first
    Resume {
        /// Names, ids or id prefixes
        #[arg(required = true, value_name = "SERVICE")]
        services: Vec<String>,
    },
    /// Start a lost member of a group empty on another host
    Replace(members::ReplaceFlags),
    /// Let updates, drains and reboots go on without an unavailable member of a group
    Skip(members::SkipFlags),
    /// Show the logs of a service's replicas from all hosts
    Logs {
        #[command(flatten)]
        flags: logs::LogFlags,
        /// Name, id or id prefix of a service or task
        #[arg(value_name = "SERVICE")]
        service: String,
    },
    /// Remove services and stop their replicas
    #[command(alias = "remove")]
    Rm {
        /// Names, ids or id prefixes
        #[arg(required = true, value_name = "SERVICE")]
        services: Vec<String>,
    },
}

impl ServiceCommand {
    pub(crate) fn is_read_only(&self) -> bool {
        matches!(self, Self::Ls(_) | Self::Ps(_) | Self::Inspect(_) | Self::Logs { .. })
    }

    /// The arguments that name existing services.
    pub(crate) fn services_mut(&mut self) -> Vec<&mut String> {
        match self {
            Self::Create(_) | Self::Ls(_) => Vec::new(),
            Self::Ps(flags) => flags.services.iter_mut().collect(),
            Self::Inspect(flags) => flags.services.iter_mut().collect(),
            Self::Pull(flags) => flags.services.iter_mut().collect(),
            Self::Resume { services } | Self::Rm { services } => services.iter_mut().collect(),
            Self::Scale(flags) => flags.services_mut(),
            Self::Update(flags) => vec![&mut flags.service],
            Self::Rollback(flags) => vec![&mut flags.service],
            Self::Promote(flags) => vec![&mut flags.service],
            Self::Replace(flags) => vec![&mut flags.member.service],
            Self::Skip(flags) => vec![&mut flags.member.service],
            Self::Logs { service, .. } => vec![service],
        }
    }
}

pub(crate) async fn run(client: &Client, command: ServiceCommand) -> Outcome {
    match command {
        ServiceCommand::Create(flags) => change::create(client, &flags).await,
        ServiceCommand::Ls(flags) => ls::run(client, &flags).await,
        ServiceCommand::Ps(flags) => ps::run(client, &flags).await,
        ServiceCommand::Inspect(flags) => inspect::run(client, &flags).await,
        ServiceCommand::Scale(flags) => change::scale(client, &flags).await,
        ServiceCommand::Update(flags) => change::update(client, &flags).await,
        ServiceCommand::Pull(flags) => Box::pin(pull::run(client, &flags)).await,
        ServiceCommand::Rollback(flags) => change::rollback(client, &flags).await,
        ServiceCommand::Promote(flags) => change::promote(client, &flags).await,
        ServiceCommand::Resume { services } => resume(client, &services).await,
        ServiceCommand::Replace(flags) => members::replace(client, &flags).await,
        ServiceCommand::Skip(flags) => members::skip(client, &flags).await,
        ServiceCommand::Logs { flags, service } => logs::run(client, &flags.of(&service)).await,
        ServiceCommand::Rm { services } => remove(client, &services).await,
    }
}

async fn resume(client: &Client, services: &[String]) -> Outcome {
    try_each(services, async |service: &String| {
        client
            .post(&format!("/shoal/v1/services/{}/resume", url_encode(service)), &Value::Null)
            .await?;
        crate::output::print_line(service)
    })
    .await
}

async fn remove(client: &Client, services: &[String]) -> Outcome {
    try_each(services, async |service: &String| {
        client.remove_service(service).await?;
        crate::output::print_line(service)
    })
    .await
}

/// Runs `act` on every item, continuing after errors, and fails at the end if any item failed. A signal ends the list.
pub(crate) async fn try_each<T: Display>(items: &[T], act: impl AsyncFn(&T) -> Outcome) -> Outcome {
    let (mut done, mut unfinished, mut not_begun) = (Vec::new(), Vec::new(), Vec::new());
    let mut failed: Option<Failure> = None;
    for item in items {
        if interrupt::check().is_err() {
            not_begun.push(item.to_string());
        } else if let Err(failure) = act(item).await {
            unfinished.push(item.to_string());
            failed = Some(match failed {
                None => failure,
                Some(before) => before.with_state(failure.message),
            });
        } else {
            done.push(item.to_string());
        }
    }
    if interrupt::check().is_ok() || done.len() == items.len() {
        return failed.map_or(Ok(()), Err);
    }
    let mut failure = failed.unwrap_or_else(|| Interrupted.into());
    for (title, names) in [("Done", done), ("Not finished", unfinished), ("Not begun", not_begun)] {
        if !names.is_empty() {
            failure = failure.with_state(format!("{title}: {}", names.join(", ")));
        }
    }
    Err(failure)
}

#[derive(clap::Args, Clone, Copy, Debug, Default)]
pub(crate) struct FormatFlag {
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    pub(crate) format: Format,
}
