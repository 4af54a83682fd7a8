//! The outages of a replicated volume: it would not survive the loss of its writer's host, or an image accepts no writes.

use shoal_model::io::notifications::Urgency;
use shoal_model::io::problem::{Problem, ProblemKind, Subject};
use shoal_volumes::ReplicationState;

use super::volumes::copy_status;
use crate::backend::ReplicatedVolume;

pub(crate) fn outages(volumes: &[ReplicatedVolume]) -> impl Iterator<Item = Problem> {
    volumes.iter().filter_map(|volume| {
        let summary = format!("no standby copy could take over: {}", reason(volume)?);
        let outage =
            Problem::of_volume(ProblemKind::UnprotectedVolume, &volume.term.volume, summary);
        Some(outage.with_urgency(Urgency::Transient))
    })
}

/// One outage for each volume with a full or read-only image.
pub(crate) fn image_outages(volumes: &[ReplicatedVolume]) -> impl Iterator<Item = Problem> {
    volumes.iter().filter_map(|ReplicatedVolume { term, writer, copies, .. }| {
        let standbys = copies.iter().map(|(host, state)| (host, state));
        [(&term.writer, writer)]
            .into_iter()
            .chain(standbys)
            .find_map(|(host, state)| unwritable(&term.volume, host, state.as_ref()?))
    })
}

/// Returns `None` unless the volume's image on this host is full or read-only.
pub(crate) fn unwritable(volume: &str, host: &str, state: &ReplicationState) -> Option<Problem> {
    state.rounds.is_unwritable.then(|| {
        let text = format!("volume {volume}: not writable on {host}: {}", state.reason);
        Problem::new(ProblemKind::Disk, Subject::Host(host.to_owned()), text).with_instance(volume)
    })
}

/// Returns why no standby could take over, or `None` if one could, or if the volume only awaits a second host.
pub(super) fn reason(
    ReplicatedVolume { term, writer, copies, .. }: &ReplicatedVolume,
) -> Option<String> {
    let max_lag = term.policy.max_lag();
    let is_ruled_out = |standby| {
        let report = copies.iter().find(|(host, _)| term.copies.get(&standby) == Some(host));
        let Some((_, Some(state))) = report else { return true };
        // Without an age, the copy is damaged or its process has restarted. Only the former leaves a problem.
        state.behind_ms.map_or(!state.reason.is_empty(), |behind| behind > max_lag.0)
    };
    let impaired_writer = writer.as_ref().filter(|state| !state.reason.is_empty());
    // With a problem on the writer, a second host would not be enough.
    if !term.is_unprotected(is_ruled_out) || term.awaits_second_host && impaired_writer.is_none() {
        return None;
    }
    let mut reasons = Vec::new();
    if let Some(writer) = impaired_writer {
        reasons.push(format!("on {}, {}", term.writer, writer.reason));
    }
    for (host, state) in copies {
        reasons.push(match state.as_ref().and_then(|state| state.behind_ms) {
            Some(behind) if behind > max_lag.0 => {
                format!(
                    "the copy on {host} is {} s behind, and {} s are allowed",
                    behind / 1_000,
                    max_lag.0 / 1_000
                )
            }
            _ => format!("the copy on {host}: {}", copy_status(state.as_ref(), term.policy)),
        });
    }
    if copies.is_empty() {
        reasons.push("no other host is eligible to keep one. Add a host with `shoal node add`, or check the service's constraints and `shoal node ls`".to_owned());
    }
    Some(reasons.join("; "))
}
