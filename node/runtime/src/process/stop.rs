//! Stops a task and removes its files.

use std::time::Duration;

use membership::id::TaskId;
use membership::time::Millis;
use nix::sys::signal::Signal;
use shoal_model::io::runtime::{ActionResult, RuntimeEvent};
use shoal_system::task::spawn_blocking;

use super::task::Task;
use super::{RuntimeState, output, probes};
use crate::archive::REMOVAL_DELAY;

/// How long to wait for a killed process to exit. It may be blocked on disk IO.
const KILL_TIMEOUT: Duration = Duration::from_secs(30);

/// Sends the stop signal to the task's process group, kills it after `grace`, and removes its files. With `retain`,
/// its record and its log stay.
pub(super) async fn stop(
    shared: &RuntimeState,
    id: TaskId,
    container: &str,
    grace: Millis,
    mut retain: bool,
) -> ActionResult {
    let Some(task) = shared.task(id) else { return ActionResult::Stopped };
    // `container` is empty if the start's result was lost.
    if !container.is_empty() && task.container() != container {
        return wrong_process(id, container);
    }
    if task.process().is_some() {
        if let Err(error) = task.update_record(|record| record.stopping = true).await {
            tracing::debug!(task = %id, %error, "cannot record that a process is stopping");
            retain = false;
        }
        let grace = probes::prepare_stop(&task, Duration::from_millis(grace.0)).await;
        let signal = task.launch.as_ref().map_or(Signal::SIGTERM, |launch| launch.stop_signal);
        task.signal(signal);
        let _ = tokio::time::timeout(grace, task.exited()).await;
    } else {
        retain = false;
    }
    if !retain {
        return kill_and_remove(shared, &task).await;
    }
    if let Err(failed) = kill(&task).await {
        return failed;
    }
    shared.files.remove(id).await;
    ActionResult::Stopped
}

/// Removes a task, killing it if it is still running.
pub(super) async fn remove(shared: &RuntimeState, id: TaskId, container: &str) -> ActionResult {
    match shared.task(id) {
        None => ActionResult::Stopped,
        Some(task) if task.container() != container => wrong_process(id, container),
        Some(task) => kill_and_remove(shared, &task).await,
    }
}

fn wrong_process(task: TaskId, container: &str) -> ActionResult {
    let message = format!("{container} is not the process of task {task}: it was not touched");
    ActionResult::StopFailed { message }
}

async fn kill(task: &Task) -> Result<(), ActionResult> {
    if let Some(process) = task.started() {
        task.signal(Signal::SIGKILL);
        // Wait even if it exited by itself, because the exit must be recorded before the record is removed.
        if tokio::time::timeout(KILL_TIMEOUT, task.exited()).await.is_err() {
            return Err(ActionResult::StopFailed {
                message: format!(
                    "process {} was killed but still exists after {} s: it is stuck in the kernel, usually on a disk or a network file system",
                    process.pid,
                    KILL_TIMEOUT.as_secs()
                ),
            });
        }
    }
    Ok(())
}

async fn kill_and_remove(shared: &RuntimeState, task: &Task) -> ActionResult {
    if let Err(failed) = kill(task).await {
        return failed;
    }
    output::save(shared, task.id, REMOVAL_DELAY).await;
    let dir = task.dir.clone();
    let removed = spawn_blocking(move || std::fs::remove_dir_all(dir)).await;
    match removed.unwrap_or_else(|e| Err(std::io::Error::other(e))) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            let dir = task.dir.display();
            let message = format!("the process has exited, but {dir} cannot be removed: {error}");
            return ActionResult::StopFailed { message };
        }
        _ => {}
    }
    shared.files.remove(task.id).await;
    let _order = shared.order.lock().await;
    shared.tasks().remove(&task.id);
    let container = task.container();
    shared.reports.event(RuntimeEvent::Removed { task: task.id, container }).await;
    ActionResult::Stopped
}
