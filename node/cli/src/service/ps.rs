//! `shoal service ps`: lists tasks with their node, state, age and error.

use std::collections::BTreeMap;

use clap::Args;
use serde_json::{Map, Value, json};
use shoal_model::collections::{CollectMap, IndirectSort};

use super::{FormatFlag, find};
use crate::age;
use crate::client::{Client, filters};
use crate::exit::{Failure, Outcome};
use crate::json::{items, service_name, task_template, text};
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
    let mut task_filters = Map::new();
    let mut ids = Vec::new();
    for service in &flags.services {
        ids.push(find(client, service).await?["ID"].clone());
    }
    task_filters.insert("service".to_owned(), Value::Array(ids));
    for filter in &flags.filter {
        let (key, value) = filter.split_once('=').ok_or_else(|| {
            Failure::usage(format!("'{filter}' is not KEY=VALUE, such as desired-state=running"))
        })?;
        let list = task_filters.entry(key).or_insert_with(|| json!([]));
        if let Some(list) = list.as_array_mut() {
            list.push(json!(value));
        }
    }
    let tasks = client.get(&format!("/tasks?{}", filters(&Value::Object(task_filters)))).await?;
    print_tasks(client, tasks, flags.format.format, flags.no_trunc, flags.quiet).await
}

/// Prints tasks of any services; the same for `service ps` and `node ps`.
pub(crate) async fn print_tasks(
    client: &Client,
    tasks: Value,
    format: Format,
    no_trunc: bool,
    quiet: bool,
) -> Outcome {
    let (services, nodes) = tokio::try_join!(client.get("/services"), client.get("/nodes"))?;
    let services = names(&services, service_name);
    let nodes = names(&nodes, |node| text(&node["Description"]["Hostname"]));
    let mut rows: Vec<TaskRow> =
        items(&tasks).map(|task| TaskRow::new(task, &services, &nodes)).collect();
    rows.sort_indirect_by(|a, b| a.order().cmp(&b.order()));
    if quiet {
        let id = |row: &TaskRow| if no_trunc { row.id.clone() } else { short_id(&row.id) };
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

fn names(list: &Value, name: impl Fn(&Value) -> &str) -> BTreeMap<String, String> {
    items(list).map(|item| (text(&item["ID"]).to_owned(), name(item).to_owned())).collect_map()
}

struct TaskRow {
    id: String,
    service: String,
    slot: u64,
    name: String,
    node: Option<String>,
    created: String,
    task: Value,
}

impl TaskRow {
    fn new(
        task: &Value,
        services: &BTreeMap<String, String>,
        nodes: &BTreeMap<String, String>,
    ) -> Self {
        let service_id = text(&task["ServiceID"]);
        let service = services.get(service_id).cloned().unwrap_or_else(|| short_id(service_id));
        let node_id = text(&task["NodeID"]);
        let node = (!node_id.is_empty())
            .then(|| nodes.get(node_id).cloned().unwrap_or_else(|| short_id(node_id)));
        let slot = task["Slot"].as_u64();
        let suffix = slot.map_or_else(
            || node.clone().unwrap_or_else(|| "?".to_owned()),
            |slot| slot.to_string(),
        );
        Self {
            id: text(&task["ID"]).to_owned(),
            name: format!("{service}.{suffix}"),
            service,
            slot: slot.unwrap_or_default(),
            node,
            created: text(&task["CreatedAt"]).to_owned(),
            task: task.clone(),
        }
    }

    /// Sort key: by service and slot, newest task first.
    fn order(&self) -> impl Ord + '_ {
        (
            self.service.as_str(),
            self.slot,
            self.name.as_str(),
            std::cmp::Reverse(self.created.as_str()),
            self.id.as_str(),
        )
    }

    fn state(&self) -> &str {
        text(&self.task["Status"]["State"])
    }

    fn as_line(&self, repeated: bool, no_trunc: bool, palette: Palette) -> Vec<String> {
        let status = &self.task["Status"];
        let error = text(&status["Err"]);
        let error = if no_trunc || error.chars().count() <= ERROR_CHARS {
            error.to_owned()
        } else {
            format!("{}…", error.chars().take(ERROR_CHARS).collect::<String>())
        };
        let colour = match self.state() {
            "running" | "complete" => Colour::Green,
            "failed" | "rejected" | "orphaned" => Colour::Red,
            "shutdown" | "remove" => Colour::Blue,
            _ => Colour::Yellow,
        };
        let template = task_template(&self.task);
        let image = &template.container().image;
        let current =
            format!("{} {}", capitalize(self.state()), age::ago(text(&status["Timestamp"])));
        vec![
            if no_trunc { self.id.clone() } else { short_id(&self.id) },
            if repeated { format!(" \\_ {}", self.name) } else { self.name.clone() },
            if no_trunc { image } else { super::ls::without_digest(image) }.to_owned(),
            self.node.clone().unwrap_or_default(),
            capitalize(text(&self.task["DesiredState"])),
            palette.paint(colour, &current),
            error,
            super::ls::ports(&status["PortStatus"]["Ports"]),
        ]
    }

    fn as_json(&self) -> Value {
        let status = &self.task["Status"];
        json!({
            "id": self.id,
            "service": self.service,
            "name": self.name,
            "slot": self.task["Slot"],
            "image": task_template(&self.task).container().image,
            "node": self.node,
            "node_id": self.task["NodeID"],
            "desired_state": self.task["DesiredState"],
            "state": status["State"],
            "since": status["Timestamp"],
            "created": self.created,
            "message": status["Message"],
            "error": status["Err"],
            "container": status["ContainerStatus"]["ContainerID"],
            "ports": status["PortStatus"]["Ports"].as_array().cloned().unwrap_or_default(),
        })
    }
}

fn capitalize(word: &str) -> String {
    let mut chars = word.chars();
    chars.next().map(|first| first.to_uppercase().chain(chars).collect()).unwrap_or_default()
}
