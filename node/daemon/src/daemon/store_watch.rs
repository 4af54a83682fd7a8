//! Reports a store whose disk hangs. A write that never returns is not an error, so nothing else would show it.

use std::pin::pin;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use crate::core_handle::ProblemReporter;

/// The interval between probes, and the time that one may take.
const INTERVAL: Duration = Duration::from_secs(10);

/// `probe` must make a request that waits behind the store's writes.
pub(super) async fn watch_store<F: Future>(probe: impl Fn() -> F, mut problems: ProblemReporter) {
    loop {
        sleep(INTERVAL).await;
        let mut response = pin!(probe());
        if timeout(INTERVAL, &mut response).await.is_err() {
            let text = format!(
                "a write to the data directory has taken more than {INTERVAL:?}: this node stores and applies no changes until its disk responds. Use another node"
            );
            problems.set(vec![text]).await;
            response.await;
            problems.set(Vec::new()).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use node::io::runtime::RuntimeEvent;
    use tokio::sync::watch;

    use super::*;
    use crate::core_handle::{CoreHandle, Request};

    #[tokio::test(start_paused = true)]
    async fn a_hung_store_is_reported_until_it_responds() {
        let (core, mut requests) = CoreHandle::new(watch::Sender::default().subscribe());
        tokio::spawn(watch_store(|| sleep(INTERVAL * 3), core.problems("store")));
        for expected in [1, 0] {
            let request = timeout(INTERVAL * 10, requests.recv()).await.unwrap();
            let Some(Request::Runtime(RuntimeEvent::Problems { texts, .. })) = request else {
                panic!("no report")
            };
            assert_eq!(texts.len(), expected);
        }
    }
}
