//! The result of a rollout.

use shoal_model::io::releases::ReleaseOutcome;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    Succeeded,
    /// The specs are stored, but nobody has seen them reach all replicas.
    Unverified,
    Failed(DeployFailure),
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeployFailure {
    /// The first service that has failed. `None` after an interruption.
    pub service: Option<String>,
    pub reason: String,
    /// The event after which going back is the user's decision, such as "the job shop_migrate has started".
    pub no_return: Option<String>,
    /// The services that run their previous version again.
    pub went_back: Vec<String>,
    /// The services that could not go back, each with the reason.
    pub stuck: Vec<(String, String)>,
    /// The other services whose new spec is stored.
    pub updated: Vec<String>,
    /// Those of `updated` that the cluster is still updating, or whose job is still running.
    pub in_progress: Vec<String>,
    pub not_deployed: Vec<String>,
}

impl Verdict {
    pub fn outcome(&self) -> ReleaseOutcome {
        match self {
            Self::Succeeded => ReleaseOutcome::Succeeded,
            Self::Unverified => ReleaseOutcome::Unverified,
            Self::Failed(_) => ReleaseOutcome::Failed,
        }
    }
}

impl DeployFailure {
    pub fn summary(&self) -> String {
        match &self.service {
            Some(service) => format!("{service}: {}", self.reason),
            None => self.reason.clone(),
        }
    }
}
