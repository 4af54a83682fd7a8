//! Notices background work that has ended or panicked.
//!
//! A node without one of its workers would look healthy while it no longer replicates or enforces anything. It exits
//! instead, so that its service manager restarts it or its peers take over. Any other panic ends only the task in which
//! it occurs, and is shown as a warning.

use std::panic::{self, AssertUnwindSafe};
use std::sync::{Mutex, Once};

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use shoal_system::lock::locked;
use tokio::task::JoinSet;

/// The source location of the latest panic in this process. The message may contain secrets, so only the log has it.
static LAST_PANIC: Mutex<Option<String>> = Mutex::new(None);

/// The workers of a node. Dropping it aborts them.
#[derive(Default)]
pub(super) struct Supervisor {
    /// Each task returns its name if it has failed.
    workers: JoinSet<Option<&'static str>>,
}

impl Supervisor {
    /// Starts a worker that must run for as long as the core does.
    pub(super) fn spawn(
        &mut self,
        name: &'static str,
        work: impl Future<Output = ()> + Send + 'static,
    ) {
        self.watch(AssertUnwindSafe(work.boxed()).catch_unwind().map(move |_| Some(name)).boxed());
    }

    /// Starts a worker that may return, but must not panic.
    pub(super) fn spawn_finite(
        &mut self,
        name: &'static str,
        work: impl Future<Output = ()> + Send + 'static,
    ) {
        let work = AssertUnwindSafe(work.boxed()).catch_unwind();
        self.watch(work.map(move |result| result.is_err().then_some(name)).boxed());
    }

    fn watch(&mut self, worker: BoxFuture<'static, Option<&'static str>>) {
        self.workers.spawn(worker);
    }

    /// Waits until a worker fails, and returns its name.
    pub(super) async fn wait_for_failure(&mut self) -> &'static str {
        while let Some(ended) = self.workers.join_next().await {
            if let Ok(Some(name)) = ended {
                return name;
            }
        }
        std::future::pending().await
    }
}

/// Makes every later panic appear in [`panic_warning`].
pub(super) fn record_panics() {
    static INSTALLED: Once = Once::new();
    INSTALLED.call_once(|| {
        let previous = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            *locked(&LAST_PANIC) = info.location().map(ToString::to_string);
            previous(info);
        }));
    });
}

pub(super) fn panic_warning() -> Option<String> {
    let location = locked(&LAST_PANIC).clone()?;
    Some(format!(
        "shoal panicked at {location}, and some of its work may have stopped. This is a bug: restart shoal on this host, and report it with the log"
    ))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    async fn next_failure(supervisor: &mut Supervisor) -> &'static str {
        tokio::time::timeout(Duration::from_secs(30), supervisor.wait_for_failure()).await.unwrap()
    }

    #[tokio::test]
    async fn a_worker_that_ends_or_panics_is_noticed() {
        record_panics();
        let mut supervisor = Supervisor::default();
        supervisor.spawn_finite("finished", async {});
        supervisor.spawn("running", std::future::pending());
        supervisor.spawn("ended", async {});
        assert_eq!(next_failure(&mut supervisor).await, "ended");
        supervisor.spawn_finite("panicked", async { panic!("a deliberate panic") });
        assert_eq!(next_failure(&mut supervisor).await, "panicked");
        assert!(panic_warning().is_some());
    }
}
