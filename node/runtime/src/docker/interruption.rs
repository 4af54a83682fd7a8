//! Determines whether a container exited by itself. The exit code does not show this, because most servers exit with 0
//! when the engine stops them.
//!
//! There are two kinds of evidence. First, the engine reports the stop signal that it sends, if shoal is running to
//! receive the event. Second, a container that started before the last engine restart or host boot was stopped by it.
//! It may have finished just before, but that cannot be determined afterwards, and running work twice is the lesser
//! harm.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};

use bollard::models::ContainerInspectResponse;
use membership::time::Wall;
use nix::sys::signal::Signal;
use shoal_engine::{CallError, READ_TIMEOUT};
use shoal_system::clock::wall_now;
use shoal_system::lock::locked;

use super::RuntimeState;
use super::observe::engine_time;

/// Signals that are not stops: reload signals, and `docker kill`, which counts as a failure.
const NON_STOP_SIGNALS: [Signal; 4] =
    [Signal::SIGHUP, Signal::SIGUSR1, Signal::SIGUSR2, Signal::SIGKILL];
/// The engine's default `StopTimeout`, and the time allowed for the kill after it, in seconds.
const DEFAULT_TIMEOUT: i64 = 10;
const KILL_TIME: i64 = 15;
/// Maximum number of tracked containers. The oldest entry is dropped first.
const MAX_TRACKED: usize = 4_096;

/// When the engine last sent each container a stop signal, in seconds since the epoch.
#[derive(Debug, Default)]
pub(super) struct StopSignals(Mutex<BTreeMap<String, i64>>);

impl StopSignals {
    fn times(&self) -> MutexGuard<'_, BTreeMap<String, i64>> {
        // No code panics while holding this lock.
        locked(&self.0)
    }

    pub(super) fn record(&self, container: &str, signal: i32, secs: i64) {
        if NON_STOP_SIGNALS.iter().any(|other| *other as i32 == signal) {
            return;
        }
        let mut times = self.times();
        times.insert(container.to_owned(), secs);
        if times.len() > MAX_TRACKED {
            let oldest = times.values().min().copied();
            times.retain(|_, secs| Some(*secs) != oldest);
        }
    }
}

/// Returns whether an exited container was stopped by the engine or by a restart.
///
/// # Errors
/// Fails if the engine does not respond. The exit is reported once it does.
pub(super) async fn was_interrupted(
    shared: &RuntimeState,
    container: &ContainerInspectResponse,
) -> Result<bool, CallError> {
    let Some(state) = &container.state else { return Ok(false) };
    let time = |text: &Option<String>| text.as_deref().and_then(engine_time);
    let (Some(started), Some(finished)) = (time(&state.started_at), time(&state.finished_at))
    else {
        return Ok(false);
    };
    let timeout = container.config.as_ref().and_then(|config| config.stop_timeout);
    let window = timeout.unwrap_or(DEFAULT_TIMEOUT).saturating_add(KILL_TIME);
    let signalled =
        container.id.as_ref().and_then(|id| shared.stop_signals.times().get(id).copied());
    let finished = i64::try_from(finished.0 / 1_000).unwrap_or(i64::MAX);
    if signalled.is_some_and(|at| finished <= at.saturating_add(window)) {
        return Ok(true);
    }
    Ok(started < boot_time() || engine_restarted_since(shared, started).await?)
}

fn boot_time() -> Wall {
    let uptime = u64::try_from(shoal_files::since_boot().as_millis()).unwrap_or(u64::MAX);
    Wall(wall_now().0.saturating_sub(uptime))
}

/// Returns whether the engine has restarted in a way that stops containers. The API does not expose its start time, but
/// it recreates the default bridge network on every start.
async fn engine_restarted_since(shared: &RuntimeState, started: Wall) -> Result<bool, CallError> {
    let bridge =
        shared.engine.call("inspect the default network", READ_TIMEOUT, |docker| async move {
            docker.inspect_network("bridge", None).await
        });
    let created = match bridge.await {
        Ok(bridge) => bridge.created.as_deref().and_then(engine_time),
        Err(CallError::Refused { .. }) => None,
        Err(error) => return Err(error),
    };
    if created.is_none_or(|created| created <= started) {
        return Ok(false);
    }
    let info = shared
        .engine
        .call("report its settings", READ_TIMEOUT, |docker| async move { docker.info().await });
    Ok(info.await?.live_restore_enabled != Some(true))
}
