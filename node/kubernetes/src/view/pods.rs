//! Pods, with their events and metrics. The core reports a task as a whole, so the containers of a pod share their readiness.

use membership::id::NodeId;
use serde_json::{Value, json};
use shoal_model::io::answers::Availability;
use shoal_model::slot::{Slot, SlotId, TaskState, TaskStatus};

use super::replicas::{Replica, Stage};
use super::{State, Workload, computed, condition, owner, workloads};
use crate::admit::JOB_NAME;
use crate::failure::Failure;
use crate::json::{Json, hash};
use crate::resources::Resource;
use crate::stored::template_of;
use crate::translate::container_key;
use crate::{names, time};

fn template<'a>(workload: &'a Workload, replica: &Replica<'a>) -> &'a Value {
    Some(&replica.revision.template)
        .filter(|template| template.is_set())
        .unwrap_or(template_of(&workload.stored.object))
}

pub(super) fn pod(workload: &Workload, replica: &Replica, state: &State) -> Value {
    let kind = workload.stored.kind();
    let host = state.member(replica.node);
    let template = template(workload, replica);
    let mut pod =
        if kind == "Pod" { workloads::specification(workload) } else { owned(workload, replica) };
    if pod["spec"]["nodeName"].is_null() {
        // `kubectl drain` would wait for a finished pod to disappear, and it stays as long as its job.
        let shown =
            host.filter(|host| !replica.has_ended() || host.availability == Availability::Active);
        pod["spec"]["nodeName"] = shown.map(|host| host.name.as_str()).into();
    }
    let host_ip = host.and_then(|host| Some(host.profile.as_ref()?.addr.ip()));
    let pod_ip = if template["spec"]["hostNetwork"] == true {
        host_ip
    } else {
        replica.address.map(Into::into)
    };
    let waiting = waiting_reason(replica);
    let message = replica.problem.map(reword);
    let init = template["spec"]["initContainers"].items();
    let blocking = blocking_init(template, replica);
    let phase = match replica.stage {
        Stage::Succeeded => "Succeeded",
        Stage::Failed => "Failed",
        Stage::Terminating => "Running",
        Stage::Running { .. } | Stage::BackingOff
            if blocking.is_none() && matches!(waiting, None | Some("CrashLoopBackOff")) =>
        {
            "Running"
        }
        _ => "Pending",
    };
    let mut scheduled = condition(
        "PodScheduled",
        replica.node.is_some(),
        replica.node.is_none().then_some("Unschedulable"),
        replica.created,
    );
    scheduled["message"] = if replica.node.is_none() { json!(message) } else { Value::Null };
    let ready = ["Ready", "ContainersReady"].map(|kind| {
        let unready =
            if replica.stage == Stage::Succeeded { "PodCompleted" } else { "ContainersNotReady" };
        let mut ready = condition(
            kind,
            replica.is_ready(),
            (!replica.is_ready()).then_some(unready),
            replica.since,
        );
        ready["message"] = if replica.is_ready() { Value::Null } else { json!(message) };
        ready
    });
    let initialized =
        condition("Initialized", init.is_empty() || phase != "Pending", None, replica.created);
    let statuses = |field: &str| {
        let containers = template["spec"][field].items();
        if replica.node.is_none() || containers.is_empty() {
            return None;
        }
        let status = |(index, container)| {
            container_status(
                container,
                replica,
                (field == "initContainers").then_some(index),
                blocking,
            )
        };
        Some(Vec::from_iter(containers.iter().enumerate().map(status)))
    };
    pod["status"] = json!({
        "phase": phase, "conditions": [initialized, ready[0], ready[1], scheduled], "startTime": time::format(replica.created),
        "hostIP": host_ip, "podIP": pod_ip, "podIPs": pod_ip.map(|ip| json!([{ "ip": ip }])),
        "initContainerStatuses": statuses("initContainers"), "containerStatuses": statuses("containers"),
    });
    // A bare Pod keeps its identity when its task is replaced.
    if kind != "Pod" {
        if replica.stage == Stage::Terminating {
            // The core does not publish when a stop began.
            let since = replica.since.max(workload.service.info.updated);
            pod["metadata"]["deletionTimestamp"] = time::format(since).into();
        }
        // A client that sees the same version again skips the update.
        let changing = json!([pod["status"], pod["metadata"]["deletionTimestamp"]]);
        pod["metadata"]["resourceVersion"] = (hash(&changing) as u64 >> 2).to_string().into();
    }
    pod
}

