//! Why a task waits or has ended, and why a host is in its state.
//!
//! A reason is a value from where it arises to where it is shown, and code never matches on its wording. Peers get it in its
//! [`encoding`]. Records keep only its sentence, which [`stored`] reads back. **A released sentence must therefore not change.**
//!
//! Each sentence of a task also has a *kind*: a stable name for scripts, which related sentences share. The manual's page of
//! messages lists the kinds.

pub mod encoding;
mod ended;
mod hosts;
pub mod previous;
mod refusal;
mod running;
mod sentences;
pub mod stored;
#[cfg(test)]
mod tests;
mod waiting;
pub mod wording;

use std::fmt;

pub use ended::{Fault, Stop};
pub use hosts::{MemberReason, ProvisionReason};
pub use refusal::{Refusal, RefusalCause, Refusals};
pub use running::{Activity, Remark, Unready};
use sentences::Texts;
use serde::{Deserialize, Serialize};
pub use waiting::{Obstacle, Wait};

/// The status message or the error of a task.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reason {
    Activity(Activity),
    Waiting(Wait),
    Blocked(Obstacle),
    Unready(Unready),
    Remark(Remark),
    Stopped(Stop),
    Failed(Fault),
    /// The reason of one of a pod's containers, which is named as in `sidecar proxy`.
    OfContainer {
        container: String,
        reason: Box<Self>,
    },
    /// Free text, such as an error of the engine.
    Other(String),
    /// A reason that is about to be written as its sentence. It is read back as one of the other variants.
    #[serde(skip)]
    Sentence(String),
}

impl Reason {
    /// The stable name that accompanies the sentence in shoal's own JSON.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Activity(activity) => activity.kind(),
            Self::Waiting(wait) => wait.kind(),
            Self::Blocked(obstacle) => obstacle.kind(),
            Self::Unready(unready) => unready.kind(),
            Self::Remark(remark) => remark.kind(),
            Self::Stopped(stop) => stop.kind(),
            Self::Failed(fault) => fault.kind(),
            Self::OfContainer { reason, .. } => reason.kind(),
            Self::Other(_) | Self::Sentence(_) => "other",
        }
    }

    pub fn is_empty(&self) -> bool {
        matches!(self, Self::Other(text) if text.is_empty())
    }

    /// The innermost reason, if this one only says which container or task it concerns, or when it was noticed.
    pub fn root_cause(&self) -> &Self {
        match self {
            Self::OfContainer { reason, .. }
            | Self::Remark(Remark::UnreadyReplacement { reason })
            | Self::Failed(Fault::FailedWatch { cause: reason }) => reason.root_cause(),
            _ => self,
        }
    }

    /// All texts among its details. They may be shortened without changing what the reason means.
    pub fn texts_mut(&mut self) -> Vec<&mut String> {
        match self {
            Self::Activity(activity) => activity.texts_mut(),
            Self::Waiting(wait) => wait.texts_mut(),
            Self::Blocked(obstacle) => obstacle.texts_mut(),
            Self::Unready(unready) => unready.texts_mut(),
            Self::Remark(remark) => remark.texts_mut(),
            Self::Stopped(stop) => stop.texts_mut(),
            Self::Failed(fault) => fault.texts_mut(),
            Self::OfContainer { reason, .. } => Self::texts_mut(reason),
            Self::Other(text) | Self::Sentence(text) => vec![text],
        }
    }

    /// Whether an update stands still until an operator promotes its canary.
    pub fn awaits_promotion(&self) -> bool {
        matches!(
            self,
            Self::Blocked(Obstacle::Promotion { .. } | Obstacle::PromotionOrRequests { .. })
        )
    }

    /// The replica that has preempted the task, as `SERVICE.SLOT`.
    pub fn preemptor(&self) -> Option<&str> {
        match self {
            Self::Stopped(
                Stop::PreemptedByPriority { replica, .. }
                | Stop::PreemptedByShare { replica }
                | Stop::Preempted { replica },
            ) => Some(replica),
            _ => None,
        }
    }
}

impl Default for Reason {
    fn default() -> Self {
        Self::Other(String::new())
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Activity(activity) => activity.fmt(f),
            Self::Waiting(wait) => wait.fmt(f),
            Self::Blocked(obstacle) => obstacle.fmt(f),
            Self::Unready(unready) => unready.fmt(f),
            Self::Remark(remark) => remark.fmt(f),
            Self::Stopped(stop) => stop.fmt(f),
            Self::Failed(fault) => fault.fmt(f),
            Self::OfContainer { container, reason } => write!(f, "{container}: {reason}"),
            Self::Other(text) | Self::Sentence(text) => f.write_str(text),
        }
    }
}

/// Prints the quoted sentence, so that the simulator's traces do not depend on the names of variants.
impl fmt::Debug for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.to_string(), f)
    }
}

macro_rules! convert_groups {
    ($($variant:ident($group:ty)),*) => {$(
        impl From<$group> for Reason {
            fn from(reason: $group) -> Self {
                Self::$variant(reason)
            }
        }
    )*};
}

convert_groups!(
    Activity(Activity),
    Waiting(Wait),
    Blocked(Obstacle),
    Unready(Unready),
    Remark(Remark),
    Stopped(Stop),
    Failed(Fault),
    Other(String)
);
