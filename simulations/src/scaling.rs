//! How well a number of replicas follows a load: the product's own law beside the HorizontalPodAutoscaler of Kubernetes with
//! its defaults, on one fluid model.
//!
//! A service has so many requests in each second, spread evenly. What its replicas cannot serve waits. A start takes a while.
//! The model leaves out busy hosts and images that have to come first: it compares laws and promises no times.

use std::collections::VecDeque;

use membership::time::{Instant, Millis};
use node::scale::{EVERY, Law, Load};
use node::spec::scale::{Metric, Scale};

/// What a request costs, in thousandths of a core for one a second.
const COST: u64 = 40;
/// What a replica can do, and is to do, in thousandths of a core.
const CORE: u64 = 1_000;
pub const SCALE: Scale = Scale {
    least: 2,
    most: 400,
    each: 600,
    limit: Some(CORE),
    calm: Millis::from_secs(300),
    metric: Metric::Cpu,
    warmup: None,
};
/// From the decision to a replica that serves, in seconds.
pub const START: u64 = 3;

/// Who decides, once a second, how many there shall be.
pub trait Decides {
    fn look(&mut self, load: Load, second: u64) -> Option<u32>;
}

/// The product. `routes`: it sees requests, too.
#[derive(Debug, Default)]
pub struct Product {
    pub routes: bool,
    law: Law,
    sums: (u64, u64),
}

impl Product {
    pub fn new(routes: bool) -> Self {
        Self { routes, ..Self::default() }
    }
}

impl Decides for Product {
    fn look(&mut self, load: Load, second: u64) -> Option<u32> {
        let seconds = EVERY.0 / 1_000;
        self.sums.0 += load.used;
        self.sums.1 += load.requests.unwrap_or(0);
        if !second.is_multiple_of(seconds) {
            return None;
        }
        let (used, requests) = std::mem::take(&mut self.sums);
        let seen = Load {
            used: used / seconds,
            requests: self.routes.then_some(requests / seconds),
            ..load
        };
        Some(self.law.look(&SCALE, seen, Instant(second * 1_000))?.count)
    }
}

/// The HorizontalPodAutoscaler (v2, processor time) with its defaults: metrics over 15 s, looked at every 15 s, a tolerance of a
/// tenth, twice as many or four more in 15 s, and fewer only after 300 s.
/// Source: kubernetes/website, content/en/docs/tasks/run-application/horizontal-pod-autoscale.md.
#[derive(Debug, Default)]
pub struct Kubernetes {
    /// Mean use of a pod, and how many there were, of each second.
    seen: VecDeque<(u64, u32)>,
    wanted: VecDeque<(u64, u32)>,
}

const SYNC: u64 = 15;
const WINDOW: u64 = 300;

impl Decides for Kubernetes {
    fn look(&mut self, load: Load, second: u64) -> Option<u32> {
        self.seen.push_back((load.used / u64::from(load.warm.max(1)), load.ready));
        // What was measured is some seconds old when it is looked at.
        if self.seen.len() as u64 > SYNC + 6 {
            self.seen.pop_front();
        }
        if !second.is_multiple_of(SYNC) || (self.seen.len() as u64) < SYNC {
            return None;
        }
        let measured = self.seen.iter().take(SYNC as usize);
        let use_ = measured.map(|(used, _)| used).sum::<u64>() / SYNC;
        let pods = self.seen.front().map_or(load.ready, |(_, ready)| *ready);
        let ratio = use_ * 1_000 / SCALE.each;
        // Pods that are not measured count as idle on the way up.
        let ratio = if ratio > 1_000 && pods < load.count {
            ratio * u64::from(pods) / u64::from(load.count)
        } else {
            ratio
        };
        let calm = (900..=1_100).contains(&ratio);
        let now =
            if calm { load.count } else { (ratio * u64::from(load.count)).div_ceil(1_000) as u32 };
        self.wanted.push_back((second, now));
        while self.wanted.front().is_some_and(|(when, _)| when + WINDOW < second) {
            self.wanted.pop_front();
        }
        let most = self.wanted.iter().map(|(_, count)| *count).max().unwrap_or(now);
        let count = if now < load.count {
            most.min(load.count)
        } else {
            now.min((load.count * 2).max(load.count + 4))
        };
        let count = SCALE.within(count);
        (count != load.count).then_some(count)
    }
}

/// What came of a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Outcome {
    /// Seconds from the step in the load until enough replicas served.
    pub enough: Option<u64>,
    /// The greatest excess in the five minutes after it, in percent of what was needed.
    pub over: u64,
    /// How often it went up after it had gone down, or down after up.
    pub turns: u32,
    /// Replicas times seconds, in percent of what somebody without delay would have taken.
    pub hours: u64,
}

fn needed(requests: u64) -> u64 {
    (requests * COST).div_ceil(SCALE.each).max(u64::from(SCALE.least))
}

/// So many seconds of a load.
#[derive(Debug)]
pub struct Case {
    pub name: &'static str,
    pub secs: u64,
    /// When it steps.
    pub step: u64,
    /// A share that comes and goes, in percent.
    pub noise: i64,
    /// Requests in a second.
    pub load: fn(u64) -> u64,
}

fn five_times(now: u64) -> u64 {
    if now < 900 { 100 } else { 500 }
}

