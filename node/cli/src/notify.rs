//! `shoal notify`: the targets that are told about outages, and silences.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use membership::time::Millis;
use serde_json::json;
use shoal_model::io::notifications::{MessageFormat, NotificationSettings};
use shoal_model::units::parse_duration;
use shoal_wire::v1::{NewNotificationTarget, NewSilence, NotificationTest, Notifications};

use crate::age::ago;
use crate::backup::TargetName;
use crate::client::{Client, url_encode};
use crate::exit::{Failure, Outcome};
use crate::output::{self, Colour, note, print_line};
use crate::secret_input;
use crate::service::FormatFlag;

const ROOT: &str = "/shoal/v1/notifications";

#[derive(Subcommand, Clone, Debug)]
pub(crate) enum NotifyCommand {
    /// Send outages and recoveries to a webhook, Slack, Discord, Telegram or ntfy, or a heartbeat to a monitor
    Add(AddFlags),
    /// List targets and silences
    #[command(alias = "list")]
    Ls(FormatFlag),
    /// Send a test message or a heartbeat from this node
    Test(TargetName),
    /// Remove a target
    #[command(alias = "remove")]
    Rm(TargetName),
    /// Stop sending to a target
    Pause(TargetName),
    /// Continue after a pause or a restore
    Resume(TargetName),
    /// Announce no new problems of a subject for a while
    Silence {
        /// A service, host, volume, namespace, floating address, certificate or target, or '*' for everything
        subject: String,
        /// Such as 30m or 2h; at most 30d
        #[arg(value_parser = parse_duration)]
        duration: Millis,
    },
    /// End a silence early
    Unsilence {
        /// The subject of the silence
        subject: String,
    },
}

#[derive(Args, Clone, Debug)]
pub(crate) struct AddFlags {
    /// The target's name
    name: String,
    /// A file with the URL, which is stored encrypted; - is standard input
    #[arg(long, value_name = "FILE")]
    url_file: PathBuf,
    /// The kind of receiver: slack, discord, telegram, ntfy or json
    #[arg(long = "type", value_name = "TYPE", value_parser = parse_format, required_unless_present = "heartbeat")]
    format: Option<MessageFormat>,
    /// Report only the services and volumes of this namespace
    #[arg(long)]
    namespace: Option<String>,
    /// Also announce deploys and rollbacks, and their outcome
    #[arg(long)]
    deploys: bool,
    /// Request the URL at this interval instead of sending messages; from 1m to 24h
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, conflicts_with_all = ["format", "namespace", "deploys"])]
    heartbeat: Option<Millis>,
}

fn parse_format(name: &str) -> Result<MessageFormat, &'static str> {
    let format = MessageFormat::ALL.into_iter().find(|format| format.name() == name);
    format.ok_or("the formats are slack, discord, telegram, ntfy and json")
}

fn target_path(name: &str, action: &str) -> String {
    format!("{ROOT}/targets/{}{action}", url_encode(name))
}

fn silence_path(subject: &str) -> String {
    format!("{ROOT}/silences/{}", url_encode(subject))
}

pub(crate) async fn run(client: &Client, command: NotifyCommand) -> Outcome {
    let (response, name) = match command {
        NotifyCommand::Add(flags) => return add(client, flags).await,
        NotifyCommand::Ls(flags) => {
            return output::show(flags.format, client.get(ROOT).await?, print);
        }
        NotifyCommand::Test(TargetName { name }) => return test(client, &name).await,
        NotifyCommand::Rm(TargetName { name }) => {
            (client.delete(&target_path(&name, "")).await, name)
        }
        NotifyCommand::Pause(TargetName { name }) => {
            (client.post(&target_path(&name, "/pause"), &json!({})).await, name)
        }
        NotifyCommand::Resume(TargetName { name }) => {
            (client.post(&target_path(&name, "/resume"), &json!({})).await, name)
        }
        NotifyCommand::Silence { subject, duration } => {
            return silence(client, &subject, duration).await;
        }
        NotifyCommand::Unsilence { subject } => {
            (client.delete(&silence_path(&subject)).await, subject)
        }
    };
    response?;
    print_line(name)
}

async fn add(client: &Client, flags: AddFlags) -> Outcome {
    let AddFlags { name, url_file, format, namespace, deploys, heartbeat } = flags;
    let settings = NotificationSettings {
        name: name.clone(),
        format: format.unwrap_or_default(),
        namespace,
        heartbeat_secs: heartbeat.map(|interval| interval.0 / 1_000),
    };
    settings.check().map_err(Failure::usage)?;
    let url = secret_input::read(&url_file, "URL")?.trim().to_owned();
    client
        .post(&format!("{ROOT}/targets"), &json!(NewNotificationTarget { settings, url, deploys }))
        .await?;
    print_line(&name)?;
    note(format!("Check that it works with `shoal notify test {name}`."));
    Ok(())
}

async fn silence(client: &Client, subject: &str, duration: Millis) -> Outcome {
    let request = NewSilence { seconds: duration.0 / 1_000 };
    client.post(&silence_path(subject), &json!(request)).await?;
    // The silence is in force even if its end cannot be read, so the command must not fail.
    let stored = client.get_as::<Notifications>(ROOT).await;
    match stored
        .iter()
        .flat_map(|stored| &stored.silences)
        .find(|silence| silence.subject == subject)
    {
        Some(silence) => print_line(format!("{subject} is silenced until {}", silence.until)),
        None => print_line(subject),
    }
}

async fn test(client: &Client, name: &str) -> Outcome {
    let NotificationTest { sender, error } =
        client.post_as(&target_path(name, "/test"), &json!({})).await?;
    match error {
        None => print_line(format!("{name} accepted a test from {sender}")),
        Some(error) => Err(Failure::failed(format!("{sender} cannot send to {name}: {error}"))),
    }
}

fn print(Notifications { targets, silences }: Notifications) -> Outcome {
    let (mut rows, mut problems) = (Vec::new(), Vec::new());
    for target in targets {
        let NotificationSettings { name, namespace, heartbeat_secs, .. } = target.settings;
        let state = match &target.error {
            _ if target.paused => "paused",
            Some(_) => "failing",
            None => "active",
        };
        problems.extend(target.error.map(|error| format!("{name}: {error}")));
        let format = target.format + if target.deploys { ", deploys" } else { "" };
        rows.push(vec![
            name,
            heartbeat_secs.map_or(format, |secs| format!("heartbeat {secs}s")),
            target.origin,
            namespace.unwrap_or_else(|| "-".to_owned()),
            state.to_owned(),
            target.last_message.as_deref().map_or("-".to_owned(), ago),
        ]);
    }
    output::table(&["TARGET", "FORMAT", "SERVER", "NAMESPACE", "STATE", "LAST MESSAGE"], &rows)?;
    output::section("Problems", Colour::Red, &problems)?;
    let silences =
        silences.iter().map(|silence| format!("{} until {}", silence.subject, silence.until));
    output::section("Silences", Colour::Yellow, &Vec::from_iter(silences))
}