/// The metadata and the spec of a workload's pod.
fn owned(workload: &Workload, replica: &Replica) -> Value {
    let template = template(workload, replica);
    let hash = &replica.revision.hash;
    let slot = replica.slot;
    let mut pod =
        computed("Pod", (workload.namespace(), &replica.name), &replica.uid, 0, replica.created);
    pod["metadata"]["labels"] = template["metadata"]["labels"].clone();
    pod["metadata"]["annotations"] = template["metadata"]["annotations"].clone();
    pod["spec"] = template["spec"].clone();
    let mut owners = workload.as_owner();
    let revision = format!("{}-{hash}", workload.name());
    let labels = match workload.stored.kind() {
        "Deployment" => {
            owners = owner(
                "apps/v1",
                "ReplicaSet",
                &revision,
                &workloads::child_uid(workload, &revision),
            );
            json!({ "pod-template-hash": hash })
        }
        "StatefulSet" => {
            let spec = &workload.stored.object["spec"];
            let index = slot.index().to_string();
            pod["spec"]
                .append(json!({ "hostname": replica.name, "subdomain": spec["serviceName"] }));
            let claims = spec["volumeClaimTemplates"].items().iter();
            let claims = claims.map(|claim| json!({ "name": claim.name(), "persistentVolumeClaim": { "claimName": format!("{}-{}", claim.name(), replica.name) } }));
            pod["spec"]["volumes"] =
                claims.chain(template["spec"]["volumes"].items().iter().cloned()).collect();
            json!({ "controller-revision-hash": revision, "statefulset.kubernetes.io/pod-name": replica.name, "apps.kubernetes.io/pod-index": index })
        }
        "DaemonSet" => json!({ "controller-revision-hash": hash }),
        _ => workload.run_name().map_or(json!({}), |run| {
            owners = owner("batch/v1", "Job", &run, &workloads::child_uid(workload, &run));
            json!({ JOB_NAME: run, "job-name": run })
        }),
    };
    pod["metadata"]["labels"].append(labels);
    pod["metadata"]["ownerReferences"] = owners;
    pod
}

/// The position of the init container that the pod waits for, or that has failed.
fn blocking_init(template: &Value, replica: &Replica) -> Option<usize> {
    let spec = &template["spec"];
    let problem = replica.problem?;
    let mut keys = (spec["containers"].items().len()..).zip(spec["initContainers"].items());
    keys.position(|(index, container)| {
        let named = format!("init container {}", container_key(index, container["name"].text()));
        problem.ends_with(&named) || problem.contains(&format!("{named} "))
    })
}

