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
use shoal_model::io::problem::{Problem, ProblemKind};
use shoal_notifications::{Action, Notifier, SendError, Survey};
use shoal_system::clock::Clocks;
use tokio::time::sleep_until;
use tracing::{info, warn};

use crate::backend::{Backend, HostReport};
use crate::extensions::unprotected;
use crate::host_problems;
use crate::node_view::NodeView;
use crate::webhook;

/// Without a target, the core is read only after a change, and at most this often.
const IDLE_INTERVAL: Duration = Duration::from_secs(2);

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
    let (reports, mut volumes) = tokio::join!(node.host_reports(), node.replicated_volumes());
    let healthy = core.read(Node::healthy_hosts).await.unwrap_or_default();
    let (mut survey, mut problems) = (Survey::default(), Vec::new());
    for member in
        node.members().await.into_iter().filter(|member| member.state != MemberState::Left)
    {
        match reports.iter().find(|(host, _)| *host == member.name) {
            Some((host, report)) if *report != HostReport::missing() => {
                let mut found = host_problems::to_announce(host, report);
                // A restricted host could name the service of any namespace.
                if member.pool.is_some() {
                    found.retain(|problem| problem.kind != ProblemKind::UnprotectedImage);
                }
                // The warnings of a host without an engine only repeat that alert.
                if !healthy.contains_key(&member.id) {
                    found.retain(|problem| problem.kind == ProblemKind::Disk);
                    survey.missing.insert(member.name);
                }
                problems.extend(found);
            }
            _ => drop(survey.missing.insert(member.name)),
        }
    }
    problems.extend(unprotected::image_outages(&volumes));
    // The core reports the others itself, and knows whether a drain explains them.
    volumes.retain(|volume| !volume.term.usable.is_empty() || volume.term.awaits_second_host);
    problems.extend(unprotected::outages(&volumes));
    survey.alerts = problems.iter().filter_map(Problem::alert).collect();
    survey
}
