//! A workload, as a service spec: its mode, its updates and its labels.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use shoal_model::spec::logs::KEEP_LABEL;
use shoal_model::spec::schema::{StringMap, SubmittedSpec};
use shoal_model::spec::sharing::PRIORITY_LABEL;
use shoal_model::spec::volume_policy::{FAILOVER, INTERVAL, MAX_FREEZE, MAX_LAG};
use shoal_model::spec::volume_size::SIZE;
use shoal_model::spec::volumes::COPIES;
use shoal_model::spec::{backup, controller, deployment, schedule, template_id};

use super::pod::Pod;
use super::{Context, claim_sizes, failover, service, template_field, volumes};
use crate::admit::Admitted;
use crate::failure::Findings;
use crate::json::{Json, hash, without_nulls};
use crate::manifest::{IntOrString, Kind, Manifest, unsigned};
use crate::names;
use crate::stored::{Revision, Stored};

const NANOS_PER_SECOND: u64 = 1_000_000_000;
/// The delay before a Job's first retry. It doubles with each further one.
const JOB_BACKOFF: u64 = 10 * NANOS_PER_SECOND;
const MAX_REVISIONS: u64 = 10;
/// Older revisions are dropped when their templates would fill the record.
const MAX_HISTORY_BYTES: usize = 256 * 1024;
/// The labels of shoal's that a workload may set, as annotations or as labels.
const SETTINGS: [&str; 18] = [
    "shoal.partition",
    "shoal.rebalance",
    PRIORITY_LABEL,
    "shoal.after",
    "shoal.network.prefer",
    COPIES,
    FAILOVER,
    MAX_LAG,
    MAX_FREEZE,
    INTERVAL,
    SIZE,
    backup::TARGETS,
    backup::SCHEDULE,
    backup::KEEP,
    backup::VOLUMES,
    backup::DUMP,
    backup::DUMP_TIMEOUT,
    backup::EXCLUDE,
];

/// A change of a Pod's labels does not restart it.
fn template_hash(stored: &Stored) -> String {
    let template = stored.running_template();
    let relevant = if stored.kind() == "Pod" { &template["spec"] } else { template };
    names::token(hash(&json!([stored.kind(), stored.object.name(), relevant])), 10)
}

/// The images whose tags are looked up now, because the template is new and they are pulled `Always`.
pub fn images_to_resolve(admitted: &Admitted) -> BTreeSet<String> {
    let Admitted { stored, manifest, .. } = admitted;
    if stored.revisions.last().is_some_and(|last| last.hash == template_hash(stored)) {
        return BTreeSet::new();
    }
    let containers = manifest.iter().flat_map(|workload| workload.template.spec.all_containers());
    let always = containers.filter(|container| container.image_pull_policy == "Always");
    always.map(|container| container.image.clone()).filter(|image| !image.contains('@')).collect()
}

/// The image of a workload's main container, and the names of the Secrets that may have credentials for it.
pub fn pull_secrets(admitted: &Admitted) -> Option<(String, Vec<String>)> {
    let spec = &admitted.manifest.as_ref()?.template.spec;
    let secrets = spec.image_pull_secrets.iter().map(|secret| secret.name.clone());
    Some((spec.containers.first()?.image.clone(), secrets.collect()))
}

pub(super) fn service(
    stored: &mut Stored,
    workload: &Manifest,
    replicas: u64,
    context: &Context,
    findings: &mut Findings,
) -> Value {
    let hash = template_hash(stored);
    let pod = Pod {
        workload,
        namespace: &workload.metadata.namespace,
        spec: &workload.template.spec,
        hash: &hash,
        path: format!("{}spec", template_field(stored.kind())),
        context,
    };
    let (mut task, ports) = pod.task_template(findings);
    // Whatever a newer shoal would translate differently, an unchanged template restarts nothing.
    if let Some(current) = &context.current_spec
        && stored.revisions.last().is_some_and(|last| last.hash == hash)
    {
        task = current["TaskTemplate"].clone();
    }
    task["RestartPolicy"] = restart_policy(workload);
    let mode = match workload.kind {
        Kind::DaemonSet => json!({ "Global": {} }),
        Kind::Job | Kind::CronJob => job_mode(workload),
        _ => json!({ "Replicated": { "Replicas": replicas } }),
    };
    let spec = without_nulls(json!({
        "Name": names::service(stored.kind(), pod.namespace, &workload.metadata.name),
        "Labels": labels(&pod, stored.kind(), replicas, findings),
        "TaskTemplate": task,
        "Mode": mode,
        "UpdateConfig": update_config(workload, replicas, findings),
        "EndpointSpec": { "Mode": "dnsrr", "Ports": ports },
    }));
    let rolls_back =
        matches!(workload.kind, Kind::Deployment | Kind::StatefulSet | Kind::DaemonSet);
    let cause = workload.metadata.annotations["kubernetes.io/change-cause"].as_str();
    let revision = Revision {
        number: stored.revisions.last().map_or(1, |last| last.number + 1),
        hash,
        created_ms: context.now.0,
        id: template_id(&spec).0,
        template: if rolls_back { stored.running_template().clone() } else { Value::Null },
        cause: cause.map(str::to_owned),
    };
    add_revision(stored, revision, unsigned(workload.spec.revision_history_limit).unwrap_or(0));
    spec
}

