//! Adopts the processes that a previous shoal process started on this host.

use shoal_model::spec::schema::TaskTemplate;
use shoal_system::task::spawn_task;
use std::sync::Arc;
use std::time::Duration;

use super::launch::Launch;
use super::procfs::{boot_id, find_marked};
use super::record::Exit;
use super::task::Task;
use super::{RuntimeState, health, probes, record, start};
use crate::ownership;
use crate::spec::Template;

/// Poll interval for adopted processes. They are not children of this process, so their exit is not signalled.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The exit code of a process whose exit status was not observed.
pub(super) const UNKNOWN_CODE: i32 = -1;

/// Reads all task records. This blocks, but only briefly: there are a few small files per task.
pub(super) fn adopt_all(shared: &Arc<RuntimeState>) {
    let loaded = match shared.dir.load() {
        Ok(loaded) => loaded,
        Err(error) => {
            tracing::error!(%error, dir = %shared.dir.path().display(), "no task can be adopted");
            return;
        }
    };
    let boot = boot_id();
    for (id, record) in loaded {
        let mut record = match record {
            Ok(record) => record,
            Err(error) => {
                tracing::warn!(task = %id, %error, "ignoring a task whose record cannot be read");
                continue;
            }
        };
        let owned = ownership::read(shared.owner, "", |name| record.labels.get(name).cloned());
        if let Err(reason) = owned {
            tracing::warn!(task = %id, %reason, "ignoring a task");
            continue;
        }
        if record.boot != boot {
            // No process survives a reboot.
            record.exit = record.exit.or(Some(Exit { code: UNKNOWN_CODE }));
        } else if record.process.is_none() && record.exit.is_none() {
            record.process = find_marked(&id.to_string());
        }
        let dir = shared.dir.of(id);
        if let Err(error) = record::save(&dir, &record) {
            tracing::warn!(task = %id, %error, "cannot save the record of an adopted task");
        }
        let mut launch = Template::check(&TaskTemplate::of(&record.template))
            .and_then(|template| Launch::new(&template))
            .ok();
        if let Some(launch) = &mut launch {
            launch.files = shared.files.dir(id).ok().filter(|dir| dir.is_dir());
            if let Some(env) = shared.files.load::<Vec<String>>(id, start::ENVIRONMENT) {
                // It was valid when the task started.
                let _ = launch.set_environment(&env);
            }
        }
        let task = Arc::new(Task::new(id, dir, launch, record));
        shared.tasks().insert(id, task.clone());
        if task.process().is_some() {
            probes::start(shared, &task);
            spawn_task(watch_adopted(shared.clone(), task.clone()));
            spawn_task(health::run(shared.clone(), task));
        }
    }
}

async fn watch_adopted(shared: Arc<RuntimeState>, task: Arc<Task>) {
    let mut ticker = tokio::time::interval(POLL_INTERVAL);
    while let Some(process) = task.process() {
        tokio::select! {
            _ = ticker.tick() => {}
            () = shared.shutdown.cancelled() => return,
        }
        if !process.is_alive() {
            task.record_exit(UNKNOWN_CODE).await;
            shared.report(&task).await;
        }
    }
}
