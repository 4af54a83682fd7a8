//! Early suspicion: agreement that a host is completely silent, about a second before the verdict.
//!
//! When a probe is late, the member's observers ping it rapidly and also check its port, which the kernel answers even
//! if the process is starved. Any response ends the watch. Otherwise each observer tells all members, and the member is
//! *suspected* once 90% of its live observers have done so.
//!
//! A suspicion can be wrong: no detector can tell a crash from a pause of the whole host. It therefore has no effect on
//! verdicts, and only justifies work that can be undone. Reports are plain messages and expire, so a lost one costs
//! only time.
//!
//! The watch begins when a probe is 100 ms late, pings every 50 ms, and reports after 300 ms without a response.

use std::collections::BTreeMap;

use super::{Detector, ReportAggregator, Timing};
use crate::id::NodeId;
use crate::time::{Instant, Millis};

/// The sequence number of a watch's pings. No probe has it.
pub const WATCH_SEQ: u64 = 0;

/// A watch starts when a probe is this many steps late.
const LATE_STEPS: u64 = 2;
/// The step at which the other observers are alerted. The step before it covers a single lost packet.
const ALERT_STEP: u32 = 1;
const PORT_CHECK_STEPS: [u32; 2] = [1, 3];
/// The step at which the member is reported as silent.
const REPORT_STEP: u32 = 6;
/// How long a report counts. A verdict follows sooner, even if an observer suspends its accusations first.
const REPORT_LIFETIME: Millis = Millis(10_000);
/// How long a member that responded only after the alert is not watched again. Slow members would otherwise be watched
/// constantly.
const COOLDOWN: Millis = Millis(5_000);

/// An action for the driver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WatchAction {
    /// `Message::Ping` with [`WATCH_SEQ`].
    Ping { target: NodeId },
    /// A check of the target's port. Pass any response to [`SilenceWatch::on_response`].
    CheckPort { target: NodeId },
    /// `Message::Watch` to another observer of the target.
    Alert { observer: NodeId, target: NodeId },
    /// `Message::Silent` to all members.
    Report { target: NodeId, is_silent: bool },
}

#[derive(Clone, Copy, Debug)]
struct Watch {
    /// The next step. It exceeds [`REPORT_STEP`] once the member has been reported.
    step: u32,
    due: Instant,
    /// Whether another observer started the watch, and has alerted the rest.
    is_alerted: bool,
}

/// One node's watches, and the reports of all observers.
#[derive(Clone, Debug)]
pub struct SilenceWatch {
    me: NodeId,
    /// An eighth of the probe timeout: 50 ms in the `lan` profile.
    step: Millis,
    flap_memory: Millis,
    is_enabled: bool,
    watches: BTreeMap<NodeId, Watch>,
    /// Only probes and alerts after these times start a watch.
    resume_at: BTreeMap<NodeId, Instant>,
    /// When each report expires, by target and observer.
    reports: BTreeMap<NodeId, BTreeMap<NodeId, Instant>>,
    /// Members that were wrongly suspected, and the time until which they are not suspected again.
    cleared: BTreeMap<NodeId, Instant>,
    suspect: Option<NodeId>,
    actions: Vec<WatchAction>,
}

impl SilenceWatch {
    pub fn new(me: NodeId, timing: &Timing) -> Self {
        Self {
            me,
            step: Millis(timing.probe_timeout.0 / 8),
            flap_memory: timing.flap_memory,
            is_enabled: false,
            watches: BTreeMap::new(),
            resume_at: BTreeMap::new(),
            reports: BTreeMap::new(),
            cleared: BTreeMap::new(),
            suspect: None,
            actions: Vec::new(),
        }
    }

    /// Returns the suspected member as of the last tick. While several members are silent, none becomes suspected: the
    /// cause may be a network partition.
    pub fn suspect(&self) -> Option<NodeId> {
        self.suspect
    }

    /// Advances the watches and the suspicion. Call it after [`Detector::tick`]. Nothing new is watched or suspected
    /// unless `is_enabled` is set and this node is healthy.
    pub fn tick(
        &mut self,
        detector: &Detector,
        aggregator: &ReportAggregator,
        is_enabled: bool,
        now: Instant,
    ) -> Vec<WatchAction> {
        self.is_enabled = is_enabled && detector.health_score(now) == 0;
        self.resume_at.retain(|_, at| now < *at + REPORT_LIFETIME);
        let late_probes: Vec<_> =
            self.watch_starts(detector).filter(|(_, due)| *due <= now).collect();
        for (target, _) in late_probes {
            self.watches.insert(target, Watch { step: 0, due: now, is_alerted: false });
        }
        for (target, watch) in std::mem::take(&mut self.watches) {
            let is_reported = watch.step > REPORT_STEP;
            if now < watch.due {
                self.watches.insert(target, watch);
            } else if is_reported || !self.is_enabled {
                self.resume_at.insert(target, now + COOLDOWN);
            } else {
                self.advance(aggregator, target, watch, now);
            }
        }
        self.update_suspect(aggregator, now);
        std::mem::take(&mut self.actions)
    }