fn add_revision(stored: &mut Stored, revision: Revision, history_limit: u64) {
    let revisions = &mut stored.revisions;
    match revisions.last_mut().filter(|last| last.hash == revision.hash) {
        Some(last) => last.cause = revision.cause,
        None => {
            revisions.retain(|old| old.hash != revision.hash);
            revisions.push(revision);
        }
    }
    // The previous revision names the pods that an update has not reached.
    let limit = (history_limit + 1).clamp(2, MAX_REVISIONS) as usize;
    let bytes =
        |all: &[Revision]| all.iter().map(|old| old.template.to_string().len()).sum::<usize>();
    while revisions.len() > limit || revisions.len() > 2 && bytes(revisions) > MAX_HISTORY_BYTES {
        revisions.remove(0);
    }
}

fn restart_policy(workload: &Manifest) -> Value {
    let job = &workload.job;
    let retries =
        unsigned(job.backoff_limit_per_index).or(unsigned(job.backoff_limit)).unwrap_or(6);
    match (workload.kind.is_job(), workload.template.spec.restart_policy.as_str()) {
        (true, _) if retries > 0 => {
            json!({ "Condition": "on-failure", "MaxAttempts": retries, "Delay": JOB_BACKOFF })
        }
        (true, _) | (_, "Never") => json!({ "Condition": "none" }),
        (_, "OnFailure") => json!({ "Condition": "on-failure" }),
        _ => json!({ "Condition": "any" }),
    }
}

fn job_mode(workload: &Manifest) -> Value {
    let parallelism = unsigned(workload.job.parallelism).unwrap_or(1);
    let completions = unsigned(workload.job.completions).unwrap_or(parallelism.max(1));
    json!({ "ReplicatedJob": { "MaxConcurrent": parallelism.min(completions.max(1)), "TotalCompletions": completions } })
}

fn update_config(workload: &Manifest, replicas: u64, findings: &mut Findings) -> Value {
    let (field, strategy) = match workload.kind {
        Kind::Job | Kind::CronJob => return Value::Null,
        Kind::Deployment => ("strategy", &workload.spec.strategy),
        _ => ("updateStrategy", &workload.spec.update_strategy),
    };
    let mut count = |name: &str, value: &Option<IntOrString>, rounds_up| {
        let Some(value) = value else { return 0 };
        value.scale(replicas.max(1), rounds_up).unwrap_or_else(|| {
            let path = format!("spec.{field}.rollingUpdate.{name}");
            findings.invalid(&path, json!(value), "must be a number of 0 or more, or a percentage");
            0
        })
    };
    let surge = count("maxSurge", &strategy.rolling_update.max_surge, true);
    let unavailable = count("maxUnavailable", &strategy.rolling_update.max_unavailable, false);
    let limit = strategy.rolling_update.max_unavailable.as_ref();
    if surge == 0 && limit.is_some_and(|limit| limit.scale(100, false) == Some(0)) {
        let path = format!("spec.{field}.rollingUpdate.maxUnavailable");
        findings.invalid(&path, json!(limit), "may not be 0 when `maxSurge` is 0");
    }
    let has_claims = volumes::claim_volumes(workload).next().is_some();
    let (parallelism, order) = match strategy.r#type.as_str() {
        "Recreate" => (0, "stop-first"),
        // Two pods must not write one claim.
        _ if surge > 0 && !has_claims => (surge, "start-first"),
        _ => (unavailable.max(1), "stop-first"),
    };
    json!({ "Parallelism": parallelism, "Order": order, "Delay": 0, "FailureAction": "wait" })
}

