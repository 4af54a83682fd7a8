//! Measures the freezes of a container at its cgroup. The node's log lacks those that end without a round.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};

const SAMPLE_INTERVAL: Duration = Duration::from_millis(1);

/// Runs `work`, and also returns the length of each freeze during it, in milliseconds. `flag` is the container's
/// [`tests::Host::freeze_flag`].
pub(crate) fn record<T>(flag: &Path, work: impl FnOnce() -> Result<T>) -> Result<(T, Vec<f64>)> {
    let flag = File::open(flag).with_context(|| format!("cannot open {}", flag.display()))?;
    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        let sampler = scope.spawn(|| sample(&flag, &is_done));
        let result = work();
        is_done.store(true, Ordering::Relaxed);
        let freezes = sampler.join().map_err(|_| anyhow!("the sampler has panicked"))?;
        Ok((result?, freezes?))
    })
}

fn sample(flag: &File, is_done: &AtomicBool) -> Result<Vec<f64>> {
    let mut freezes = Vec::new();
    let mut frozen_since: Option<Instant> = None;
    while frozen_since.is_some() || !is_done.load(Ordering::Relaxed) {
        let mut state = [0];
        flag.read_exact_at(&mut state, 0).context("the container has ended")?;
        if state == *b"1" {
            frozen_since.get_or_insert_with(Instant::now);
        } else if let Some(since) = frozen_since.take() {
            freezes.push(since.elapsed().as_secs_f64() * 1e3);
        }
        thread::sleep(SAMPLE_INTERVAL);
    }
    Ok(freezes)
}