/// From 100 to 1,000 and back in straight lines.
fn day(now: u64) -> u64 {
    100 + 900 * (now % 86_400).min(86_400 - now % 86_400) / 43_200
}

pub const CASES: [Case; 3] = [
    Case { name: "five times as much at once", secs: 1_800, step: 900, noise: 5, load: five_times },
    Case { name: "a day, from 1 to 10", secs: 86_400, step: 86_400, noise: 5, load: day },
    Case { name: "noise of 20%, two hours", secs: 7_200, step: 7_200, noise: 20, load: |_| 500 },
];

impl Case {
    pub fn play(&self, who: &mut dyn Decides) -> Outcome {
        let mut ready = vec![0_u64; needed((self.load)(0)) as usize];
        let mut starting = VecDeque::new();
        let (mut waiting, mut used, mut wanted, mut turned) = (0_u64, 0, 0, 0_i32);
        let (mut outcome, mut chance) = (Outcome::default(), 0x9E37_79B9_7F4A_7C15_u64);
        for now in 1..=self.secs {
            while starting.front().is_some_and(|when| *when <= now) {
                starting.pop_front();
                ready.push(now);
            }
            // A generator of Marsaglia's: three shifts.
            chance ^= chance << 13;
            chance ^= chance >> 7;
            chance ^= chance << 17;
            let off = (chance % 2_001) as i64 - 1_000;
            let came =
                ((self.load)(now) as i64 * (100_000 + off * self.noise) / 100_000).max(0) as u64;
            let room = ready.len() as u64 * CORE / COST;
            let served = (came + waiting).min(room);
            waiting = (waiting + came - served).min(room * 10);
            let count = (ready.len() + starting.len()) as u64;
            let need = needed((self.load)(now));
            (used, wanted) = (used + count, wanted + need);
            if now >= self.step {
                if outcome.enough.is_none() && ready.len() as u64 * 111 >= need * 100 {
                    outcome.enough = Some(now - self.step);
                }
                if now < self.step + 300 {
                    outcome.over = outcome.over.max((count * 100 / need).saturating_sub(100));
                }
            }
            let warm = ready.iter().filter(|since| **since == 0 || now - **since >= 30).count();
            let seen = Load {
                count: count as u32,
                ready: ready.len() as u32,
                warm: warm as u32,
                used: served * COST / ready.len() as u64 * warm as u64,
                requests: Some(came * 1_000),
                calm: true,
                ..Load::default()
            };
            let Some(new) = who.look(seen, now).map(u64::from) else { continue };
            let direction = if new > count { 1 } else { -1 };
            outcome.turns += u32::from(turned != 0 && turned != direction);
            turned = direction;
            starting.extend((count..new).map(|_| now + START));
            for _ in new..count {
                if starting.pop_back().is_none() {
                    ready.pop();
                }
            }
        }
        outcome.hours = used * 100 / wanted;
        outcome
    }
}

/// A line for each case and each who decides.
pub fn table() -> String {
    let mut lines = vec![format!(
        "{:<28}{:<34}{:>8}{:>7}{:>7}{:>8}",
        "", "", "enough", "over", "turns", "hours"
    )];
    for case in &CASES {
        let all: [(&str, &mut dyn Decides); 3] = [
            ("shoal, with HTTP routes", &mut Product::new(true)),
            ("shoal, processor time only", &mut Product::new(false)),
            ("HorizontalPodAutoscaler", &mut Kubernetes::default()),
        ];
        for (n, (name, who)) in all.into_iter().enumerate() {
            let Outcome { enough, over, turns, hours } = case.play(who);
            let enough = enough.filter(|_| case.step < case.secs);
            let enough = enough.map_or_else(|| "-".to_owned(), |secs| format!("{secs} s"));
            let title = if n == 0 { case.name } else { "" };
            let over = if case.step < case.secs { format!("{over}%") } else { "-".to_owned() };
            lines.push(format!("{title:<28}{name:<34}{enough:>8}{over:>7}{turns:>7}{hours:>7}%"));
        }
    }
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_load_that_grows_five_times_at_once_is_met_within_seconds() {
        let by_requests = CASES[0].play(&mut Product::new(true));
        assert!(by_requests.enough.is_some_and(|secs| secs <= START + 10), "{by_requests:?}");
        assert!(by_requests.over <= 10, "{by_requests:?}");
        let by_time = CASES[0].play(&mut Product::new(false));
        assert!(by_time.enough.is_some_and(|secs| secs <= START + 25), "{by_time:?}");
        // What replicas at their limit could not do comes on top, for minutes.
        assert!(by_time.over <= 50, "{by_time:?}");
        // As others measured it: about a minute and a half.
        let other = CASES[0].play(&mut Kubernetes::default());
        assert!(other.enough.is_some_and(|secs| (45..=120).contains(&secs)), "{other:?}");
    }

    #[test]
    fn a_day_goes_up_once_and_down_once_and_noise_changes_nothing() {
        for routes in [true, false] {
            let day = CASES[1].play(&mut Product::new(routes));
            assert!(day.turns <= 2 && (95..=105).contains(&day.hours), "{day:?}");
            let noise = CASES[2].play(&mut Product::new(routes));
            assert_eq!(noise.turns, 0, "{noise:?}");
        }
    }
}
