//! Delivery to one target: this member's turn, retries, heartbeats, and its copy of the log.
//!
//! Retries back off from 10 s to 5 min, and follow `Retry-After` for up to an hour. A sender forgets the missed alerts
//! when it restarts. A repeated message has the same id if it lists the same changes. A member without a majority
//! reports its failed requests only in its own log. No other member takes over a heartbeat from one that cannot reach
//! the monitor.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::NodeId;
use membership::time::{Instant, Millis};
use shoal_model::io::notifications::{
    AlertKey, AlertKind, AlertSnapshot, DeliveryFailure, DeliveryLog, LogEntry, NotificationChange,
};

use crate::message::{Item, Message, Transition, message_id};
use crate::observation::Observation;
use crate::tracker::Tracker;
use crate::{Action, PRIMARY_SENDERS, SendError};

/// How long a member waits for each sender before it.
const TAKEOVER_DELAY: Millis = Millis::from_secs(15);
/// The shortest pause between two requests. The strictest receiver, ntfy, allows one every five seconds.
const MIN_PAUSE: Millis = Millis::from_secs(10);
const MAX_BACKOFF: Millis = Millis::from_secs(300);
const MAX_RETRY_AFTER: Millis = Millis::from_secs(3_600);
/// After a failure of this age a message is sent even without a change, because only a delivery clears the failure.
const RECHECK_DELAY: Millis = Millis::from_secs(60);
const STORE_RETRY: Millis = Millis::from_secs(30);
const MAX_MISSED: usize = 100;

#[derive(Debug, Default)]
pub(crate) struct Channel {
    /// Includes the deliveries that the record lacks, so that a host with a full disk does not repeat them.
    log: DeliveryLog,
    next_store: Option<Instant>,
    tracker: Tracker,
    attempt: Option<Attempt>,
    next_attempt: Instant,
    outage: Option<ReceiverOutage>,
    was_minority: bool,
}

#[derive(Debug)]
struct Attempt {
    /// The log's sequence number when it began.
    sequence: u64,
    entries: Vec<LogEntry>,
    had_majority: bool,
    result: Option<Result<(), SendError>>,
}

/// This member's state while the log shows a failure, or while its own requests fail without a majority.
#[derive(Debug)]
struct ReceiverOutage {
    sequence: u64,
    since: Instant,
    attempts: u32,
    retry_at: Instant,
    /// The texts of the alerts that could not be announced, in case they end first.
    missed: BTreeMap<AlertKey, String>,
}

impl Channel {
    pub(crate) fn on_result(&mut self, result: Result<(), SendError>) {
        if let Some(attempt) = &mut self.attempt {
            attempt.result = Some(result);
        }
    }

    pub(crate) fn poll(
        &mut self,
        observation: &Observation<'_>,
        stored: &DeliveryLog,
    ) -> Vec<Action> {
        self.log.merge(stored);
        let rank = self.rank(observation.snapshot);
        let (at, wait) = (observation.at, TAKEOVER_DELAY * rank);
        let error = self.conclude_attempt(observation, rank);
        self.track_outage(observation, error, wait);
        let mut actions = Vec::from_iter(match observation.target.settings.heartbeat_secs {
            Some(interval) => self.begin_heartbeat(observation, Millis::from_secs(interval), rank),
            None => self.begin_message(observation, wait),
        });
        if self.log == *stored {
            self.next_store = None;
        } else if at >= *self.next_store.get_or_insert(at + Millis::from_secs(rank)) {
            self.next_store = Some(at + STORE_RETRY);
            let (target, log) = (observation.target.id, self.log.clone());
            actions.push(Action::Store(NotificationChange::MergeLog { target, log }));
        }
        actions
    }

    /// A host that was announced as unavailable comes last, because it cannot announce its own recovery.
    fn rank(&self, snapshot: &AlertSnapshot) -> u64 {
        let hosts = self.log.firing().filter(|entry| entry.key.kind == AlertKind::Host);
        let announced: BTreeSet<NodeId> =
            hosts.filter_map(|entry| entry.key.instance.parse().ok()).collect();
        let mut senders = snapshot.senders.clone();
        senders.sort_by_key(|id| announced.contains(id));
        senders.iter().take_while(|id| **id != snapshot.me).count() as u64
    }

    /// Logs the result of a finished attempt, and returns its error.
    fn conclude_attempt(&mut self, observation: &Observation<'_>, rank: u64) -> Option<SendError> {
        let Attempt { sequence, mut entries, had_majority, result } =
            self.attempt.take_if(|attempt| attempt.result.is_some())?;
        let error = result?.err();
        let is_heartbeat = observation.target.settings.heartbeat_secs.is_some();
        let mut update = DeliveryLog { v: 1, sequence, ..DeliveryLog::default() };
        match (&error, &self.log.failure) {
            // Senders with different results would overwrite each other at every heartbeat.
            _ if is_heartbeat && rank > 0 => return error,
            (None, None) if is_heartbeat => return None,
            (Some(_), Some(_)) => return error,
            (Some(_), None) if !had_majority => return error,
            (Some(error), None) => {
                update.failure = Some(DeliveryFailure {
                    at: observation.snapshot.wall,
                    host: observation.snapshot.host_name.clone(),
                    error: error.reason.clone(),
                    retry_after: error.retry_after,
                });
            }
            (None, _) => {
                update.sequence = self.log.sequence.saturating_add(1);
                entries.iter_mut().for_each(|entry| entry.sequence = update.sequence);
                update.entries = entries;
            }
        }
        self.log.merge(&update);
        self.next_store = Some(observation.at);
        error
    }

