//! Discounts health check failures caused by shoal freezing a container.
//!
//! shoal freezes a container's cgroup without the engine's knowledge: for a replication round, for an export, or while
//! it has no lease. The OCI runtime rejects a check that starts during the freeze, and a check in progress may time
//! out. The engine counts both as failures, so its health status is checked against its log of recent results.

use bollard::models::{ContainerInspectResponse, HealthConfig, HealthcheckResult};
use membership::time::{Millis, Wall};
use shoal_model::rfc3339;
use shoal_model::spec::schema::HealthCheck;

/// The engine's default for `retries`.
const DEFAULT_RETRIES: usize = 3;
/// The number of results that the engine logs.
const LOG_LENGTH: usize = 5;
/// The exit code that the engine logs for a check that did not run to completion.
const NOT_RUN: i64 = -1;

/// Returns the allowance of a container's health check, in which the engine has merged those of the spec and the image.
pub(super) fn allowance(config: &HealthConfig) -> Millis {
    let check = HealthCheck {
        interval: config.interval.unwrap_or_default(),
        timeout: config.timeout.unwrap_or_default(),
        retries: config.retries.unwrap_or_default(),
        start_period: config.start_period.unwrap_or_default(),
        ..HealthCheck::default()
    };
    check.allowance()
}

/// Returns whether a container is reported unhealthy only because it was frozen. Only containers with volumes are
/// frozen.
pub(super) fn failed_by_freezing(container: &ContainerInspectResponse, has_volumes: bool) -> bool {
    let health = container.state.as_ref().and_then(|state| state.health.as_ref());
    let log = health.and_then(|health| health.log.as_deref()).unwrap_or_default();
    let streak = health.and_then(|health| usize::try_from(health.failing_streak?).ok());
    has_volumes && is_excused(log, streak.unwrap_or(0), retries_of(container))
}

/// For a container that the engine reports as starting, so that all its checks have failed: whether those that began after
/// `since` would have made a healthy one unhealthy. With more retries than the log can show, a full log counts.
pub(super) fn has_failed_since(
    container: &ContainerInspectResponse,
    since: Wall,
    has_volumes: bool,
) -> bool {
    let health = container.state.as_ref().and_then(|state| state.health.as_ref());
    let log = health.and_then(|health| health.log.as_deref()).unwrap_or_default();
    let is_later = |result: &&HealthcheckResult| {
        result.start.as_deref().and_then(rfc3339::to_wall).is_some_and(|start| start > since)
    };
    let streak = log.iter().rev().take_while(is_later).count();
    let retries = retries_of(container).min(LOG_LENGTH);
    streak >= retries && !(has_volumes && is_excused(log, streak, retries))
}

fn retries_of(container: &ContainerInspectResponse) -> usize {
    let check = container.config.as_ref().and_then(|config| config.healthcheck.as_ref());
    let retries = check.and_then(|check| usize::try_from(check.retries?).ok());
    retries.filter(|retries| *retries > 0).unwrap_or(DEFAULT_RETRIES)
}

/// `log` holds the most recent results, oldest first. `streak` is the number of consecutive failures.
fn is_excused(log: &[HealthcheckResult], streak: usize, retries: usize) -> bool {
    let failed = &log[log.len().saturating_sub(streak)..];
    let aborted_with = |result: &HealthcheckResult, text: &str| {
        result.exit_code == Some(NOT_RUN)
            && result.output.as_deref().is_some_and(|output| output.contains(text))
    };
    let refused = failed.iter().filter(|result| aborted_with(result, "paused")).count();
    // A check in progress when the freeze began is the first of its streak, and looks like any other timeout.
    let caught = streak == failed.len()
        && failed.first().is_some_and(|result| aborted_with(result, "exceeded timeout"));
    let excused = refused + usize::from(caught);
    excused > 0 && failed.len() - excused < retries
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `o`: passed, `f`: failed, `p`: refused while frozen, `t`: timed out.
    fn excused(results: &str, retries: usize) -> bool {
        let result = |letter| {
            let (code, output) = match letter {
                'o' => (0, ""),
                'f' => (1, "replication is paused"),
                'p' => (
                    -1,
                    "OCI runtime exec failed: exec failed: cannot exec in a paused container: unknown",
                ),
                _ => (-1, "Health check exceeded timeout (1s)"),
            };
            HealthcheckResult {
                exit_code: Some(code),
                output: Some(output.to_owned()),
                ..Default::default()
            }
        };
        let log: Vec<HealthcheckResult> = results.chars().map(result).collect();
        let streak = results.chars().rev().take_while(|letter| *letter != 'o').count();
        is_excused(&log[log.len().saturating_sub(5)..], streak, retries)
    }

    #[test]
    fn a_pass_is_contradicted_only_by_enough_later_failures_of_a_running_container() {
        let has_failed = |pass_second: u64, retries: u32, output: &str| {
            let log = Vec::from_iter((1..=5).map(|second| {
                let start = format!("1970-01-01T01:00:0{second}.5+01:00");
                serde_json::json!({ "Start": start, "ExitCode": NOT_RUN, "Output": output })
            }));
            let container = serde_json::json!({
                "Config": { "Healthcheck": { "Retries": retries } },
                "State": { "Health": { "Log": log } },
            });
            has_failed_since(
                &serde_json::from_value(container).unwrap(),
                Wall(pass_second * 1_000),
                true,
            )
        };
        assert_eq!([3, 4].map(|second| has_failed(second, 0, "")), [true, false]);
        assert_eq!([1, 2].map(|second| has_failed(second, 300, "")), [true, false]);
        assert!(!has_failed(0, 3, "cannot exec in a paused container"));
    }

    #[test]
    fn only_failures_of_a_running_container_count() {
        for (results, retries) in [("oop", 1), ("ot", 1), ("otpp", 3), ("pppppp", 3), ("ppppff", 3)]
        {
            assert!(excused(results, retries), "{results}");
        }
        for (results, retries) in
            [("of", 1), ("ott", 1), ("ppfff", 3), ("otttt", 3), ("pfffffff", 7)]
        {
            assert!(!excused(results, retries), "{results}");
        }
    }
}
