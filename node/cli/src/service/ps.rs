//! `shoal service ps`: lists tasks with their node, state, age and error.

use std::collections::BTreeMap;

use clap::Args;
use serde_json::{Value, json};
use shoal_model::reason::Activity;

use super::FormatFlag;
use crate::age;
use crate::client::docker::Task;
use crate::client::{Client, Filters};
use crate::exit::{Failure, Outcome};
use crate::json::non_empty;
use crate::output::{self, Colour, Format, Palette, short_id};

/// Longer errors are truncated in the table, unless `--no-trunc` is given.
const ERROR_CHARS: usize = 60;

#[derive(Args, Clone, Debug)]
pub(crate) struct PsFlags {
    #[command(flatten)]
    format: FormatFlag,
    /// Do not truncate ids and errors
    #[arg(long)]
    no_trunc: bool,
    /// KEY=VALUE: desired-state=running|shutdown, node=NAME, name=PREFIX, id=PREFIX
    #[arg(long, short = 'f', value_name = "FILTER")]
    filter: Vec<String>,
    /// Print task ids only
    #[arg(long, short = 'q')]
    quiet: bool,
    /// Names, ids or id prefixes
    #[arg(required = true, value_name = "SERVICE")]
    pub(super) services: Vec<String>,
}

pub(super) async fn run(client: &Client, flags: &PsFlags) -> Outcome {
    let mut ids = Vec::new();
    for service in &flags.services {
        ids.push(client.service(service).await?.id);
    }
    let mut filters = Filters::by("service", ids);
    for filter in &flags.filter {
        let (key, value) = filter.split_once('=').ok_or_else(|| {
            Failure::usage(format!("'{filter}' is not KEY=VALUE, such as desired-state=running"))
        })?;
        filters = filters.and(key, [value]);
    }
    let tasks = client.tasks(&filters).await?;
    print_tasks(client, tasks, flags.format.format, flags.no_trunc, flags.quiet).await
}

/// Prints tasks of any services; the same for `service ps` and `node ps`.
pub(crate) async fn print_tasks(
    client: &Client,
    tasks: Vec<Task>,
    format: Format,
    no_trunc: bool,
    quiet: bool,
) -> Outcome {
    let (services, nodes) = tokio::try_join!(client.services(), client.nodes())?;
    let services: BTreeMap<_, _> =
        services.iter().map(|service| (service.id.clone(), service.name().to_owned())).collect();
    let nodes: BTreeMap<_, _> =
        nodes.into_iter().map(|node| (node.id, node.description.hostname)).collect();
    let mut rows =
        Vec::from_iter(tasks.into_iter().map(|task| TaskRow::new(task, &services, &nodes)));
    rows.sort_by(|a, b| a.order().cmp(&b.order()));
    if quiet {
        let id =
            |row: &TaskRow| if no_trunc { row.task.id.clone() } else { short_id(&row.task.id) };
        return rows.iter().try_for_each(|row| output::print_line(id(row)));
    }
    if format == Format::Json {
        return output::json(&rows.iter().map(TaskRow::as_json).collect());
    }
    let palette = Palette::stdout();
    let mut lines = Vec::new();
    for (at, row) in rows.iter().enumerate() {
        let repeated = at > 0 && rows[at - 1].name == row.name;
        lines.push(row.as_line(repeated, no_trunc, palette));
    }
    let headers =
        ["ID", "NAME", "IMAGE", "NODE", "DESIRED STATE", "CURRENT STATE", "ERROR", "PORTS"];
    output::table(&headers, &lines)
}

struct TaskRow {
    service: String,
    slot: u64,
    name: String,
    node: Option<String>,
    task: Task,
}

impl TaskRow {
    fn new(
        task: Task,
        services: &BTreeMap<String, String>,
        nodes: &BTreeMap<String, String>,
    ) -> Self {
        let service_id = &task.service_id;
        let service = services.get(service_id).cloned().unwrap_or_else(|| short_id(service_id));
        let node_id = task.node();
        let node = (!node_id.is_empty())
            .then(|| nodes.get(node_id).cloned().unwrap_or_else(|| short_id(node_id)));
        let slot = task.slot;
        let suffix = slot.map_or_else(
            || node.clone().unwrap_or_else(|| "?".to_owned()),
            |slot| slot.to_string(),
        );
        Self {
            name: format!("{service}.{suffix}"),
            service,
            slot: slot.unwrap_or_default(),
            node,
            task,
        }
    }

    /// Sort key: by service and slot, newest task first.
    fn order(&self) -> impl Ord + '_ {
        (
            self.service.as_str(),
            self.slot,
            self.name.as_str(),
            std::cmp::Reverse(self.task.created_at.as_str()),
            self.task.id.as_str(),
        )
    }

    fn as_line(&self, repeated: bool, no_trunc: bool, palette: Palette) -> Vec<String> {
        let status = &self.task.status;
        let error = status.error.as_deref().unwrap_or_default();
        let error = if no_trunc || error.chars().count() <= ERROR_CHARS {
            error.to_owned()
        } else {
            format!("{}…", error.chars().take(ERROR_CHARS).collect::<String>())
        };
        let colour = match status.state.as_str() {
            "running" | "complete" => Colour::Green,
            "failed" | "rejected" | "orphaned" => Colour::Red,
            "shutdown" | "remove" => Colour::Blue,
            _ => Colour::Yellow,
        };
        let template = self.task.template();
        let image = &template.container().image;
        let mut current = format!("{} {}", capitalize(&status.state), age::ago(&status.timestamp));
        if status.message == Some(Activity::Primary.to_string()) {
            current += " (primary)";
        }
        vec![
            if no_trunc { self.task.id.clone() } else { short_id(&self.task.id) },
            if repeated { format!(" \\_ {}", self.name) } else { self.name.clone() },
            if no_trunc { image } else { super::ls::without_digest(image) }.to_owned(),
            self.node.clone().unwrap_or_default(),
            capitalize(&self.task.desired_state),
            palette.paint(colour, &current),
            error,
            super::ls::ports(&status.port_status.ports),
        ]
    }

    fn as_json(&self) -> Value {
        let status = &self.task.status;
        json!({
            "id": self.task.id,
            "service": self.service,
            "name": self.name,
            "slot": self.task.slot,
            "image": self.task.template().container().image,
            "node": self.node,
            "node_id": self.task.node_id,
            "desired_state": non_empty(&self.task.desired_state),
            "state": non_empty(&status.state),
            "since": non_empty(&status.timestamp),
            "created": self.task.created_at,
            "message": status.message,
            "error": status.error,
            "kind": status.reason().kind(),
            "container": status.container.id,
            "ports": status.port_status.ports,
        })
    }
}

fn capitalize(word: &str) -> String {
    let mut chars = word.chars();
    chars.next().map(|first| first.to_uppercase().chain(chars).collect()).unwrap_or_default()
}
