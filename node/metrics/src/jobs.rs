//! The outcome and the schedule of each job. Every member reports the same values.

use shoal_model::io::answers::{JobInfo, JobState, ServiceInfo};

use super::text::{Kind, Page};

pub(super) fn write(page: &mut Page, services: &[ServiceInfo]) {
    let mut write = |name, help, value: fn(JobInfo) -> Option<u64>| {
        let mut family = page.family(Kind::Gauge, name, help);
        for service in services {
            if let Some(value) = service.job.and_then(value) {
                family.sample(&[("service", &service.name)], value);
            }
        }
    };
    write(
        "shoal_job_failed{service}",
        "1 if the job's latest run has failed or is being retried.",
        |job| Some(matches!(job.state, JobState::Failed | JobState::Retrying).into()),
    );
    write(
        "shoal_job_last_success_timestamp_seconds{service}",
        "When the job's last successful run ended, or 0.",
        |job| Some(job.last_success.map_or(0, |at| at.0 / 1_000)),
    );
    write(
        "shoal_job_next_run_timestamp_seconds{service}",
        "When a scheduled job runs next.",
        |job| Some(job.next?.0 / 1_000),
    );
}
