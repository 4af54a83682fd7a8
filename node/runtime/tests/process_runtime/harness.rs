//! The test harness: a process runtime under test, and helpers.

#[path = "../runtime_harness/actions.rs"]
mod actions;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use membership::id::{ClusterId, NodeId, TaskId};
use membership::time::Millis;
use serde_json::{Value, json};
use shoal_model::io::runtime::{
    ActionResult, ContainerState, ObservedContainer, RuntimeAction, StartTask,
};
use shoal_runtime::process::ProcessRuntime;
use shoal_runtime::{Layout, MemoryFiles, Owner, Report, Runtime};
use shoal_secrets::vault::Vault;
use tokio::sync::mpsc;

pub(crate) use self::actions::{FOLLOW_ALL, RUNNING, task_of};

/// A generous timeout that is reached only on failure.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);
pub(crate) const OWNER: Owner = Owner { cluster: ClusterId(1), node: NodeId(2) };

pub(crate) struct Harness {
    pub(crate) runtime: ProcessRuntime,
    reports: mpsc::Receiver<Report>,
    next_action: u64,
    /// Reports that were received but not consumed yet.
    buffered: Vec<Report>,
}

impl Harness {
    pub(crate) fn at(data_dir: &Path) -> Self {
        let (runtime, reports) = ProcessRuntime::start(data_dir, OWNER, memory(OWNER)).unwrap();
        Self { runtime, reports, next_action: 0, buffered: Vec::new() }
    }

    pub(crate) async fn exit(&mut self, task: TaskId) -> i32 {
        let state = self.state(task, |s| matches!(s, ContainerState::Exited { .. })).await;
        let ContainerState::Exited { code, .. } = state else { unreachable!() };
        code
    }

    pub(crate) async fn stop(&mut self, found: &ObservedContainer, grace_ms: u64) -> ActionResult {
        let (task, container) = (found.task, found.container.clone());
        let id = self.act(RuntimeAction::Stop {
            task,
            container,
            grace: Millis(grace_ms),
            retain: false,
        });
        self.done(id).await
    }

    /// Stops all tasks at the end of a test.
    pub(crate) async fn clear(&mut self) {
        for found in self.list().await {
            assert_eq!(self.stop(&found, 0).await, ActionResult::Stopped);
        }
    }

    pub(crate) fn dir_of(&self, task: TaskId) -> PathBuf {
        self.runtime.dir().join(task.to_string())
    }

    /// Waits for a task to exit and returns all its output.
    pub(crate) async fn output(&self, task: TaskId) -> String {
        let frames = self.runtime.logs(task, FOLLOW_ALL).collect::<Vec<_>>();
        let frames = tokio::time::timeout(TIMEOUT, frames).await.unwrap();
        let lines = frames.into_iter().map(|f| String::from_utf8(f.unwrap().line).unwrap());
        lines.collect()
    }
}

pub(crate) fn sh(script: &str) -> StartTask {
    task(json!({"Command": ["sh", "-c", script]}))
}

pub(crate) fn task(spec: Value) -> StartTask {
    task_of(json!({ "ContainerSpec": spec }))
}

/// Polls for a condition that no report signals.
pub(crate) async fn until(description: &str, condition: impl Fn() -> bool) {
    let wait = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    assert!(
        tokio::time::timeout(TIMEOUT, wait).await.is_ok(),
        "not within {TIMEOUT:?}: {description}"
    );
}

pub(crate) fn alive(pid: u32) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let state = stat.rsplit(')').next().and_then(|rest| rest.trim().chars().next());
    state.is_some_and(|state| state != 'Z')
}

pub(crate) fn memory(owner: Owner) -> MemoryFiles {
    MemoryFiles::open(owner, Layout::Tree, Arc::new(Vault::new(&[1; 32])))
}
