//! Prints a what-if plan: a one-line summary, then the moves, the affected hosts and the pending replicas.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::exit::Outcome;
use crate::output::{self, Colour, Palette, bytes, cores, print_line};

/// Maximum number of reasons shown for pending replicas. Further reasons are only counted.
const MAX_REASONS: usize = 8;

pub(crate) fn print(plan: &Value) -> Outcome {
    let palette = Palette::stdout();
    let colour = if plan["whole"] == true { Colour::Green } else { Colour::Yellow };
    print_line(format!("Assuming: {}", text(plan, "supposed")))?;
    print_line(palette.paint(colour, text(plan, "summary")))?;
    section(
        palette,
        "Services",
        &["SERVICE", "RUNNING", "PER NODE", "PER ZONE", "REMARKS"],
        services(plan),
    )?;
    section(
        palette,
        "Immediately",
        &["SERVICE", "ACTION", "FROM", "TO", "REPLICAS"],
        immediate_moves(plan),
    )?;
    section(
        palette,
        "Later, by rebalancing",
        &["SERVICE", "ACTION", "FROM", "TO", "REPLICAS"],
        rebalance_moves(plan),
    )?;
    section(
        palette,
        "Affected nodes",
        &["NODE", "ZONE", "STATE", "REPLICAS", "CPU", "MEMORY", ""],
        nodes(plan),
    )?;
    lines(palette, "Pending", &pending_lines(plan), Colour::Yellow)?;
    let notes: Vec<String> = list(plan, "notes").map(string_of).collect();
    lines(palette, "Note", &notes, Colour::Cyan)?;
    let node_name = text(&plan["asked"], "name");
    print_line("")?;
    print_line(format!(
        "Based on {node_name}'s current view of the cluster. If the preferred host is slow, the next candidate takes over."
    ))
}

fn section(palette: Palette, title: &str, headers: &[&str], rows: Vec<Vec<String>>) -> Outcome {
    if rows.is_empty() {
        return Ok(());
    }
    print_line("")?;
    print_line(palette.paint(Colour::Bold, title))?;
    output::table(headers, &rows)
}

fn lines(palette: Palette, title: &str, lines: &[String], colour: Colour) -> Outcome {
    if lines.is_empty() {
        return Ok(());
    }
    print_line("")?;
    print_line(palette.paint(Colour::Bold, title))?;
    lines.iter().try_for_each(|line| print_line(format!("  {}", palette.paint(colour, line))))
}

fn text<'a>(value: &'a Value, key: &str) -> &'a str {
    value[key].as_str().unwrap_or_default()
}

fn string_of(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

fn list<'a>(value: &'a Value, key: &str) -> impl Iterator<Item = &'a Value> {
    value[key].as_array().into_iter().flatten()
}

/// Formats `3` if the value is unchanged, otherwise `3 -> 5`.
fn change(before: &str, after: &str) -> String {
    if before == after { after.to_owned() } else { format!("{before} -> {after}") }
}

fn services(plan: &Value) -> Vec<Vec<String>> {
    let of = |service: &Value, when: &str| {
        format!("{}/{}", service["running"][when], service["wanted"][when])
    };
    let rows = list(plan, "services").map(|service| {
        let spread = |when: &str, render: fn(&Value) -> String| render(&service["spread"][when]);
        let zones = change(&spread("before", in_zones), &spread("end", in_zones));
        vec![
            text(service, "name").to_owned(),
            change(&of(service, "before"), &of(service, "after")),
            change(&spread("before", on_hosts), &spread("end", on_hosts)),
            zones,
            list(service, "remarks").map(string_of).collect::<Vec<_>>().join("; "),
        ]
    });
    rows.collect()
}

/// Formats the minimum and maximum replicas per node, over the nodes that have any.
fn on_hosts(spread: &Value) -> String {
    let counts = || list(spread, "hosts").filter_map(|host| host["replicas"].as_u64());
    match (counts().min(), counts().max()) {
        (Some(min), Some(max)) if min == max => format!("{min} on {}", counts().count()),
        (Some(min), Some(max)) => format!("{min} to {max} on {}", counts().count()),
        _ => "-".to_owned(),
    }
}

