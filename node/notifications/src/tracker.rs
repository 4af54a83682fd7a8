//! Debounces the alerts of one target, and finds those whose state differs from the target's log.
//!
//! When one alert is due, others that are at least 10 s old join its message, unless a drain or an update explains
//! them. Lost writes come first, then causes before their consequences. At most 1,500 alerts are open per target. After
//! a restart of all hosts, open alerts are not announced again, and the delays of new ones start again.
//!
//! A silence stops neither heartbeats nor the recovery of an alert that was announced. A crash loop is announced after
//! about five crashes if they are far apart, and ends with a new spec or 10 min after the failures. A job's alert ends
//! with a successful run. Lost writes have no recovery, but the message about the host's return names the conflict
//! copy. The event of a release is sent once, and stays open in the log until a later message finds it gone.

use std::collections::BTreeMap;

use membership::time::{Millis, Wall};
use shoal_model::io::notifications::{Alert, AlertKey, AlertKind, DeliveryLog, LogEntry, Urgency};

use crate::message::{Item, Transition};
use crate::observation::Observation;

/// An alert has ended when it has been absent for this long. Shorter gaps do not restart its delay.
const RECOVERY_DELAY: Millis = Millis::from_secs(30);
/// A change of this age is added to a message that another change has caused. A recovery causes no alarm in this way.
const GROUPING_DELAY: Millis = Millis::from_secs(10);
/// An alert is flapping once it has fired this often, each time within `FLAP_WINDOW` of its recovery.
const FLAP_OCCURRENCES: u32 = 3;
const FLAP_WINDOW: Millis = Millis::from_secs(3_600);
pub(crate) const FLAP_RECOVERY_DELAY: Millis = Millis::from_secs(1_800);
/// Keeps the log within the size limit of a record. Further alerts wait until others have ended.
const MAX_FIRING: usize = 1_500;

#[derive(Debug, Default)]
pub(crate) struct Tracker(BTreeMap<AlertKey, History>);

/// One alert, as this process has observed it since the last message about it.
#[derive(Debug, Default)]
struct History {
    /// Its entry in the log.
    entry: Option<LogEntry>,
    /// Set while it applies and is not silenced.
    alert: Option<Alert>,
    /// It comes from the survey, so it may have ended since.
    is_sampled: bool,
    age: Millis,
    present_for: Millis,
    absent_for: Millis,
    recurrences: u32,
    /// For how long it has been a reason to send. `None` if it is no reason now.
    overdue: Option<Millis>,
    /// Like `overdue`, but survives short gaps.
    total_overdue: Option<Millis>,
}

impl Tracker {
    pub(crate) fn observe(&mut self, observation: &Observation<'_>, log: &DeliveryLog) {
        let sampled =
            observation.survey.iter().flat_map(|survey| &survey.alerts).map(|alert| (alert, true));
        // A member that lacked the release may have closed its entry early.
        let deploys = observation.deploys();
        let deploys =
            deploys.filter(|alert| log.get(&alert.key).is_none_or(|entry| entry.is_firing));
        let current = observation.snapshot.alerts.iter().chain(deploys).map(|alert| (alert, false));
        let mut present =
            BTreeMap::from_iter(sampled.chain(current).map(|found| (&found.0.key, found)));
        present.retain(|key, _| observation.concerns_target(key));
        for key in present.keys().copied().chain(log.firing().map(|entry| &entry.key)) {
            self.0.entry(key.clone()).or_default();
        }
        for (key, history) in &mut self.0 {
            if history.entry.as_ref() != log.get(key) {
                *history = History { entry: log.get(key).cloned(), ..History::default() };
            }
        }
        present.keys().for_each(|key| self.inherit_age(key));
        self.0.retain(|key, history| {
            history.observe(key, present.get(key).copied(), observation);
            history.is_firing() || history.absent_for < RECOVERY_DELAY
        });
    }

    /// An outage that changes its kind before it is announced does not start its delay again.
    fn inherit_age(&mut self, key: &AlertKey) {
        let kind = match key.kind {
            AlertKind::Host => AlertKind::Engine,
            AlertKind::Engine => AlertKind::Host,
            AlertKind::ServiceDown => AlertKind::CrashLoop,
            AlertKind::CrashLoop => AlertKind::ServiceDown,
            _ => return,
        };
        let earlier = self.0.get(&AlertKey { kind, ..key.clone() });
        let earlier = earlier.filter(|earlier| earlier.alert.is_some() && !earlier.is_firing());
        if let Some((age, overdue)) =
            earlier.map(|earlier| (earlier.present_for, earlier.total_overdue))
            && let Some(history) = self.0.get_mut(key).filter(|history| !history.is_firing())
        {
            (history.present_for, history.total_overdue) = (age, overdue);
        }
    }

    /// Whether a change has waited for a message for at least this long.
    pub(crate) fn is_overdue(&self, wait: Millis) -> bool {
        let has_room = self.room() > 0;
        self.0
            .values()
            .any(|history| history.overdue >= Some(wait) && (has_room || history.is_firing()))
    }

    /// Whether an alert applies that has not been announced, even if it is not due yet.
    pub(crate) fn has_pending(&self) -> bool {
        self.0.values().any(|history| history.alert.is_some() && !history.is_firing())
    }

    /// The alerts that should have been announced by now.
    pub(crate) fn unannounced(&self) -> impl Iterator<Item = &Alert> {
        let due =
            self.0.values().filter(|history| history.overdue.is_some() && !history.is_firing());
        due.filter_map(|history| history.alert.as_ref())
    }