fn labels(pod: &Pod, kind: &str, replicas: u64, findings: &mut Findings) -> StringMap {
    let Pod { workload, namespace, context, .. } = pod;
    let Manifest { metadata, spec, template, .. } = workload;
    let of_pods = template.metadata.labels.entries();
    let mut labels: BTreeMap<_, _> = of_pods
        .map(|(key, value)| (names::pod_label(namespace, key), value.text().to_owned()))
        .collect();
    let mut set = |name: &str, value: &str| drop(labels.insert(name.to_owned(), value.to_owned()));
    set(names::OBJECT_LABEL, &format!("{}/{}", kind.to_lowercase(), metadata.name));
    // Of several ports with one name, the first wins, so it is set last.
    let containers = pod.spec.containers.iter().chain(&pod.spec.init_containers);
    for port in containers.flat_map(|container| &container.ports).rev() {
        if let Some(name) = &port.name {
            set(&names::port_label(name), &port.container_port.to_string());
        }
    }
    if workload.kind == Kind::StatefulSet {
        set(&service::single_pod_label(namespace), &metadata.name);
    }
    if spec.pod_management_policy == "OrderedReady" {
        set(deployment::START_LABEL, "ordered");
    }
    if workload.kind == Kind::CronJob {
        set(schedule::LABEL, &spec.schedule);
    }
    if workload.kind != Kind::Pod {
        set(controller::LABEL, &json!(super::controller::rules(pod, findings)).to_string());
    }
    if let Some(zone) = &spec.time_zone {
        set(schedule::ZONE_LABEL, zone);
    }
    if let (Kind::Job, Some(current)) = (workload.kind, &context.current_spec) {
        // A Job keeps its priority when its class changes.
        if let Some(value) = SubmittedSpec::of(current).labels.get(PRIORITY_LABEL) {
            set(PRIORITY_LABEL, value);
        }
    } else if let Some(class) = &pod.spec.priority_class_name {
        let built_in = class.starts_with("system-").then_some(2_000_000_000);
        match context.priorities.get(class).copied().or(built_in) {
            Some(value) => set(PRIORITY_LABEL, &priority(value).to_string()),
            None => findings.ignore(
                &format!("{}.priorityClassName", pod.path),
                "there is no such PriorityClass yet. Apply the workload again after creating it",
            ),
        }
    }
    for (key, value) in super::pod::settings(workload).filter(|(key, _)| *key != KEEP_LABEL) {
        match SETTINGS.contains(&key.as_str()) {
            true => set(key, value.text()),
            false => findings.refuse(
                &format!("metadata.annotations[{key}]"),
                &format!("a workload can set only {}, {KEEP_LABEL}", SETTINGS.join(", ")),
            ),
        }
    }
    claim_sizes::translate(workload, &mut labels, findings);
    let copies = labels.remove(COPIES).unwrap_or("1".to_owned());
    if copies.parse::<u8>() == Ok(0) {
        findings.refuse(
            &format!("metadata.annotations[{COPIES}]"),
            "without a copy, a pod that moves would find an empty volume",
        );
    }
    let replicated =
        volumes::claim_volumes(workload).filter(|volume| !context.shared_volumes.contains(volume));
    let mut replicated = replicated.peekable();
    if replicated.peek().is_some() {
        failover::decide(pod, replicas, &mut labels, findings);
    }
    labels.extend(replicated.map(|volume| (format!("{COPIES}.{volume}"), copies.clone())));
    labels
}

/// Maps a PriorityClass's value to shoal's range, in the same order. Values above 500 keep only their five leading bits.
fn priority(value: i64) -> i64 {
    const LINEAR: u64 = 500;
    let size = value.unsigned_abs().min(u32::MAX.into());
    let steps = |size: u64| u64::from(size.ilog2() - 4) * 16 + (size >> (size.ilog2() - 4));
    let mapped = if size <= LINEAR { size } else { LINEAR + steps(size) - steps(LINEAR) };
    value.signum() * mapped.cast_signed()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn priorities_keep_their_order_within_shoals_range() {
        let values =
            [i64::MIN, -1_000, -1, 0, 500, 600, 1_000, 900_000, 1_000_000, 2_000_000_000, i64::MAX];
        let mapped = values.map(priority);
        assert!(
            mapped.is_sorted_by(|a, b| a < b) && mapped[0] >= -1_000 && mapped[10] <= 1_000,
            "{mapped:?}"
        );
    }
}