fn in_zones(spread: &Value) -> String {
    let zones = spread["zones"].as_object();
    let named: Vec<String> = zones
        .into_iter()
        .flatten()
        .filter(|(zone, _)| !zone.is_empty())
        .map(|(zone, count)| format!("{zone} {count}"))
        .collect();
    named.join(", ")
}

/// Slots grouped by service, action, source node and target node: one table row each.
type Rows = BTreeMap<(String, &'static str, String, String), Vec<Value>>;

fn add(rows: &mut Rows, service: &Value, action: &'static str, item: &Value) {
    let name = |key: &str| text(&item[key], "name").to_owned();
    let key = (text(service, "name").to_owned(), action, name("from"), name("to"));
    rows.entry(key).or_default().push(item["slot"].clone());
}

fn into_table_rows(rows: Rows) -> Vec<Vec<String>> {
    let dash = |name: String| if name.is_empty() { "-".to_owned() } else { name };
    rows.into_iter()
        .map(|((service, action, from, to), slots)| {
            vec![service, action.to_owned(), dash(from), dash(to), ranges(&slots)]
        })
        .collect()
}

fn immediate_moves(plan: &Value) -> Vec<Vec<String>> {
    let mut rows = Rows::new();
    for service in list(plan, "services") {
        for item in list(service, "moves") {
            let action = match text(item, "kind") {
                "replaces" => "starts elsewhere",
                "relieves" => "is handed over",
                "restarts" => "restarts elsewhere",
                _ => "starts",
            };
            add(&mut rows, service, action, item);
        }
        for stop in list(service, "stops") {
            let item = serde_json::json!({ "from": stop["node"], "slot": stop["slot"] });
            add(&mut rows, service, "stops", &item);
        }
    }
    into_table_rows(rows)
}

fn rebalance_moves(plan: &Value) -> Vec<Vec<String>> {
    let mut rows = Rows::new();
    for service in list(plan, "services") {
        list(service, "later").for_each(|item| add(&mut rows, service, "is moved", item));
    }
    into_table_rows(rows)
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

fn nodes(plan: &Value) -> Vec<Vec<String>> {
    let rows = list(plan, "hosts").filter_map(|host| {
        let amount = |when: &str, key: &str| host["reserved"][when][key].as_u64().unwrap_or(0);
        let (before, end) = (&host["replicas"]["before"], &host["replicas"]["end"]);
        let state = |when: &str| host["state"][when].as_str().unwrap_or("absent");
        if before == end && state("before") == state("after") {
            return None;
        }
        let of = |key: &str, show: fn(u64) -> String| {
            let now = change(&show(amount("before", key)), &show(amount("end", key)));
            match host["capacity"][key].as_u64() {
                Some(capacity) if capacity > 0 => format!("{now} of {}", show(capacity)),
                _ => now,
            }
        };
        Some(vec![
            text(host, "name").to_owned(),
            text(host, "zone").to_owned(),
            change(state("before"), state("after")),
            change(&before.to_string(), &end.to_string()),
            of("cpu_milli", cores),
            of("memory_bytes", bytes),
            if host["tight"] == true { "tight" } else { "" }.to_owned(),
        ])
    });
    rows.collect()
}

fn pending_lines(plan: &Value) -> Vec<String> {
    // Group by reason, because many replicas often share one.
    let mut reasons: BTreeMap<(String, String), Vec<Value>> = BTreeMap::new();
    for service in list(plan, "services") {
        for item in list(service, "pending") {
            let stays = text(&item["stays_on"], "name");
            let stays =
                if stays.is_empty() { String::new() } else { format!("stays on {stays}: ") };
            let key = (text(service, "name").to_owned(), format!("{stays}{}", text(item, "why")));
            reasons.entry(key).or_default().push(item["slot"].clone());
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
