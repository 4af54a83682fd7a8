//! Runs health checks like Docker: periodically and with a timeout. `retries` consecutive failures make a task
//! unhealthy, and one success makes it healthy. Failures during the start period do not count.

use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use nix::sys::signal::Signal;
use shoal_model::io::runtime::ContainerHealth;
use shoal_model::lifecycle::probing::Outcome;
use tokio::time::Instant;

use super::RuntimeState;
use super::task::{Task, exit_code, signal_group};
use crate::probes::{exited, timed_out};

/// Runs checks until the task exits.
pub(super) async fn run(shared: Arc<RuntimeState>, task: Arc<Task>) {
    let Some(launch) = &task.launch else { return };
    let Some(plan) = &launch.health else { return };
    let checks = async {
        let started = Instant::now();
        let mut tracker = HealthTracker::new(plan.retries);
        loop {
            let starting = tracker.health == ContainerHealth::Starting
                && started.elapsed() < plan.start_period;
            let pause =
                if starting { plan.start_interval.min(plan.interval) } else { plan.interval };
            tokio::time::sleep(pause).await;
            let passed = check(&task, &plan.argv, plan.timeout).await == Outcome::Passed;
            let in_start_period = started.elapsed() < plan.start_period;
            if task.set_health(tracker.next(passed, in_start_period)) {
                shared.report(&task).await;
            }
        }
    };
    tokio::select! {
        () = checks => {}
        () = task.exited() => {}
        () = shared.shutdown.cancelled() => {}
    }
}

/// Runs a command with the task's user and environment.
pub(super) async fn check(task: &Task, argv: &[String], timeout: Duration) -> Outcome {
    let Some(launch) = &task.launch else { return Outcome::Skipped };
    let mut command = launch.build(argv, task.id, &task.dir.join("cwd"));
    // Unlike the task, the check is killed when shoal exits.
    command.stdout(Stdio::null()).stderr(Stdio::null()).kill_on_drop(true);
    let mut child = match command.spawn() {
        Ok(child) => child,
        Err(error) => return Outcome::Failed(format!("the command cannot be run: {error}")),
    };
    let pid = child.id();
    match tokio::time::timeout(timeout, child.wait()).await {
        Ok(status) => exited(status.map_or(-1, exit_code).into()),
        Err(_) => {
            // The child has not been reaped, so its process group ID cannot have been reused.
            if let Some(pid) = pid {
                let _ = signal_group(pid, Signal::SIGKILL);
            }
            let _ = child.wait().await;
            timed_out(timeout)
        }
    }
}

/// Derives the health status from individual check results.
#[derive(Debug)]
struct HealthTracker {
    health: ContainerHealth,
    failures: u32,
    retries: u32,
}

impl HealthTracker {
    fn new(retries: u32) -> Self {
        Self { health: ContainerHealth::Starting, failures: 0, retries: retries.max(1) }
    }

    fn next(&mut self, passed: bool, in_start_period: bool) -> ContainerHealth {
        if passed {
            self.failures = 0;
            self.health = ContainerHealth::Healthy;
        } else if !(in_start_period && self.health == ContainerHealth::Starting) {
            self.failures = self.failures.saturating_add(1);
            if self.failures >= self.retries {
                self.health = ContainerHealth::Unhealthy;
            }
        }
        self.health
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consecutive_failures_count_except_in_the_start_period() {
        let mut tracker = HealthTracker::new(2);
        let checks = [(false, true), (false, true), (false, true), (true, false), (false, false)];
        let statuses =
            checks.map(|(passed, in_start_period)| tracker.next(passed, in_start_period));
        use ContainerHealth::{Healthy, Starting, Unhealthy};
        assert_eq!(statuses, [Starting, Starting, Starting, Healthy, Healthy]);
        assert_eq!(tracker.next(true, false), Healthy);
        assert_eq!(tracker.next(false, false), Healthy);
        assert_eq!(tracker.next(false, false), Unhealthy);
        assert_eq!(tracker.next(true, false), Healthy);
    }
}
