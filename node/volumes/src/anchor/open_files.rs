//! Measures how many files a container may open by default, with a second anchor that runs for a moment.
//!
//! No API of the engine reports this limit. It comes from the engine's `default-ulimits`, or else is inherited from containerd.
//! Neither containerd's process nor a task's shows it, because many programs raise their own limit.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::BoxFuture;
use hyper::Method;
use procfs::process::{LimitValue, Process};
use serde_json::Value;
use shoal_system::task::spawn_task;
use tokio::time::{sleep, timeout};

use super::{Anchor, Container, REPOSITORY};

/// How long a measurement waits for its turn, so that requests do not pile up on a slow engine.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);
/// The engine reports a start just before the OCI runtime executes the container's program.
const EXEC_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

impl Anchor {
    /// Returns the soft limit of open files in a container that sets none.
    ///
    /// # Errors
    /// Returns the engine's error, or why the container's process cannot be read.
    pub fn measure_open_file_limit(&self) -> BoxFuture<'static, Result<u64, String>> {
        let anchor = self.clone();
        // The task removes the container even if the caller stops waiting. After a crash, the next housekeeping pass does.
        let task = spawn_task(async move {
            // Otherwise a housekeeping pass would remove the container at once.
            let guard = timeout(LOCK_TIMEOUT, anchor.update_lock.lock()).await;
            let _guard = guard.map_err(|_| "the engine is busy".to_owned())?;
            let (probe, has_imported) = anchor.create_probe().await?;
            let limit = anchor.read_limit(&probe).await;
            if has_imported {
                anchor.remove_all(&[probe]).await?;
            } else {
                anchor.remove_container(&probe.id).await?;
            }
            limit
        });
        Box::pin(async { task.await.map_err(|error| error.to_string())? })
    }

    /// Also returns whether the image had to be imported.
    async fn create_probe(&self) -> Result<(Container, bool), String> {
        let mut body = self.spec(REPOSITORY, &BTreeSet::new());
        // The Docker snap would not start the container.
        body["HostConfig"]["SecurityOpt"] = Value::Null;
        let create = || self.engine.call(Method::POST, "/containers/create", Some(&body));
        let mut created = create().await?;
        let lacks_image = created.is_none();
        if lacks_image {
            self.import_image().await?;
            created = create().await?;
        }
        let id = created.as_ref().and_then(|created| created["Id"].as_str());
        let id = id.ok_or("the anchor's image was removed right after its import")?.to_owned();
        Ok((Container { id, ..Container::default() }, lacks_image))
    }

    async fn read_limit(&self, probe: &Container) -> Result<u64, String> {
        self.start(probe).await?;
        let path = format!("/containers/{}/json", probe.id);
        let details = self.engine.call(Method::GET, &path, None).await?.unwrap_or_default();
        let pid = details["State"]["Pid"].as_i64().and_then(|pid| i32::try_from(pid).ok());
        let find_program = || {
            let process = Process::new(pid?).ok()?;
            process.cmdline().ok()?.first()?.starts_with(&Self::entrypoint()).then_some(process)
        };
        let executed = timeout(EXEC_TIMEOUT, async {
            loop {
                if let Some(process) = find_program() {
                    return process;
                }
                sleep(POLL_INTERVAL).await;
            }
        });
        let process =
            executed.await.map_err(|_| "shoal does not see the processes of containers")?;
        match process.limits().map(|limits| limits.max_open_files.soft_limit) {
            Ok(LimitValue::Value(limit)) => Ok(limit),
            _ => Err("the container has ended".to_owned()),
        }
    }
}
