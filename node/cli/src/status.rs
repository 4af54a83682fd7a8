//! `shoal status`: an overview of this node and of the cluster as it sees it.

use shoal_model::io::problem::ProblemKind;
use shoal_wire::v1::{MaintenancePage, Outage, Status};

use crate::client::{Client, decode};
use crate::exit::{Code, Failure, Outcome};
use crate::output::{self, Colour, Format, Palette, print_line, short_id};
use crate::{age, hosts, nodes, operation};

/// Further outages of one kind are folded into one line.
const OUTAGES_PER_KIND: usize = 8;

#[derive(clap::Args, Clone, Debug)]
pub(crate) struct StatusFlags {
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    format: Format,
    /// Exit with 1 if there is an outage, and with 3 if there are only warnings
    #[arg(long)]
    check: bool,
    /// Stop listing an unfinished operation, or the hint, on all nodes. This neither finishes nor undoes anything
    #[arg(long, value_name = "NAME", conflicts_with_all = ["check", "format"])]
    dismiss: Option<String>,
}

pub(crate) async fn run(client: &Client, flags: StatusFlags) -> Outcome {
    if let Some(name) = &flags.dismiss {
        return dismiss(client, name).await;
    }
    let response = client.get("/shoal/v1/status").await?;
    let verdict = if flags.check { check(&decode(response.clone())?) } else { Ok(()) };
    // The verdict comes first, because a closed pipe counts as success.
    verdict.and(output::show(flags.format, response, print))
}

async fn dismiss(client: &Client, name: &str) -> Outcome {
    if name == "hint" {
        client.delete("/shoal/v1/hint").await?;
    } else {
        operation::dismiss(client, name).await?;
    }
    print_line(name)
}

fn check(status: &Status) -> Outcome {
    let (outages, warnings) = (status.outages.len(), warnings(status).len());
    let code = match (outages, warnings) {
        (0, 0) => return Ok(()),
        (0, _) => Code::NotConverged,
        _ => Code::Failed,
    };
    Err(Failure::new(code, format!("outages: {outages}, warnings: {warnings}")))
}

fn print(status: Status) -> Outcome {
    let palette = Palette::stdout();
    for (title, line) in summary(&status) {
        output::print_wrapped(&palette.paint(Colour::Bold, &format!("{title:<9} ")), &line)?;
    }
    print_line("")?;
    // Without these columns, the table fits 80 characters while all members are healthy.
    nodes::table(&status.members, &["ID", "FREE", "ZONE", "ENGINE"])?;
    output::section("Writes lost in the last day", Colour::Red, &status.lost_writes)?;
    let pages = Vec::from_iter(status.maintenance.iter().map(describe_page));
    output::section("Maintenance", Colour::Yellow, &pages)?;
    let mut warnings = warnings(&status);
    warnings.retain(|warning| !status.is_repeated_loss(warning));
    if check(&status).is_ok() {
        print_line(format!("\n{}", palette.paint(Colour::Green, "No problems found")))?;
    }
    output::section("Outages", Colour::Red, &outages(&status.outages))?;
    output::section("Warnings", Colour::Yellow, &warnings)?;
    // They are no warnings, because a cluster may accept requests on only some of its hosts.
    let differences = hosts::describe_differences(&status.members);
    output::section("Settings that differ between hosts", Colour::Yellow, &differences)?;
    output::section("Hint", Colour::Bold, status.hint.as_slice())
}

fn describe_page(page: &MaintenancePage) -> String {
    let (stack, since) = (&page.stack, age::ago(&page.since));
    format!(
        "stack {stack} shows its maintenance page, which began {since}. To end it, run `shoal maintenance off -p {stack}`"
    )
}

fn outages(all: &[Outage]) -> Vec<String> {
    let mut lines = Vec::new();
    for kind in all.chunk_by(|one, next| one.kind == next.kind) {
        let (shown, rest) = kind.split_at(kind.len().min(OUTAGES_PER_KIND));
        lines.extend(shown.iter().map(|outage| outage.text.clone()));
        if !rest.is_empty() {
            let names: Vec<&str> = rest.iter().map(|outage| outage.subject.as_str()).collect();
            lines.push(format!("and {} more: {}", rest.len(), names.join(", ")));
        }
    }
    lines
}

