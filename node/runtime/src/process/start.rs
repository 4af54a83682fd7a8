//! Starts a task's process and waits for its exit.

use std::fs::{DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;

use shoal_model::io::runtime::{ActionId, ActionResult, ContainerState, StartFailure, StartTask};
use shoal_system::clock::wall_now;
use shoal_system::task::{spawn_blocking, spawn_task};
use tokio::process::Child;

use super::launch::Launch;
use super::procfs::{Process, boot_id};
use super::record::{self, Record};
use super::task::{Task, exit_code};
use super::{RuntimeState, health, output, probes};
use crate::spec::Template;
use crate::{MemoryFiles, ownership};

/// The name under which a task's complete environment is saved.
pub(super) const ENVIRONMENT: &str = "environment";

/// Handles [`shoal_model::io::runtime::RuntimeAction::Start`].
pub(super) async fn start(shared: &Arc<RuntimeState>, id: ActionId, start: &StartTask) {
    let task = match run(shared, start).await {
        Ok(task) => task,
        Err((reason, message)) => {
            shared.files.remove(start.task).await;
            shared
                .reports
                .done(id, ActionResult::StartFailed { reason, message: message.into() })
                .await;
            return;
        }
    };
    let _order = shared.order.lock().await;
    let result = match task.found(shared.owner) {
        Some(found) => ActionResult::Started(Box::new(found)),
        None => ActionResult::StartFailed {
            reason: StartFailure::DidNotStart,
            message: format!("the record of task {} does not belong to this node", start.task)
                .into(),
        },
    };
    shared.reports.done(id, result).await;
}

async fn run(
    shared: &Arc<RuntimeState>,
    start: &StartTask,
) -> Result<Arc<Task>, (StartFailure, String)> {
    // Reuse a process that an earlier attempt started. A task that was only recorded is started now.
    if let Some(earlier) = shared.task(start.task)
        && earlier.found(shared.owner).is_some_and(|f| f.state != ContainerState::Created)
    {
        return Ok(earlier);
    }
    if start.files.composition.is_some() {
        return Err((StartFailure::BadSpec, "a composition needs a node with Docker".to_owned()));
    }
    let bad = |e: crate::spec::BadSpec| (StartFailure::BadSpec, e.to_string());
    let template = Template::check(&start.task_template).map_err(bad)?;
    let mut launch = Launch::new(&template).map_err(bad)?;
    let placed = shared.files.write(start.task, &start.files).await;
    let placed = placed.map_err(|error| (error.start_failure(), error.to_string()))?;
    if let Some(lifecycle) = ownership::lifecycle(start.task, |name| start.labels.get(name)) {
        if lifecycle.has_auxiliaries() || lifecycle.group.is_some() {
            let reason = "init containers, sidecars and shoal.group need a node with Docker";
            return Err((StartFailure::BadSpec, reason.to_owned()));
        }
        let env =
            shared.files.environment(start.task, &start.files, &lifecycle, &template.container.env);
        let env = env.map_err(|error| (error.start_failure(), error.to_string()))?;
        launch.set_environment(&env).map_err(bad)?;
        // The task's record is on disk, so it must not hold these values.
        shared.files.save(start.task, ENVIRONMENT, &env);
    }
    if !placed.is_empty() {
        launch.files = shared.files.dir(start.task).ok();
    }
    let failed = |step: &str, e: io::Error| {
        (StartFailure::DidNotStart, format!("starting process failed: {step}: {e}"))
    };
    if let (Some(files), Some((_, gid))) = (&launch.files, launch.user) {
        MemoryFiles::grant(files, gid)
            .map_err(|e| failed("cannot grant its user access to its files", e))?;
    }
    let dir = shared.dir.of(start.task);
    let record = Record::new(
        ownership::labels(shared.owner, start),
        start.task_template.expanded_json(),
        own_ports(start),
        boot_id(),
    );
    let (task_dir, first) = (dir.clone(), record.clone());
    let prepared = spawn_blocking(move || prepare(&task_dir, &first)).await;
    prepared
        .unwrap_or_else(|e| Err(io::Error::other(e)))
        .map_err(|e| failed("cannot create its directory", e))?;
    let task = Arc::new(Task::new(start.task, dir.clone(), Some(launch), record));
    let child = match spawn(&task) {
        Ok(child) => child,
        Err(e) => {
            // The directory holds no output, since the process never ran.
            let _ = std::fs::remove_dir_all(&dir);
            return Err(failed(&spawn_error(&template), e));
        }
    };
    // An unreaped child keeps its PID, so this is the right process even if it has exited.
    let process = child.id().and_then(Process::of);
    child.id().into_iter().for_each(|pid| super::priority::apply(pid, start.priority));
    let started = wall_now();
    let saved = task.update_record(|record| {
        record.process = process;
        record.started_ms = Some(started.0);
    });
    if let Err(error) = saved.await {
        tracing::warn!(task = %task.id, %error, "cannot record a process; the next shoal will find it by its environment");
    }
    probes::start(shared, &task);
    shared.tasks().insert(task.id, task.clone());
    spawn_task(watch_child(shared.clone(), task.clone(), child));
    spawn_task(health::run(shared.clone(), task.clone()));
    Ok(task)
}

fn spawn_error(template: &Template) -> String {
    let program = template.container.command.first().or(template.container.args.first());
    format!("'{}' cannot be run", program.map_or("", String::as_str))
}

/// Returns the task's ports. A process binds its ports itself, so each published port equals its target.
fn own_ports(start: &StartTask) -> Vec<shoal_model::slot::PortStatus> {
    let mut ports = start.ports.clone();
    for port in &mut ports {
        port.published = port.target;
    }
    ports
}

fn prepare(dir: &Path, record: &Record) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir.join("cwd"))?;
    record::save(dir, record)
}

fn spawn(task: &Task) -> io::Result<Child> {
    // Always set for a task that is being started.
    let launch = task.launch.as_ref().ok_or_else(|| io::Error::other("nothing to run"))?;
    let log = |name: &str| -> io::Result<File> {
        // Append, because rotation may truncate the file while the process writes to it.
        File::options().append(true).create(true).mode(0o600).open(task.dir.join(name))
    };
    let mut command = launch.command(task.id, &task.dir.join("cwd"));
    command.stdout(log(output::STDOUT)?).stderr(log(output::STDERR)?);
    command.spawn()
}

async fn watch_child(shared: Arc<RuntimeState>, task: Arc<Task>, mut child: Child) {
    let status = tokio::select! {
        status = child.wait() => status,
        // The child keeps running: dropping the handle does not kill it.
        () = shared.shutdown.cancelled() => return,
    };
    task.record_exit(status.map_or(-1, exit_code)).await;
    shared.report(&task).await;
}
