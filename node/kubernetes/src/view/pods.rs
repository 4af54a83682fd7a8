//! Pods, with their events and metrics.

use membership::id::NodeId;
use membership::time::Wall;
use serde_json::{Value, json};
use shoal_model::io::answers::Availability;
use shoal_model::io::pod::{ExitKind, PodStatus, RunState};
use shoal_model::slot::{Slot, SlotId};
use shoal_model::spec::pod::{PREVIOUS_SUFFIX, PodContainer, Role};

use super::containers::{self, Container};
use super::reasons::{Meaning, is_ordinary_wait, meaning, reword};
use super::replicas::{Replica, Stage};
use super::{State, Workload, computed, condition, owner, workloads};
use crate::admit::JOB_NAME;
use crate::failure::ApiFailure;
use crate::json::{Json, hash};
use crate::stored::template_of;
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
    let message = replica.problem.map(reword);
    let reported = containers::reported(workload, replica);
    let all = containers::all(&template["spec"], reported);
    let (regular, init) = all.split_at(all.partition_point(Container::is_regular));
    let has_begun = |container: &Container| container.has_begun(replica);
    let is_initialized = init.is_empty() || regular.iter().any(has_begun);
    let phase = match replica.stage {
        Stage::Succeeded => "Succeeded",
        Stage::Failed => "Failed",
        _ if regular.iter().all(has_begun) => "Running",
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
    let initialized = condition("Initialized", is_initialized, None, replica.created);
    let statuses = |containers: &[Container]| {
        if replica.node.is_none() || containers.is_empty() {
            return None;
        }
        Some(Vec::from_iter(
            containers.iter().map(|container| container.status(replica, is_initialized)),
        ))
    };
    pod["status"] = json!({
        "phase": phase, "conditions": [initialized, ready[0], ready[1], scheduled], "startTime": time::format(replica.created),
        "hostIP": host_ip, "podIP": pod_ip, "podIPs": pod_ip.map(|ip| json!([{ "ip": ip }])),
        "initContainerStatuses": statuses(init), "containerStatuses": statuses(regular),
    });
    // A bare Pod keeps its identity when its task is replaced.
    if kind != "Pod" {
        if replica.stage == Stage::Terminating {
            let estimate = replica.since.max(workload.service.info.updated);
            let since = reported.and_then(|pod| pod.stopping_since).unwrap_or(estimate);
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
    if workload.manifest.job.completion_mode == "Indexed" {
        for map in ["labels", "annotations"] {
            pod["metadata"][map][names::COMPLETION_INDEX] = slot.to_string().into();
        }
    }
    pod["metadata"]["ownerReferences"] = owners;
    pod
}

/// One event for each pod: its problem, or else its start.
pub(super) fn event(workload: &Workload, replica: &Replica, state: &State) -> Option<Value> {
    let host = state.member(replica.node).map(|host| host.name.as_str()).unwrap_or_default();
    let problem = replica.problem.map(meaning);
    let (kind, reason, message) = match (replica.problem.map(reword), replica.stage) {
        (Some(text), Stage::Unscheduled) => ("Warning", "FailedScheduling", text),
        (Some(text), Stage::Running { .. })
            if problem == Some(Meaning::ProbeNotPassed)
                && containers::reported(workload, replica).is_none() =>
        {
            ("Warning", "Unhealthy", text)
        }
        (Some(text), Stage::Running { is_ready: false }) => ("Normal", "Waiting", text),
        (Some(text), Stage::BackingOff) => ("Warning", "BackOff", text),
        (Some(text), _) if replica.problem.is_some_and(is_ordinary_wait) => {
            ("Normal", "Waiting", text)
        }
        (Some(text), Stage::Running { is_ready: true }) if problem == Some(Meaning::FailedOver) => {
            ("Normal", "FailedOver", text)
        }
        (Some(text), _) => ("Warning", "Failed", text),
        (None, Stage::Unscheduled) => return None,
        (None, Stage::Terminating) => ("Normal", "Killing", format!("Stopping on {host}")),
        (None, Stage::Creating) => ("Normal", "Scheduled", format!("Assigned to {host}")),
        (None, _) => ("Normal", "Started", format!("Started on {host}")),
    };
    Some(build_event(workload, replica, "", (kind, reason, message), replica.since))
}

/// The latest start, restart and failed probe of each container.
pub(super) fn container_events(workload: &Workload, replica: &Replica) -> Vec<Value> {
    let reported = containers::reported(workload, replica);
    let mut events = Vec::new();
    for container in containers::all(&template(workload, replica)["spec"], reported) {
        let (Some(status), name) = (container.reported, container.spec["name"].text()) else {
            continue;
        };
        let mut add = |content, at, count: u32| {
            let mut event = build_event(workload, replica, &format!("{name}-"), content, at);
            event["involvedObject"]["fieldPath"] =
                format!("spec.{}{{{name}}}", container.field).into();
            event["count"] = count.into();
            events.push(event);
        };
        let started = match &status.state {
            RunState::Running { since, .. } => Some(*since),
            other => other
                .exit()
                .filter(|exit| exit.kind != ExitKind::NotStarted)
                .map(|exit| exit.started),
        };
        if let Some(at) = started {
            add(
                ("Normal", "Started", format!("Started container {name}")),
                at,
                status.restarts.saturating_add(1),
            );
        }
        if let Some((exit, number)) = status.last_restart() {
            add(
                ("Warning", "BackOff", format!("Restarting container {name}, which {exit}")),
                exit.finished,
                number,
            );
        }
        if let RunState::Running { since, problem: Some(problem), .. } = &status.state {
            add(
                ("Warning", "Unhealthy", format!("Container {name}: {problem}")),
                replica.since.max(*since),
                1,
            );
        }
    }
    events
}

/// `prefix` tells the events of a pod's containers apart.
fn build_event(
    workload: &Workload,
    replica: &Replica,
    prefix: &str,
    (kind, reason, message): (&str, &str, String),
    at: Wall,
) -> Value {
    let name = format!("{}.{prefix}{}", replica.name, reason.to_lowercase());
    let uid = names::derived_uid(&format!("{} {prefix}{reason}", replica.uid));
    let mut event = computed("Event", (workload.namespace(), &name), &uid, at.0, at);
    let time = time::format(at);
    let pod = json!({ "apiVersion": "v1", "kind": "Pod", "namespace": workload.namespace(), "name": replica.name, "uid": replica.uid });
    event.append(json!({
        "involvedObject": pod, "type": kind, "reason": reason, "message": message, "count": 1,
        "source": { "component": "shoal" }, "firstTimestamp": time, "lastTimestamp": time,
    }));
    event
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
    /// An update is starting it beside the old pod, which still has the slot.
    pub is_replacement: bool,
    reported: Option<PodStatus>,
}

pub fn locate(state: &State, name: &str) -> Option<Location> {
    state.runs().find_map(|workload| {
        let pods = workload.pods();
        let replica =
            pods.iter().find_map(|first| Some(workload.repeat(first, first.offset_of(name)?)))?;
        let is_predecessor = |other: &Replica| other.slot == replica.slot && other.name != name;
        let service = &workload.service.info;
        let container = |slot: Slot, task| format!("{}.{slot}.{task}", service.name);
        let previous =
            replica.previous.and_then(|task| Some((task.node?, container(task.slot(), task.id()))));
        let task = if containers::has_run(&replica) { replica.task } else { None };
        let own = replica.node.zip(task.map(|task| container(replica.slot, task)));
        Some(Location {
            pod: crate::json::without_nulls(pod(workload, &replica, state)),
            slot: SlotId { service: service.id, slot: replica.slot },
            reported: containers::reported(workload, &replica).cloned(),
            current: own.or(previous.clone()),
            previous,
            node: if replica.has_ended() { None } else { replica.node },
            is_replacement: replica.revision.id == workload.service.template.0
                && pods.iter().any(is_predecessor),
        })
    })
}

impl Location {
    /// The spec of one of the pod's containers, and its name in the core. An empty name means the first.
    ///
    /// # Errors
    /// The pod has no such container.
    pub fn container(&self, name: &str) -> Result<(&Value, String), ApiFailure> {
        self.find(name).map(|container| (container.spec, container.key))
    }

    fn find(&self, name: &str) -> Result<Container<'_>, ApiFailure> {
        let mut all = containers::all(&self.pod["spec"], self.reported.as_ref()).into_iter();
        all.find(|container| name.is_empty() || container.spec["name"] == name).ok_or_else(|| {
            ApiFailure::bad_request(format!(
                "container {name} is not valid for pod {}",
                self.pod.name()
            ))
        })
    }

    /// The node and the engine's name of a container's current or previous run. During a backoff, both are the one that has ended.
    ///
    /// # Errors
    /// There is no such container or run.
    pub fn run(&self, name: &str, is_previous: bool) -> Result<(NodeId, String), ApiFailure> {
        let container = self.find(name)?;
        let (task, run) = match container.reported.map(|status| (&status.state, status.restarts)) {
            Some((RunState::Waiting, _)) if !is_previous => (None, ""),
            Some((RunState::BackingOff(_), _)) => (self.current.as_ref(), ""),
            _ if !is_previous => (self.current.as_ref(), ""),
            Some((_, 1..)) => (self.current.as_ref(), PREVIOUS_SUFFIX),
            _ => (self.previous.as_ref(), ""),
        };
        let named =
            format!("container {:?} in pod {:?}", container.spec["name"].text(), self.pod.name());
        let (node, main) = task.ok_or_else(|| {
            ApiFailure::bad_request(if is_previous {
                format!("previous terminated {named} not found")
            } else {
                format!("{named} is waiting to start")
            })
        })?;
        let role = if container.runs_once() { Role::Init } else { Role::Regular };
        Ok((*node, format!("{main}{}{run}", PodContainer::new(&container.key, role).suffix())))
    }
}
