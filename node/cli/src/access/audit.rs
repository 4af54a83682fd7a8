//! `shoal audit`: prints the merged audit logs of all members.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use clap::Args;
use membership::time::Millis;
use serde_json::json;
use shoal_model::units::parse_duration;
use shoal_wire::v1::{Audit, AuditEntry, AuditQuery, MAX_AUDIT_ENTRIES};

use crate::client::{Client, url_encode};
use crate::exit::Outcome;
use crate::output::{self, Format, note, stream_line};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How far `--follow` looks back, for slow requests and members with a slow clock.
const OVERLAP_MS: u64 = 60_000;
const HEADERS: [&str; 7] = ["TIME (UTC)", "USER", "FROM", "NODE", "ACTION", "OBJECT", "RESULT"];

#[derive(Args, Clone, Debug)]
pub(crate) struct AuditFlags {
    /// How far to look back, such as 30m or 90d
    #[arg(long, value_name = "AGE", default_value = "24h", value_parser = parse_duration)]
    since: Millis,
    /// Show only this user's requests
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    /// Show only the requests about this namespace's objects
    #[arg(long, value_name = "NAME")]
    namespace: Option<String>,
    /// Show only refused requests
    #[arg(long)]
    denied: bool,
    /// Keep printing new entries
    #[arg(long, short)]
    follow: bool,
    /// Output format; json prints one object per line
    #[arg(long, value_enum, default_value_t)]
    format: Format,
}

pub(crate) async fn run(client: &Client, flags: &AuditFlags) -> Outcome {
    let mut since = shoal_system::clock::wall_now().0.saturating_sub(flags.since.0);
    let (mut printed, mut reported, mut is_first) = (BTreeSet::new(), BTreeSet::new(), true);
    loop {
        let started = shoal_system::clock::wall_now().0;
        let (mut entries, unresponsive) = fetch(client, flags, since).await?;
        for member in unresponsive.difference(&reported) {
            note(format!(
                "warning: {member} did not respond, so entries that only it has are missing"
            ));
        }
        reported = unresponsive;
        // An entry is printed again when its result is known.
        let key = |entry: &AuditEntry| (entry.id.clone(), entry.status);
        let earlier = std::mem::replace(&mut printed, entries.iter().map(key).collect());
        entries.retain(|entry| !earlier.contains(&key(entry)));
        print(&entries, flags.format, std::mem::take(&mut is_first))?;
        if !flags.follow {
            return Ok(());
        }
        since = since.max(started.saturating_sub(OVERLAP_MS));
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Fetches all pages, from the newest backwards. Also returns the members that did not respond.
async fn fetch(
    client: &Client,
    flags: &AuditFlags,
    since: u64,
) -> Result<(Vec<AuditEntry>, BTreeSet<String>), crate::exit::Failure> {
    let mut path = format!("/shoal/v1/audit?since={since}&denied={}", flags.denied);
    for (key, value) in [("user", &flags.user), ("namespace", &flags.namespace)] {
        path.extend(value.iter().map(|value| format!("&{key}={}", url_encode(value))));
    }
    let (mut entries, mut unresponsive, mut until) = (BTreeMap::new(), BTreeSet::new(), u64::MAX);
    loop {
        let page: Audit = client.get_as(&format!("{path}&until={until}")).await?;
        let is_full = page.entries.len() >= MAX_AUDIT_ENTRIES;
        let oldest = page.entries.first().map(AuditQuery::millis);
        unresponsive.extend(page.unresponsive);
        entries.extend(page.entries.into_iter().map(|entry| (entry.id.clone(), entry)));
        match oldest {
            Some(oldest) if is_full && until > 0 => until = oldest.min(until - 1),
            _ => break,
        }
    }
    let mut entries: Vec<AuditEntry> = entries.into_values().collect();
    entries.sort_by(|a, b| a.time.cmp(&b.time));
    Ok((entries, unresponsive))
}

fn print(entries: &[AuditEntry], format: Format, with_header: bool) -> Outcome {
    if format == Format::Json {
        return entries.iter().try_for_each(|entry| stream_line(json!(entry).to_string()));
    }
    let rows: Vec<Vec<String>> = entries.iter().map(row).collect();
    output::lines(&HEADERS, &rows)
        .into_iter()
        .skip(usize::from(!with_header))
        .try_for_each(stream_line)
}

fn row(entry: &AuditEntry) -> Vec<String> {
    let mut result = match entry.status {
        _ if entry.is_denied() => format!("denied: {}", entry.reason),
        None => "started".to_owned(),
        Some(..400) => "ok".to_owned(),
        Some(status) => format!("failed ({status})"),
    };
    if !entry.fields.is_empty() {
        result += &format!(" [{}]", entry.fields.join(", "));
    }
    if entry.skipped > 0 {
        result += &format!(" (after {} that were not logged)", entry.skipped);
    }
    let time = entry.time.get(..19).unwrap_or(&entry.time).replace('T', " ");
    let AuditEntry { user, source, node, action, object, .. } = entry.clone();
    vec![time, user, source, node, action, object, result]
}
