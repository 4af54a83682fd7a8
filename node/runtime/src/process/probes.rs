//! Probes and hooks of a plain process. It listens on the host's own network, and a command runs as its user.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, Weak};
use std::time::Duration;

use async_trait::async_trait;
use shoal_model::lifecycle::probing::Outcome;

use super::task::Task;
use super::{RuntimeState, health};
use crate::probes::{self, Probing, Target};

/// The task owns its probes, so they must not keep it alive.
struct ProcessTarget {
    shared: Weak<RuntimeState>,
    task: Weak<Task>,
}

#[async_trait]
impl Target for ProcessTarget {
    fn address(&self) -> Option<IpAddr> {
        Some(Ipv4Addr::LOCALHOST.into())
    }

    async fn exec(&self, argv: &[String], timeout: Duration) -> Outcome {
        match self.task.upgrade() {
            Some(task) => health::check(&task, argv, timeout).await,
            None => Outcome::Skipped,
        }
    }

    fn is_suspended(&self) -> bool {
        false
    }

    async fn report(&self) {
        if let (Some(shared), Some(task)) = (self.shared.upgrade(), self.task.upgrade()) {
            shared.report(&task).await;
        }
    }
}

/// Starts the probes of a running task, before its first report.
pub(super) fn start(shared: &Arc<RuntimeState>, task: &Arc<Task>) {
    let target = ProcessTarget { shared: Arc::downgrade(shared), task: Arc::downgrade(task) };
    task.set_probing(
        task.lifecycle()
            .and_then(|lifecycle| Probing::start(task.id, None, &lifecycle, &shared.files, target)),
    );
}

/// Handles [`shoal_model::io::runtime::RuntimeAction::Check`].
pub(super) async fn check(task: &Arc<Task>) -> Outcome {
    if let Some(plan) = task.launch.as_ref().and_then(|launch| launch.health.as_ref()) {
        let outcome = health::check(task, &plan.argv, plan.timeout).await;
        if outcome != Outcome::Passed {
            return outcome;
        }
    }
    let target = ProcessTarget { shared: Weak::new(), task: Arc::downgrade(task) };
    probes::check_readiness(&task.lifecycle().unwrap_or_default(), &target).await
}

/// Ends the probes and runs the pre-stop hook. Returns the rest of the grace period.
pub(super) async fn prepare_stop(task: &Arc<Task>, grace: Duration) -> Duration {
    task.set_probing(None);
    let Some(lifecycle) = task.lifecycle() else { return grace };
    let target = ProcessTarget { shared: Weak::new(), task: Arc::downgrade(task) };
    probes::run_pre_stop(task.id, &lifecycle, &target, grace).await
}
