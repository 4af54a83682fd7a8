//! `shoal jobs`: the latest run, the last success and the next run of each job.

use shoal_wire::v1::Job;

use crate::age;
use crate::client::Client;
use crate::exit::Outcome;
use crate::output::{self, Format};

const HEADERS: [&str; 6] = ["NAME", "SCHEDULE", "STATE", "LAST RUN", "LAST SUCCESS", "NEXT RUN"];

pub(crate) async fn list(client: &Client, format: Format) -> Outcome {
    output::show(format, client.get("/shoal/v1/jobs").await?, |jobs: Vec<Job>| {
        output::table(&HEADERS, &Vec::from_iter(jobs.into_iter().map(row)))
    })
}

fn row(job: Job) -> Vec<String> {
    let next = match job.next_run.as_deref().and_then(age::seconds_since) {
        None => "-".to_owned(),
        Some(0..) => "due".to_owned(),
        Some(ahead) => format!("in {}", age::format_duration(ahead.saturating_neg())),
    };
    let ago = |time: Option<String>| time.as_deref().map_or("-".to_owned(), age::ago);
    let schedule = job.schedule.unwrap_or("-".to_owned());
    vec![job.name, schedule, job.state, ago(job.last_run), ago(job.last_success), next]
}
