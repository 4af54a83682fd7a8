//! What the core's reasons mean in Kubernetes' terms.

use shoal_model::reason::{Fault, Obstacle, Reason, RefusalCause, Refusals, Remark, Unready, Wait};

use crate::names;
use crate::resources::Resource;

/// The distinctions that the statuses and the events of pods make.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Meaning<'a> {
    /// A ConfigMap, a Secret or an account, by the name of its document.
    MissingObject(&'a str),
    InsufficientCpu,
    InsufficientMemory,
    ProbeNotPassed,
    Unhealthy,
    FailedOver,
    Unspecific,
}

pub(super) fn meaning(reason: &Reason) -> Meaning<'_> {
    match reason {
        Reason::Waiting(Wait::Document { name }) => Meaning::MissingObject(name),
        Reason::Blocked(
            Obstacle::NoSuitableNode { refusals: Refusals(refusal) }
            | Obstacle::PinnedElsewhere { refusals: Refusals(refusal), .. }
            | Obstacle::VolumeHostRefuses { refusal, .. },
        ) => match refusal.cause {
            RefusalCause::Cpu => Meaning::InsufficientCpu,
            RefusalCause::Memory => Meaning::InsufficientMemory,
            RefusalCause::Affinity | RefusalCause::Other => Meaning::Unspecific,
        },
        Reason::Waiting(
            Wait::StartupProbe
            | Wait::FailingStartupProbe { .. }
            | Wait::ReadinessProbe
            | Wait::FailingReadinessProbe { .. },
        )
        | Reason::Unready(Unready::ReadinessProbe { .. }) => Meaning::ProbeNotPassed,
        Reason::Remark(Remark::UnreadyReplacement { reason: cause })
        | Reason::Failed(Fault::FailedWatch { cause })
        | Reason::OfContainer { reason: cause, .. }
            if meaning(cause) == Meaning::ProbeNotPassed =>
        {
            Meaning::ProbeNotPassed
        }
        Reason::Failed(Fault::Unhealthy { .. }) => Meaning::Unhealthy,
        Reason::Remark(
            Remark::OutdatedVolume { .. }
            | Remark::OutdatedVolumeOfUnknownAge { .. }
            | Remark::LostWriter { .. }
            | Remark::LostWriterOfUnknownAge { .. }
            | Remark::Volume { .. },
        ) => Meaning::FailedOver,
        Reason::Activity(_)
        | Reason::Waiting(_)
        | Reason::Blocked(_)
        | Reason::Unready(_)
        | Reason::Remark(_)
        | Reason::Stopped(_)
        | Reason::Failed(_)
        | Reason::OfContainer { .. }
        | Reason::Other(_)
        | Reason::Sentence(_) => Meaning::Unspecific,
    }
}

/// Puts a reason into the words that Kubernetes' users search for.
pub(super) fn reword(reason: &Reason) -> String {
    in_kubernetes_words(reason).unwrap_or_else(|| reason.to_string())
}

/// Whether the task waits for something that Kubernetes does not consider a failure.
pub(super) fn is_ordinary_wait(reason: &Reason) -> bool {
    matches!(reason, Reason::Waiting(_)) && in_kubernetes_words(reason).is_none()
}

fn in_kubernetes_words(reason: &Reason) -> Option<String> {
    match meaning(reason) {
        Meaning::MissingObject(document) => {
            let (_, plural, name) = names::split_document(document)?;
            Some(format!("{} {name:?} not found", Resource::of_plural(plural)?.kind.to_lowercase()))
        }
        Meaning::InsufficientCpu => Some(format!("Insufficient cpu: {reason}")),
        Meaning::InsufficientMemory => Some(format!("Insufficient memory: {reason}")),
        Meaning::ProbeNotPassed
        | Meaning::Unhealthy
        | Meaning::FailedOver
        | Meaning::Unspecific => None,
    }
}
