//! Workloads with their status, and the ReplicaSets, revisions and Jobs that are computed from them.

use membership::time::{Millis, Wall};
use serde_json::{Value, json};

use super::replicas::{Replica, count};
use super::{Workload, computed, condition, set_metadata};
use crate::admit::{JOB_NAME, REVISION};
use crate::json::Json;
use crate::manifest::{Kind, unsigned};
use crate::selector::Selector;
use crate::stored::Revision;
use crate::{names, time};

const CAUSE: &str = "kubernetes.io/change-cause";

pub(super) fn child_uid(workload: &Workload, name: &str) -> String {
    names::derived_uid(&format!("{} {name}", workload.uid()))
}

/// The object without its status.
pub(super) fn specification(workload: &Workload) -> Value {
    let info = &workload.service.info;
    let stored = &workload.stored;
    let mut object = stored.object.clone();
    set_metadata(&mut object, &workload.uid(), info.version, info.created);
    object["metadata"]["generation"] = stored.generation.into();
    if matches!(workload.manifest.kind, Kind::Deployment | Kind::StatefulSet) {
        object["spec"]["replicas"] = info.desired.into();
    }
    if let (Some(last), Kind::Deployment) = (stored.revisions.last(), workload.manifest.kind) {
        object["metadata"]["annotations"][REVISION] = last.number.to_string().into();
    }
    object
}

/// The subresource `scale`.
pub fn scale(workload: &Workload) -> Value {
    let info = &workload.service.info;
    let selector = Selector::new(&workload.manifest.spec.selector);
    let metadata = json!({ "name": workload.name(), "namespace": workload.namespace() });
    let mut scale = json!({ "apiVersion": "autoscaling/v1", "kind": "Scale", "metadata": metadata, "spec": { "replicas": info.desired } });
    set_metadata(&mut scale, &workload.uid(), info.version, info.created);
    scale["status"] = json!({ "replicas": count(&workload.replicas(), |_| true), "selector": selector.to_string() });
    scale
}

pub(super) fn with_status(workload: &Workload, now: Wall) -> Value {
    let mut object = specification(workload);
    let pods = workload.replicas();
    let all = count(&pods, |_| true);
    let ready = count(&pods, |pod| pod.is_ready());
    let available = count(&pods, |pod| is_available(workload, pod, now));
    let updated = count(&pods, |pod| pod.is_updated);
    let revision = |revision: Option<&Revision>| {
        revision.map(|revision| format!("{}-{}", workload.name(), revision.hash))
    };
    object["status"] = match workload.manifest.kind {
        Kind::Deployment => json!({
            "replicas": all, "updatedReplicas": updated, "readyReplicas": ready, "availableReplicas": available,
            "unavailableReplicas": Some(all - available).filter(|count| *count > 0), "conditions": deployment_conditions(workload, &pods, now),
        }),
        Kind::StatefulSet => {
            let last = workload.stored.revisions.last();
            let outdated = pods.iter().find(|pod| !pod.is_updated);
            json!({
                "replicas": count(&workload.pods(), |_| true), "readyReplicas": ready, "availableReplicas": available, "updatedReplicas": updated,
                "currentReplicas": if outdated.is_some() { all - updated } else { all },
                "currentRevision": revision(outdated.map(|pod| pod.revision).or(last)), "updateRevision": revision(last),
            })
        }
        Kind::DaemonSet => json!({
            "desiredNumberScheduled": all, "currentNumberScheduled": all, "numberMisscheduled": 0, "updatedNumberScheduled": updated,
            "numberReady": ready, "numberAvailable": available, "numberUnavailable": Some(all - available).filter(|count| *count > 0),
        }),
        _ => cron_status(workload, now),
    };
    if workload.manifest.kind != Kind::CronJob {
        object["status"]["observedGeneration"] = workload.stored.generation.into();
    }
    object
}

/// Whether a pod has been ready for `minReadySeconds`.
fn is_available(workload: &Workload, pod: &Replica, now: Wall) -> bool {
    let seconds = unsigned(workload.manifest.spec.min_ready_seconds).unwrap_or(0);
    // A replacement has no status of its own until it is available, and takes over its slot.
    pod.is_ready() && pod.status.is_some() && now.since(pod.since) >= Millis::from_secs(seconds)
}

