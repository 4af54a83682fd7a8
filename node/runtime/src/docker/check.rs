//! Runs a task's checks once, when the core asks for fresh evidence that it works.

use std::time::Duration;

use bollard::models::ContainerConfig;
use membership::id::TaskId;
use shoal_model::io::runtime::{CheckResult, ContainerState};
use shoal_model::lifecycle::probing::Outcome;

use super::probes::{ContainerTarget, address_of};
use super::{RuntimeState, check_output, observe};
use crate::ownership;
use crate::probes::{Target, check_readiness};

/// The engine's default for `interval` and `timeout`.
pub(super) const DEFAULT_DURATION: Duration = Duration::from_secs(30);

/// A duration of a health check, in which zero stands for the default.
pub(super) fn duration(nanos: Option<i64>) -> Option<Duration> {
    nanos.filter(|nanos| *nanos > 0).map(|nanos| Duration::from_nanos(nanos.unsigned_abs()))
}

/// The command and the timeout of the health check, in which the engine has merged those of the spec and the image.
pub(super) fn health_command(config: &ContainerConfig) -> Option<(Vec<String>, Duration)> {
    let check = config.healthcheck.as_ref()?;
    let (kind, arguments) = check.test.as_ref()?.split_first()?;
    let mut argv = match (kind.as_str(), &config.shell) {
        ("CMD", _) => Vec::new(),
        ("CMD-SHELL", Some(shell)) if !shell.is_empty() => shell.clone(),
        ("CMD-SHELL", _) => vec!["/bin/sh".to_owned(), "-c".to_owned()],
        _ => return None,
    };
    argv.extend_from_slice(arguments);
    (!arguments.is_empty()).then_some((argv, duration(check.timeout).unwrap_or(DEFAULT_DURATION)))
}

/// Handles [`shoal_model::io::runtime::RuntimeAction::Check`]. A container that has exited is reported by its event.
pub(super) async fn check(shared: &RuntimeState, task: TaskId, container: &str) -> CheckResult {
    let Ok(inspected) = observe::inspect_raw(shared, container).await else {
        return Outcome::Skipped.into();
    };
    let found = observe::parse_container(shared.owner, inspected.clone());
    let (Some(found), Some(config)) = (found, &inspected.config) else {
        return Outcome::Skipped.into();
    };
    let target = match shared.pods.get(task) {
        Some(pod) => pod.main_target(),
        None => Some(ContainerTarget::new(shared, &found, address_of(&inspected))),
    };
    let (Some(target), ContainerState::Running { .. }) = (target, found.state) else {
        return Outcome::Skipped.into();
    };
    if let Some((argv, timeout)) = health_command(config) {
        match target.exec_with_output(&argv, timeout).await {
            (Outcome::Passed, _) => shared.eager_checks.note_pass(&found.container),
            (Outcome::Failed(reason), output) if !target.is_suspended() => {
                let text = check_output::describe(&reason, &String::from_utf8_lossy(&output));
                let output = check_output::may_show(&inspected).then_some(text);
                return CheckResult { outcome: Outcome::Failed(reason), output };
            }
            _ => return Outcome::Skipped.into(),
        }
    }
    match ownership::lifecycle(task, |name| config.labels.as_ref()?.get(name)) {
        Some(lifecycle) => check_readiness(&lifecycle, &target).await.into(),
        None => Outcome::Passed.into(),
    }
}
