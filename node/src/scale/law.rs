//! The control law: how many replicas a load asks for.
//!
//! Loads are absolute (in the metric's unit), never a ratio times the replicas that there are, so that replicas which start,
//! or old and new ones side by side, are no reason for more. The shorter the time over which a load was seen, the greater
//! the excess that it must show. Less is followed slowly: the greatest need of some minutes counts.

use std::collections::VecDeque;

use membership::time::{Instant, Millis};

use crate::spec::scale::{Metric, Scale};

/// How often the load is looked at.
pub const EVERY: Millis = Millis(2_000);
/// Readings of one minute.
const KEPT: usize = 30;
/// Longer without a reading, and what was seen before says nothing any more.
const GAP: Millis = Millis(10_000);
/// How long a sudden rise goes on being followed at once.
const SURGE: Millis = Millis(30_000);
/// Replicas at their limit hide the load: how long they must have been. It is the longer time where requests tell of the load as
/// well, and where there are many more already, which first have to do what has waited.
const FULL: [Millis; 2] = [Millis(4_000), Millis(20_000)];
/// So often their number is doubled for that. What waits makes the end look further away than it is, so later steps are
/// smaller.
const DOUBLINGS: u32 = 2;
/// There are fewer at most once in this time, and then at most a quarter fewer.
const LOWERED: Millis = Millis(60_000);
/// How long a busy replica can delay a scale-down.
const SPARED: Millis = Millis(3_600_000);

/// So many readings in a row tell what a request costs.
const TELLING: usize = 5;
/// So few requests in a thousand seconds say nothing of what one costs, nor of the load.
const FEW: u64 = 1_000;

/// One look at a service.
#[derive(Clone, Copy, Debug, Default)]
pub struct Load {
    /// Replicas that are wanted now.
    pub count: u32,
    pub ready: u32,
    /// Those that have been ready for a while, and what they use: what a start takes is no load.
    pub warm: u32,
    pub used: u64,
    /// Requests in a thousand seconds; `None` where the service has no routes.
    pub requests: Option<u64>,
    /// Nothing has happened lately that would make less of a load than there is.
    pub calm: bool,
    /// Its tasks keep failing. More of them would only fail more often.
    pub failing: bool,
    /// The highest slot that is busy while a lower one is idle, or 0.
    pub busy_slot: u32,
}

/// More or fewer, and why.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Want {
    pub count: u32,
    pub why: String,
}

/// What is remembered of one service; whoever begins to watch it begins with nothing.
#[derive(Clone, Debug, Default)]
pub struct Law {
    loads: VecDeque<u64>,
    requests: VecDeque<u64>,
    /// What a request costs, in thousandths of a core for a thousand requests a second.
    cost: u64,
    /// Readings in a row in which requests and loads belonged together: nothing had waited, nothing was about to start.
    steady: usize,
    /// How many replicas were needed, and when.
    needs: VecDeque<(Instant, u32)>,
    since: Instant,
    last: Option<Instant>,
    /// The number that was wanted last, by whomever.
    count: u32,
    surge_until: Instant,
    full_since: Option<Instant>,
    /// How often there were more for that, in one surge.
    steps: u32,
    lowered: Option<Instant>,
    /// Since when a busy replica has delayed a scale-down.
    sparing: Option<Instant>,
}

impl Law {
    /// One look, every [`EVERY`]; another number of replicas, where the load asks for one.
    pub fn look(&mut self, scale: &Scale, load: Load, at: Instant) -> Option<Want> {
        if load.count == 0 {
            // An operator has stopped the service.
            return None;
        }
        let within = scale.within(load.count);
        if within != load.count {
            let why = format!("it may have {} to {}", scale.least, scale.most);
            return Some(Want { count: within, why });
        }
        if self.last.is_none_or(|last| at.since(last) > GAP) {
            *self = Self { since: at, count: load.count, ..Self::default() };
        }
        self.last = Some(at);
        if load.warm == 0 {
            return None;
        }
        if load.count > self.count {
            // Somebody asked for more: that holds as long as a need would.
            self.needs.push_back((at, load.count));
        }
        self.count = load.count;
        self.take_in(load, at);
        let more = self.more(scale, load, at).filter(|_| !load.failing);
        let want = more.or_else(|| self.fewer(scale, load, at))?;
        let count = scale.within(want.count);
        (count != load.count).then(|| {
            self.count = count;
            Want { count, ..want }
        })
    }

    fn take_in(&mut self, load: Load, at: Instant) {
        // As if all that are ready used as much as those that were watched.
        let used = load.used.saturating_mul(load.ready.into()) / u64::from(load.warm);
        for (kept, new) in
            [(&mut self.loads, used), (&mut self.requests, load.requests.unwrap_or(0))]
        {
            kept.push_back(new);
            if kept.len() > KEPT {
                kept.pop_front();
            }
        }
        let steady =
            self.full_since.is_none() && load.ready == load.count && at >= self.surge_until;
        self.steady = if steady { self.steady + 1 } else { 0 };
        let [requests, used] = [&self.requests, &self.loads].map(|kept| mean(kept, self.steady));
        if self.steady >= TELLING && requests > FEW {
            let now = used.saturating_mul(1_000_000) / requests;
            self.cost = if self.cost == 0 { now } else { (self.cost * 31 + now) / 32 };
        }
    }

