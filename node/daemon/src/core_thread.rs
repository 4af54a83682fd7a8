//! The thread that runs the core, its peer connections and its timers.
//!
//! A probe and its reply pass through four tasks between the socket and the core. On a work-stealing runtime most of
//! those steps wake another thread, which costs an idle node half of its CPU time. On a single thread they are
//! iterations of one loop. Slow API or engine work (a large response, a flood of logs) runs on the caller's runtime, so
//! it cannot delay a probe.
//!
//! The device of the QUIC tunnel is served here too, in bounded batches. Probes have their own queue, which the loop
//! reads before timers and before other messages from peers.

use std::io;
use std::thread::JoinHandle;

use tokio::runtime::{Builder, Handle};
use tokio_util::sync::CancellationToken;

/// A thread with its own tokio runtime. Dropping it cancels the tasks on it.
#[derive(Debug)]
pub(super) struct CoreThread {
    handle: Handle,
    stop: CancellationToken,
    thread: Option<JoinHandle<()>>,
}

impl CoreThread {
    /// # Errors
    /// The OS cannot provide a thread or a file descriptor.
    pub(super) fn start() -> io::Result<Self> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let (handle, stop) = (runtime.handle().clone(), CancellationToken::new());
        let stopped = stop.clone();
        let thread = std::thread::Builder::new().name("shoal-core".into()).spawn(move || {
            runtime.block_on(stopped.cancelled());
            // Do not wait for DNS lookups in progress, which can be slow.
            runtime.shutdown_background();
        })?;
        Ok(Self { handle, stop, thread: Some(thread) })
    }

    /// The handle for spawning tasks on this thread.
    pub(super) fn handle(&self) -> &Handle {
        &self.handle
    }
}

impl Drop for CoreThread {
    fn drop(&mut self) {
        self.stop.cancel();
        if let Some(thread) = self.thread.take() {
            // A panic has already been reported by the affected task.
            let _ = thread.join();
        }
    }
}
