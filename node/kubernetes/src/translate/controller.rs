//! The fields of a workload that its controller would act on, as rules for the core.

use shoal_model::spec::controller::{Concurrency, Controller, CronRules, JobRules, Strategy};
use shoal_model::spec::schedule::Schedule;

use super::pod::Pod;
use super::volumes;
use crate::failure::Findings;
use crate::manifest::{Kind, Manifest};

const DEFAULT_BACKOFF_LIMIT: u32 = 6;

pub(super) fn rules(pod: &Pod, findings: &mut Findings) -> Controller {
    let Manifest { kind, spec, .. } = pod.workload;
    Controller {
        min_ready_seconds: count("spec.minReadySeconds", spec.min_ready_seconds, findings)
            .unwrap_or(0),
        is_stateful_set: *kind == Kind::StatefulSet,
        job: kind.is_job().then(|| job_rules(pod.workload, findings)),
        cron: (*kind == Kind::CronJob).then(|| cron_rules(pod, findings)),
        strategy: match (spec.strategy.r#type.as_str(), spec.update_strategy.r#type.as_str()) {
            ("Recreate", _) => Strategy::Recreate,
            (_, "OnDelete") => Strategy::OnDelete,
            _ => Strategy::RollingUpdate,
        },
    }
}

/// Reports a negative number.
fn count(path: &str, value: Option<i64>, findings: &mut Findings) -> Option<u32> {
    let value = value?;
    if value < 0 {
        findings.invalid(path, value, "must be greater than or equal to 0");
    }
    Some(u32::try_from(value).unwrap_or(u32::MAX))
}

fn job_rules(workload: &Manifest, findings: &mut Findings) -> JobRules {
    let job = &workload.job;
    let path = if workload.kind == Kind::CronJob { "spec.jobTemplate.spec" } else { "spec" };
    if workload.kind == Kind::CronJob && job.ttl_seconds_after_finished.is_some() {
        let reason = "a finished run of a CronJob stays until the next one begins";
        findings.ignore(&format!("{path}.ttlSecondsAfterFinished"), reason);
    }
    let mut read = |field: &str, value| count(&format!("{path}.{field}"), value, findings);
    read("parallelism", job.parallelism);
    read("completions", job.completions);
    let per_index = read("backoffLimitPerIndex", job.backoff_limit_per_index);
    JobRules {
        backoff_limit: per_index
            .or(read("backoffLimit", job.backoff_limit))
            .unwrap_or(DEFAULT_BACKOFF_LIMIT),
        is_limit_per_slot: per_index.is_some(),
        deadline_seconds: read("activeDeadlineSeconds", job.active_deadline_seconds),
        ttl_seconds: read("ttlSecondsAfterFinished", job.ttl_seconds_after_finished),
        is_suspended: job.suspend,
    }
}

fn cron_rules(pod: &Pod, findings: &mut Findings) -> CronRules {
    let spec = &pod.workload.spec;
    if let Err(reason) = Schedule::of_cron_job(&spec.schedule, "UTC") {
        findings.invalid("spec.schedule", spec.schedule.as_str(), &reason);
    }
    let has_replicated_claim = volumes::claim_volumes(pod.workload)
        .any(|volume| !pod.context.shared_volumes.contains(&volume));
    let concurrency = match spec.concurrency_policy.as_str() {
        "Allow" if has_replicated_claim => {
            findings.note(
                "spec.concurrencyPolicy",
                "runs that mount a claim do not overlap, as with Forbid",
            );
            Concurrency::Forbid
        }
        "Allow" => Concurrency::Allow,
        "Replace" => Concurrency::Replace,
        _ => Concurrency::Forbid,
    };
    CronRules {
        schedule: spec.schedule.clone(),
        concurrency,
        starting_deadline_seconds: count(
            "spec.startingDeadlineSeconds",
            spec.starting_deadline_seconds,
            findings,
        ),
        is_suspended: spec.suspend,
    }
}
