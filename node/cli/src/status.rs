//! `shoal status`: an overview of this node and of the cluster as it sees it.

use serde_json::Value;

use crate::age;
use crate::client::Client;
use crate::exit::Outcome;
use crate::nodes;
use crate::output::{self, Colour, Format, Palette, print_line, short_id};

/// Further outages of one kind are folded into one line.
const OUTAGES_PER_KIND: usize = 8;

pub(crate) async fn run(client: &Client, format: Format) -> Outcome {
    let status = client.get("/shoal/v1/status").await?;
    if format == Format::Json {
        return output::json(&status);
    }
    let palette = Palette::stdout();
    for line in summary(&status, palette) {
        print_line(line)?;
    }
    print_line("")?;
    nodes::brief_table(&status["members"])?;
    let sections = [
        ("Outages", Colour::Red, outages(&status)),
        ("Warnings", Colour::Yellow, warnings(&status)),
    ];
    // Older nodes do not report outages.
    if sections.iter().all(|(.., lines)| lines.is_empty()) && status["outages"].is_array() {
        return print_line(format!("\n{}", palette.paint(Colour::Green, "No problems found")));
    }
    for (title, colour, lines) in sections.iter().filter(|(.., lines)| !lines.is_empty()) {
        print_line("")?;
        print_line(palette.paint(Colour::Bold, title))?;
        lines
            .iter()
            .try_for_each(|line| print_line(format!("  {}", palette.paint(*colour, line))))?;
    }
    Ok(())
}

/// Formats the outages, which the node sends sorted by kind.
fn outages(status: &Value) -> Vec<String> {
    let all = status["outages"].as_array().map(Vec::as_slice).unwrap_or_default();
    let mut lines = Vec::new();
    for kind in all.chunk_by(|one, next| one["kind"] == next["kind"]) {
        let (shown, rest) = kind.split_at(kind.len().min(OUTAGES_PER_KIND));
        lines.extend(shown.iter().map(|outage| text(outage, "text")));
        if !rest.is_empty() {
            let names: Vec<String> = rest.iter().map(|outage| text(outage, "subject")).collect();
            lines.push(format!("and {} more: {}", rest.len(), names.join(", ")));
        }
    }
    lines
}

fn text(value: &Value, key: &str) -> String {
    value[key].as_str().unwrap_or_default().to_owned()
}

fn summary(status: &Value, palette: Palette) -> Vec<String> {
    let node = &status["node"];
    let name = |name: &str| palette.paint(Colour::Bold, &format!("{name:<9}"));
    let services = &status["services"];
    let members = status["members"].as_array().map(Vec::as_slice).unwrap_or_default();
    let alive = members.iter().filter(|member| member["state"] == "alive").count();
    let engine = if node["engine"]["state"] == "ok" {
        format!("{} {}", text(node, "runtime"), text(node, "engine_version"))
    } else {
        format!("{}, not responding", text(node, "runtime"))
    };
    let outages = status["outages"].as_array().into_iter().flatten();
    let frozen = outages.filter(|outage| outage["kind"] == "frozen").count() as u64;
    let running = services["running"].as_u64().unwrap_or_default().saturating_sub(frozen);
    let frozen = if frozen > 0 { format!(", {frozen} frozen") } else { String::new() };
    vec![
        format!(
            "{} {} at {}, started {}",
            name("Node"),
            text(node, "name"),
            text(node, "addr"),
            age::ago(&text(node, "started")),
        ),
        format!(
            "{} shoal {}, {engine}, profile {}",
            name("Software"),
            text(node, "shoal_version"),
            text(node, "profile"),
        ),
        format!(
            "{} {}, {alive} of {} members alive",
            name("Cluster"),
            short_id(&text(&status["cluster"], "id")),
            members.len()
        ),
        format!(
            "{} {}, {} of {} replicas running{frozen}",
            name("Services"),
            services["count"],
            running,
            services["desired"]
        ),
    ]
}

/// Returns the warnings for the operator, most urgent first.
fn warnings(status: &Value) -> Vec<String> {
    let mut lines = Vec::new();
    let node = &status["node"];
    if node["engine"]["state"] == "unavailable" {
        lines.push(format!(
            "this node's engine stopped responding {}: {}",
            age::ago(&text(&node["engine"], "since")),
            text(&node["engine"], "reason")
        ));
    }
    let suspension = &node["holding_back"];
    if !suspension.is_null() {
        let seconds = suspension["at_most_ms"].as_u64().unwrap_or_default().div_ceil(1000);
        lines.push(format!(
            "failover is suspended on this node for at most {seconds} s: {}",
            text(suspension, "reason")
        ));
    }
    for service in status["services"]["shadowed"].as_array().into_iter().flatten() {
        lines.push(format!(
            "service {} ({}) is not running: an older service, {}, has the same name",
            text(service, "name"),
            short_id(&text(service, "id")),
            short_id(&text(service, "shadowed_by")),
        ));
    }
    let problems = status["volume_problems"].as_array().into_iter().flatten();
    lines.extend(problems.filter_map(Value::as_str).map(str::to_owned));
    let conflicts = status["conflicts"].as_array().into_iter().flatten();
    for conflict in conflicts.filter(|conflict| conflict["conflict_copy"] != true) {
        lines.push(format!(
            "{} (shoal conflicts show {})",
            text(conflict, "text"),
            short_id(&text(conflict, "id"))
        ));
    }
    for certificate in status["certificates"].as_array().into_iter().flatten() {
        lines.extend(certificate["trouble"].as_str().map(str::to_owned));
    }
    for warning in status["warnings"].as_array().into_iter().flatten() {
        lines.push(warning.as_str().unwrap_or_default().to_owned());
    }
    lines.extend(status["conflict_copies"]["text"].as_str().map(str::to_owned));
    lines
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn many_outages_of_one_kind_do_not_hide_other_kinds() {
        let outage = |kind, n| json!({"kind": kind, "subject": format!("s{n}"), "text": kind});
        let all = (0..10).map(|n| outage("service-down", n)).chain([outage("host", 0)]);
        let lines = outages(&json!({ "outages": all.collect::<Vec<_>>() }));
        assert_eq!(lines[7..], ["service-down", "and 2 more: s8, s9", "host"]);
    }

    #[test]
    fn warnings_include_the_next_command() {
        let status = json!({
            "node": {
                "engine": {"state": "unavailable", "since": "2026-01-31T12:00:00Z", "reason": "no answer"},
                "holding_back": {"reason": "alone", "at_most_ms": 4500},
            },
            "services": {"shadowed": [{"name": "web", "id": "aaa", "shadowed_by": "bbb"}]},
            "conflicts": [{"id": "abcdefabcdefabcdef", "text": "CONFLICT web"}],
            "certificates": [{"name": "a", "trouble": null}, {"name": "b", "trouble": "no new certificate for b"}],
            "warnings": ["disk full"],
        });
        let lines = warnings(&status);
        assert_eq!(lines.len(), 6);
        assert!(lines[4].contains("for b"));
        assert!(lines[0].contains("no answer"));
        assert!(lines[1].contains("at most 5 s: alone"));
        assert!(lines[3].contains("shoal conflicts show abcdefabcdef"));
        let copy = json!({"id": "a", "text": "VOLUME db.kept-1", "conflict_copy": true});
        let volumes = json!({
            "conflicts": [copy, copy],
            "conflict_copies": {"text": "2 conflict copies"},
            "volume_problems": ["volume db"],
        });
        assert_eq!(warnings(&volumes), ["volume db", "2 conflict copies"]);
        assert!(warnings(&json!({"node": {"engine": {"state": "ok"}}})).is_empty());
    }
}