fn deployment_conditions(workload: &Workload, pods: &[Replica], now: Wall) -> [Value; 2] {
    let info = &workload.service.info;
    let spec = &workload.manifest.spec;
    let is_available = |pod: &Replica| is_available(workload, pod, now);
    let ready = pods.iter().filter(|pod| is_available(pod));
    let tolerated = spec.strategy.rolling_update.max_unavailable.as_ref();
    let tolerated = tolerated.and_then(|limit| limit.scale(info.desired, false)).unwrap_or(0);
    let has_minimum = ready.clone().count() as u64
        >= info.desired.saturating_sub(tolerated).max(info.desired.min(1));
    let began = workload.stored.revisions.last().map_or(info.created, |last| Wall(last.created_ms));
    let progress = ready.filter(|pod| pod.is_updated).map(|pod| pod.since).fold(began, Wall::max);
    let deadline = Millis::from_secs(unsigned(spec.progress_deadline_seconds).unwrap_or(600));
    let is_updating = info.update_status.as_ref().is_some_and(|update| update.completed.is_none());
    let has_run = pods.iter().any(|pod| pod.is_updated && is_available(pod));
    let reason = match pods.iter().all(|pod| pod.is_updated && is_available(pod)) {
        _ if spec.paused => "DeploymentPaused",
        true => "NewReplicaSetAvailable",
        false if (is_updating || !has_run) && now.since(progress.max(info.updated)) > deadline => {
            "ProgressDeadlineExceeded"
        }
        false => "ReplicaSetUpdated",
    };
    let available =
        if has_minimum { "MinimumReplicasAvailable" } else { "MinimumReplicasUnavailable" };
    [
        condition("Available", has_minimum, Some(available), progress),
        condition("Progressing", reason != "ProgressDeadlineExceeded", Some(reason), progress),
    ]
}

fn child(kind: &str, workload: &Workload, revision: &Revision) -> Value {
    let name = format!("{}-{}", workload.name(), revision.hash);
    let uid = child_uid(workload, &name);
    let created = Wall(revision.created_ms);
    let mut object =
        computed(kind, (workload.namespace(), &name), &uid, workload.service.info.version, created);
    let labels = &revision.template["metadata"]["labels"];
    object["metadata"].append(json!({ "labels": labels, "annotations": { CAUSE: revision.cause }, "ownerReferences": workload.as_owner() }),
    );
    object
}

pub(super) fn replica_sets(workload: &Workload, now: Wall) -> Vec<Value> {
    let pods = workload.replicas();
    let replica_set = |revision: &Revision| {
        let is_own = |pod: &Replica| pod.revision.number == revision.number;
        let own = count(&pods, is_own);
        let mut object = child("ReplicaSet", workload, revision);
        let ready = count(&pods, |pod| is_own(pod) && pod.is_ready());
        let available = count(&pods, |pod| is_own(pod) && is_available(workload, pod, now));
        // Clients compare the newest one's count with the Deployment's to see whether a rollout has finished.
        object["spec"] = json!({ "replicas": own, "selector": workload.stored.object["spec"]["selector"], "template": revision.template });
        for labels in [
            &["metadata", "labels"][..],
            &["spec", "selector", "matchLabels"],
            &["spec", "template", "metadata", "labels"],
        ] {
            object
                .object_at(labels)
                .insert("pod-template-hash".to_owned(), revision.hash.as_str().into());
        }
        object["metadata"]["annotations"][REVISION] = revision.number.to_string().into();
        object["metadata"]["generation"] = 1.into();
        object["status"] = json!({ "replicas": own, "fullyLabeledReplicas": own, "readyReplicas": ready, "availableReplicas": available, "observedGeneration": 1 });
        object
    };
    workload.stored.revisions.iter().map(replica_set).collect()
}

/// `kubectl rollout undo` sends the data of a revision back as a patch.
pub(super) fn controller_revisions(workload: &Workload) -> Vec<Value> {
    let describe = |revision: &Revision| {
        let mut object = child("ControllerRevision", workload, revision);
        let mut template = revision.template.clone();
        template["$patch"] = "replace".into();
        object["metadata"]["labels"]["controller-revision-hash"] = revision.hash.as_str().into();
        object.append(
            json!({ "revision": revision.number, "data": { "spec": { "template": template } } }),
        );
        object
    };
    workload.stored.revisions.iter().map(describe).collect()
}

