//! Prints a what-if plan: a one-line summary, then the moves, the affected hosts and the pending replicas.

use std::collections::BTreeMap;

use membership::member::Resources;
use serde_json::Value;
use shoal_model::units::format_size;
use shoal_wire::v1::{HostPlan, Move, Plan, ServicePlan, Spread};

use crate::exit::Outcome;
use crate::output::{self, Colour, Palette, cores, print_wrapped};

/// Maximum number of reasons shown for pending replicas. Further reasons are only counted.
const MAX_REASONS: usize = 8;

const MOVE_HEADERS: &[&str] = &["SERVICE", "ACTION", "FROM", "TO", "SLOTS"];

pub(crate) fn print(plan: Plan) -> Outcome {
    let colour = if plan.fully_placed { Colour::Green } else { Colour::Yellow };
    print_wrapped("", &format!("Assuming: {}", plan.assumptions))?;
    print_wrapped("", &Palette::stdout().paint(colour, &plan.summary))?;
    let headers = ["SERVICE", "RUNNING", "PER NODE", "PER ZONE", "REMARKS"];
    table("Services", &headers, plan.services.iter().map(service_row).collect())?;
    let [immediate, later] = move_rows(&plan);
    table("Immediately", MOVE_HEADERS, immediate)?;
    table("Later, by rebalancing", MOVE_HEADERS, later)?;
    let headers = ["NODE", "ZONE", "STATE", "REPLICAS", "CPU", "MEMORY", ""];
    table("Affected nodes", &headers, plan.hosts.iter().filter_map(host_row).collect())?;
    output::section("Pending", Colour::Yellow, &pending_lines(&plan))?;
    output::section("Note", Colour::Cyan, &plan.notes)?;
    print_wrapped(
        "",
        &format!(
            "\nBased on {}'s current view of the cluster. If the preferred host is slow, the next candidate takes over.",
            plan.computed_by.name
        ),
    )
}

fn table(title: &str, headers: &[&str], rows: Vec<Vec<String>>) -> Outcome {
    if rows.is_empty() {
        return Ok(());
    }
    print_wrapped("", &format!("\n{}", Palette::stdout().paint(Colour::Bold, title)))?;
    output::table(headers, &rows)
}

/// Formats `3` if the value is unchanged, otherwise `3 -> 5`.
fn change<T: PartialEq + ToString>(before: T, after: T) -> String {
    if before == after {
        after.to_string()
    } else {
        before.to_string() + " -> " + &after.to_string()
    }
}

fn service_row(service: &ServicePlan) -> Vec<String> {
    let ServicePlan { running, desired, spread, .. } = service;
    vec![
        service.name.clone(),
        change(
            format!("{}/{}", running.before, desired.before),
            format!("{}/{}", running.after, desired.after),
        ),
        change(per_node(&spread.before), per_node(&spread.end)),
        change(per_zone(&spread.before), per_zone(&spread.end)),
        service.remarks.join("; "),
    ]
}

/// Formats the minimum and maximum replicas per node, over the nodes that have any.
fn per_node(spread: &Spread) -> String {
    let counts = || spread.hosts.iter().map(|host| host.replicas);
    let nodes = match spread.hosts.len() {
        1 => "1 node".to_owned(),
        count => format!("{count} nodes"),
    };
    match (counts().min(), counts().max()) {
        (Some(min), Some(max)) if min == max => format!("{min} on {nodes}"),
        (Some(min), Some(max)) => format!("{min} to {max} on {nodes}"),
        _ => "-".to_owned(),
    }
}

fn per_zone(spread: &Spread) -> String {
    let named = spread.zones.iter().filter(|(zone, _)| !zone.is_empty());
    named.map(|(zone, count)| format!("{zone} {count}")).collect::<Vec<_>>().join(", ")
}

