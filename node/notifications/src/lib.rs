//! Decides when this member sends a notification, and formats it. The daemon and the simulator drive the same [`Notifier`].
//!
//! Alerts are states, so there is no queue to lose: every member compares the alerts in its own view with each target's
//! replicated log. As in Prometheus Alertmanager, members wait in turn, and send only if the log still differs. Delivery is at
//! least once: a sender can fail before it has written the log, and both sides of a partition report.
//!
//! The member at position *n* sends if a difference has lasted 15 × *n* seconds beyond its delay. Members merge logs
//! entry by entry and write back what the record lacks, so the alerts of both sides of a partition get their recovery.
//! The first three members also poll the reports of all hosts. Without a target, nothing is polled or sent.

mod channel;
mod format;
mod message;
mod observation;
#[cfg(test)]
mod tests;
mod tracker;

use std::collections::BTreeMap;

use membership::time::{Instant, Millis};
use shoal_model::io::notifications::{AlertSnapshot, NotificationChange, NotificationTarget};

use crate::channel::Channel;
pub use crate::format::Payload;
pub use crate::message::{Item, Message, Transition};
use crate::observation::Observation;
pub use crate::observation::Survey;

/// The first senders poll more often, survey the hosts and send heartbeats.
const PRIMARY_SENDERS: u64 = 3;
const PRIMARY_POLL_INTERVAL: Millis = Millis::from_secs(2);
const POLL_INTERVAL: Millis = Millis::from_secs(6);
/// A longer pause between two polls does not count in full, because the process was frozen and has observed nothing.
const MAX_STEP: Millis = Millis::from_secs(10);
const SURVEY_INTERVAL: Millis = Millis::from_secs(30);
/// After a failed delivery this many senders survey for a while. If all did, the traffic would be quadratic.
const FALLBACK_SURVEYORS: u64 = 10;
const FALLBACK_SURVEY_PERIOD: Millis = Millis::from_secs(900);
/// The driver's limit for one request. It ends before the next member's turn.
pub const REQUEST_TIMEOUT: Millis = Millis::from_secs(10);

#[derive(Clone, Debug)]
pub enum Action {
    /// Send a message, or a heartbeat if there is none. Answered by [`Notifier::on_result`].
    Send { target: NotificationTarget, message: Option<Message> },
    /// Pass this to the core. It is repeated until it has taken effect.
    Store(NotificationChange),
    /// Ask the hosts for their own problems. Answered by [`Notifier::on_survey`].
    Survey,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SendError {
    /// Must not contain the URL, which is a credential.
    pub reason: String,
    pub retry_after: Millis,
}

/// The notification state of one process. A restart loses only the time for which it has observed each alert.
#[derive(Debug, Default)]
pub struct Notifier {
    /// By target id.
    channels: BTreeMap<u64, Channel>,
    survey: Option<Survey>,
    next_survey: Instant,
    fallback_survey_until: Instant,
    last_poll: Instant,
    next_poll: Instant,
}

impl Notifier {
    pub fn next_poll(&self) -> Instant {
        self.next_poll
    }

    pub fn poll(&mut self, snapshot: &AlertSnapshot, at: Instant) -> Vec<Action> {
        let step = at.since(std::mem::replace(&mut self.last_poll, at)).min(MAX_STEP);
        let position = snapshot.senders.iter().take_while(|id| **id != snapshot.me).count() as u64;
        let is_primary = position < PRIMARY_SENDERS;
        if position < FALLBACK_SURVEYORS
            && snapshot.targets.iter().any(|(_, log)| log.failure.is_some())
        {
            self.fallback_survey_until = at + FALLBACK_SURVEY_PERIOD;
        }
        self.next_poll = at + if is_primary { PRIMARY_POLL_INTERVAL } else { POLL_INTERVAL };
        let targets = || snapshot.targets.iter().map(|(target, _)| target);
        self.channels.retain(|id, _| targets().any(|target| target.id == *id));

        let mut actions = Vec::new();
        let is_surveyor = is_primary || at < self.fallback_survey_until;
        if !is_surveyor || targets().all(|target| target.settings.heartbeat_secs.is_some()) {
            self.survey = None;
        } else if at >= self.next_survey {
            self.next_survey = at + SURVEY_INTERVAL;
            actions.push(Action::Survey);
        }
        for (target, stored) in &snapshot.targets {
            let observation =
                Observation { snapshot, survey: self.survey.as_ref(), target, at, step };
            actions.extend(self.channels.entry(target.id).or_default().poll(&observation, stored));
        }
        actions
    }

    pub fn on_survey(&mut self, survey: Survey) {
        self.survey = Some(survey);
    }

    /// Makes the next poll due at once, which stores the result.
    pub fn on_result(&mut self, target: u64, result: Result<(), SendError>) {
        if let Some(channel) = self.channels.get_mut(&target) {
            channel.on_result(result);
            self.next_poll = self.last_poll;
        }
    }
}