    /// Returns the content of a message, and the entries to log once it is delivered.
    pub(crate) fn changes(&self, wall: Wall) -> (Vec<Item>, Vec<LogEntry>) {
        let (mut items, mut entries, mut room) = (Vec::new(), Vec::new(), self.room());
        let has_alarm = self.unannounced().any(|alert| alert.key.kind != AlertKind::Deploy);
        for (key, history) in &self.0 {
            let Some(mut transition) = history.transition(has_alarm) else { continue };
            if transition == Transition::Firing {
                let Some(left) = room.checked_sub(1) else { continue };
                room = left;
            }
            if transition != Transition::Ongoing {
                let entry = history.next_entry(key, transition, wall);
                if transition == Transition::Firing && entry.occurrences >= FLAP_OCCURRENCES {
                    transition = Transition::Flapping;
                } else if transition == Transition::Firing && key.kind == AlertKind::Deploy {
                    transition = Transition::Notice;
                }
                entries.push(entry);
            }
            let text = history.alert.as_ref().map(|alert| alert.text.clone());
            items.push(Item { transition, key: key.clone(), text });
        }
        // Lost writes have no recovery. They are repeated when a host returns, because it may have brought them back.
        let has_host_returned = items.iter().any(|item| {
            item.key.kind == AlertKind::Host && item.transition == Transition::Resolved
        });
        items.retain(|item| match (item.key.kind, item.transition) {
            (AlertKind::DataLoss, Transition::Resolved) => false,
            (AlertKind::DataLoss, Transition::Ongoing) => has_host_returned,
            (kind, Transition::Resolved | Transition::Ongoing) => !kind.is_deploy(),
            _ => true,
        });
        (items, entries)
    }

    fn room(&self) -> usize {
        MAX_FIRING.saturating_sub(self.0.values().filter(|history| history.is_firing()).count())
    }
}

impl History {
    fn is_firing(&self) -> bool {
        self.entry.as_ref().is_some_and(|entry| entry.is_firing)
    }

    fn is_flapping(&self) -> bool {
        self.entry.as_ref().is_some_and(|entry| entry.occurrences >= FLAP_OCCURRENCES)
    }

    fn observe(
        &mut self,
        key: &AlertKey,
        found: Option<(&Alert, bool)>,
        observation: &Observation<'_>,
    ) {
        let step = observation.step;
        self.age = self.age + step;
        if self.alert.take().is_some() {
            self.present_for = self.present_for + step;
        }
        match found {
            Some((alert, is_sampled)) => {
                self.recurrences += u32::from(self.absent_for >= RECOVERY_DELAY);
                (self.absent_for, self.is_sampled) = (Millis::ZERO, is_sampled);
                self.alert = (!observation.is_silenced(key)).then(|| alert.clone());
                if self.is_firing() && !self.is_summary_due() {
                    self.total_overdue = None;
                }
            }
            None if observation.snapshot.undecided.contains(key) => {}
            None if self.is_firing() && !observation.can_resolve(key) => {
                self.absent_for = Millis::ZERO
            }
            None => self.absent_for = self.absent_for + step,
        }
        let is_due = match &self.alert {
            Some(_) if self.is_firing() => self.is_summary_due(),
            Some(alert) => self.present_for >= observation.delay(alert),
            None if !self.is_firing() || key.kind == AlertKind::DataLoss => false,
            None if key.kind.is_deploy() => false,
            None if self.is_flapping() => self.absent_for >= FLAP_RECOVERY_DELAY,
            None => self.absent_for >= RECOVERY_DELAY,
        };
        self.overdue =
            is_due.then(|| self.total_overdue.map_or(Millis::ZERO, |total| total + step));
        self.total_overdue = self.overdue.or(self.total_overdue);
    }

    fn is_summary_due(&self) -> bool {
        self.is_flapping() && self.recurrences > 0 && self.age >= FLAP_WINDOW
    }

    /// How the alert appears in a message that is sent now. `has_alarm` is set if that message announces a new problem.
    fn transition(&self, has_alarm: bool) -> Option<Transition> {
        let is_due = self.overdue.is_some();
        match (&self.alert, self.is_firing()) {
            (Some(_), true) if is_due => Some(Transition::Flapping),
            (Some(_), true) => Some(Transition::Ongoing),
            (Some(alert), false) => {
                let is_settled =
                    self.present_for >= GROUPING_DELAY || alert.key.kind == AlertKind::DataLoss;
                let is_unplanned = matches!(alert.urgency, Urgency::Failure | Urgency::Transient);
                let joins = has_alarm && is_settled && is_unplanned && !self.is_sampled;
                (is_due || joins).then_some(Transition::Firing)
            }
            (None, true) => {
                let joins = self.absent_for >= GROUPING_DELAY && !self.is_flapping();
                (is_due || joins).then_some(Transition::Resolved)
            }
            (None, false) => None,
        }
    }

    fn next_entry(&self, key: &AlertKey, transition: Transition, wall: Wall) -> LogEntry {
        let (last, count) =
            self.entry.as_ref().map_or((Wall(0), 0), |entry| (entry.at, entry.occurrences));
        let occurrences = match transition {
            Transition::Firing if wall.0.abs_diff(last.0) < FLAP_WINDOW.0 => {
                count.saturating_add(1)
            }
            Transition::Firing => 1,
            _ => count,
        };
        LogEntry {
            key: key.clone(),
            at: wall.max(Wall(last.0.saturating_add(1))),
            sequence: 0,
            is_firing: transition != Transition::Resolved,
            occurrences,
        }
    }
}
