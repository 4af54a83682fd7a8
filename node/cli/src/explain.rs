//! `shoal explain`: explains the placement of a replica, or why it is pending.

use clap::Args;
use serde_json::Value;

use crate::age;
use crate::client::{Client, url_encode};
use crate::exit::Outcome;
use crate::output::{self, Colour, Format, Palette, print_line, short_id};
use crate::service::FormatFlag;

#[derive(Args, Clone, Debug)]
#[command(after_help = "\
Examples:
  shoal explain web.3          one replica: its node, and the ranking of all candidates
  shoal explain web            all replicas of a service, one per line
  shoal explain agent.host-1   a global service on one node")]
pub(crate) struct ExplainFlags {
    /// SERVICE.SLOT, a service, or a task id
    #[arg(value_name = "TARGET")]
    what: String,
    #[command(flatten)]
    format: FormatFlag,
}

pub(crate) async fn run(client: &Client, flags: &ExplainFlags) -> Outcome {
    let response = client.get(&format!("/shoal/v1/explain/{}", url_encode(&flags.what))).await?;
    if flags.format.format == Format::Json {
        return output::json(&response);
    }
    if response["slots"].is_array() { print_service(&response) } else { print_replica(&response) }
}

fn text<'a>(value: &'a Value, key: &str) -> &'a str {
    value[key].as_str().unwrap_or_default()
}

fn list<'a>(value: &'a Value, key: &str) -> impl Iterator<Item = &'a Value> {
    value[key].as_array().into_iter().flatten()
}

/// Returns the phase to display. A replica awaiting a restart is also `starting`, so repeated failures show as
/// crash-looping.
fn phase(holder: &Value) -> &str {
    match text(holder, "phase") {
        "starting" if holder["failures"].as_u64() > Some(1) => "crash-looping",
        phase => phase,
    }
}

/// Formats, for example, `ready on host-1 for 3 minutes`.
fn holder_since(holder: &Value) -> String {
    let since = age::ago(text(holder, "since"));
    format!(
        "{} on {} for {}",
        phase(holder),
        text(&holder["node"], "name"),
        since.trim_end_matches(" ago")
    )
}

fn print_service(response: &Value) -> Outcome {
    let dash = |value: &Value| match value["name"].as_str() {
        Some(name) => name.to_owned(),
        None => "-".to_owned(),
    };
    let rows: Vec<Vec<String>> = list(response, "slots")
        .map(|slot| {
            let holder = &slot["holder"];
            vec![
                text(slot, "replica").to_owned(),
                dash(&holder["node"]),
                phase(holder).to_owned(),
                if holder.is_null() {
                    String::new()
                } else {
                    age::ago(text(holder, "since")).trim_end_matches(" ago").to_owned()
                },
                dash(&slot["first"]),
                text(slot, "fate").to_owned(),
                text(slot, "text").to_owned(),
            ]
        })
        .collect();
    output::table(
        &["REPLICA", "NODE", "PHASE", "FOR", "PREFERRED NODE", "OUTLOOK", "REASON"],
        &rows,
    )?;
    let count = &response["count"];
    if let Some(reason) = count["text"].as_str() {
        let since = count["since"].as_str().map(|since| format!(" (since {})", age::ago(since)));
        let name = text(&response["service"], "name");
        print_line(format!("\n{name}: {reason}{}", since.unwrap_or_default()))?;
    }
    let total = response["of"].as_u64().unwrap_or_default();
    if total > rows.len() as u64 {
        let name = text(&response["service"], "name");
        print_line(format!(
            "showing the first {} of {total}; `shoal explain {name}.N` explains any of them",
            rows.len()
        ))?;
    }
    Ok(())
}

fn print_replica(response: &Value) -> Outcome {
    let palette = Palette::stdout();
    let title = palette.paint(Colour::Bold, text(response, "replica"));
    let holders: Vec<&Value> = list(response, "holders").collect();
    match holders.first().filter(|holder| holder["live"] == true) {
        Some(holder) => print_line(format!("{title} is {}", holder_since(holder)))?,
        None if matches!(text(response, "fate"), "done" | "failed for good") => {
            print_line(format!("{title} is {}", text(response, "fate")))?;
        }
        None => print_line(format!("{title} is not assigned to any node"))?,
    }
    print_line(text(response, "text"))?;
    for holder in &holders {
        print_line(format_claim(holder))?;
    }
    let task = &response["task"];
    if !task.is_null() {
        let reason = match task["error"].as_str() {
            Some(error) => format!(": {error}"),
            None => String::new(),
        };
        print_line(format!(
            "  task {} is {} since {}{reason}",
            short_id(text(task, "id")),
            text(task, "state"),
            age::ago(text(task, "since")),
        ))?;
    }
    list(response, "caveats")
        .filter_map(Value::as_str)
        .try_for_each(|caveat| print_line(palette.paint(Colour::Cyan, caveat)))?;
    let rows: Vec<Vec<String>> = list(response, "hosts").map(host).collect();
    if rows.is_empty() {
        return Ok(());
    }
    print_line("")?;
    if list(response, "hosts").all(|host| host["tasks"].is_null()) {
        let rows: Vec<Vec<String>> = rows
            .into_iter()
            .map(|row| vec![row[1].clone(), row[2].clone(), row[9].clone()])
            .collect();
        return output::table(&["NODE", "ZONE", "REASON"], &rows);
    }
    print_line("Ranking if it were placed now (values include this replica):")?;
    let headers = [
        "RANK", "NODE", "ZONE", "IN ZONE", "ON NODE", "TASKS", "CPU", "MEMORY", "TIEBREAK",
        "REASON",
    ];
    output::table(&headers, &rows)
}

fn format_claim(holder: &Value) -> String {
    let mut line = format!(
        "  claimed by {}, task {} created {}",
        text(&holder["node"], "name"),
        short_id(text(holder, "task")),
        age::ago(text(holder, "created")),
    );
    if holder["live"] != true {
        line += " (ignored because that node is gone)";
    }
    let failures = holder["failures"].as_u64().unwrap_or_default();
    if failures > 0 {
        line += &format!(", {failures} consecutive failures");
    }
    if let Some(error) = holder["error"].as_str() {
        line += &format!(": {error}");
    }
    line
}

fn host(host: &Value) -> Vec<String> {
    let number = |key: &str| host[key].as_u64().map(|n| n.to_string()).unwrap_or_default();
    let percent = |key: &str| host[key].as_u64().map(|n| format!("{n}%")).unwrap_or_default();
    let rank = match host["rank"].as_u64() {
        Some(rank) => (rank + 1).to_string(),
        None if host["refused"] == true => "no".to_owned(),
        None => "later".to_owned(),
    };
    let marker = if host["holds_it"] == true { " *" } else { "" };
    vec![
        rank,
        format!("{}{marker}", text(&host["node"], "name")),
        text(host, "zone").to_owned(),
        number("zone_replicas"),
        number("replicas"),
        number("tasks"),
        percent("cpu_percent"),
        percent("memory_percent"),
        number("race_place"),
        text(host, "reason").to_owned(),
    ]
}
