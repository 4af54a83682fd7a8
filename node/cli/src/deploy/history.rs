//! `shoal releases`: lists the releases of a stack, and says which one is serving.

use std::collections::BTreeMap;

use clap::Args;
use shoal_wire::v1::{Release, ReleaseHistory, ServingService};

use super::release::stack_path;
use super::report::shorten_digest;
use super::{StackFlag, Target};
use crate::age;
use crate::client::Client;
use crate::exit::{Failure, Outcome};
use crate::output::{self, Format, print_line};

const MAX_LISTED_SERVICES: usize = 8;

#[derive(Args, Clone, Debug)]
pub(crate) struct ReleasesFlags {
    #[command(flatten)]
    stack: StackFlag,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    format: Format,
}

pub(crate) async fn read(client: &Client, stack: &str) -> Result<ReleaseHistory, Failure> {
    Ok(client.get_as(&format!("{}/releases", stack_path(stack))).await?)
}

pub(crate) fn latest_number(history: &ReleaseHistory) -> u64 {
    history.releases.last().map_or(0, |release| release.number)
}

/// Whether the latest release has left something open, so that even a command without changes is recorded.
pub(super) fn is_unsettled(history: &ReleaseHistory) -> bool {
    history.releases.last().is_some_and(|release| release.state != "succeeded")
}

pub(super) fn rollback_target(history: &ReleaseHistory) -> Option<&Release> {
    history.releases.iter().find(|release| Some(release.id) == history.rollback_target)
}

/// The author, unless it is only the node's socket, and the origin.
pub(super) fn describe_source(release: &Release) -> String {
    match release.kind.as_str() {
        "found" => "found running".to_owned(),
        _ if release.author.starts_with('(') => release.origin.clone(),
        _ => format!("{} from {}", release.author, release.origin),
    }
}

pub(super) fn describe_serving(history: &ReleaseHistory) -> String {
    let is_complete = |service: &ServingService| {
        !service.replicas.is_empty() && service.replicas.values().sum::<u64>() >= service.desired
    };
    if let Some(number) = history.current
        && history.services.iter().all(is_complete)
    {
        let suffix = if history.is_edited { ", with later changes to its specs" } else { "" };
        return format!("Serving now: release {number}{suffix}");
    }
    let mut groups = BTreeMap::<String, Vec<String>>::new();
    let is_up = history.services.iter().any(|service| !service.replicas.is_empty());
    for service @ ServingService { name, desired, replicas } in &history.services {
        if replicas.is_empty() {
            groups.entry("down".to_owned()).or_default().push(name.clone());
        }
        for (number, count) in replicas {
            let version = match number {
                0 => "a version that no kept release has".to_owned(),
                number => format!("release {number}"),
            };
            let is_whole = is_complete(service) && replicas.len() == 1;
            let name =
                if is_whole { name.clone() } else { format!("{name} ({count} of {desired})") };
            groups.entry(version).or_default().push(name);
        }
    }
    let groups = groups.into_iter().rev().map(|(version, mut names)| {
        let others = names.split_off(names.len().min(MAX_LISTED_SERVICES)).len();
        let others = if others > 0 { format!(" and {others} more") } else { String::new() };
        format!("{version}: {}{others}", names.join(", "))
    });
    let groups = Vec::from_iter((!is_up).then(|| "nothing".to_owned()).into_iter().chain(groups));
    format!("Serving now: {}", groups.join("; "))
}

/// Nothing is known if the earlier release has expired.
fn describe_new_images(release: &Release, earlier: Option<&Release>) -> String {
    let Some(earlier) = earlier.filter(|earlier| earlier.is_kept) else { return String::new() };
    Vec::from_iter(release.images.difference(&earlier.images).map(|image| shorten_digest(image)))
        .join(", ")
}

pub(crate) async fn list(target: &Target, flags: &ReleasesFlags) -> Outcome {
    let stack = flags.stack.read_only().resolve(target).await?;
    let history = read(&target.client, &stack).await?;
    if flags.format == Format::Json {
        return output::json(&serde_json::json!(history));
    }
    if history.releases.is_empty() {
        return print_line(format!("Stack {stack} has no releases"));
    }
    let row = |(index, release): (usize, &Release)| {
        let earlier = history.releases[..index].iter().rfind(|other| other.state == "succeeded");
        let note = match release.returns_to {
            _ if !release.reason.is_empty() => release.reason.clone(),
            Some(target) => format!("rollback to {target}"),
            None => describe_new_images(release, earlier),
        };
        let is_lost = release.state == "succeeded" && !release.is_kept;
        vec![
            release.number.to_string(),
            age::ago(&release.started),
            if is_lost { "expired".to_owned() } else { release.state.clone() },
            describe_source(release),
            note,
        ]
    };
    let rows = Vec::from_iter(history.releases.iter().enumerate().map(row));
    output::table(&["RELEASE", "STARTED", "STATE", "FROM", "NOTE"], &rows)?;
    print_line(describe_serving(&history))
}
