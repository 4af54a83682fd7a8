//! A workload, as a service spec: its mode, its updates and its labels.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use shoal_model::spec::sharing::PRIORITY_LABEL;
use shoal_model::spec::volume_policy::{FAILOVER, MAX_FREEZE, MAX_LAG};
use shoal_model::spec::volumes::COPIES;
use shoal_model::spec::{deployment, schedule, template_id};

use super::pod::Pod;
use super::{Context, each, failover, service, template_field, volumes};
use crate::failure::Findings;
use crate::json::{Json, hash, without_nulls};
use crate::names;
use crate::stored::{Revision, Stored, template_of};

const NANOS_PER_SECOND: u64 = 1_000_000_000;
const MAX_REVISIONS: u64 = 10;
/// Older revisions are dropped when their templates would fill the record.
const MAX_HISTORY_BYTES: usize = 256 * 1024;
/// The labels of shoal's that a workload may set, as annotations or as labels.
const SETTINGS: [&str; 9] = [
    "shoal.partition",
    "shoal.rebalance",
    PRIORITY_LABEL,
    "shoal.after",
    "shoal.network.prefer",
    COPIES,
    FAILOVER,
    MAX_LAG,
    MAX_FREEZE,
];

/// The template that the pods run. A paused Deployment keeps its last one.
fn running_template(stored: &Stored) -> &Value {
    let last = stored.revisions.last().filter(|_| stored.object["spec"]["paused"] == true);
    last.map_or(template_of(&stored.object), |revision| &revision.template)
}

/// A change of a Pod's labels does not restart it.
fn template_hash(stored: &Stored) -> String {
    let template = running_template(stored);
    let relevant = if stored.kind() == "Pod" { &template["spec"] } else { template };
    names::token(hash(&json!([stored.kind(), stored.object.name(), relevant])), 10)
}

fn containers(template: &Value) -> impl Iterator<Item = &Value> {
    ["initContainers", "containers"].into_iter().flat_map(|field| template["spec"][field].items())
}

/// The images whose tags are looked up now, because the template is new and they are pulled `Always`.
pub fn images_to_resolve(stored: &Stored) -> BTreeSet<String> {
    let is_new = stored.revisions.last().is_none_or(|last| last.hash != template_hash(stored));
    let always = containers(running_template(stored))
        .filter(|it| is_new && it["imagePullPolicy"] == "Always");
    always.map(|it| it["image"].text().to_owned()).filter(|image| !image.contains('@')).collect()
}

/// The image of the main container, and the names of the Secrets that may have credentials for it.
pub fn pull_secrets(stored: &Stored) -> (&str, Vec<&str>) {
    let spec = &running_template(stored)["spec"];
    (
        spec["containers"][0]["image"].text(),
        spec["imagePullSecrets"].items().iter().filter_map(|it| it["name"].as_str()).collect(),
    )
}