fn summary(status: &Status) -> [(&'static str, String); 5] {
    let Status { node, members, services, .. } = status;
    let count = |is_restricted: bool| {
        let all = members.iter().filter(|member| member.pool.is_some() == is_restricted);
        let alive = all.clone().filter(|member| hosts::is_up(member)).count();
        format!("{alive} of {}", all.count())
    };
    let has_pools = members.iter().any(|member| member.pool.is_some());
    let restricted =
        if has_pools { format!(", {} restricted hosts", count(true)) } else { String::new() };
    let engine = match node.engine.state.as_str() {
        "ok" => format!("{} {}", node.runtime, node.engine_version),
        _ => format!("{}, not responding", node.runtime),
    };
    let outages = status.outages.iter();
    let frozen = outages.filter(|outage| outage.kind == ProblemKind::Frozen.name()).count();
    let running = services.running;
    let frozen = if frozen > 0 { format!(", {frozen} frozen") } else { String::new() };
    let cluster = match (&status.cluster.name, short_id(&status.cluster.id)) {
        (Some(name), id) => format!("{name} ({id})"),
        (None, id) => id,
    };
    [
        ("Node", format!("{} at {}, started {}", node.name, node.addr, age::ago(&node.started))),
        ("Software", format!("shoal {}, {engine}, profile {}", node.shoal_version, node.profile)),
        ("Cluster", format!("{cluster}, {} members alive{restricted}", count(false))),
        ("Services", services.count.to_string()),
        ("Replicas", format!("{running} of {} running{frozen}", services.desired)),
    ]
}

/// Returns the warnings for the operator, most urgent first.
fn warnings(status: &Status) -> Vec<String> {
    let mut lines = Vec::new();
    if let (Some(since), Some(reason)) = (&status.node.engine.since, &status.node.engine.reason) {
        lines.push(format!("this node's engine stopped responding {}: {reason}", age::ago(since)));
    }
    if let Some(suspension) = &status.node.failover_suspension {
        let (seconds, reason) = (suspension.at_most_ms.div_ceil(1000), &suspension.reason);
        lines.push(format!("failover is suspended on this node for at most {seconds} s: {reason}"));
    }
    for service in &status.services.shadowed {
        let (name, id, older) =
            (&service.name, short_id(&service.id), short_id(&service.shadowed_by));
        lines.push(format!(
            "service {name} ({id}) is not running: an older service, {older}, has the same name"
        ));
    }
    lines.extend_from_slice(&status.volume_problems);
    for conflict in status.conflicts.iter().filter(|conflict| !conflict.conflict_copy) {
        lines.push(format!("{} (shoal conflicts show {})", conflict.text, short_id(&conflict.id)));
    }
    lines.extend(status.certificates.iter().filter_map(|certificate| certificate.error.clone()));
    lines.extend_from_slice(&status.warnings);
    lines.extend(status.conflict_copies.iter().map(|copies| copies.text.clone()));
    lines
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn warnings(status: &Value) -> Vec<String> {
        super::warnings(&decode(status.clone()).unwrap())
    }

    #[test]
    fn the_check_tells_outages_from_warnings() {
        let code = |status| check(&decode(status).unwrap()).err().map(|failure| failure.code);
        assert_eq!(code(json!({ "outages": [] })), None);
        assert_eq!(code(json!({ "outages": [], "warnings": ["w"] })), Some(Code::NotConverged));
        let outage = json!({ "kind": "host", "subject": "h1", "text": "down" });
        assert_eq!(code(json!({ "outages": [outage], "warnings": ["w"] })), Some(Code::Failed));
    }

    #[test]
    fn many_outages_of_one_kind_do_not_hide_other_kinds() {
        let outage = |kind: &str, n| Outage {
            kind: kind.into(),
            subject: format!("s{n}"),
            text: kind.into(),
        };
        let all = (0..10).map(|n| outage("service-down", n)).chain([outage("host", 0)]);
        let lines = outages(&all.collect::<Vec<_>>());
        assert_eq!(lines[7..], ["service-down", "and 2 more: s8, s9", "host"]);
    }

    #[test]
    fn warnings_include_the_next_command() {
        let status = json!({
            "node": {
                "engine": {"state": "unavailable", "since": "2026-01-31T12:00:00Z", "reason": "no answer"},
                "failover_suspension": {"reason": "alone", "at_most_ms": 4500},
            },
            "services": {"shadowed": [{"name": "web", "id": "aaa", "shadowed_by": "bbb"}]},
            "conflicts": [{"id": "abcdefabcdefabcdef", "text": "CONFLICT web"}],
            "certificates": [{"name": "a", "error": null}, {"name": "b", "error": "no new certificate for b"}],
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