/// `None` if the containers are running or have ended for good.
fn waiting_reason(replica: &Replica) -> Option<&'static str> {
    let problem = replica.problem.unwrap_or_default().to_lowercase();
    let never_ran = replica
        .status
        .is_none_or(|status| status.container.is_none() && status.exit_code.is_none());
    match replica.stage {
        Stage::Creating if problem.contains("the document") => Some("CreateContainerConfigError"),
        Stage::Unscheduled | Stage::Creating => Some("ContainerCreating"),
        Stage::BackingOff if problem.contains("unhealthy") || !never_ran => {
            Some("CrashLoopBackOff")
        }
        Stage::BackingOff if problem.contains("no such image") || problem.contains("pull") => {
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

/// Puts a message of the core into the words that Kubernetes' users search for.
fn reword(problem: &str) -> String {
    let missing = problem.strip_prefix("waiting for the document ").and_then(names::split_document);
    match missing.and_then(|(_, plural, name)| Some((Resource::of_plural(plural)?, name))) {
        Some((resource, name)) => format!("{} {name:?} not found", resource.kind.to_lowercase()),
        None if problem.contains("CPUs free") || problem.contains("CPU free") => {
            format!("Insufficient cpu: {problem}")
        }
        None if problem.contains("iB free") => format!("Insufficient memory: {problem}"),
        None => problem.to_owned(),
    }
}

fn terminated(status: &TaskStatus) -> Value {
    let is_complete = status.state == TaskState::Complete;
    let is_killed = status.error.as_ref().is_some_and(|error| error.contains("out of memory"));
    let reason = match status.state {
        TaskState::Complete => "Completed",
        _ if is_killed => "OOMKilled",
        _ => "Error",
    };
    let started = time::format(status.created);
    let finished = time::format(status.since);
    let code = status.exit_code.unwrap_or(if is_complete { 0 } else { 128 });
    json!({ "terminated": { "exitCode": code, "reason": reason, "message": status.error, "startedAt": started, "finishedAt": finished } })
}

/// `init` is the position of an init container, and `blocking` that of the one that the pod waits for.
fn container_status(
    container: &Value,
    replica: &Replica,
    init: Option<usize>,
    blocking: Option<usize>,
) -> Value {
    let init = if container["restartPolicy"] == "Always" { None } else { init };
    let waiting = waiting_reason(replica);
    let has_started = matches!(waiting, None | Some("CrashLoopBackOff"));
    let is_done =
        init.is_some_and(|index| blocking.map_or(has_started, |blocking| index < blocking));
    let state = match (replica.stage, replica.status, waiting) {
        _ if is_done => json!({ "terminated": { "exitCode": 0, "reason": "Completed" } }),
        _ if blocking.is_some() && init != blocking => {
            json!({ "waiting": { "reason": "PodInitializing" } })
        }
        (_, _, Some(reason)) => {
            json!({ "waiting": { "reason": reason, "message": replica.problem.map(reword) } })
        }
        (Stage::Succeeded | Stage::Failed, Some(status), None) => terminated(status),
        _ => {
            json!({ "running": { "startedAt": time::format(replica.status.map_or(replica.since, |status| status.created)) } })
        }
    };
    let previous = replica.previous.filter(|task| {
        !is_done && (replica.stage == Stage::BackingOff || Some(task.id()) != replica.task)
    });
    json!({
        "name": container["name"], "image": container["image"], "imageID": "", "started": state["running"].is_set(),
        "ready": is_done || replica.is_ready(), "restartCount": if is_done { 0 } else { replica.restarts },
        "state": state, "lastState": previous.map_or(json!({}), |task| terminated(&task.status)),
    })
}

/// One event for each pod: its problem, or else its start.
pub(super) fn event(workload: &Workload, replica: &Replica, state: &State) -> Option<Value> {
    let host = state.member(replica.node).map(|host| host.name.as_str()).unwrap_or_default();
    let (kind, reason, message) = match (replica.problem.map(reword), replica.stage) {
        (Some(text), Stage::Unscheduled) => ("Warning", "FailedScheduling", text),
        (Some(text), Stage::Running { .. }) if text.contains("probe") => {
            ("Warning", "Unhealthy", text)
        }
        (Some(text), Stage::Running { is_ready: false }) => ("Normal", "Waiting", text),
        (Some(text), Stage::BackingOff) => ("Warning", "BackOff", text),
        (Some(text), _)
            if replica
                .problem
                .is_some_and(|problem| problem.starts_with("waiting for") && problem == text) =>
        {
            ("Normal", "Waiting", text)
        }
        (Some(text), Stage::Running { is_ready: true }) if text.starts_with("volume ") => {
            ("Normal", "FailedOver", text)
        }
        (Some(text), _) => ("Warning", "Failed", text),
        (None, Stage::Unscheduled) => return None,
        (None, Stage::Terminating) => ("Normal", "Killing", format!("Stopping on {host}")),
        (None, Stage::Creating) => ("Normal", "Scheduled", format!("Assigned to {host}")),
        (None, _) => ("Normal", "Started", format!("Started on {host}")),
    };
    let name = format!("{}.{}", replica.name, reason.to_lowercase());
    let time = time::format(replica.since);
    let mut event = computed(
        "Event",
        (workload.namespace(), &name),
        &names::derived_uid(&format!("{} {reason}", replica.uid)),
        replica.since.0,
        replica.since,
    );
    let pod = json!({ "apiVersion": "v1", "kind": "Pod", "namespace": workload.namespace(), "name": replica.name, "uid": replica.uid });
    event.append(json!({
        "involvedObject": pod, "type": kind, "reason": reason, "message": message, "count": 1,
        "source": { "component": "shoal" }, "firstTimestamp": time, "lastTimestamp": time,
    }));
    Some(event)
}

/// Only the first container of a pod is measured.
pub(super) fn metrics(workload: &Workload, replica: &Replica, state: &State) -> Option<Value> {
    let usage =
        state.task_usage.get(&(workload.service.info.name.clone(), replica.slot.to_string()))?;
    let template = template(workload, replica);
    let names = (workload.namespace(), replica.name.as_str());
    let mut metrics = computed("PodMetrics", names, &replica.uid, state.now.0, state.now);
    metrics["metadata"]["labels"] = template["metadata"]["labels"].clone();
    let containers =
        json!([{ "name": template["spec"]["containers"][0]["name"], "usage": usage.to_json() }]);
    metrics.append(
        json!({ "timestamp": time::format(state.now), "window": "1s", "containers": containers }),
    );
    matches!(replica.stage, Stage::Running { .. }).then_some(metrics)
}

/// Where a pod runs.
#[derive(Clone, Debug)]
pub struct Location {
    pub pod: Value,
    pub slot: SlotId,
    /// The node and the main container's name, for the latest attempt that has started and for the latest that has ended.
    pub current: Option<(NodeId, String)>,
    pub previous: Option<(NodeId, String)>,
    /// `None` unless it has a task that has not ended for good.
    pub node: Option<NodeId>,
}

pub fn locate(state: &State, name: &str) -> Option<Location> {
    state.active().find_map(|workload| {
        let replica = workload
            .pods()
            .iter()
            .find_map(|first| Some(workload.repeat(first, first.offset_of(name)?)))?;
        let service = &workload.service.info;
        let container = |slot: Slot, task| format!("{}.{slot}.{task}", service.name);
        let previous =
            replica.previous.and_then(|task| Some((task.node?, container(task.slot(), task.id()))));
        let has_started = matches!(waiting_reason(&replica), None | Some("CrashLoopBackOff"));
        let task = if has_started { replica.task } else { None };
        let own = replica.node.zip(task.map(|task| container(replica.slot, task)));
        Some(Location {
            pod: crate::json::without_nulls(pod(workload, &replica, state)),
            slot: SlotId { service: service.id, slot: replica.slot },
            current: own.or(previous.clone()),
            previous,
            node: if replica.has_ended() { None } else { replica.node },
        })
    })
}

impl Location {
    /// The spec of one of the pod's containers, and the end of its name in the engine. An empty name means the first.
    ///
    /// # Errors
    /// The pod has no such container.
    pub fn container(&self, name: &str) -> Result<(&Value, String), Failure> {
        let spec = &self.pod["spec"];
        let regular = self.pod["spec"]["containers"].items();
        let mut all = regular.iter().chain(spec["initContainers"].items()).enumerate();
        let found = all.find(|(_, container)| name.is_empty() || container["name"] == name);
        let (index, container) = found.ok_or_else(|| {
            Failure::bad_request(format!(
                "container {name} is not valid for pod {}",
                self.pod.name()
            ))
        })?;
        let role = if index < regular.len() || container["restartPolicy"] == "Always" {
            "sidecar"
        } else {
            "init"
        };
        let suffix = format!(".{role}.{}", container_key(index, name));
        Ok((container, if index == 0 { String::new() } else { suffix }))
    }
}
