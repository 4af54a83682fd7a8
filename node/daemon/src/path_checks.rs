//! Runs the checks of the data path, periodically and on request, and publishes their warnings.

use shoal_core::Node;
use shoal_handle::CoreHandle;
use shoal_network::paths::{Depth, PathChecker, Round};
use shoal_system::problems::Problems;
use tokio::sync::{mpsc, oneshot, watch};

/// Requests beyond this number wait to be queued.
const REQUEST_QUEUE: usize = 4;

/// A handle to the worker.
#[derive(Clone, Debug)]
pub(super) struct PathChecks {
    requests: mpsc::Sender<oneshot::Sender<Round>>,
    /// [`Round::is_isolated`] of the latest round.
    pub(super) is_isolated: watch::Receiver<bool>,
}

impl PathChecks {
    /// Returns the handle and the worker, which ends when the core does.
    pub(super) fn new(
        mut checker: PathChecker,
        core: CoreHandle,
        problems: Problems,
    ) -> (Self, impl Future<Output = ()>) {
        let (sender, mut requests) = mpsc::channel::<oneshot::Sender<Round>>(REQUEST_QUEUE);
        let (isolation, is_isolated) = watch::channel(false);
        let worker = async move {
            loop {
                let (depth, reply) = tokio::select! {
                    () = tokio::time::sleep(checker.delay()) => (Depth::Sample, None),
                    Some(reply) = requests.recv() => (Depth::Thorough, Some(reply)),
                };
                let Some(peers) = core.read(Node::healthy_hosts).await else { return };
                let round = checker.check(&peers, depth).await;
                problems.set("data path", checker.warnings());
                problems.set("outbound traffic", round.outbound_problem.clone());
                isolation.send_replace(round.is_isolated);
                if let Some(reply) = reply {
                    // Fails only if the client is gone.
                    let _ = reply.send(round);
                }
            }
        };
        (Self { requests: sender, is_isolated }, worker)
    }

    /// Runs a thorough round. Returns `None` if the node is stopping.
    pub(super) async fn run_now(&self) -> Option<Round> {
        let (reply, round) = oneshot::channel();
        self.requests.send(reply).await.ok()?;
        round.await.ok()
    }
}
