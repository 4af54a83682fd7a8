//! Turns the records of releases into the events that notification targets can ask for.
//!
//! They follow from the records alone, so every member derives the same ones, and no client has to report them.

use std::cmp::Reverse;

use membership::time::{Millis, Wall};
use shoal_model::io::notifications::{Alert, AlertKey, AlertKind, Urgency};
use shoal_model::io::releases::{Release, ReleaseKind, ReleaseOutcome};

use crate::desired::releases::read_all_releases;
use crate::node::Node;

/// For this long an event waits for its turn, for an unreachable target or for the end of a silence.
const WINDOW: Millis = Millis::from_secs(3_600);
/// Keeps a deployer from filling a target's log, which would hold back the alerts about outages.
const MAX_EVENTS: usize = 200;

impl Node {
    /// Returns the latest event of each recent release, with its time.
    pub(super) fn deploy_alerts(&self, now: Wall) -> Vec<(Wall, Alert)> {
        let (alive, all) = self.quorum();
        let mut releases = read_all_releases(self.env.view.registers());
        releases.retain(|release| {
            // A minority misses the renewals of a client on the other side.
            let is_unknown =
                alive * 2 < all && release.outcome.is_none() && !release.is_running(now);
            release.is_deploy_or_rollback() && now.since(release.last_seen) < WINDOW && !is_unknown
        });
        releases.sort_by_key(|release| Reverse(release.last_seen));
        releases.iter().take(MAX_EVENTS).filter_map(|release| event_of(release, now)).collect()
    }
}

/// The event for the stage that a release has reached, with its time. `None` if it is too early to announce it.
fn event_of(release: &Release, now: Wall) -> Option<(Wall, Alert)> {
    use AlertKind::{Deploy, DeployFailed};
    let Release { stack, id, number, author, origin, reason, .. } = release;
    let (kind, stage, predicate) = match release.outcome {
        None if release.is_running(now) => (Deploy, "began", "has begun"),
        // The next release may turn an unverified one into a success, which is no second event.
        Some(ReleaseOutcome::Succeeded) => (Deploy, "ended", "has succeeded"),
        Some(ReleaseOutcome::Unverified) => (Deploy, "ended", "was stored, but not verified"),
        Some(ReleaseOutcome::Failed) => (DeployFailed, "failed", "has failed"),
        None | Some(ReleaseOutcome::Abandoned) => (DeployFailed, "interrupted", "was interrupted"),
    };
    // A release whose client has not renewed its lock on the stack yet may be about to be withdrawn.
    if release.is_running(now) && release.last_seen <= release.started {
        return None;
    }
    let mut text = match release.kind {
        ReleaseKind::Rollback(target) => format!("rollback of stack {stack} to release {target}"),
        ReleaseKind::Deploy | ReleaseKind::Found => format!("deploy of stack {stack}"),
    };
    // The users of a socket have no name, only a description in parentheses.
    let by = if author.starts_with('(') { String::new() } else { format!(" by {author}") };
    text += &format!(" {predicate}: release {number}{by} from {origin}");
    if !reason.is_empty() {
        text += &format!("; {reason}");
    }
    if release.is_abandoned(now) {
        text += &format!(
            ". Its command has gone, and the stack may be partly updated: see `shoal releases -p {stack}`"
        );
    }
    // A client whose lease has expired can still go on, until another release begins.
    let may_continue = release.outcome.is_none() && !release.is_running(now);
    let urgency = if may_continue { Urgency::Failure } else { Urgency::Immediate };
    // The numbers of a stack begin again after its removal.
    let key = AlertKey::new(kind, stack).with_instance(&format!("{number} {stage} {id}"));
    Some((release.last_seen, Alert::new(key, urgency, &text)))
}
