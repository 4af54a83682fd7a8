//! The statuses of a pod's containers.
//!
//! They come from the pod's host. A pod without containers has none, nor has one whose statuses have not arrived. All its
//! containers then show the state of its task.

use serde_json::{Value, json};
use shoal_model::io::pod::{ContainerStatus, Exit, ExitKind, PodStatus, RunState};
use shoal_model::reason::{Fault, Reason};
use shoal_model::slot::{TaskState, TaskStatus};

use super::Workload;
use super::reasons::{Meaning, meaning, reword};
use super::replicas::{Replica, Stage};
use crate::json::Json;
use crate::time;
use crate::translate::container_key;

/// A container in a pod's spec.
pub(super) struct Container<'a> {
    pub spec: &'a Value,
    /// `containers` or `initContainers`.
    pub field: &'static str,
    /// Its name in the core.
    pub key: String,
    pub reported: Option<&'a ContainerStatus>,
}

/// The report of the pod's host, unless the task has ended without a last one.
pub(super) fn reported<'a>(workload: &'a Workload, replica: &Replica) -> Option<&'a PodStatus> {
    let (_, pod) = workload.service.pods.get(&replica.task?)?;
    let has_ended = replica.has_ended() || replica.stage == Stage::BackingOff;
    let is_active = |status: &ContainerStatus| {
        matches!(status.state, RunState::Running { .. } | RunState::BackingOff(_))
    };
    if has_ended && pod.containers.iter().any(is_active) { None } else { Some(pod) }
}

/// The regular containers come first.
pub(super) fn all<'a>(spec: &'a Value, pod: Option<&'a PodStatus>) -> Vec<Container<'a>> {
    let mut all = Vec::new();
    for field in ["containers", "initContainers"] {
        for spec in spec[field].items() {
            let key = container_key(all.len(), spec["name"].text());
            let reported =
                pod.and_then(|pod| pod.containers.iter().find(|status| status.key == key));
            all.push(Container { spec, field, key, reported });
        }
    }
    all
}

impl Container<'_> {
    pub(super) fn is_regular(&self) -> bool {
        self.field == "containers"
    }

    /// Whether it is an init container that is not a sidecar.
    pub(super) fn runs_once(&self) -> bool {
        !self.is_regular() && self.spec["restartPolicy"] != "Always"
    }

    /// Whether its turn to start has come.
    pub(super) fn has_begun(&self, replica: &Replica) -> bool {
        self.reported.map_or_else(|| has_run(replica), |status| status.state != RunState::Waiting)
    }

    pub(super) fn status(&self, replica: &Replica, is_initialized: bool) -> Value {
        let name = &self.spec["name"];
        let state = match self.reported.map(|status| &status.state) {
            // A prune has removed it before its host was upgraded, or the host reports no containers.
            Some(RunState::Waiting) | None if self.runs_once() && is_initialized => {
                json!({ "terminated": { "exitCode": 0, "reason": "Completed" } })
            }
            None => state_of_task(replica),
            Some(RunState::Waiting) if is_initialized => waiting("ContainerCreating", None),
            Some(RunState::Waiting) => waiting("PodInitializing", None),
            Some(RunState::Running { since, .. }) => {
                json!({ "running": { "startedAt": time::format(*since) } })
            }
            // The first restart has no backoff, and helm gives up on a release when it sees one.
            Some(RunState::BackingOff(exit))
                if self.reported.is_some_and(|status| status.recent_exits <= 1) =>
            {
                terminated(exit)
            }
            Some(RunState::BackingOff(exit)) => {
                waiting("CrashLoopBackOff", Some(format!("container {} {exit}", name.text())))
            }
            Some(RunState::Finished(exit)) => terminated(exit),
        };
        let (has_started, is_ready) = match self.reported.map(|status| &status.state) {
            _ if self.runs_once() => {
                (state["running"].is_set(), state["terminated"]["reason"] == "Completed")
            }
            Some(RunState::Running { has_started, problem, .. }) => {
                (*has_started, problem.is_none() && replica.stage != Stage::Terminating)
            }
            Some(_) => (false, false),
            None => (state["running"].is_set(), replica.is_ready()),
        };
        let mut restarts = self.reported.map_or(0, |status| status.restarts);
        let mut last =
            self.reported.and_then(ContainerStatus::last_restart).map(|(exit, _)| terminated(exit));
        // Earlier tasks of the pod count for its first container.
        if self.key.is_empty() {
            restarts = restarts.saturating_add(replica.restarts);
            let previous = replica
                .previous
                .filter(|task| state["waiting"].is_set() || Some(task.id()) != replica.task);
            last = last.or(previous.map(|task| terminated(&exit_of_task(&task.status))));
        }
        let task = if self.has_begun(replica) { replica.task } else { None };
        json!({
            "name": name, "image": self.spec["image"], "imageID": "", "started": has_started, "ready": is_ready,
            "containerID": task.map(|task| format!("shoal://{task}.{}.{restarts}", name.text())),
            "restartCount": restarts, "state": state, "lastState": last.unwrap_or(json!({})),
        })
    }
}