/// Returns the rows of the immediate moves and of rebalancing. Slots with the same action and nodes share a row.
fn move_rows(plan: &Plan) -> [Vec<Vec<String>>; 2] {
    let [mut immediate, mut later] = [const { BTreeMap::<[&str; 4], Vec<Value>>::new() }; 2];
    for ServicePlan { name, moves, stops, rebalancing, .. } in &plan.services {
        for (rows, moves) in [(&mut immediate, moves), (&mut later, rebalancing)] {
            for Move { slot, kind, from, to, .. } in moves {
                let action = match kind.as_str() {
                    "replaces" => "starts elsewhere",
                    "relieves" => "is handed over",
                    "restarts" => "restarts elsewhere",
                    "evens" => "is moved",
                    _ => "starts",
                };
                let from = from.as_ref().map_or("-", |node| node.name.as_str());
                rows.entry([name.as_str(), action, from, to.name.as_str()])
                    .or_default()
                    .push(slot.clone());
            }
        }
        for stop in stops {
            let cells = [name.as_str(), "stops", stop.node.name.as_str(), "-"];
            immediate.entry(cells).or_default().push(stop.slot.clone());
        }
    }
    let row = |(cells, slots): ([&str; 4], Vec<Value>)| {
        cells.into_iter().map(str::to_owned).chain([ranges(&slots)]).collect::<Vec<_>>()
    };
    [immediate, later].map(|rows| rows.into_iter().map(row).collect())
}

/// Formats slots as `1-3, 7`. Returns an empty string for global services, whose slots have no numbers.
fn ranges(slots: &[Value]) -> String {
    let mut numbers: Vec<u64> = slots.iter().filter_map(Value::as_u64).collect();
    if numbers.len() < slots.len() {
        return String::new();
    }
    numbers.sort_unstable();
    let mut parts: Vec<(u64, u64)> = Vec::new();
    for number in numbers {
        match parts.last_mut() {
            Some((_, last)) if *last + 1 == number => *last = number,
            _ => parts.push((number, number)),
        }
    }
    let item = |(first, last): &(u64, u64)| {
        if first == last { first.to_string() } else { format!("{first}-{last}") }
    };
    parts.iter().map(item).collect::<Vec<_>>().join(", ")
}

/// Returns `None` for a host that the plan does not affect.
fn host_row(host: &HostPlan) -> Option<Vec<String>> {
    let HostPlan { state, replicas, reserved, .. } = host;
    let usage = |amount: fn(Resources) -> u64, show: fn(u64) -> String| {
        let used = change(show(amount(reserved.before)), show(amount(reserved.end)));
        match amount(host.capacity) {
            0 => used,
            capacity => format!("{used} of {}", show(capacity)),
        }
    };
    let [before, after] =
        [&state.before, &state.after].map(|state| state.as_deref().unwrap_or("absent"));
    (replicas.before != replicas.end || before != after).then(|| {
        vec![
            host.name.clone(),
            host.zone.clone(),
            change(before, after),
            change(replicas.before, replicas.end),
            usage(|amount| amount.cpu_milli, cores),
            usage(|amount| amount.memory_bytes, format_size),
            if host.nearly_full { "nearly full" } else { "" }.to_owned(),
        ]
    })
}

fn pending_lines(plan: &Plan) -> Vec<String> {
    // Group by reason, because many replicas often share one.
    let mut reasons: BTreeMap<(&String, String), Vec<Value>> = BTreeMap::new();
    for service in &plan.services {
        for item in &service.pending {
            let stays = item.stays_on.as_ref().map(|node| format!("stays on {}: ", node.name));
            let reason = stays.unwrap_or_default() + &item.reason;
            reasons.entry((&service.name, reason)).or_default().push(item.slot.clone());
        }
    }
    let all = reasons.len();
    let mut lines: Vec<String> = reasons
        .into_iter()
        .take(MAX_REASONS)
        .map(|((service, reason), slots)| format!("{service} {}: {reason}", ranges(&slots)))
        .collect();
    if all > MAX_REASONS {
        lines.push(format!("and {} more reasons; --format json lists them all", all - MAX_REASONS));
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn slots_are_written_as_ranges() {
        let slots: Vec<Value> = [3, 1, 2, 7, 9, 10].iter().map(|n| json!(n)).collect();
        assert_eq!(ranges(&slots), "1-3, 7, 9-10");
        assert_eq!(ranges(&[json!("0abc")]), "");
        assert_eq!(change("3", "3"), "3");
        assert_eq!(change("3", "5"), "3 -> 5");
    }
}
