//! Runs the primary probe of a task beside its other probes. [`shoal_model::lifecycle::primary`] decides what runs when.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use membership::id::TaskId;
use shoal_model::lifecycle::primary::PrimaryProber;
use shoal_model::lifecycle::probing::Outcome;
use shoal_model::spec::lifecycle::Lifecycle;
use shoal_system::task::spawn_task;
use tokio_util::task::AbortOnDropHandle;

use super::{EPOCH, Target, now, run_check};
use crate::MemoryFiles;

/// The name under which the verdict is saved.
const VERDICT: &str = "primary";

/// The probe runs until this is dropped.
#[derive(Debug)]
pub(super) struct PrimaryProbing {
    is_primary: Arc<AtomicBool>,
    _running: AbortOnDropHandle<()>,
}

impl PrimaryProbing {
    /// Starts the probe, or continues that of an earlier shoal process. It waits until `has_started` returns true.
    pub(super) fn start(
        task: TaskId,
        lifecycle: &Lifecycle,
        files: &Arc<MemoryFiles>,
        target: &Arc<impl Target>,
        has_started: impl Fn() -> bool + Send + 'static,
    ) -> Option<Self> {
        let mut prober = PrimaryProber::new(lifecycle, files.load(task, VERDICT), now())?;
        let is_primary = Arc::new(AtomicBool::new(prober.is_primary()));
        let (shared, files, target) =
            (Arc::clone(&is_primary), Arc::clone(files), Arc::clone(target));
        let running = spawn_task::<()>(async move {
            let mut logged = Outcome::Skipped;
            loop {
                tokio::time::sleep_until(*EPOCH + Duration::from_millis(prober.due().0)).await;
                let timeout = Duration::from_millis(prober.probe().timeout.0);
                let mut outcome = Outcome::Skipped;
                if has_started() {
                    outcome = run_check(&*target, &prober.probe().action, timeout, None).await;
                }
                let before = prober.verdict();
                prober.record(&outcome, now());
                if prober.verdict() != before {
                    files.save(task, VERDICT, &prober.verdict());
                }
                if outcome != logged && outcome != Outcome::Skipped {
                    log(task, &outcome);
                    logged = outcome;
                }
                if shared.swap(prober.is_primary(), Ordering::Relaxed) != prober.is_primary() {
                    target.report().await;
                }
            }
        });
        Some(Self { is_primary, _running: AbortOnDropHandle::new(running) })
    }

    /// Forgets the verdict about the previous run of a container.
    pub(super) fn reset(task: TaskId, files: &MemoryFiles) {
        if files.load::<bool>(task, VERDICT).is_some() {
            files.save(task, VERDICT, &None::<bool>);
        }
    }

    pub(super) fn is_primary(&self) -> bool {
        self.is_primary.load(Ordering::Relaxed)
    }
}

/// A failure is normal for a standby, so its reason is in no task's status.
fn log(task: TaskId, outcome: &Outcome) {
    if let Outcome::Failed(reason) = outcome {
        tracing::info!(%task, reason, "the primary probe does not pass");
    } else {
        tracing::info!(%task, "the primary probe passes");
    }
}