fn waiting(reason: &str, message: Option<String>) -> Value {
    json!({ "waiting": { "reason": reason, "message": message } })
}

fn terminated(exit: &Exit) -> Value {
    let reason = match exit.kind {
        ExitKind::OutOfMemory => "OOMKilled",
        ExitKind::NotStarted => "StartError",
        ExitKind::Removed => "ContainerStatusUnknown",
        _ if exit.code == 0 => "Completed",
        _ => "Error",
    };
    json!({ "terminated": {
        "exitCode": exit.code, "reason": reason, "message": Some(&exit.message).filter(|text| !text.is_empty()),
        "startedAt": time::format(exit.started), "finishedAt": time::format(exit.finished),
    } })
}

fn exit_of_task(status: &TaskStatus) -> Exit {
    let error = status.error.clone().unwrap_or_default();
    let is_out_of_memory = matches!(error.root_cause(), Reason::Failed(Fault::OutOfMemory { .. }));
    Exit {
        code: status.exit_code.unwrap_or(if status.state == TaskState::Complete { 0 } else { 128 }),
        kind: if is_out_of_memory { ExitKind::OutOfMemory } else { ExitKind::Exited },
        started: status.created,
        finished: status.since,
        message: error.to_string(),
    }
}

fn state_of_task(replica: &Replica) -> Value {
    match (waiting_reason(replica), replica.status) {
        (Some(reason), _) => waiting(reason, replica.problem.map(reword)),
        (None, Some(status)) if replica.has_ended() => terminated(&exit_of_task(status)),
        (None, status) => {
            json!({ "running": { "startedAt": time::format(status.map_or(replica.since, |status| status.created)) } })
        }
    }
}

/// Whether the pod's latest task has had containers.
pub(super) fn has_run(replica: &Replica) -> bool {
    matches!(waiting_reason(replica), None | Some("CrashLoopBackOff"))
}

/// `None` if the containers are running or have ended for good.
fn waiting_reason(replica: &Replica) -> Option<&'static str> {
    let problem = replica.problem.map(meaning);
    let never_ran = replica
        .status
        .is_none_or(|status| status.container.is_none() && status.exit_code.is_none());
    match replica.stage {
        Stage::Creating if matches!(problem, Some(Meaning::MissingObject(_))) => {
            Some("CreateContainerConfigError")
        }
        Stage::Unscheduled | Stage::Creating => Some("ContainerCreating"),
        Stage::BackingOff if problem == Some(Meaning::Unhealthy) || !never_ran => {
            Some("CrashLoopBackOff")
        }
        Stage::BackingOff
            if matches!(
                replica.problem.map(Reason::root_cause),
                Some(Reason::Failed(Fault::NoSuchImage { .. }))
            ) =>
        {
            Some("ImagePullBackOff")
        }
        Stage::BackingOff
            if replica.status.is_some_and(|status| status.state == TaskState::Rejected) =>
        {
            Some("CreateContainerConfigError")
        }
        Stage::BackingOff => Some("RunContainerError"),
        Stage::Running { .. } | Stage::Terminating | Stage::Succeeded | Stage::Failed => None,
    }
}
