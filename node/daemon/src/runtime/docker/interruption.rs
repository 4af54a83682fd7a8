//! Whether a container exited by itself. Its exit code does not say: most servers exit with 0 when their engine stops them.
//!
//! There are two kinds of evidence. The engine reports the stop signal that it sends, if shoal is there to listen. And a container
//! that was started before the engine or the host was, did not outlive their restart. It may have finished just before, unseen; that
//! cannot be told afterwards, and running work twice is the lesser harm.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use bollard::models::ContainerInspectResponse;
use membership::time::Wall;
use nix::sys::signal::Signal;

use super::Shared;
use super::engine::{CallError, READ_DEADLINE};
use super::observe::engine_time;
use crate::runtime::wallclock::wall_now;

/// Signals that ask for a reload, and `docker kill`, which counts as a failure.
const NO_STOP: [Signal; 4] = [Signal::SIGHUP, Signal::SIGUSR1, Signal::SIGUSR2, Signal::SIGKILL];
/// The engine's default `StopTimeout`, and the time that killing may take after it, in seconds.
const DEFAULT_TIMEOUT: i64 = 10;
const KILL_TIME: i64 = 15;
/// Beyond so many containers the oldest signal is forgotten.
const REMEMBERED: usize = 4_096;

/// When the engine last sent each container a stop signal, in seconds since the epoch.
#[derive(Debug, Default)]
pub(super) struct Signalled(Mutex<BTreeMap<String, i64>>);

impl Signalled {
    fn times(&self) -> MutexGuard<'_, BTreeMap<String, i64>> {
        // Nothing panics while it is held.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn note(&self, container: &str, signal: i32, secs: i64) {
        if NO_STOP.iter().any(|other| *other as i32 == signal) {
            return;
        }
        let mut times = self.times();
        times.insert(container.to_owned(), secs);
        if times.len() > REMEMBERED {
            let oldest = times.values().min().copied();
            times.retain(|_, secs| Some(*secs) != oldest);
        }
    }
}

/// Of a container that has exited.
///
/// # Errors
/// The engine does not answer. The exit is reported when it does again.
pub(super) async fn was_interrupted(
    shared: &Shared,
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
    let signalled = container.id.as_ref().and_then(|id| shared.signalled.times().get(id).copied());
    let finished = i64::try_from(finished.0 / 1_000).unwrap_or(i64::MAX);
    if signalled.is_some_and(|at| finished <= at.saturating_add(window)) {
        return Ok(true);
    }
    Ok(started < boot_time() || engine_restarted_since(shared, started).await?)
}

fn boot_time() -> Wall {
    let uptime = u64::try_from(files::since_boot().as_millis()).unwrap_or(u64::MAX);
    Wall(wall_now().0.saturating_sub(uptime))
}

/// Whether the engine has been restarted in a way that stops containers. Its API does not say when it started, but it creates its
/// default bridge network anew each time.
async fn engine_restarted_since(shared: &Shared, started: Wall) -> Result<bool, CallError> {
    let bridge =
        shared.engine.call("inspect the default network", READ_DEADLINE, |docker| async move {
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
        .call("ask for its settings", READ_DEADLINE, |docker| async move { docker.info().await });
    Ok(info.await?.live_restore_enabled != Some(true))
}
