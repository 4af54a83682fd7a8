//! Pings the engine, and reports when it is slow or lost. [`Heartbeat`] makes the decisions.

use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use shoal_engine::CallError;
use shoal_model::heartbeat::{Heartbeat, PING_TIMEOUT, Responsiveness, TICK};
use shoal_model::io::runtime::RuntimeEvent;
use tokio::time::MissedTickBehavior;

use super::RuntimeState;
use super::engine::Liveness;

/// Number of consecutive pings that end with an error before the engine counts as lost.
const MAX_PING_ERRORS: u32 = 2;

pub(super) async fn run(shared: &RuntimeState) {
    let client = &shared.engine.client;
    let calls = client.calls();
    let mut heartbeat = Heartbeat::default();
    let mut ticks = tokio::time::interval(Duration::from_millis(TICK.0));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut pings = FuturesUnordered::new();
    let mut ping_errors = 0;
    let mut responses = calls.responses();
    while !shared.reports.is_closed() {
        tokio::select! {
            biased;
            Some(response) = pings.next() => match response {
                Ok(()) => {
                    ping_errors = 0;
                    calls.record_response();
                    heartbeat.on_pong();
                }
                Err(CallError::Timeout { .. }) => heartbeat.on_ping_abandoned(),
                // A refusal is no silence: the watcher may try to connect, and reports the cause.
                Err(error) => {
                    heartbeat.on_pong();
                    ping_errors += 1;
                    if ping_errors >= MAX_PING_ERRORS {
                        report_lost(shared, error).await;
                    }
                }
            },
            _ = ticks.tick() => {
                if std::mem::replace(&mut responses, calls.responses()) != responses {
                    heartbeat.on_response();
                }
                if calls.take_overdue() {
                    heartbeat.on_overdue_call();
                }
                if heartbeat.tick() {
                    pings.push(client.ping(Duration::from_millis(PING_TIMEOUT.0)));
                }
                // The open calls wait for the same engine, so they must not time out before the verdict.
                if let Some(wait) = heartbeat.ping_wait() {
                    calls.record_ping_wait(Duration::from_millis(wait.0));
                }
            }
        }
        let responsiveness = heartbeat.responsiveness();
        if responsiveness == Responsiveness::Silent {
            // The core is told only once, so the text must stay true while the silence lasts.
            let seconds = heartbeat.silence().0 / 1_000;
            let reason = format!("it has sent nothing for at least {seconds} s");
            calls.set_silence(Some(reason.clone()));
            report_lost(shared, CallError::Unavailable(reason)).await;
        } else {
            calls.set_silence(None);
        }
        let is_slow = responsiveness == Responsiveness::Slow && ping_errors < MAX_PING_ERRORS;
        if shared.engine.set_slow(is_slow) {
            shared.reports.event(RuntimeEvent::EngineSlow(is_slow)).await;
        }
    }
}

/// Marks the engine as lost, and tells the core unless it knows.
pub(super) async fn report_lost(shared: &RuntimeState, error: CallError) {
    let reason = match error {
        CallError::Unavailable(reason) => reason,
        other => other.to_string(),
    };
    if shared.engine.set_liveness(Liveness::Lost(reason.clone())) {
        shared.reports.event(RuntimeEvent::EngineLost { reason }).await;
    }
}
