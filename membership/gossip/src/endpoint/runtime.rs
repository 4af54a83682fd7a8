//! quinn's tokio runtime, with timers that do not wake the thread after they were postponed.
//!
//! tokio leaves a postponed timer at its old deadline, and moves it only after waking up there. QUIC postpones its
//! timer whenever a packet is acknowledged, so each probe would wake both nodes once more for nothing.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Instant;

use quinn::{AsyncTimer, AsyncUdpSocket, Runtime, TokioRuntime};
use tokio::time::{Sleep, sleep_until};

#[derive(Debug)]
pub(super) struct QuicRuntime;

impl Runtime for QuicRuntime {
    fn new_timer(&self, deadline: Instant) -> Pin<Box<dyn AsyncTimer>> {
        Box::pin(Timer(Box::pin(sleep_until(deadline.into()))))
    }

    fn spawn(&self, future: Pin<Box<dyn Future<Output = ()> + Send>>) {
        TokioRuntime.spawn(future);
    }

    fn wrap_udp_socket(&self, socket: std::net::UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        TokioRuntime.wrap_udp_socket(socket)
    }

    fn now(&self) -> Instant {
        TokioRuntime.now()
    }
}

#[derive(Debug)]
struct Timer(Pin<Box<Sleep>>);

impl AsyncTimer for Timer {
    /// Drops the waker too, which is safe because quinn polls a timer after each reset.
    fn reset(mut self: Pin<&mut Self>, deadline: Instant) {
        self.0.set(sleep_until(deadline.into()));
    }

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        Future::poll(self.0.as_mut(), context)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::future::poll_fn;
    use std::sync::Mutex;
    use std::task::Waker;
    use std::time::Duration;

    use super::*;

    /// Returns the number of later instants at which the thread wakes up while it waits for a postponed timer.
    fn count_wakeups(runtime: &dyn Runtime) -> usize {
        let wakeups = Arc::new(Mutex::new(BTreeSet::new()));
        let recorded = Arc::clone(&wakeups);
        let mut builder = tokio::runtime::Builder::new_current_thread();
        builder.enable_time().start_paused(true).on_thread_unpark(move || {
            recorded.lock().unwrap().insert(TokioRuntime.now());
        });
        builder.build().unwrap().block_on(async {
            let start = runtime.now();
            let mut timer = runtime.new_timer(start + Duration::from_millis(10));
            assert!(timer.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
            timer.as_mut().reset(start + Duration::from_millis(20));
            poll_fn(|context| timer.as_mut().poll(context)).await;
            wakeups.lock().unwrap().iter().filter(|at| **at > start).count()
        })
    }

    #[test]
    fn a_postponed_timer_wakes_the_thread_once() {
        assert_eq!(count_wakeups(&QuicRuntime), 1);
        assert_eq!(count_wakeups(&TokioRuntime), 2, "this module is no longer needed");
    }
}
