//! Reports a store whose disk hangs. A write that never returns is not an error, so nothing else would show it.

use std::pin::pin;
use std::time::Duration;

use shoal_system::problems::Problems;
use tokio::time::{sleep, timeout};

/// The interval between probes, and the time that one may take.
const INTERVAL: Duration = Duration::from_secs(10);

/// `probe` must make a request that waits behind the store's writes.
pub(super) async fn watch_store<F: Future>(probe: impl Fn() -> F, problems: Problems) {
    loop {
        sleep(INTERVAL).await;
        let mut response = pin!(probe());
        if timeout(INTERVAL, &mut response).await.is_err() {
            let text = format!(
                "a write to the data directory has taken more than {INTERVAL:?}: this node stores and applies no changes until its disk responds. Use another node"
            );
            problems.set("store", [text]);
            response.await;
            problems.set("store", []);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_hung_store_is_reported_until_it_responds() {
        let problems = Problems::default();
        tokio::spawn(watch_store(|| sleep(INTERVAL * 3), problems.clone()));
        for expected in [0, 1, 0] {
            sleep(INTERVAL * 3 / 2).await;
            assert_eq!(problems.list().len(), expected);
        }
    }
}
