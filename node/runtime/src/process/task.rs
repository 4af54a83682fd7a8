//! The state of one task: its record, its health and its exit.

use std::path::PathBuf;
use std::process::ExitStatus;
use std::sync::{Arc, Mutex, MutexGuard};

use membership::id::TaskId;
use membership::time::Wall;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use shoal_model::io::runtime::{ContainerHealth, ContainerState, ObservedContainer};
use shoal_model::spec::lifecycle::Lifecycle;
use shoal_model::spec::logs::KEEP_LABEL;
use shoal_system::lock::locked;
use shoal_system::task::spawn_blocking;
use tokio::sync::watch;

use super::adopt::UNKNOWN_CODE;
use super::launch::Launch;
use super::procfs::{Process, boot_id};
use super::record::{self, Exit, Record};
use crate::probes::Probing;
use crate::{Owner, ownership};

#[derive(Debug)]
pub(super) struct Task {
    pub(super) id: TaskId,
    pub(super) dir: PathBuf,
    /// `None` for an adopted task whose spec this version cannot run. It keeps running and is stopped with SIGTERM.
    pub(super) launch: Option<Launch>,
    state: Mutex<State>,
    exited: watch::Sender<bool>,
    saving: tokio::sync::Mutex<()>,
}

#[derive(Debug)]
struct State {
    record: Record,
    health: ContainerHealth,
    probing: Option<Probing>,
}

impl Task {
    pub(super) fn new(id: TaskId, dir: PathBuf, launch: Option<Launch>, record: Record) -> Self {
        let checked = launch.as_ref().is_some_and(|launch| launch.health.is_some());
        let health = if checked { ContainerHealth::Starting } else { ContainerHealth::None };
        let exited = watch::Sender::new(record.exit.is_some());
        let state = Mutex::new(State { record, health, probing: None });
        Self { id, dir, launch, state, exited, saving: tokio::sync::Mutex::default() }
    }

    /// Returns the name that stands in for a container ID.
    pub(super) fn container(&self) -> String {
        self.id.to_string()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // No code panics while holding this lock.
        locked(&self.state)
    }

    /// Returns the process, even if it has exited.
    pub(super) fn started(&self) -> Option<Process> {
        self.state().record.process
    }

    /// Returns the process unless it has exited.
    pub(super) fn process(&self) -> Option<Process> {
        let state = self.state();
        state.record.process.filter(|_| state.record.exit.is_none())
    }

    /// Returns the state to report, or `None` if this node does not own the task.
    pub(super) fn found(&self, owner: Owner) -> Option<ObservedContainer> {
        let state = self.state();
        let labels = &state.record.labels;
        let mut found =
            ownership::read(owner, &self.container(), |name| labels.get(name).cloned()).ok()?;
        found.ports = state.record.ports.clone();
        found.started = state.record.started_ms.map(Wall);
        found.stopping = state.record.stopping;
        found.interrupted = state.record.exit.is_some_and(|exit| exit.code == UNKNOWN_CODE)
            && state.record.boot != boot_id();
        found.state = match (state.record.process, state.record.exit) {
            (_, Some(Exit { code })) => ContainerState::Exited { code, out_of_memory: false },
            (Some(process), None) => {
                found.pid = Some(process.pid);
                ContainerState::Running { health: state.health }
            }
            (None, None) => ContainerState::Created,
        };
        state.probing.iter().for_each(|probing| probing.apply(&mut found));
        Some(found)
    }

    /// Updates and saves the record. The in-memory change remains if saving fails; only the next shoal process would
    /// have to rediscover it.
    pub(super) async fn update_record(
        &self,
        update_record: impl FnOnce(&mut Record),
    ) -> std::io::Result<()> {
        update_record(&mut self.state().record);
        // Serialize saves and read the record under the lock, so that stale state is never written last.
        let _guard = self.saving.lock().await;
        let record = self.state().record.clone();
        let dir = self.dir.clone();
        let saved = spawn_blocking(move || record::save(&dir, &record)).await;
        saved.unwrap_or_else(|e| Err(std::io::Error::other(e)))
    }

    pub(super) fn keeps_log(&self) -> bool {
        self.started().is_some() && !self.state().record.labels.contains_key(KEEP_LABEL)
    }

    pub(super) fn lifecycle(&self) -> Option<Arc<Lifecycle>> {
        let state = self.state();
        ownership::lifecycle(self.id, |name| state.record.labels.get(name))
    }

    pub(super) fn set_probing(&self, probing: Option<Probing>) {
        self.state().probing = probing;
    }

    /// Sets the health. Returns whether it changed and the task is still running.
    pub(super) fn set_health(&self, health: ContainerHealth) -> bool {
        let mut state = self.state();
        let changed = state.health != health && state.record.exit.is_none();
        state.health = health;
        changed
    }

    /// Records the exit and kills the rest of the process group, just as a container stops when its PID 1 exits.
    pub(super) async fn record_exit(&self, code: i32) {
        if let Some(process) = self.process().filter(|process| !process.is_replaced()) {
            // The group is usually empty, so ignore the error.
            let _ = signal_group(process.pid, Signal::SIGKILL);
        }
        self.set_probing(None);
        let saved = self.update_record(|record| record.exit = Some(Exit { code })).await;
        if let Err(error) = saved {
            tracing::warn!(task = %self.id, %error, "cannot record the exit of a process");
        }
        self.exited.send_replace(true);
    }

    /// Waits until the process has exited.
    pub(super) async fn exited(&self) {
        // The sender lives as long as `self`.
        let _ = self.exited.subscribe().wait_for(|exited| *exited).await;
    }

    /// Signals the process group, if the original process is still running.
    pub(super) fn signal(&self, signal: Signal) {
        if let Some(process) = self.process().filter(|process| process.is_alive())
            && let Err(error) = signal_group(process.pid, signal)
        {
            tracing::warn!(task = %self.id, %signal, %error, "a signal could not be sent");
        }
    }
}

/// Signals a process group, whose ID is its leader's PID. The kernel does not reuse that PID while the group has
/// members; for reuse, see [`Process::is_replaced`].
pub(super) fn signal_group(pid: u32, signal: Signal) -> nix::Result<()> {
    match i32::try_from(pid) {
        // 0 would signal shoal's own group, and 1 every process.
        Ok(pid) if pid > 1 => killpg(Pid::from_raw(pid), signal),
        _ => Err(nix::errno::Errno::ESRCH),
    }
}

/// Converts an exit status to a code as a shell does.
pub(super) fn exit_code(status: ExitStatus) -> i32 {
    use std::os::unix::process::ExitStatusExt;
    status.code().or_else(|| status.signal().map(|signal| 128 + signal)).unwrap_or(-1)
}