pub(super) fn service(
    stored: &mut Stored,
    replicas: Option<u64>,
    context: &Context,
    findings: &mut Findings,
) -> Value {
    let (object, template, hash) =
        (&stored.object, running_template(stored), template_hash(stored));
    let kind = stored.kind();
    let pod = Pod {
        workload: object,
        template,
        hash: &hash,
        path: format!("{}spec", template_field(kind)),
        context,
    };
    let (mut task, ports) = pod.task_template(findings);
    // Whatever a newer shoal would translate differently, an unchanged template restarts nothing.
    if let Some(current) = context
        .current_spec
        .as_ref()
        .filter(|_| stored.revisions.last().is_some_and(|it| it.hash == hash))
    {
        task = current["TaskTemplate"].clone();
    }
    let job =
        if kind == "CronJob" { &object["spec"]["jobTemplate"]["spec"] } else { &object["spec"] };
    task["RestartPolicy"] = restart_policy(kind, job, template);
    let mode = match kind {
        "DaemonSet" => json!({ "Global": {} }),
        "Job" | "CronJob" => {
            job_mode(job, object["spec"]["suspend"] == true || job["suspend"] == true)
        }
        _ => json!({ "Replicated": { "Replicas": replicas.unwrap_or(1) } }),
    };
    let has_claims = volumes::claim_volumes(object, template).next().is_some();
    let spec = without_nulls(json!({
        "Name": names::service(kind, object.namespace(), object.name()),
        "Labels": labels(&pod, replicas.unwrap_or(1), findings),
        "TaskTemplate": task,
        "Mode": mode,
        "UpdateConfig": update_config(object, replicas.unwrap_or(1), has_claims, findings),
        "EndpointSpec": { "Mode": "dnsrr", "Ports": ports },
    }));
    // Any change of its service would run a Job again.
    let has_begun =
        |it: &&Value| kind == "Job" && it["Mode"]["ReplicatedJob"]["TotalCompletions"] != 0;
    let spec = context.current_spec.as_ref().filter(has_begun).cloned().unwrap_or(spec);
    let revision = Revision {
        number: stored.revisions.last().map_or(1, |last| last.number + 1),
        hash: hash.clone(),
        created_ms: context.now.0,
        id: template_id(&spec).0,
        template: if matches!(kind, "Deployment" | "StatefulSet" | "DaemonSet") {
            template.clone()
        } else {
            Value::Null
        },
        cause: object["metadata"]["annotations"]["kubernetes.io/change-cause"]
            .as_str()
            .map(str::to_owned),
    };
    add_revision(stored, revision);
    spec
}

fn add_revision(stored: &mut Stored, revision: Revision) {
    let revisions = &mut stored.revisions;
    match revisions.last_mut().filter(|last| last.hash == revision.hash) {
        Some(last) => last.cause = revision.cause,
        None => {
            revisions.retain(|old| old.hash != revision.hash);
            revisions.push(revision);
        }
    }
    // The previous revision names the pods that an update has not reached.
    let limit = (stored.object["spec"]["revisionHistoryLimit"].as_u64().unwrap_or(0) + 1)
        .clamp(2, MAX_REVISIONS) as usize;
    let bytes =
        |all: &[Revision]| all.iter().map(|it| it.template.to_string().len()).sum::<usize>();
    while revisions.len() > limit || revisions.len() > 2 && bytes(revisions) > MAX_HISTORY_BYTES {
        revisions.remove(0);
    }
}

fn restart_policy(kind: &str, job: &Value, template: &Value) -> Value {
    let retries =
        job["backoffLimitPerIndex"].as_u64().or(job["backoffLimit"].as_u64()).unwrap_or(6);
    match (kind, template["spec"]["restartPolicy"].text()) {
        ("Job" | "CronJob", _) if retries > 0 => {
            json!({ "Condition": "on-failure", "MaxAttempts": retries })
        }
        ("Job" | "CronJob", _) | (_, "Never") => json!({ "Condition": "none" }),
        (_, "OnFailure") => json!({ "Condition": "on-failure" }),
        _ => json!({ "Condition": "any" }),
    }
}

fn job_mode(job: &Value, is_suspended: bool) -> Value {
    let parallelism = job["parallelism"].as_u64().unwrap_or(1);
    let completions =
        if is_suspended { 0 } else { job["completions"].as_u64().unwrap_or(parallelism) };
    json!({ "ReplicatedJob": { "MaxConcurrent": parallelism.min(completions.max(1)), "TotalCompletions": completions } })
}

/// A number, or a percentage of `total`.
fn scaled(path: &str, value: &Value, total: u64, rounds_up: bool, findings: &mut Findings) -> u64 {
    let percent = value
        .text()
        .strip_suffix('%')
        .and_then(|it| it.parse::<u16>().ok())
        .map(|it| total * u64::from(it));
    let count =
        percent.map(|it| if rounds_up { it.div_ceil(100) } else { it / 100 }).or(value.as_u64());
    if count.is_none() && value.is_set() {
        findings.invalid(path, value.clone(), "must be a number of 0 or more, or a percentage");
    }
    count.unwrap_or(0)
}

