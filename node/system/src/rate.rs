//! Optional bandwidth limit for sending images or volume copies to other hosts.

use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::{Instant, sleep_until};

#[derive(Debug)]
pub struct BandwidthLimiter {
    bytes_per_second: Option<u64>,
    /// The time at which all bytes admitted so far will have been sent.
    free_at: Mutex<Instant>,
}

impl BandwidthLimiter {
    pub fn new(bytes_per_second: Option<u64>) -> Self {
        Self { bytes_per_second, free_at: Mutex::new(Instant::now()) }
    }

    /// Waits until `bytes` more may be sent.
    pub async fn acquire(&self, bytes: usize) {
        let Some(rate) = self.bytes_per_second else { return };
        let turn = {
            let mut free_at = self.free_at.lock().await;
            let turn = (*free_at).max(Instant::now());
            *free_at = turn + Duration::from_secs_f64(bytes as f64 / rate.max(1) as f64);
            turn
        };
        sleep_until(turn).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn limit_is_shared_by_concurrent_senders() {
        let rate = BandwidthLimiter::new(Some(1_000_000));
        let start = Instant::now();
        let send = || async {
            for _ in 0..50 {
                rate.acquire(100_000).await;
            }
        };
        tokio::join!(send(), send());
        // The last frame is admitted before its own transfer time has passed.
        assert_eq!(start.elapsed().as_millis(), 9_900);
        let start = Instant::now();
        BandwidthLimiter::new(None).acquire(usize::MAX).await;
        assert_eq!(start.elapsed(), Duration::ZERO);
    }
}
