//! Metrics that show whether the node keeps up: the core loop's queue lengths, timer lateness and disk write latency.

use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use shoal_system::lock::locked;

use super::histogram::{self, Histogram};
use super::text::{Kind, Page};

/// The lengths of the core loop's input queues.
#[derive(Clone, Copy, Debug, Default)]
pub struct QueueLengths {
    pub peers: usize,
    pub engine: usize,
    pub disk: usize,
    pub api: usize,
}

#[derive(Clone, Copy, Debug, Default)]
struct TimingData {
    waiting: QueueLengths,
    late: Histogram,
    writes: Histogram,
}

/// Updated by the core loop and read at scrape time.
#[derive(Debug, Default)]
pub struct LoopTimings(Mutex<TimingData>);

impl LoopTimings {
    fn data(&self) -> MutexGuard<'_, TimingData> {
        // No code panics while holding the lock.
        locked(&self.0)
    }

    /// Records how late the loop handled a deadline.
    pub fn record_lateness(&self, late: Duration) {
        self.data().late.observe(late);
    }

    /// Records the duration of a disk write, whether or not it succeeded.
    pub fn record_write(&self, took: Duration) {
        self.data().writes.observe(took);
    }

    pub fn set_queue_lengths(&self, waiting: QueueLengths) {
        self.data().waiting = waiting;
    }

    pub(super) fn render(&self, page: &mut Page) {
        let TimingData { waiting, late, writes } = *self.data();
        let mut family = page.family(
            Kind::Gauge,
            "shoal_queue_length{queue}",
            "Length of the core loop's input queues: `peers`, `engine`, `disk` and `api`.",
        );
        for (queue, length) in [
            ("peers", waiting.peers),
            ("engine", waiting.engine),
            ("disk", waiting.disk),
            ("api", waiting.api),
        ] {
            family.sample(&[("queue", queue)], length);
        }
        histogram::render(
            page,
            "shoal_deadline_lateness_seconds",
            "Histogram of the delay between a timer's deadline and its handling.",
            std::iter::once((Vec::new(), late)),
        );
        histogram::render(
            page,
            "shoal_disk_write_seconds",
            "Histogram of the time to persist a change.",
            std::iter::once((Vec::new(), writes)),
        );
    }
}