    /// The probes in flight that start a watch unless they are answered, each with the time at which it does.
    fn watch_starts<'a>(
        &'a self,
        detector: &'a Detector,
    ) -> impl Iterator<Item = (NodeId, Instant)> + 'a {
        detector
            .awaited_responses()
            .filter(|(target, sent)| self.is_enabled && self.may_watch(*target, *sent))
            .map(|(target, sent)| (target, sent + self.step * LATE_STEPS))
    }

    fn may_watch(&self, target: NodeId, at: Instant) -> bool {
        !self.watches.contains_key(&target)
            && self.resume_at.get(&target).is_none_or(|resume| at > *resume)
    }

    fn advance(
        &mut self,
        aggregator: &ReportAggregator,
        target: NodeId,
        watch: Watch,
        now: Instant,
    ) {
        let mut due = now + self.step;
        if watch.step == REPORT_STEP {
            self.report(target, true, now);
            due = now + REPORT_LIFETIME;
        } else {
            self.actions.push(WatchAction::Ping { target });
        }
        if PORT_CHECK_STEPS.contains(&watch.step) {
            self.actions.push(WatchAction::CheckPort { target });
        }
        if watch.step == ALERT_STEP && !watch.is_alerted {
            let other_observers = live_observers(aggregator, target).filter(|id| *id != self.me);
            self.actions
                .extend(other_observers.map(|observer| WatchAction::Alert { observer, target }));
        }
        self.watches.insert(target, Watch { step: watch.step + 1, due, ..watch });
    }

    fn report(&mut self, target: NodeId, is_silent: bool, now: Instant) {
        self.actions.push(WatchAction::Report { target, is_silent });
        self.store_report(self.me, target, is_silent, now);
    }

    fn store_report(&mut self, observer: NodeId, target: NodeId, is_silent: bool, now: Instant) {
        if is_silent {
            self.reports.entry(target).or_default().insert(observer, now + REPORT_LIFETIME);
        } else {
            // One response disproves all reports.
            self.reports.remove(&target);
        }
    }

    fn update_suspect(&mut self, aggregator: &ReportAggregator, now: Instant) {
        self.cleared.retain(|_, until| now < *until);
        self.reports.retain(|target, reports| {
            reports.retain(|_, expires| now < *expires);
            aggregator.is_live(*target) && !reports.is_empty()
        });
        let is_agreed = |target: &NodeId| {
            let Some(reports) = self.reports.get(target) else { return false };
            let observers: Vec<NodeId> = live_observers(aggregator, *target).collect();
            let report_count = observers.iter().filter(|id| reports.contains_key(id)).count();
            report_count > 0 && report_count >= (9 * observers.len()).div_ceil(10)
        };
        self.suspect = match self.suspect {
            Some(suspect) if is_agreed(&suspect) => Some(suspect),
            Some(suspect) => {
                // The suspicion has ended without a verdict, so it was wrong.
                if aggregator.is_live(suspect) {
                    self.cleared.insert(suspect, now + self.flap_memory);
                }
                None
            }
            // Several silent members may mean a network partition, in which none of them has crashed.
            None if self.is_enabled && self.reports.len() == 1 => {
                let target = self.reports.keys().next().copied();
                target.filter(|id| !self.cleared.contains_key(id) && is_agreed(id))
            }
            None => None,
        };
    }

    /// Handles `Message::Watch`. Returns whether a tick is needed.
    pub fn on_alert(&mut self, detector: &Detector, target: NodeId, now: Instant) -> bool {
        let should_watch =
            self.is_enabled && detector.expects_response(target) && self.may_watch(target, now);
        if should_watch {
            // The alerting observer has already covered a single lost packet, so the first step is skipped.
            self.watches.insert(target, Watch { step: ALERT_STEP, due: now, is_alerted: true });
        }
        should_watch
    }

    /// Handles `Message::Silent`. A tick is needed afterwards.
    pub fn on_report(
        &mut self,
        aggregator: &ReportAggregator,
        observer: NodeId,
        target: NodeId,
        is_silent: bool,
        now: Instant,
    ) {
        if target != self.me && aggregator.is_live(target) {
            self.store_report(observer, target, is_silent, now);
        }
    }

    /// Handles any sign of life from a member or its host. Returns whether a tick is needed.
    pub fn on_response(&mut self, member: NodeId, now: Instant) -> bool {
        let was_reported = self.reports.remove(&member).is_some();
        let Some(watch) = self.watches.remove(&member) else { return was_reported };
        let cooldown = if watch.step > ALERT_STEP { COOLDOWN } else { Millis::ZERO };
        self.resume_at.insert(member, now + cooldown);
        // The other members have this node's report, and must learn that it no longer holds.
        if watch.step > REPORT_STEP {
            self.report(member, false, now);
        }
        was_reported || watch.step > REPORT_STEP
    }

    /// Returns when [`Self::tick`] should be called next.
    pub fn next_wake(&self, detector: &Detector) -> Option<Instant> {
        let watch_starts = self.watch_starts(detector).map(|(_, due)| due);
        self.watches.values().map(|watch| watch.due).chain(watch_starts).min()
    }
}

fn live_observers(aggregator: &ReportAggregator, target: NodeId) -> impl Iterator<Item = NodeId> {
    aggregator.rings.observers_of(target).into_iter().filter(|id| aggregator.is_live(*id))
}
