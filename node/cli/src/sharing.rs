//! `shoal queue` and `shoal namespace share`.

use clap::Args;
use membership::member::Resources;
use serde_json::json;
use shoal_model::access::namespace::ShareChange;
use shoal_model::units::format_size;
use shoal_wire::v1::{NamespaceShare, QueueEntry};

use crate::client::{Client, url_encode};
use crate::exit::{Failure, Outcome};
use crate::output::{self, cores, print_line};
use crate::service::{FormatFlag, bytes, cpus};

#[derive(Args, Clone, Debug)]
pub(crate) struct ShareFlags {
    /// Its part of a contended cluster. Once any namespace has a weight, the others have 1. 0 removes it
    #[arg(long, value_name = "NUMBER", requires = "name")]
    weight: Option<u32>,
    /// The CPUs that its replicas may reserve together. 0 removes the limit
    #[arg(long, value_name = "CPUS", value_parser = cpus, requires = "name")]
    max_cpu: Option<i64>,
    /// The memory that its replicas may reserve together. 0 removes the limit
    #[arg(long, value_name = "BYTES", value_parser = bytes, requires = "name")]
    max_memory: Option<i64>,
    /// The highest priority of its services; 0 by default
    #[arg(long, value_name = "NUMBER", allow_negative_numbers = true, requires = "name")]
    max_priority: Option<i32>,
    #[command(flatten)]
    format: FormatFlag,
    /// The namespace to change. Without it, all are listed
    name: Option<String>,
}

pub(crate) async fn share(client: &Client, flags: ShareFlags) -> Outcome {
    let Some(name) = flags.name else {
        return output::show(
            flags.format.format,
            client.get("/shoal/v1/shares").await?,
            print_shares,
        );
    };
    let change = ShareChange {
        weight: flags.weight,
        max_cpu_milli: flags.max_cpu.map(|nanos| nanos.unsigned_abs().div_ceil(1_000_000)),
        max_memory_bytes: flags.max_memory.map(i64::unsigned_abs),
        max_priority: flags.max_priority,
    };
    if change == ShareChange::default() {
        return Err(Failure::usage(
            "nothing to change: pass --weight, --max-cpu, --max-memory or --max-priority",
        ));
    }
    client.post(&format!("/shoal/v1/shares/{}", url_encode(&name)), &json!(change)).await?;
    print_line(name)
}

fn amounts(sum: Resources) -> String {
    let cpu = (sum.cpu_milli > 0).then(|| format!("{} cores", cores(sum.cpu_milli)));
    let parts = Vec::from_iter(
        cpu.into_iter().chain((sum.memory_bytes > 0).then(|| format_size(sum.memory_bytes))),
    );
    if parts.is_empty() { "-".to_owned() } else { parts.join(", ") }
}

fn print_shares(all: Vec<NamespaceShare>) -> Outcome {
    let row = |NamespaceShare { name, share, desired, owed, running }| {
        let quota =
            Resources { cpu_milli: share.max_cpu_milli, memory_bytes: share.max_memory_bytes };
        let weight = if share.weight == 0 { "-".to_owned() } else { share.weight.to_string() };
        [name, weight, share.max_priority.to_string()]
            .into_iter()
            .chain([quota, desired, owed, running].map(amounts))
            .collect()
    };
    output::table(
        &["NAMESPACE", "WEIGHT", "MAX PRIORITY", "QUOTA", "DESIRED", "OWED", "RUNNING"],
        &Vec::from_iter(all.into_iter().map(row)),
    )
}

pub(crate) async fn queue(client: &Client, flags: FormatFlag) -> Outcome {
    output::show(flags.format, client.get("/shoal/v1/queue").await?, |all: Vec<QueueEntry>| {
        let row = |entry: QueueEntry| {
            let priority =
                format!("{}{}", entry.priority, if entry.owed { "" } else { ", borrowing" });
            vec![
                entry.position.to_string(),
                entry.service,
                priority,
                entry.running.to_string(),
                entry.waiting.to_string(),
                entry.reason,
            ]
        };
        output::table(
            &["POSITION", "SERVICE", "PRIORITY", "RUNNING", "WAITING", "REASON"],
            &Vec::from_iter(all.into_iter().map(row)),
        )
    })
}
