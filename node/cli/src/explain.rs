//! `shoal explain`: explains the placement of a replica, or why it is pending.

use clap::Args;
use shoal_wire::v1::{Candidate, Claim, ReplicaExplanation, ServiceExplanation, SlotSummary};

use crate::age;
use crate::client::{Client, url_encode};
use crate::escape;
use crate::exit::Outcome;
use crate::output::{self, Colour, Palette, print_wrapped, short_id};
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
    pub(crate) target: String,
    #[command(flatten)]
    format: FormatFlag,
}

pub(crate) async fn run(client: &Client, flags: &ExplainFlags) -> Outcome {
    let response = client.get(&format!("/shoal/v1/explain/{}", url_encode(&flags.target))).await?;
    if response["slots"].is_array() {
        output::show(flags.format.format, response, print_service)
    } else {
        output::show(flags.format.format, response, print_replica)
    }
}

/// Returns the phase to display. A replica awaiting a restart is also `starting`, so repeated failures show as
/// crash-looping.
fn phase(claim: &Claim) -> &str {
    if claim.phase == "starting" && claim.failures > 1 { "crash-looping" } else { &claim.phase }
}

/// Returns the outcome to display. The values in JSON are fixed, because scripts may match on them.
fn outcome(slot: &SlotSummary) -> &str {
    match slot.outcome.as_str() {
        "stays, sticky" => "stays, not first choice",
        "ends" => "stops",
        "will be pulled" => "will be rebalanced",
        "due" => "about to start",
        "waits" => "pending",
        "failed for good" => "failed",
        "later" => "queued",
        "not wanted" => "not desired",
        other => other,
    }
}

fn print_service(explanation: ServiceExplanation) -> Outcome {
    let ServiceExplanation { service, count, schedule, update, total_slots, slots, .. } =
        explanation;
    let row = |slot: &SlotSummary| {
        let holder = slot.holder.as_ref();
        vec![
            slot.replica.clone(),
            holder.map_or("-", |claim| &claim.node.name).to_owned(),
            holder.map_or("", phase).to_owned(),
            holder.map(|claim| age::elapsed(&claim.since)).unwrap_or_default(),
            slot.preferred_node.as_ref().map_or("-", |node| &node.name).to_owned(),
            outcome(slot).to_owned(),
            slot.text.clone(),
        ]
    };
    let headers = ["REPLICA", "NODE", "PHASE", "FOR", "PREFERRED NODE", "OUTCOME", "REASON"];
    output::table(&headers, &slots.iter().map(row).collect::<Vec<_>>())?;
    let (name, shown) = (service.name, slots.len());
    if let Some(count) = count {
        let since = count.since.map(|since| format!(" (since {})", age::ago(&since)));
        print_wrapped("", &format!("\n{name}: {}{}", count.text, since.unwrap_or_default()))?;
    }
    for text in schedule.into_iter().chain(update) {
        print_wrapped("", &format!("\n{name}: {}", escape::line(&text)))?;
    }
    if total_slots > shown {
        print_wrapped(
            "",
            &format!(
                "showing the first {shown} of {total_slots}; `shoal explain {name}.N` explains any of them"
            ),
        )?;
    }
    Ok(())
}

fn print_replica(explanation: ReplicaExplanation) -> Outcome {
    let ReplicaExplanation { summary, holders, hosts, task, caveats, .. } = explanation;
    let palette = Palette::stdout();
    let state = match (&summary.holder, outcome(&summary)) {
        (Some(it), _) => {
            format!("is {} on {} for {}", phase(it), it.node.name, age::elapsed(&it.since))
        }
        (None, "done") => "is done".to_owned(),
        (None, "failed") => "has failed, and is not retried".to_owned(),
        (None, _) => "is not assigned to any node".to_owned(),
    };
    print_wrapped("", &format!("{} {state}", palette.paint(Colour::Bold, &summary.replica)))?;
    print_wrapped("", &escape::line(&summary.text))?;
    holders
        .into_iter()
        .map(format_claim)
        .try_for_each(|claim| print_wrapped("", &escape::line(&claim)))?;
    if let Some(task) = task {
        let (id, since) = (short_id(&task.id), age::ago(&task.since));
        let error =
            task.error.map(|error| format!(": {}", escape::line(&error))).unwrap_or_default();
        print_wrapped("", &format!("  task {id} is {} since {since}{error}", task.state))?;
    }
    caveats
        .iter()
        .try_for_each(|caveat| print_wrapped("", &palette.paint(Colour::Cyan, caveat)))?;
    if hosts.is_empty() {
        return Ok(());
    }
    output::print_line("")?;
    if hosts.iter().all(|host| host.tasks.is_none()) {
        let rows = hosts.into_iter().map(|host| vec![marked_name(&host), host.zone, host.reason]);
        return output::table(&["NODE", "ZONE", "REASON"], &rows.collect::<Vec<_>>());
    }
    print_wrapped("", "Ranking if it were placed now (values include this replica):")?;
    let headers = [
        "RANK", "NODE", "ZONE", "IN ZONE", "ON NODE", "TASKS", "CPU", "MEMORY", "TIEBREAK",
        "REASON",
    ];
    output::table(&headers, &hosts.into_iter().map(ranking_row).collect::<Vec<_>>())
}

fn format_claim(claim: Claim) -> String {
    let (task, created) = (short_id(&claim.task), age::ago(&claim.created));
    let mut line = format!("  claimed by {}, task {task} created {created}", claim.node.name);
    if !claim.live {
        line += " (ignored because that node is gone)";
    }
    if claim.failures > 0 {
        line += &format!(", {} consecutive failures", claim.failures);
    }
    line + &claim.error.map(|error| format!(": {error}")).unwrap_or_default()
}

fn marked_name(host: &Candidate) -> String {
    host.node.name.clone() + if host.is_holder { " *" } else { "" }
}

fn ranking_row(host: Candidate) -> Vec<String> {
    let cell = |value: Option<u64>, unit| value.map(|n| format!("{n}{unit}")).unwrap_or_default();
    let unranked = if host.refused { "no" } else { "later" };
    vec![
        host.rank.map_or_else(|| unranked.to_owned(), |rank| (rank + 1).to_string()),
        marked_name(&host),
        host.zone,
        cell(host.zone_replicas, ""),
        cell(host.replicas.map(u64::from), ""),
        cell(host.tasks, ""),
        cell(host.cpu_percent, "%"),
        cell(host.memory_percent, "%"),
        cell(host.tiebreak.map(u64::from), ""),
        host.reason,
    ]
}
