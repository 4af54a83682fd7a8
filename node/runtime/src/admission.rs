//! Concurrency limits for runtime actions.
//!
//! More concurrent requests do not make an engine start containers faster; they only add latency. Measured on two
//! cores, 4 to 8 concurrent calls reach its limit of about nine starts per second, and with 50 each call takes eight
//! seconds. Stops and removals have separate limits, so that removing a large service does not delay starting a small
//! one. Listing has its own permit, so that a resync always gets through.

use std::sync::Arc;

use shoal_model::io::runtime::RuntimeAction;
use shoal_model::lifecycle::probing::Outcome;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Maximum number of pending actions. Further actions fail immediately. The core throttles itself far below this, so
/// the bound is only a safeguard.
const MAX_WAITING_ACTIONS: usize = 4096;

/// Returns the maximum number of concurrent starts: three per CPU, and at least six. A start mostly waits for the
/// kernel and other processes, so a lower limit would leave CPUs idle.
fn max_concurrent_starts() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from).saturating_mul(3).max(6)
}

/// Maximum number of concurrent stops. A stop mostly waits for the container to exit, which is cheap.
const MAX_CONCURRENT_STOPS: usize = 256;
const MAX_CONCURRENT_LISTS: usize = 1;

/// Semaphores for pending actions and for each kind of running action.
#[derive(Debug)]
pub(super) struct ActionLimiter {
    waiting: Arc<Semaphore>,
    starts: Arc<Semaphore>,
    stops: Arc<Semaphore>,
    removals: Semaphore,
    checks: Semaphore,
    lists: Arc<Semaphore>,
}

impl ActionLimiter {
    pub(super) fn new() -> Self {
        Self {
            waiting: Arc::new(Semaphore::new(MAX_WAITING_ACTIONS)),
            starts: Arc::new(Semaphore::new(max_concurrent_starts())),
            stops: Arc::new(Semaphore::new(MAX_CONCURRENT_STOPS)),
            // Removals load the engine as much as starts do, but starts matter more.
            removals: Semaphore::new(max_concurrent_starts().div_ceil(2)),
            checks: Semaphore::new(max_concurrent_starts().div_ceil(2)),
            lists: Arc::new(Semaphore::new(MAX_CONCURRENT_LISTS)),
        }
    }

    /// Takes a queue permit without waiting. Returns `None` if the queue is full.
    pub(super) fn try_enqueue(&self) -> Option<OwnedSemaphorePermit> {
        self.waiting.clone().try_acquire_owned().ok()
    }

    /// Waits for a permit to run an action of this kind.
    pub(super) async fn acquire(&self, action: &RuntimeAction) -> Option<OwnedSemaphorePermit> {
        let semaphore = match action {
            RuntimeAction::Start(_) => &self.starts,
            // Pulls have their own limit.
            RuntimeAction::Prepare { .. } => return None,
            // The core runs one at a time for a task, and one that hangs must not hold up those of other services.
            RuntimeAction::Check { .. } => return None,
            RuntimeAction::Stop { .. }
            | RuntimeAction::Remove { .. }
            | RuntimeAction::Refresh { .. } => &self.stops,
            RuntimeAction::List | RuntimeAction::Networks { .. } => &self.lists,
        };
        // The semaphores are never closed, so this cannot fail.
        semaphore.clone().acquire_owned().await.ok()
    }

    /// Reacquires a start permit that was released temporarily.
    pub(super) async fn acquire_start(&self) -> Option<OwnedSemaphorePermit> {
        self.starts.clone().acquire_owned().await.ok()
    }

    /// Waits for a permit for the removal that follows a stop.
    pub(super) async fn acquire_removal(&self) -> Option<tokio::sync::SemaphorePermit<'_>> {
        self.removals.acquire().await.ok()
    }

    /// Waits for a permit for an optional health check. Returns `None` while the engine runs as many starts as it may.
    pub(super) async fn acquire_check(&self) -> Option<tokio::sync::SemaphorePermit<'_>> {
        let permit = self.checks.acquire().await.ok()?;
        (self.starts.available_permits() > 0).then_some(permit)
    }
}

/// Returns the failure result for an action rejected because the queue is full.
pub(super) fn queue_full_result(action: &RuntimeAction) -> shoal_model::io::runtime::ActionResult {
    use shoal_model::io::runtime::{ActionResult, StartFailure};
    let message = format!(
        "{MAX_WAITING_ACTIONS} actions are already queued for this node's engine: nothing was done"
    );
    match action {
        RuntimeAction::Start(_) | RuntimeAction::Prepare { .. } => ActionResult::StartFailed {
            reason: StartFailure::EngineUnavailable,
            message: message.into(),
        },
        RuntimeAction::Stop { .. } | RuntimeAction::Remove { .. } => {
            ActionResult::StopFailed { message }
        }
        RuntimeAction::Refresh { .. } => ActionResult::RefreshFailed { message },
        RuntimeAction::Check { .. } => ActionResult::Checked(Outcome::Skipped.into()),
        RuntimeAction::List => ActionResult::ListFailed { message },
        RuntimeAction::Networks { .. } => ActionResult::NetworksFailed { message },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn optional_checks_give_way_to_a_burst_of_starts() {
        let limiter = ActionLimiter::new();
        let mut starts = Vec::new();
        for _ in 0..max_concurrent_starts() {
            assert!(limiter.acquire_check().await.is_some());
            starts.push(limiter.acquire_start().await);
        }
        assert!(limiter.acquire_check().await.is_none());
        drop(starts);
        assert!(limiter.acquire_check().await.is_some());
    }
}