    /// The load of the last so many readings: by requests where it is known what they cost, for their number is not held
    /// down by replicas that have too much to do.
    fn load(&self, readings: usize) -> u64 {
        if self.cost > 0 && mean(&self.requests, KEPT) > FEW {
            mean(&self.requests, readings).saturating_mul(self.cost) / 1_000_000
        } else {
            mean(&self.loads, readings)
        }
    }

    fn more(&mut self, scale: &Scale, load: Load, at: Instant) -> Option<Want> {
        if self.loads.len() < 3 {
            return None;
        }
        let need = |load: u64| u32::try_from(load.div_ceil(scale.each)).unwrap_or(u32::MAX);
        let holds = u64::from(load.count) * scale.each;
        let over = |load: u64, percent: u64| load * 100 > holds * percent;
        let [now, short, some, long] = [1, 3, 10, KEPT].map(|readings| self.load(readings));
        // What waited is done after a while: it is no reason for more.
        let short = short.min(now);
        let sudden = over(short, 150);
        let hidden = self.hidden(scale, load, at);
        // Replicas at their limit say that there is more to do, not how much.
        let blind = self.full_since.is_some() && self.cost == 0;
        let up = if blind {
            None
        } else if sudden || (at < self.surge_until && over(short, 110)) {
            self.surge_until = at + SURGE;
            Some((need(short), short))
        } else if over(some, 120) {
            Some((need(some), some))
        } else {
            over(long, 110).then(|| (need(long), long))
        };
        let why = |load: u64| {
            let [load, each] = [load, scale.each].map(|load| amount(scale.metric, load));
            format!("its load was {load}, and a replica is to have {each}")
        };
        let mut want = up.map(|(count, load)| Want { count, why: why(load) });
        if let Some(count) = hidden
            && want.as_ref().is_none_or(|want| want.count < count)
        {
            let why = "all replicas used as much processor time as they may".to_owned();
            want = Some(Want { count, why });
        }
        // Work that no request brought is not to be forgotten when there is to be less.
        let used = need(mean(&self.loads, KEPT));
        let needed = need(long).max(used).max(want.as_ref().map_or(0, |want| want.count));
        self.needs.push_back((at, needed));
        want.filter(|want| want.count > load.count)
    }

    /// Replicas that use all they may hide how much more there is to do: there are more by steps, each after the last one's
    /// replicas have begun to help.
    fn hidden(&mut self, scale: &Scale, load: Load, at: Instant) -> Option<u32> {
        let limit = scale.limit?;
        if mean(&self.loads, 1) * 100 < u64::from(load.ready) * limit * 95 {
            self.full_since = None;
            return None;
        }
        let since = *self.full_since.get_or_insert(at);
        if load.ready < load.count {
            self.full_since = Some(at);
            return None;
        }
        let steps = if at < self.surge_until { self.steps } else { 0 };
        let known = self.cost > 0 || steps > DOUBLINGS;
        if at.since(since) + EVERY < FULL[usize::from(known)] {
            return None;
        }
        self.steps = steps + 1;
        self.surge_until = at + SURGE;
        let more = if self.steps <= DOUBLINGS { load.ready } else { load.ready.div_ceil(2) };
        Some(load.ready.saturating_add(more))
    }

    fn fewer(&mut self, scale: &Scale, load: Load, at: Instant) -> Option<Want> {
        while self.needs.front().is_some_and(|(when, _)| at.since(*when) > scale.calm) {
            self.needs.pop_front();
        }
        let watched = at.since(self.since) >= scale.calm;
        let again = self.lowered.is_none_or(|when| at.since(when) >= LOWERED);
        if !watched || !again || !load.calm || load.ready < load.count {
            return None;
        }
        let most = self.needs.iter().map(|(_, need)| *need).max()?.max(1);
        if most >= load.count {
            self.sparing = None;
            return None;
        }
        let mut count = most.max(load.count - load.count.div_ceil(4));
        if load.busy_slot < load.count {
            count = count.max(load.busy_slot);
        } else if at.since(*self.sparing.get_or_insert(at)) < SPARED {
            return None;
        }
        (self.lowered, self.sparing) = (Some(at), None);
        let why = format!("{most} or fewer were enough for {}", minutes(scale.calm));
        Some(Want { count, why })
    }
}

fn mean(kept: &VecDeque<u64>, readings: usize) -> u64 {
    let count = readings.min(kept.len());
    let sum: u64 = kept.iter().rev().take(count).sum();
    sum / (count.max(1) as u64)
}

/// `a minute`, `5 minutes`
pub(crate) fn minutes(span: Millis) -> String {
    match span.0.div_ceil(60_000) {
        1 => "a minute".to_owned(),
        minutes => format!("{minutes} minutes"),
    }
}

fn amount(metric: Metric, load: u64) -> String {
    match metric {
        Metric::Cpu => cores(load),
        Metric::Memory => format!("{} MiB", load.div_ceil(1_024)),
        Metric::Reported | Metric::Queue => format!("{}.{}", load / 1_000, load % 1_000 / 100),
    }
}

/// `2.4 cores`, and `0.06 cores`
fn cores(milli: u64) -> String {
    if milli < 1_000 {
        return format!("0.{:02} cores", milli.div_ceil(10).min(99));
    }
    format!("{}.{} cores", milli / 1_000, milli % 1_000 / 100)
}
