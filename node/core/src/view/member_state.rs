//! Derives a member's state, and the reason that operators see, from its admission, verdict, health and settings.

use membership::detector::Verdict;
use membership::member::{EngineState, MemberState};
use membership::time::{Millis, Now};
use shoal_model::io::answers::Availability;

use crate::view::members::{Admission, MemberEntry};

/// The facts of a host with the current token can arrive before its approval.
pub(crate) const PENDING: &str =
    "it is not approved yet: it is still joining, or its token had been replaced";
const PROCESS_GONE: &str = "its host responds but its shoal process is gone or stalled; its containers are left alone until the grace period ends";
const PROCESS_LOST: &str = "its shoal process stopped responding while the host was still up";

pub(super) fn member_state(
    member: &MemberEntry,
    is_me: bool,
    verdict: Option<&Verdict>,
    engine_grace: Millis,
    now: Now,
) -> (MemberState, String) {
    use MemberState::{Alive, Down, Draining, Left, Unstable};
    match member.admission.as_ref().map(|admission| admission.state) {
        Some(Admission::Left) if !is_me => return (Left, "it left the cluster".to_owned()),
        Some(Admission::Removed) => return (Left, "an operator removed it".to_owned()),
        _ if member.is_pending => return (Left, PENDING.to_owned()),
        _ => {}
    }
    match verdict {
        // The verdict does not say that the host was still responding, but the previous reason does.
        Some(Verdict::Down) if [PROCESS_GONE, PROCESS_LOST].contains(&member.reason.as_str()) => {
            return (Down, PROCESS_LOST.to_owned());
        }
        Some(Verdict::Down) => {
            return (Down, "its observers agree that it is not responding".to_owned());
        }
        Some(Verdict::ProcessGone { .. }) => return (Unstable, PROCESS_GONE.to_owned()),
        Some(Verdict::Unstable { down_edges, of }) => {
            let text = format!("{down_edges} of the {of} members that monitor it cannot reach it");
            return (Unstable, text);
        }
        Some(Verdict::Up) | None => {}
    }
    let Some(health) = member.health.as_ref().filter(|_| member.profile.is_some()) else {
        return (Unstable, "no report received yet".to_owned());
    };
    if health.leaving {
        return (
            Draining,
            "it is leaving or shutting down, and is handing over its replicas".to_owned(),
        );
    }
    if let EngineState::Unavailable { reason, .. } = &health.engine {
        let downtime = member.engine_down_since.map_or(Millis::ZERO, |since| now.at.since(since));
        if downtime >= engine_grace {
            let text = format!("its container engine has not responded for {downtime}: {reason}");
            return (Draining, text);
        }
        return (Unstable, format!("its container engine is not responding: {reason}"));
    }
    match member.settings.availability {
        Availability::Drain => (Draining, "an operator drained it".to_owned()),
        Availability::Pause => (Alive, "paused by an operator: it accepts no new tasks".to_owned()),
        Availability::Active if health.settling => (
            Alive,
            "it has just started and is syncing with its peers before taking over any replicas"
                .to_owned(),
        ),
        Availability::Active if member.has_full_disk() => {
            (Alive, "its container engine's disk is full: it accepts no new tasks".to_owned())
        }
        Availability::Active if member.has_slow_engine() => {
            (Alive, "its container engine is slow: new tasks prefer other hosts".to_owned())
        }
        Availability::Active => (Alive, String::new()),
    }
}
