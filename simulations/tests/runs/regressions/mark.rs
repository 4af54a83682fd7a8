//! A coverage mark is a sequence of events that must occur within one minute.
//!
//! In `a:write a:exit b:failover+bad-disk`, a host writes a volume and stops, and another host takes over while its
//! disk is faulty. Different letters stand for different hosts, and the words are [`Tag`]s.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde::de::value::{Error, StrDeserializer};
use simulations::kernel::time::{At, Span};
use simulations::models::links::HostIx;

use super::events::{Event, Tag};

const WINDOW: Span = Span::secs(60);
/// The events of the cluster's first start do not count.
const BOOTED: At = At(8_000_000);

struct Pattern<'a> {
    role: &'a str,
    tags: Vec<Tag>,
}

fn parse(word: &str) -> Pattern<'_> {
    let (role, tags) = word.split_once(':').expect("each event of a mark names its host");
    let tag = |name| Tag::deserialize(StrDeserializer::<Error>::new(name)).expect("a known tag");
    Pattern { role, tags: tags.split('+').map(tag).collect() }
}

impl Pattern<'_> {
    fn matches(&self, event: &Event) -> bool {
        self.tags.iter().all(|tag| event.tags.contains(tag))
    }
}

/// Returns the time at which the mark is first completed.
pub(super) fn find(mark: &str, events: &[Event]) -> Option<At> {
    let patterns: Vec<Pattern> = mark.split(' ').map(parse).collect();
    let (first, rest) = patterns.split_first()?;
    let mut starts =
        events.iter().enumerate().filter(|(_, event)| event.at >= BOOTED && first.matches(event));
    starts.find_map(|(index, start)| {
        let end = events.partition_point(|event| event.at <= start.at + WINDOW);
        complete(rest, &events[index..end], &[(first.role, start.host)].into())
    })
}

/// Matches the remaining patterns against the events that follow `events[0]`, the previous match.
fn complete(patterns: &[Pattern], events: &[Event], roles: &BTreeMap<&str, HostIx>) -> Option<At> {
    let Some((next, rest)) = patterns.split_first() else { return Some(events[0].at) };
    // A host's earliest match leaves the most events for the rest, so its later ones need no attempt.
    let mut tried = Vec::new();
    for (index, event) in events.iter().enumerate().skip(1) {
        if next.matches(event)
            && !tried.contains(&event.host)
            && roles.iter().all(|(role, host)| (*role == next.role) == (*host == event.host))
        {
            tried.push(event.host);
            let mut roles = roles.clone();
            roles.insert(next.role, event.host);
            if let Some(at) = complete(rest, &events[index..], &roles) {
                return Some(at);
            }
        }
    }
    None
}

#[test]
fn a_mark_needs_the_right_order_hosts_tags_and_time() {
    let events =
        [(10, 0, Tag::Write), (20, 0, Tag::Exit), (30, 1, Tag::Failover), (80, 0, Tag::Boot)].map(
            |(secs, host, tag)| Event {
                at: At::ZERO + Span::secs(secs),
                host: HostIx(host),
                tags: vec![tag],
            },
        );
    assert_eq!(find("a:write a:exit b:failover", &events), Some(events[2].at));
    for mark in [
        "a:exit a:write",
        "a:write b:exit",
        "a:write a:failover",
        "a:write+cloned",
        "a:write a:boot",
    ] {
        assert_eq!(find(mark, &events), None, "{mark}");
    }
}