fn update_config(
    object: &Value,
    replicas: u64,
    has_claims: bool,
    findings: &mut Findings,
) -> Value {
    let (spec, kind) = (&object["spec"], object["kind"].text());
    let field = if kind == "Deployment" { "strategy" } else { "updateStrategy" };
    let mut count = |name: &str, rounds_up| {
        scaled(
            &format!("spec.{field}.rollingUpdate.{name}"),
            &spec[field]["rollingUpdate"][name],
            replicas.max(1),
            rounds_up,
            findings,
        )
    };
    let (surge, unavailable) = (count("maxSurge", true), count("maxUnavailable", false).max(1));
    let (parallelism, order) = match kind {
        "Job" | "CronJob" => return Value::Null,
        _ if spec[field]["type"] == "Recreate" => (0, "stop-first"),
        // Two pods must not write one claim.
        _ if surge > 0 && !has_claims => (surge, "start-first"),
        _ => (unavailable, "stop-first"),
    };
    if parallelism == 0 && replicas > 1 {
        findings.note(
            "spec.strategy.type",
            "all pods are replaced at once, but a new one may start while another old one stops",
        );
    }
    let delay = spec["minReadySeconds"].as_u64().unwrap_or(0) * NANOS_PER_SECOND;
    json!({ "Parallelism": parallelism, "Order": order, "Delay": delay, "FailureAction": "wait" })
}

fn labels(pod: &Pod, replicas: u64, findings: &mut Findings) -> BTreeMap<String, String> {
    let (object, template, context) = (pod.workload, pod.template, pod.context);
    let (spec, kind, namespace) = (&object["spec"], object["kind"].text(), object.namespace());
    let of_pods = template["metadata"]["labels"].entries();
    let mut labels = BTreeMap::from_iter(
        of_pods.map(|(key, value)| (names::pod_label(namespace, key), value.text().to_owned())),
    );
    let mut set = |name: &str, value: &str| drop(labels.insert(name.to_owned(), value.to_owned()));
    set(names::OBJECT_LABEL, &format!("{}/{}", kind.to_lowercase(), object.name()));
    for (_, port) in containers(template).flat_map(|it| each("", it, "ports")) {
        port["name"]
            .as_str()
            .into_iter()
            .for_each(|name| set(&names::port_label(name), &port["containerPort"].to_string()));
    }
    if kind == "StatefulSet" {
        set(&service::single_pod_label(namespace), object.name());
    }
    if spec["podManagementPolicy"] == "OrderedReady" {
        set(deployment::START_LABEL, "ordered");
    }
    if kind == "CronJob" {
        set(schedule::LABEL, spec["schedule"].text());
        spec["timeZone"].as_str().into_iter().for_each(|zone| set(schedule::ZONE_LABEL, zone));
    }
    if let Some(class) = template["spec"]["priorityClassName"].as_str().filter(|it| !it.is_empty())
    {
        match context
            .priorities
            .get(class)
            .copied()
            .or(class.starts_with("system-").then_some(2_000_000_000))
        {
            Some(value) => set(PRIORITY_LABEL, &priority(value).to_string()),
            None => findings.ignore(
                &format!("{}.priorityClassName", pod.path),
                "there is no such PriorityClass yet. Apply the workload again after creating it",
            ),
        }
    }
    let metadata = [&template["metadata"], &object["metadata"]]
        .into_iter()
        .flat_map(|it| [&it["labels"], &it["annotations"]]);
    for (key, value) in
        metadata.flat_map(Json::entries).filter(|(key, _)| key.starts_with("shoal."))
    {
        match SETTINGS.contains(&key.as_str()) {
            true => set(key, value.text()),
            false => findings.refuse(
                &format!("metadata.annotations[{key}]"),
                &format!("a workload can set only {}", SETTINGS.join(", ")),
            ),
        }
    }
    let copies = labels.remove(COPIES).unwrap_or("1".to_owned());
    if copies.parse::<u8>().is_ok_and(|it| it == 0) {
        findings.refuse(
            &format!("metadata.annotations[{COPIES}]"),
            "without a copy, a pod that moves would find an empty volume",
        );
    }
    let replicated =
        volumes::claim_volumes(object, template).filter(|it| !context.shared_volumes.contains(it));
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
    let steps = |it: u64| u64::from(it.ilog2() - 4) * 16 + (it >> (it.ilog2() - 4));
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
