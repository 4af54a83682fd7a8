mod delivery;
mod formats;

use std::collections::BTreeSet;

use membership::id::NodeId;
use membership::time::{Instant, Millis, Wall};
use shoal_model::io::notifications::{
    Alert, AlertKey, AlertKind, AlertSnapshot, DeliveryLog, NotificationChange, NotificationTarget,
    Urgency,
};

use crate::{Action, Message, Notifier, SendError, Survey};

fn alert(kind: AlertKind, subject: &str) -> Alert {
    Alert::new(AlertKey::new(kind, subject), Urgency::Failure, subject)
}

/// Notifiers that share a view and one target.
#[derive(Default)]
struct Cluster {
    notifiers: Vec<Notifier>,
    view: AlertSnapshot,
    survey: Survey,
    secs: u64,
    /// The members whose requests fail, and those whose writes fail.
    offline: BTreeSet<usize>,
    read_only: BTreeSet<usize>,
    retry_after: Millis,
    requests: usize,
    writes: usize,
    received: Vec<Message>,
}

impl Cluster {
    fn new(members: usize) -> Self {
        let view = AlertSnapshot {
            targets: vec![(NotificationTarget::default(), DeliveryLog::default())],
            senders: (0..members as u128).map(NodeId).collect(),
            quorum: (members, members),
            ..AlertSnapshot::default()
        };
        Self {
            notifiers: (0..members).map(|_| Notifier::default()).collect(),
            view,
            ..Self::default()
        }
    }

    fn log(&mut self) -> &mut DeliveryLog {
        &mut self.view.targets[0].1
    }

    /// Returns the messages of this period, as in `0: firing web, ongoing db`.
    fn pass(&mut self, secs: u64) -> Vec<String> {
        let before = self.received.len();
        for _ in 0..secs {
            self.secs += 1;
            let (view, at) = (self.view.clone(), Instant(self.secs * 1_000));
            for member in 0..self.notifiers.len() {
                let (me, host_name) = (NodeId(member as u128), member.to_string());
                let view = AlertSnapshot { me, host_name, wall: Wall(at.0), ..view.clone() };
                if at >= self.notifiers[member].next_poll() {
                    let actions = self.notifiers[member].poll(&view, at);
                    actions.into_iter().for_each(|action| self.execute(member, action));
                }
            }
        }
        let describe = |message: &Message| {
            let items = message
                .items
                .iter()
                .map(|item| format!("{} {}", item.transition.name(), item.key.subject));
            format!("{}: {}", message.sender, Vec::from_iter(items).join(", "))
        };
        self.received[before..].iter().map(describe).collect()
    }

    fn execute(&mut self, member: usize, action: Action) {
        match action {
            Action::Send { target, message } => {
                self.requests += 1;
                let result = if self.offline.contains(&member) {
                    Err(SendError { reason: "offline".into(), retry_after: self.retry_after })
                } else {
                    self.received.extend(message);
                    Ok(())
                };
                self.notifiers[member].on_result(target.id, result);
            }
            Action::Store(NotificationChange::MergeLog { log, .. })
                if !self.read_only.contains(&member) =>
            {
                self.writes += 1;
                self.log().merge(&log);
            }
            Action::Store(_) => {}
            Action::Survey => self.notifiers[member].on_survey(self.survey.clone()),
        }
    }
}
