//! Determines whether a container exited by itself. The exit code does not show this, because most servers exit with 0
//! when the engine stops them.
//!
//! There are two kinds of evidence. First, the engine reports the stop signal that it sends, if shoal is running to
//! receive the event. Second, a container that started before the last engine restart or host boot was stopped by it.
//! It may have finished just before, but that cannot be determined afterwards, and running work twice is the lesser
//! harm.
//!
//! A step of the clock falsifies comparisons of times, so each container is labelled with the boot and the run of the engine.
//! The times decide only if a label differs: such a container may still have been started later than it was created.

use std::collections::{BTreeMap, HashMap};
use std::ops::RangeInclusive;
use std::sync::{Mutex, MutexGuard};

use bollard::models::{ContainerCreateBody, ContainerInspectResponse};
use membership::time::Wall;
use nix::sys::signal::Signal;
use shoal_engine::{CallError, DockerClient, READ_TIMEOUT};
use shoal_model::io::runtime::label;
use shoal_system::clock::wall_now;
use shoal_system::lock::locked;

use super::RuntimeState;
use super::observe::engine_time;
use crate::process::procfs::boot_id;

/// Signals that are not stops: reload signals, and `docker kill`, which counts as a failure.
const NON_STOP_SIGNALS: [Signal; 4] =
    [Signal::SIGHUP, Signal::SIGUSR1, Signal::SIGUSR2, Signal::SIGKILL];
/// The engine's default `StopTimeout`, and the time allowed for the kill after it, in seconds.
const DEFAULT_TIMEOUT: i64 = 10;
const KILL_TIME: i64 = 15;
/// Maximum number of tracked containers. The oldest entry is dropped first.
const MAX_TRACKED: usize = 4_096;
/// The API does not expose the engine's start, but the engine recreates this network on every start.
const DEFAULT_NETWORK: &str = "bridge";

/// The current boot of the host, and the current run of the engine. An unknown id is empty.
#[derive(Debug)]
pub(super) struct CurrentRun {
    boot: String,
    engine: Mutex<String>,
}

impl CurrentRun {
    pub(super) fn new() -> Self {
        Self { boot: boot_id(), engine: Mutex::default() }
    }

    /// Must be called whenever the engine may have restarted.
    pub(super) async fn refresh(&self, client: &DockerClient) {
        locked(&self.engine).clear();
        let Ok(docker) = client.typed() else { return };
        let inspection = docker.inspect_network(DEFAULT_NETWORK, None);
        let network = client.calls().run("inspect the default network", READ_TIMEOUT, inspection);
        let id = network.await.ok().and_then(|network| network.id);
        *locked(&self.engine) = id.unwrap_or_default();
    }

    /// Empty values are set too, so that neither a spec nor an image can supply them.
    pub(super) fn label(&self, body: &mut ContainerCreateBody) {
        let labels = body.labels.get_or_insert_default();
        labels.insert(label::BOOT.to_owned(), self.boot.clone());
        labels.insert(label::ENGINE_RUN.to_owned(), locked(&self.engine).clone());
    }
}

/// The start of a container. The ids are those of its labels.
struct Start<'a> {
    at: Wall,
    boot: Option<&'a str>,
    engine_run: Option<&'a str>,
}

impl<'a> Start<'a> {
    fn new(at: Wall, labels: Option<&'a HashMap<String, String>>) -> Self {
        let get = |name: &str| labels?.get(name).map(String::as_str).filter(|id| !id.is_empty());
        Self { at, boot: get(label::BOOT), engine_run: get(label::ENGINE_RUN) }
    }

    /// `uptime` spans from the boot `id` until now, by the current wall clock.
    fn precedes_boot(&self, id: &str, uptime: RangeInclusive<Wall>) -> bool {
        match self.boot {
            // After a boot with a clock that is behind, the start lies in the future.
            Some(boot) => boot != id && !uptime.contains(&self.at),
            None => self.at < *uptime.start(),
        }
    }

    fn precedes_engine_run(&self, id: &str, began: Wall) -> bool {
        self.engine_run != Some(id) && self.at < began
    }
}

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
    let labels = container.config.as_ref().and_then(|config| config.labels.as_ref());
    let start = Start::new(started, labels);
    Ok(start.precedes_boot(&shared.current_run.boot, uptime())
        || engine_restarted_since(shared, &start).await?)
}

fn uptime() -> RangeInclusive<Wall> {
    let length = u64::try_from(shoal_files::since_boot().as_millis()).unwrap_or(u64::MAX);
    let now = wall_now();
    Wall(now.0.saturating_sub(length))..=now
}

/// Returns whether the engine has restarted in a way that stops containers.
async fn engine_restarted_since(
    shared: &RuntimeState,
    start: &Start<'_>,
) -> Result<bool, CallError> {
    let bridge =
        shared.engine.call("inspect the default network", READ_TIMEOUT, |docker| async move {
            docker.inspect_network(DEFAULT_NETWORK, None).await
        });
    let run = match bridge.await {
        Ok(bridge) => bridge.id.zip(bridge.created.as_deref().and_then(engine_time)),
        Err(CallError::Refused { .. }) => None,
        Err(error) => return Err(error),
    };
    if !run.is_some_and(|(id, began)| start.precedes_engine_run(&id, began)) {
        return Ok(false);
    }
    let info = shared
        .engine
        .call("report its settings", READ_TIMEOUT, |docker| async move { docker.info().await });
    Ok(info.await?.live_restore_enabled != Some(true))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn start(at: u64, id: Option<&str>) -> Start<'_> {
        Start { at: Wall(at), boot: id, engine_run: id }
    }

    #[test]
    fn a_step_of_the_clock_neither_invents_nor_hides_a_reboot() {
        let precedes = |at, id| start(at, id).precedes_boot("now", Wall(500)..=Wall(600));
        assert_eq!([100, 550, 900].map(|at| precedes(at, Some("now"))), [false; 3]);
        assert_eq!([100, 550, 900].map(|at| precedes(at, Some("earlier"))), [true, false, true]);
        assert_eq!([100, 550, 900].map(|at| precedes(at, None)), [true, false, false]);
    }

    #[test]
    fn an_engine_that_started_with_a_fast_clock_has_not_restarted() {
        let precedes = |at, id| start(at, id).precedes_engine_run("now", Wall(500));
        assert!(!precedes(100, Some("now")));
        assert!(precedes(100, Some("earlier")) && precedes(100, None));
        assert!(!precedes(900, Some("earlier")));
    }
}
