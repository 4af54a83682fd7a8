//! `shoal events`: prints the merged event histories of all members.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use clap::Args;
use membership::time::{Millis, Wall};
use serde_json::json;
use shoal_model::io::event::{Event, EventKind, Level};
use shoal_model::io::problem::stored;
use shoal_model::rfc3339;
use shoal_model::units::parse_duration;
use shoal_wire::v1::Events;

use crate::client::{Client, url_encode};
use crate::exit::{Failure, Outcome};
use crate::interrupt;
use crate::output::{Colour, Format, Palette, note, print_wrapped, stream_line};

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How far `--follow` looks back, for members with a slow disk or a slow clock.
const OVERLAP: Millis = Millis(60_000);
/// How far it looks back when a member responds again.
const CATCH_UP: Millis = Millis(3_600_000);

#[derive(Args, Clone, Debug)]
pub(crate) struct EventFlags {
    /// Show events since a timestamp (2026-01-31T03:00:00Z) or a relative time (7d)
    #[arg(long, value_name = "TIME", default_value = "24h", value_parser = parse_time)]
    since: Time,
    /// Show events until a timestamp or a relative time
    #[arg(long, value_name = "TIME", value_parser = parse_time, conflicts_with = "follow")]
    until: Option<Time>,
    /// Show only the events of this service, which may have been removed
    #[arg(long, value_name = "NAME")]
    pub(crate) service: Option<String>,
    /// Show only the events of this host and its tasks
    #[arg(long, value_name = "NAME")]
    node: Option<String>,
    /// Show only the events of this namespace or stack
    #[arg(long, value_name = "NAME")]
    namespace: Option<String>,
    /// Show only the events of at least this level
    #[arg(long, value_parser = ["info", "warning", "error"])]
    level: Option<String>,
    /// Keep printing new events
    #[arg(long, short)]
    follow: bool,
    /// Output format; json prints one object per line
    #[arg(long, value_enum, default_value_t)]
    format: Format,
}

#[derive(Clone, Copy, Debug)]
enum Time {
    At(Wall),
    Ago(Millis),
}

fn parse_time(text: &str) -> Result<Time, &'static str> {
    // A bare number would be taken for seconds since 1970.
    let at = if text.contains('T') { rfc3339::to_wall(text) } else { None };
    let time = at.map(Time::At).or_else(|| parse_duration(text).ok().map(Time::Ago));
    time.ok_or("expected a timestamp like 2026-01-31T03:00:00Z or a duration like 7d")
}

impl Time {
    fn resolve(self, now: Wall) -> u64 {
        match self {
            Self::At(time) => time.0,
            Self::Ago(age) => now.0.saturating_sub(age.0),
        }
    }
}

pub(crate) async fn run(client: &Client, flags: &EventFlags) -> Outcome {
    let now = shoal_system::clock::wall_now();
    let (first, until) =
        (flags.since.resolve(now), flags.until.map_or(u64::MAX, |until| until.resolve(now)));
    if until < first {
        return Err(Failure::usage("--until is before --since, which is 24h by default"));
    }
    let (mut since, mut missing) = (first, BTreeSet::new());
    let mut printed = BTreeMap::<String, Event>::new();
    loop {
        let Events { mut events, unresponsive, now, .. } =
            fetch(client, flags, since, until).await?;
        let missed = std::mem::replace(&mut missing, BTreeSet::from_iter(unresponsive));
        for member in missing.difference(&missed) {
            note(format!("warning: {member} did not respond, so some events may be missing"));
        }
        events.retain(|event| match printed.get(&event.id) {
            // A host's failure is printed again when its replicas have moved.
            Some(known) => event.service.is_none() && known.text != event.text,
            None => !printed.values().any(|known| event.is_duplicate_of(known)),
        });
        events.iter().try_for_each(|event| print(event, flags.format))?;
        if !flags.follow {
            if events.is_empty() {
                note(format!("no matching events since {}", rfc3339::with_seconds(Wall(since))));
                note_unknown_names(client, flags).await;
            }
            return Ok(());
        }
        let now = rfc3339::to_wall(&now).unwrap_or_default();
        printed.extend(events.into_iter().map(|event| (event.id.clone(), event)));
        printed.retain(|_, event| now.since(event.time) <= CATCH_UP + OVERLAP);
        let overlap = if missed.is_subset(&missing) { OVERLAP } else { CATCH_UP };
        since = first.max(Time::Ago(overlap).resolve(now));
        interrupt::cancellable(tokio::time::sleep(POLL_INTERVAL)).await?;
    }
}

/// An unknown name is no error, because removed services and hosts have events too.
async fn note_unknown_names(client: &Client, flags: &EventFlags) {
    for (kind, name) in [("service", &flags.service), ("node", &flags.node)] {
        let Some(name) = name else { continue };
        let found = client.get(&format!("/{kind}s/{}", url_encode(name))).await;
        if found.is_err_and(|error| error.is_not_found()) {
            note(format!("no current {kind} is named {name}"));
        }
    }
}

/// Fetches all pages, from the newest backwards.
async fn fetch(
    client: &Client,
    flags: &EventFlags,
    since: u64,
    mut until: u64,
) -> Result<Events, Failure> {
    let mut path = format!("/shoal/v1/events?since={since}");
    let EventFlags { service, node, namespace, level, .. } = flags;
    for (key, value) in
        [("service", service), ("node", node), ("namespace", namespace), ("level", level)]
    {
        path.extend(value.iter().map(|value| format!("&{key}={}", url_encode(value))));
    }
    let mut all: Events = client.get_as(&format!("{path}&until={until}")).await?;
    while let Some(oldest) = all.events.first()
        && all.truncated
        && until > since
    {
        until = oldest.time.0.min(until - 1);
        let page: Events = client.get_as(&format!("{path}&until={until}")).await?;
        all.events.splice(..0, page.events);
        all.unresponsive.extend(page.unresponsive);
        all.truncated = page.truncated;
    }
    Ok(Events { events: Event::merge(all.events), ..all })
}

fn print(event: &Event, format: Format) -> Outcome {
    if format == Format::Json {
        return stream_line(json!(event).to_string());
    }
    let palette = Palette::stdout();
    let level = match event.level {
        Level::Info => "info   ".to_owned(),
        Level::Ok => palette.paint(Colour::Green, "ok     "),
        Level::Warning => palette.paint(Colour::Yellow, "warning"),
        Level::Error => palette.paint(Colour::Red, "error  "),
    };
    let origin = match event.author.as_deref() {
        None if event.kind == EventKind::ClusterWarning
            && stored::refers_to_observer(&event.text) =>
        {
            format!(" (on {})", event.observer)
        }
        None => String::new(),
        Some("(socket)") => format!(" (by the socket of {})", event.observer),
        Some(user) => format!(" (by {user})"),
    };
    let text = crate::escape::line(&format!("{}{origin}", event.text));
    print_wrapped(&format!("{} {level} ", rfc3339::with_seconds(event.time)), &text)
}
