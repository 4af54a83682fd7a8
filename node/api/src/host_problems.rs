//! The problems in the report of a host, as the status lists them and as they alert.

use std::collections::BTreeMap;

use shoal_model::io::notifications::Urgency;
use shoal_model::io::problem::{Problem, ProblemKind, Subject};

use crate::backend::{HostReport, UnprotectedImage};

/// The limits of alerts per host, so that one host cannot fill a target's log.
const MAX_WARNINGS: usize = 10;
const MAX_IMAGES: usize = 100;

/// `can_drain` says whether there is another host.
pub(crate) fn outages(host: &str, report: &HostReport, can_drain: bool) -> Vec<Problem> {
    let frozen = report.frozen.iter().map(|(task, reason)| {
        let summary = format!("frozen on {host}: {reason}");
        Problem::new(ProblemKind::Frozen, Subject::Task(task.clone()), summary)
            .with_heading(format!("task {task}"))
    });
    let images = report.images.iter().map(|image| unprotected_image(host, image));
    let disks = report.disks.iter().map(|disk| Problem {
        remedy: can_drain.then(|| {
            format!("To move its services away, run `shoal node drain {host}` on another host")
        }),
        ..Problem::of_host(ProblemKind::Disk, host, disk)
    });
    frozen.chain(images).chain(disks).collect()
}

/// All disks of the host are one problem here, and so are the warnings of one topic.
pub(crate) fn to_announce(host: &str, report: &HostReport) -> Vec<Problem> {
    let mut problems = Vec::new();
    if !report.disks.is_empty() {
        problems.push(Problem::of_host(ProblemKind::Disk, host, report.disks.join("; ")));
    }
    problems
        .extend(report.images.iter().take(MAX_IMAGES).map(|image| unprotected_image(host, image)));
    // A full disk causes several warnings, which need no message if it is cleared soon.
    let urgency = if report.disks.is_empty() { Urgency::Transient } else { Urgency::Planned };
    let mut topics: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for warning in &report.warnings {
        topics.entry(&warning.topic).or_default().push(&warning.text);
    }
    for (topic, texts) in topics.into_iter().take(MAX_WARNINGS) {
        let problem = Problem::of_host(ProblemKind::HostWarning, host, texts.join("; "));
        problems.push(problem.with_instance(topic).with_urgency(urgency));
    }
    problems
}

fn unprotected_image(host: &str, image: &UnprotectedImage) -> Problem {
    let summary = format!("cannot fail over from {host}: {}", image.reason);
    Problem::of_service(ProblemKind::UnprotectedImage, &image.service, summary)
        .with_instance(host)
        // Copying the image of a new deployment can take minutes.
        .with_urgency(Urgency::Planned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_warnings_of_one_topic_share_an_alert() {
        let warnings = [("DNS", "a"), ("store", "b"), ("DNS", "c")];
        let warnings = warnings.map(|(topic, text)| Problem::local_warning(topic, text).into());
        let report = HostReport { warnings: warnings.into(), ..HostReport::default() };
        let problems = to_announce("h1", &report);
        let alerts =
            Vec::from_iter(problems.iter().map(|problem| (&*problem.instance, &*problem.summary)));
        assert_eq!(alerts, [("DNS", "a; c"), ("store", "b")]);
    }
}
