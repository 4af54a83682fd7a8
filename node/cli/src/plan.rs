//! `shoal plan`: a read-only what-if plan for host failures, drains, added hosts and scaling.

use clap::Args;
use serde_json::json;
use shoal_wire::v1::{AddedHosts, NodeLabel, Plan, PlanRequest};

use crate::client::{Client, decode};
use crate::exit::{Failure, Outcome};
use crate::service::{FormatFlag, bytes, cpus, label, parse_scale};
use crate::{output, plan_table};

const EXAMPLES: &str = "\
Examples:
  shoal plan --kill host-3                      can the cluster survive losing this host?
  shoal plan --kill-zone rack-1                 or this rack?
  shoal plan --drain host-3 --scale web=200     which replicas would move, and where?
  shoal plan --add 2 --like host-1              which replicas would two more hosts run?
  shoal plan --load 3x                          how many replicas would triple the load need?

Exits with 0 if all replicas would run, and with 3 if any would stay pending.

The plan is based on this node's current view of the cluster. Actual placement may differ if the preferred
host is slow or the cluster changes in the meantime.";

#[derive(Args, Clone, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct PlanFlags {
    /// Assume that this node fails (name, id or id prefix; repeatable)
    #[arg(long, value_name = "NODE")]
    kill: Vec<String>,
    /// Assume that all nodes in this zone fail
    #[arg(long, value_name = "ZONE")]
    kill_zone: Vec<String>,
    /// Assume that this node is drained
    #[arg(long, value_name = "NODE")]
    drain: Vec<String>,
    /// Assume that this node is paused
    #[arg(long, value_name = "NODE")]
    pause: Vec<String>,
    /// Assume that this drained or paused node is active again
    #[arg(long, value_name = "NODE")]
    activate: Vec<String>,
    /// Assume that this many hosts are added
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..=1000))]
    add: Option<u16>,
    /// Use this node as the template for the added hosts
    #[arg(long, value_name = "NODE", requires = "add")]
    like: Option<String>,
    /// Zone of the added hosts (for a zone failure, use --kill-zone)
    #[arg(long, value_name = "ZONE", requires = "add")]
    zone: Option<String>,
    /// CPU cores of each added host
    #[arg(long, value_name = "CORES", requires = "add", value_parser = cpus)]
    cpu: Option<i64>,
    /// Memory of each added host, such as 64g
    #[arg(long, value_name = "BYTES", requires = "add", value_parser = bytes)]
    memory: Option<i64>,
    /// A label of the added hosts
    #[arg(long, value_name = "KEY=VALUE", requires = "add", value_parser = label)]
    label: Vec<(String, String)>,
    /// Assume that a node has this label
    #[arg(long, value_name = "NODE:KEY=VALUE", value_parser = parse_node_label)]
    add_label: Vec<NodeLabel>,
    /// Assume that this label is removed from a node
    #[arg(long, value_name = "NODE:KEY", value_parser = parse_node_label)]
    remove_label: Vec<NodeLabel>,
    /// Assume that a service has this many replicas
    #[arg(long, value_name = "SERVICE=COUNT", value_parser = parse_scale)]
    pub(crate) scale: Vec<(String, u64)>,
    /// Multiply the load of autoscaled services by this factor, such as 3x
    #[arg(long, value_name = "FACTOR", value_parser = parse_factor)]
    load: Option<f64>,
    #[command(flatten)]
    format: FormatFlag,
}

/// Parses `3x` or `3`.
fn parse_factor(text: &str) -> Result<f64, String> {
    let number = text.strip_suffix(['x', 'X']).unwrap_or(text).parse::<f64>().ok();
    number
        .filter(|factor| factor.is_finite() && *factor >= 0.0)
        .ok_or_else(|| format!("'{text}' is not a valid factor: write it like 3x"))
}

/// Parses `NODE:KEY[=VALUE]`.
fn parse_node_label(text: &str) -> Result<NodeLabel, String> {
    let invalid =
        || format!("'{text}' does not name a node and a label: write it like host-1:disk=ssd");
    let parts = text.split_once(':').filter(|(node, label)| !node.is_empty() && !label.is_empty());
    let (node, label) = parts.ok_or_else(invalid)?;
    let (key, value) = label.split_once('=').unwrap_or((label, ""));
    Ok(NodeLabel { node: node.into(), key: key.into(), value: value.into() })
}

fn request(flags: PlanFlags) -> PlanRequest {
    let added = flags.add.map(|count| AddedHosts {
        count: Some(count.into()),
        like: flags.like,
        zone: flags.zone,
        // The parsers of these flags reject negative values.
        cpu_milli: flags.cpu.map(|nano| nano.unsigned_abs() / 1_000_000),
        memory_bytes: flags.memory.map(i64::unsigned_abs),
        labels: flags.label.into_iter().collect(),
    });
    PlanRequest {
        kill: flags.kill,
        kill_zones: flags.kill_zone,
        drain: flags.drain,
        pause: flags.pause,
        activate: flags.activate,
        add: added.into_iter().collect(),
        add_labels: flags.add_label,
        remove_labels: flags.remove_label,
        scale: flags.scale.into_iter().collect(),
        load: flags.load,
    }
}

pub(crate) async fn run(client: &Client, flags: &PlanFlags) -> Outcome {
    let request = request(flags.clone());
    if request == PlanRequest::default() {
        return Err(Failure::usage(
            "nothing to plan: specify a change such as --kill, --kill-zone, --drain, --add or --scale; see `shoal plan --help`",
        ));
    }
    let response = client.post("/shoal/v1/plan", &json!(request)).await?;
    let pending = decode::<Plan>(response.clone())?.counts.pending;
    output::show(flags.format.format, response, plan_table::print)?;
    if pending > 0 {
        let replicas = if pending == 1 { "replica" } else { "replicas" };
        let text = format!("{pending} {replicas} would stay pending");
        return Err(Failure::not_converged(text));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_labels_are_parsed() {
        let NodeLabel { node, key, value } = parse_node_label("h1:disk=ssd").unwrap();
        assert_eq!([node, key, value], ["h1", "disk", "ssd"]);
        assert!(
            parse_node_label("h1").is_err()
                && parse_node_label(":disk").is_err()
                && parse_node_label("h1:").is_err()
        );
    }
}
