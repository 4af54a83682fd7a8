//! The time limit of a job's run. It is the deadline of a Kubernetes Job, without that controller's other rules.

use membership::time::Millis;

use super::{ServiceSpec, SpecError, SubmittedSpec, invalid};
use crate::units::parse_duration;

/// Service label: A job's [time limit](docs/guides/jobs.md#time-limits), such as `1h`.
pub const LABEL: &str = "shoal.timeout";

/// # Errors
/// The label is not a duration, or the service could not be held to it.
pub fn parse(spec: &SubmittedSpec) -> Result<Option<Millis>, SpecError> {
    let Some(text) = spec.label(LABEL).filter(|text| !text.is_empty()) else { return Ok(None) };
    let reason = match parse_duration(text) {
        _ if !spec.mode.kind().is_job() => {
            "only a job can have a time limit; use the mode replicated-job or global-job".to_owned()
        }
        // A host ends a run by recording its failure, and restricted hosts send no records.
        _ if spec.pool().is_some() => {
            "restricted hosts cannot enforce it; run the command with `timeout` instead".to_owned()
        }
        Ok(limit) if limit >= Millis::from_secs(1) => return Ok(Some(limit)),
        Ok(_) => "it must be at least 1s; for no limit, remove the label".to_owned(),
        Err(reason) => reason,
    };
    Err(invalid(format!("label {LABEL}: {reason}")))
}

impl ServiceSpec {
    /// How long a run of the job may take, including its waits and retries.
    pub fn deadline(&self) -> Option<Millis> {
        let seconds = self.job_rules().and_then(|rules| rules.deadline_seconds);
        seconds.map(|seconds| Millis::from_secs(seconds.into())).or(self.timeout)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_job_on_full_members_takes_a_positive_duration() {
        let read = |mode: &str, value: &str, pool: Option<&str>| {
            let labels = json!({ LABEL: value, "shoal.pool": pool });
            parse(&SubmittedSpec::of(&json!({ "Mode": { mode: {} }, "Labels": labels })))
        };
        assert_eq!(read("GlobalJob", "1m30s", None), Ok(Some(Millis::from_secs(90))));
        for (mode, value, pool, reason) in [
            ("Replicated", "1h", None, "only a job"),
            ("ReplicatedJob", "1h", Some("edge"), "restricted hosts"),
            ("ReplicatedJob", "0", None, "at least 1s"),
            ("ReplicatedJob", "60", None, "not a duration"),
        ] {
            let error = read(mode, value, pool).unwrap_err().to_string();
            assert!(error.contains(reason), "{error}");
        }
    }
}