    fn track_outage(
        &mut self,
        observation: &Observation<'_>,
        error: Option<SendError>,
        wait: Millis,
    ) {
        let (at, failure) = (observation.at, self.log.failure.as_ref());
        self.outage.take_if(|outage| outage.sequence != self.log.sequence);
        let is_minority = observation.snapshot.is_minority();
        let was_minority = std::mem::replace(&mut self.was_minority, is_minority);
        let was_cut_off =
            failure.is_none() && observation.has_majority() && self.outage.take().is_some();
        if was_cut_off || was_minority && !is_minority {
            // This host has just rejoined, and may still see some of the others as down.
            self.next_attempt = self.next_attempt.max(at + MIN_PAUSE);
        }
        if failure.is_none() && error.is_none() {
            return;
        }
        let outage = self.outage.get_or_insert_with(|| ReceiverOutage {
            sequence: self.log.sequence,
            since: at,
            attempts: 0,
            retry_at: match failure.map_or(Millis::ZERO, |failure| failure.retry_after) {
                Millis::ZERO => at,
                pause => at + pause.min(MAX_RETRY_AFTER) + wait,
            },
            missed: BTreeMap::new(),
        });
        if let Some(error) = error {
            let backoff = (MIN_PAUSE * 2u64.saturating_pow(outage.attempts)).min(MAX_BACKOFF);
            outage.retry_at = at + backoff.max(error.retry_after.min(MAX_RETRY_AFTER)) + wait;
            outage.attempts += 1;
        }
    }

    fn begin_message(&mut self, observation: &Observation<'_>, wait: Millis) -> Option<Action> {
        let Observation { snapshot, target, at, .. } = *observation;
        self.tracker.observe(observation, &self.log);
        let mut is_due = self.tracker.is_overdue(wait);
        if let Some(outage) = &mut self.outage {
            for alert in self.tracker.unannounced() {
                if observation.has_majority() && outage.missed.len() < MAX_MISSED {
                    outage.missed.insert(alert.key.clone(), alert.text.clone());
                }
            }
            // A message without the alert that has caused the failure would clear it, only for it to return.
            let is_complete = observation.survey.is_some() && !self.tracker.has_pending();
            is_due |= is_complete
                && self.log.failure.is_some()
                && at.since(outage.since) >= RECHECK_DELAY + wait;
            is_due &= at >= outage.retry_at;
        }
        if !is_due || self.attempt.is_some() || at < self.next_attempt {
            return None;
        }
        let (mut items, entries) = self.tracker.changes(snapshot.wall);
        for (key, text) in self.outage.iter().flat_map(|outage| &outage.missed) {
            if items.iter().all(|item| item.key != *key) && !observation.is_silenced(key) {
                items.push(Item {
                    transition: Transition::Missed,
                    key: key.clone(),
                    text: Some(text.clone()),
                });
            }
        }
        items.sort();
        items.sort_by_key(|item| (item.transition, item.key.kind != AlertKind::DataLoss));
        let message = Message {
            id: message_id(target.id, self.log.sequence, &items),
            cluster: snapshot.cluster,
            sender: snapshot.host_name.clone(),
            time: snapshot.wall,
            quorum: snapshot.quorum,
            is_test: false,
            items,
        };
        self.next_attempt = at + MIN_PAUSE;
        self.begin_attempt(observation, entries);
        Some(Action::Send { target: target.clone(), message: Some(message) })
    }

    fn begin_attempt(&mut self, observation: &Observation<'_>, entries: Vec<LogEntry>) {
        let (sequence, had_majority) = (self.log.sequence, observation.has_majority());
        self.attempt = Some(Attempt { sequence, entries, had_majority, result: None });
    }

    /// Several members send each heartbeat, because taking turns would need a write each time.
    fn begin_heartbeat(
        &mut self,
        observation: &Observation<'_>,
        interval: Millis,
        rank: u64,
    ) -> Option<Action> {
        let at = observation.at;
        let is_retry = rank == 0
            && self.log.failure.is_some()
            && self.outage.as_ref().is_some_and(|outage| at >= outage.retry_at);
        let is_sender = rank < PRIMARY_SENDERS && !observation.snapshot.is_minority();
        if !is_sender || self.attempt.is_some() || at < self.next_attempt && !is_retry {
            return None;
        }
        self.next_attempt = at + interval;
        self.begin_attempt(observation, Vec::new());
        Some(Action::Send { target: observation.target.clone(), message: None })
    }
}
