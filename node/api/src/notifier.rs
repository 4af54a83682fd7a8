//! Drives the notifier: polls the core, surveys the hosts as `shoal status` does, and sends the requests.
//!
//! Disks, unprotected images, the warnings of hosts and a standby's lag are known only from the survey, so their alerts
//! take up to 30 s longer. Three members survey the hosts, or ten after a failed delivery.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use membership::member::MemberState;
use shoal_core::Node;
use shoal_handle::CoreHandle;
use shoal_model::io::command::Command;
use shoal_model::io::notifications::{Alert, AlertKey, AlertKind, Urgency};
use shoal_notifications::{Action, Notifier, SendError, Survey};
use shoal_system::clock::Clocks;
use tokio::time::sleep_until;
use tracing::{info, warn};

use crate::backend::{Backend, HostReport};
use crate::extensions::unprotected;
use crate::node_view::NodeView;
use crate::webhook;

/// Without a target, the core is read only after a change, and at most this often.
const IDLE_INTERVAL: Duration = Duration::from_secs(2);
const TOPIC_WORDS: usize = 8;
/// The limits per host, so that one host cannot fill a target's log.
const MAX_WARNINGS: usize = 10;
const MAX_IMAGES: usize = 100;

enum Completion {
    Sent(u64, Result<(), SendError>),
    Surveyed(Survey),
    Stored,
}

/// Runs until the core stops. `clocks` must be those of the core.
pub fn run(backend: Arc<dyn Backend>, clocks: Clocks) -> BoxFuture<'static, ()> {
    Box::pin(send_notifications(backend, clocks))
}

async fn send_notifications(backend: Arc<dyn Backend>, clocks: Clocks) {
    let (core, node) = (backend.handles().core, NodeView::unrestricted(backend));
    let (mut notifier, mut changes) = (Notifier::default(), core.changes());
    let mut running = FuturesUnordered::<BoxFuture<'_, Completion>>::new();
    while let Some(snapshot) = core.read(move |node| node.alert_snapshot(clocks.now())).await {
        let Some(snapshot) = snapshot else {
            notifier = Notifier::default();
            running.clear();
            changes.next(IDLE_INTERVAL).await;
            continue;
        };
        for action in notifier.poll(&snapshot, clocks.now().at) {
            running.push(execute(&node, &core, action).boxed());
        }
        loop {
            tokio::select! {
                () = sleep_until(clocks.deadline(notifier.next_poll())) => break,
                Some(completion) = running.next() => match completion {
                    Completion::Sent(target, result) => notifier.on_result(target, result),
                    Completion::Surveyed(survey) => notifier.on_survey(survey),
                    Completion::Stored => {}
                },
            }
        }
    }
}

async fn execute(node: &NodeView, core: &CoreHandle, action: Action) -> Completion {
    match action {
        Action::Send { target, message } => {
            let result = webhook::send(node.vault(), &target, message.as_ref()).await;
            let (to, result) =
                (target.settings.name.as_str(), result.map_err(|failure| failure.error));
            match (&result, message) {
                (Ok(()), Some(message)) => {
                    info!(to, id = %message.id, title = ?message.title(), "sent a notification")
                }
                (Ok(()), None) => {}
                (Err(error), _) => {
                    warn!(to, error = ?error.reason, "cannot reach a notification target")
                }
            }
            Completion::Sent(target.id, result)
        }
        Action::Store(change) => {
            if let Err(error) = core.command(Command::Notification(change)).await {
                warn!(%error, "cannot log a notification, so another member may repeat it");
            }
            Completion::Stored
        }
        Action::Survey => Completion::Surveyed(survey_hosts(node, core).await),
    }
}

async fn survey_hosts(node: &NodeView, core: &CoreHandle) -> Survey {
    let (reports, volumes) = tokio::join!(node.host_reports(), node.replicated_volumes());
    let healthy = core.read(Node::healthy_hosts).await.unwrap_or_default();
    let mut survey = Survey::default();
    for member in
        node.members().await.into_iter().filter(|member| member.state != MemberState::Left)
    {
        match reports.iter().find(|(host, _)| *host == member.name) {
            Some((host, report)) if *report != HostReport::missing() => {
                let mut alerts = host_alerts(host, report);
                // A restricted host could name the service of any namespace.
                if member.pool.is_some() {
                    alerts.retain(|alert| alert.key.kind != AlertKind::UnprotectedImage);
                }
                // The warnings of a host without an engine only repeat that alert.
                if !healthy.contains_key(&member.id) {
                    alerts.retain(|alert| alert.key.kind == AlertKind::Disk);
                    survey.missing.insert(member.name);
                }
                survey.alerts.extend(alerts);
            }
            _ => drop(survey.missing.insert(member.name)),
        }
    }
    for volume in &volumes {
        for outage in unprotected::image_outages(std::slice::from_ref(volume)) {
            let key =
                AlertKey::new(AlertKind::Disk, &outage.subject).with_instance(&volume.term.volume);
            survey.alerts.push(Alert::new(key, Urgency::Failure, &outage.text));
        }
    }
    // The core reports the others itself, and knows whether a drain explains them.
    let recorded_in_sync =
        Vec::from_iter(volumes.into_iter().filter(|volume| !volume.term.usable.is_empty()));
    for outage in unprotected::outages(&recorded_in_sync) {
        let key = AlertKey::new(AlertKind::UnprotectedVolume, &outage.subject);
        survey.alerts.push(Alert::new(key, Urgency::Transient, &outage.text));
    }
    survey
}

pub(crate) fn host_alerts(host: &str, report: &HostReport) -> Vec<Alert> {
    let mut alerts = Vec::new();
    if !report.disks.is_empty() {
        let text = format!("host {host}: {}", report.disks.join("; "));
        alerts.push(Alert::new(AlertKey::new(AlertKind::Disk, host), Urgency::Failure, &text));
    }
    for image in report.images.iter().take(MAX_IMAGES) {
        let key = AlertKey::new(AlertKind::UnprotectedImage, &image.service).with_instance(host);
        let text =
            format!("service {}: cannot fail over from {host}: {}", image.service, image.reason);
        // Copying the image of a new deployment can take minutes.
        alerts.push(Alert::new(key, Urgency::Planned, &text));
    }
    // A full disk causes several warnings, which need no message if it is cleared soon.
    let urgency = if report.disks.is_empty() { Urgency::Transient } else { Urgency::Planned };
    for warning in report.warnings.iter().take(MAX_WARNINGS) {
        let key = AlertKey::new(AlertKind::HostWarning, host).with_instance(&topic_of(warning));
        alerts.push(Alert::new(key, urgency, &format!("host {host}: {warning}")));
    }
    alerts
}

/// Identifies a warning, which is only text, by its first words. Numbers and causes change while it lasts.
fn topic_of(warning: &str) -> String {
    let is_number = |word: &&str| word.starts_with(|c: char| c.is_ascii_digit());
    let words = warning.split(": ").next().unwrap_or_default().split(' ').skip_while(is_number);
    Vec::from_iter(words.take(TOPIC_WORDS).take_while(|word| !is_number(word))).join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_warning_keeps_its_topic_while_its_details_change() {
        assert_eq!(topic_of("the clock is 61.2 s ahead"), topic_of("the clock is 2 min ahead"));
        assert_eq!(topic_of("a disk write failed: no space"), "a disk write failed");
        assert_eq!(topic_of("12 lines were lost"), "lines were lost");
    }
}
