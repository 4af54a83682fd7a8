//! `shoal service inspect`

use clap::Args;
use serde_json::Value;
use shoal_model::spec::schema::{Mount, RawUpdate, ResourceRequirements, StringMap};
use shoal_model::units::format_size;

use crate::age;
use crate::client::docker::{Service, parse};
use crate::client::{Client, url_encode};
use crate::exit::Outcome;
use crate::output::{self, Colour, Format, Palette, cores};

#[derive(Args, Clone, Debug)]
pub(crate) struct InspectFlags {
    /// Output format [default: json]
    #[arg(long, value_enum)]
    format: Option<Format>,
    /// Print in a human-readable format; same as --format table
    #[arg(long)]
    pretty: bool,
    /// Names, ids or id prefixes
    #[arg(required = true, value_name = "SERVICE")]
    pub(super) services: Vec<String>,
}

pub(super) async fn run(client: &Client, flags: &InspectFlags) -> Outcome {
    let mut all = Vec::new();
    for service in &flags.services {
        let path = format!("/services/{}?insertDefaults=true", url_encode(service));
        all.push(client.get(&path).await?);
    }
    if flags.pretty || flags.format == Some(Format::Table) {
        return all.iter().try_for_each(|service| pretty(&parse(service)));
    }
    output::json(&Value::Array(all))
}

fn pretty(service: &Service) -> Outcome {
    let palette = Palette::stdout();
    let spec = service.fields();
    let template = &spec.task_template;
    let container = spec.container();
    let ResourceRequirements { limits, reservations, .. } = &template.resources;
    let mut lines = Vec::new();
    let mut line = |name: &str, value: String| {
        if !value.is_empty() {
            let value = crate::escape::line(&value);
            lines.push(format!("{} {value}", palette.paint(Colour::Bold, &format!("{name}:"))));
        }
    };
    line("Name", spec.name.clone());
    line("ID", service.id.clone());
    line("Labels", pairs(&spec.labels));
    let counts = match (spec.mode.count(), &spec.mode.replicated_job) {
        (Some(total), Some(job)) => format!(", {total} slots, {} at once", job.max_concurrent),
        (Some(replicas), None) => format!(", {replicas} replicas"),
        (None, _) => String::new(),
    };
    line("Mode", format!("{}{counts}", spec.mode.kind().name()));
    line("Created", age::ago(&service.created_at));
    line("Updated", age::ago(&service.updated_at));
    if let Some(status) = &service.update_status {
        line("Update", format!("{}: {}", status.state, status.message));
    }
    if let Some(job) = &service.job_status {
        let (number, at) = (job.job_iteration.index, age::ago(&job.last_execution));
        line("Execution", format!("{number}, requested {at}"));
    }
    line("Image", container.image.clone());
    line("Entrypoint", container.command.join(" "));
    line("Arguments", container.args.join(" "));
    line("Environment", container.env.join(" "));
    line("User", container.user.clone());
    line("Directory", container.dir.clone());
    line("Container labels", pairs(&container.labels));
    line("Mounts", mounts(&container.mounts));
    line("Constraints", template.placement.constraints.join(", "));
    line("Reserved", amounts(reservations.nano_cpus, reservations.memory_bytes));
    line("Limits", amounts(limits.nano_cpus, limits.memory_bytes));
    line("Restart", template.restart_policy.condition.clone());
    if service.job_status.is_none() {
        line("Update policy", rollout(&spec.update_config.clone().unwrap_or_default()));
        line("Rollback policy", rollout(&spec.rollback_config));
    }
    line("Ports", super::ls::ports(&service.ports()));
    output::print_line(lines.join("\n"))
}

fn pairs(labels: &StringMap) -> String {
    Vec::from_iter(labels.iter().map(|(key, value)| format!("{key}={value}"))).join(", ")
}

fn mounts(mounts: &[Mount]) -> String {
    let format_mount = |Mount { kind, source, target, read_only, .. }: &Mount| {
        format!("{kind} {source} -> {target}{}", if *read_only { " (read only)" } else { "" })
    };
    Vec::from_iter(mounts.iter().map(format_mount)).join(", ")
}

fn amounts(nano_cpus: i64, memory_bytes: i64) -> String {
    let mut texts = Vec::new();
    if let Ok(nanos @ 1..) = u64::try_from(nano_cpus) {
        texts.push(format!("{} cores", cores(nanos / 1_000_000)));
    }
    if let Ok(count @ 1..) = u64::try_from(memory_bytes) {
        texts.push(format_size(count));
    }
    texts.join(", ")
}

fn rollout(config: &RawUpdate) -> String {
    let seconds = |nanos: i64| nanos as f64 / 1e9;
    format!(
        "{} at once, {}, {} s delay, monitored for {} s, on failure {}",
        config.parallelism.unwrap_or(1),
        config.order,
        seconds(config.delay),
        seconds(config.monitor),
        config.failure_action,
    )
}
