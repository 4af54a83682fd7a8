//! Once everything is as it should be, nothing is started, stopped, moved, written or told: what travels is
//! heartbeats and comparisons.

use super::{Check, Found, Truth};
use crate::seen::{AFTERTHOUGHTS, Data, Seen};
use crate::time::{At, Span};
use crate::volumes::NOTHING;
use crate::world::tell::ShortPlace;

/// How long afterthoughts come: ten probes, and half a minute between two looks through an engine.
const AFTER: Span = Span::secs(45);

#[derive(Debug, Default)]
pub(super) struct Silence {
    /// Some service or the hosts follow the load: there may be fewer long after all is as it should be.
    follows: bool,
}

impl Check for Silence {
    fn see(&mut self, at: At, seen: &Seen, truth: &Truth, found: &mut Found) {
        self.follows |= matches!(seen, Seen::Follows(_) | Seen::HostOrdered { .. });
        let Some(settled) = truth.settled.filter(|_| !self.follows) else { return };
        match seen {
            // What failed on a node too often is kept from it for up to an hour, and evened out then.
            Seen::Start { place, .. } | Seen::Stop { place, .. }
                if truth.kept_away.contains(&place.service) => {}
            Seen::Start { host, place, .. } => {
                found.push(
                    at,
                    "silence",
                    format!("{host} starts {} in a settled cluster", ShortPlace(*place)),
                );
            }
            Seen::Stop { host, place, task, .. }
                if truth.tasks.get(task).is_some_and(|task| task.running) =>
            {
                found.push(
                    at,
                    "silence",
                    format!("{host} stops {} in a settled cluster", ShortPlace(*place)),
                );
            }
            Seen::Spoke { .. } | Seen::Written { .. } if !truth.kept_away.is_empty() => {}
            Seen::Spoke { what: AFTERTHOUGHTS, .. } if at.since(settled) < AFTER => {}
            Seen::Spoke { host, what } => {
                found.push(at, "silence", format!("{host} tells of {what} in a settled cluster"));
            }
            Seen::Volume { host, volume, what: Data::Became { last } } if *last != NOTHING => {
                let text = format!("{volume} is copied to {host} in a settled cluster");
                found.push(at, "silence", text);
            }
            Seen::Written { host, records } if !records.is_empty() => {
                let text = format!("{host} writes {:?} in a settled cluster", records[0].name);
                found.push(at, "silence", text);
            }
            _ => {}
        }
    }
}