/// A Job, or a run of a CronJob.
pub(super) fn job(workload: &Workload, now: Wall) -> Option<Value> {
    let info = &workload.service.info;
    let spec = &workload.stored.object["spec"];
    let mut job = match workload.run_name() {
        None => (workload.manifest.kind == Kind::Job).then(|| specification(workload))?,
        Some(name) => {
            let mut job = computed(
                "Job",
                (workload.namespace(), &name),
                &child_uid(workload, &name),
                info.version,
                info.job?.executed,
            );
            let template = &spec["jobTemplate"];
            let labels = &spec["jobTemplate"]["metadata"]["labels"];
            job["metadata"]
                .append(json!({ "labels": labels, "ownerReferences": workload.as_owner() }));
            job["spec"] = json!({ "parallelism": 1, "completions": completions(workload), "selector": { "matchLabels": { JOB_NAME: name } } });
            job["spec"].append(template["spec"].clone());
            job
        }
    };
    job["status"] = job_status(workload, now);
    Some(job)
}

fn completions(workload: &Workload) -> u64 {
    workload.service.info.spec.fields().mode.count().unwrap_or(0)
}

fn job_status(workload: &Workload, now: Wall) -> Value {
    let service = &workload.service;
    let pods = workload.replicas();
    let progress = service.progress;
    let started = progress.map_or(now, |progress| progress.started);
    let finished = progress.and_then(|progress| progress.finished);
    // A Job that has finished is no longer suspended, but one without completions has never begun.
    let is_suspended =
        workload.manifest.job.suspend && (finished.is_none() || completions(workload) == 0);
    let is_complete = !is_suspended && service.info.completed >= completions(workload);
    let has_failed = finished.is_some() && service.failed > 0;
    let outcome = [
        (is_suspended, "Suspended", "JobSuspended"),
        (is_complete, "Complete", "CompletionsReached"),
        (
            progress.is_some_and(|progress| progress.has_exceeded_deadline),
            "Failed",
            "DeadlineExceeded",
        ),
        (has_failed, "Failed", "BackoffLimitExceeded"),
    ];
    let ended = pods.iter().filter(|pod| pod.has_ended());
    let finished = finished.unwrap_or_else(|| ended.map(|pod| pod.since).fold(started, Wall::max));
    // A restart in place is not a failed pod.
    let failed = match progress {
        Some(progress) if workload.manifest.template.spec.restart_policy == "Never" => {
            progress.failed_attempts.max(service.failed)
        }
        _ => service.failed,
    };
    let outcome = outcome
        .into_iter()
        .find(|(applies, _, _)| *applies)
        .map(|(_, kind, reason)| [condition(kind, true, Some(reason), finished)]);
    let positive = |count: u64| Some(count).filter(|count| *count > 0);
    let active = count(&pods, |pod| !pod.has_ended());
    json!({
        "startTime": (!is_suspended).then(|| time::format(started)), "completionTime": is_complete.then(|| time::format(finished)),
        "active": positive(active), "ready": pods.iter().filter(|pod| pod.is_ready()).count(),
        "succeeded": positive(service.info.completed), "failed": positive(failed), "conditions": outcome,
    })
}

fn cron_status(workload: &Workload, now: Wall) -> Value {
    let jobs = Vec::from_iter(workload.runs().filter_map(|run| job(run, now)));
    let active = Vec::from_iter(jobs.iter().filter(|job| job["status"]["active"].is_set()).map(|job| {
        json!({ "apiVersion": "batch/v1", "kind": "Job", "namespace": job.namespace(), "name": job.name(), "uid": job["metadata"]["uid"] })
    }));
    let scheduled = jobs.iter().map(|job| job["metadata"]["creationTimestamp"].text()).max();
    let succeeded = workload.service.info.job.and_then(|job| job.last_success);
    json!({ "active": (!active.is_empty()).then_some(active), "lastScheduleTime": scheduled, "lastSuccessfulTime": succeeded.map(time::format) })
}
