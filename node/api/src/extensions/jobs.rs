//! `/shoal/v1/jobs`: the latest run, the last success and the next run of each job.

use axum::Json;
use shoal_model::io::answers::ServiceInfo;
use shoal_model::rfc3339::from_wall;
use shoal_model::spec::schedule;

use crate::state::Api;
use crate::v1;

pub(crate) async fn list(api: Api) -> Json<Vec<v1::Job>> {
    let mut jobs = Vec::from_iter(api.backend.services().await.iter().filter_map(show));
    jobs.sort_by(|a, b| a.name.cmp(&b.name));
    Json(jobs)
}

pub(crate) fn show(service: &ServiceInfo) -> Option<v1::Job> {
    let job = service.job?;
    Some(v1::Job {
        id: service.id.to_string(),
        name: service.name.clone(),
        schedule: service.spec.fields().label(schedule::LABEL).map(str::to_owned),
        state: job.state.name().to_owned(),
        last_run: (!job.is_idle).then(|| from_wall(job.executed)),
        last_success: job.last_success.map(from_wall),
        next_run: job.next.map(from_wall),
    })
}
