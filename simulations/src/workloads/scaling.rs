//! Compares shoal's autoscaling policy with the default Kubernetes HorizontalPodAutoscaler on one fluid model.
//!
//! A service receives a number of requests per second, spread evenly over its replicas. Requests that cannot be served
//! are queued, and starting a replica takes time. The model ignores busy hosts and image pulls: it compares policies
//! and does not predict real times.

use std::collections::VecDeque;

use membership::time::{Instant, Millis};
use shoal_core::scale::{LoadSample, SAMPLE_INTERVAL, ScalingPolicy};
use shoal_model::spec::scale::{AutoscaleSpec, Metric};

/// The CPU cost of one request per second, in millicores.
const COST: u64 = 40;
/// The CPU limit of a replica, in millicores.
const CORE: u64 = 1_000;
pub const SCALE: AutoscaleSpec = AutoscaleSpec {
    min: 2,
    max: 400,
    target_load: 600,
    limit: Some(CORE),
    scale_down_delay: Millis::from_secs(300),
    metric: Metric::Cpu,
    warmup: None,
    scales_to_zero: false,
};
/// Seconds from a scaling decision until the new replica serves.
pub const START: u64 = 3;

/// An autoscaler, polled once per second for a new replica count.
pub trait Autoscaler {
    fn poll(&mut self, load: LoadSample, second: u64) -> Option<u32>;
}

/// shoal's autoscaler. With `routes`, it also sees the request rate.
#[derive(Debug, Default)]
pub struct ShoalAutoscaler {
    pub routes: bool,
    policy: ScalingPolicy,
    sums: (u64, u64),
}

impl ShoalAutoscaler {
    pub fn new(routes: bool) -> Self {
        Self { routes, ..Self::default() }
    }
}

impl Autoscaler for ShoalAutoscaler {
    fn poll(&mut self, load: LoadSample, second: u64) -> Option<u32> {
        let seconds = SAMPLE_INTERVAL.0 / 1_000;
        self.sums.0 += load.used;
        self.sums.1 += load.requests.unwrap_or(0);
        if !second.is_multiple_of(seconds) {
            return None;
        }
        let (used, requests) = std::mem::take(&mut self.sums);
        let sample = LoadSample {
            used: used / seconds,
            requests: self.routes.then_some(requests / seconds),
            ..load
        };
        Some(self.policy.evaluate(&SCALE, sample, Instant(second * 1_000))?.count)
    }
}

/// The HorizontalPodAutoscaler (v2, CPU) with its defaults: a 15 s metrics window, a 15 s sync period, a 10% tolerance,
/// scale-up by at most 100% or four pods per 15 s, and a 300 s scale-down stabilization window.
/// Source: kubernetes/website, content/en/docs/tasks/run-application/horizontal-pod-autoscale.md.
#[derive(Debug, Default)]
pub struct Kubernetes {
    /// Mean usage per pod and the pod count, for each second.
    sample: VecDeque<(u64, u32)>,
    desired: VecDeque<(u64, u32)>,
}

const SYNC: u64 = 15;
const WINDOW: u64 = 300;

impl Autoscaler for Kubernetes {
    fn poll(&mut self, load: LoadSample, second: u64) -> Option<u32> {
        self.sample.push_back((load.used / u64::from(load.warm.max(1)), load.ready));
        // Measurements are a few seconds old when they are read.
        if self.sample.len() as u64 > SYNC + 6 {
            self.sample.pop_front();
        }
        if !second.is_multiple_of(SYNC) || (self.sample.len() as u64) < SYNC {
            return None;
        }
        let measured = self.sample.iter().take(SYNC as usize);
        let use_ = measured.map(|(used, _)| used).sum::<u64>() / SYNC;
        let pods = self.sample.front().map_or(load.ready, |(_, ready)| *ready);
        let ratio = use_ * 1_000 / SCALE.target_load;
        // When scaling up, pods without metrics count as idle.
        let ratio = if ratio > 1_000 && pods < load.count {
            ratio * u64::from(pods) / u64::from(load.count)
        } else {
            ratio
        };
        let within_tolerance = (900..=1_100).contains(&ratio);
        let now = if within_tolerance {
            load.count
        } else {
            (ratio * u64::from(load.count)).div_ceil(1_000) as u32
        };
        self.desired.push_back((second, now));
        while self.desired.front().is_some_and(|(when, _)| when + WINDOW < second) {
            self.desired.pop_front();
        }
        let max = self.desired.iter().map(|(_, count)| *count).max().unwrap_or(now);
        let count = if now < load.count {
            max.min(load.count)
        } else {
            now.min((load.count * 2).max(load.count + 4))
        };
        let count = SCALE.clamp_replicas(count);
        (count != load.count).then_some(count)
    }
}

/// The results of a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Outcome {
    /// Seconds from the step in the load until enough replicas served.
    pub enough: Option<u64>,
    /// The peak overshoot in the five minutes after the step, in percent of the replicas needed.
    pub over: u64,
    /// The number of changes of scaling direction.
    pub reversals: u32,
    /// Replica-seconds, in percent of those of an ideal autoscaler without delay.
    pub hours: u64,
}

fn needed(requests: u64) -> u64 {
    (requests * COST).div_ceil(SCALE.target_load).max(u64::from(SCALE.min))
}

/// A load curve.
#[derive(Debug)]
pub struct Case {
    pub name: &'static str,
    pub secs: u64,
    /// The second at which the load steps.
    pub step: u64,
    /// The amplitude of the noise, in percent.
    pub noise: i64,
    /// Requests per second at a given time.
    pub load: fn(u64) -> u64,
}

fn five_times(now: u64) -> u64 {
    if now < 900 { 100 } else { 500 }
}

/// Rises linearly from 100 to 1,000 and falls back.
fn day(now: u64) -> u64 {
    100 + 900 * (now % 86_400).min(86_400 - now % 86_400) / 43_200
}

pub const CASES: [Case; 3] = [
    Case { name: "fivefold load step", secs: 1_800, step: 900, noise: 5, load: five_times },
    Case { name: "daily curve, 1x to 10x", secs: 86_400, step: 86_400, noise: 5, load: day },
    Case { name: "noise of 20%, two hours", secs: 7_200, step: 7_200, noise: 20, load: |_| 500 },
];

impl Case {
    pub fn play(&self, autoscaler: &mut dyn Autoscaler) -> Outcome {
        let mut ready = vec![0_u64; needed((self.load)(0)) as usize];
        let mut starting = VecDeque::new();
        let (mut waiting, mut used, mut desired, mut turned) = (0_u64, 0, 0, 0_i32);
        let (mut outcome, mut rng) = (Outcome::default(), 0x9E37_79B9_7F4A_7C15_u64);
        for now in 1..=self.secs {
            while starting.front().is_some_and(|when| *when <= now) {
                starting.pop_front();
                ready.push(now);
            }
            // Marsaglia's xorshift generator.
            rng ^= rng << 13;
            rng ^= rng >> 7;
            rng ^= rng << 17;
            let off = (rng % 2_001) as i64 - 1_000;
            let arrived =
                ((self.load)(now) as i64 * (100_000 + off * self.noise) / 100_000).max(0) as u64;
            let capacity = ready.len() as u64 * CORE / COST;
            let served = (arrived + waiting).min(capacity);
            waiting = (waiting + arrived - served).min(capacity * 10);
            let count = (ready.len() + starting.len()) as u64;
            let need = needed((self.load)(now));
            (used, desired) = (used + count, desired + need);
            if now >= self.step {
                if outcome.enough.is_none() && ready.len() as u64 * 111 >= need * 100 {
                    outcome.enough = Some(now - self.step);
                }
                if now < self.step + 300 {
                    outcome.over = outcome.over.max((count * 100 / need).saturating_sub(100));
                }
            }
            let warm = ready.iter().filter(|since| **since == 0 || now - **since >= 30).count();
            let sample = LoadSample {
                count: count as u32,
                ready: ready.len() as u32,
                warm: warm as u32,
                used: served * COST / ready.len() as u64 * warm as u64,
                requests: Some(arrived * 1_000),
                stable: true,
                ..LoadSample::default()
            };
            let Some(new) = autoscaler.poll(sample, now).map(u64::from) else { continue };
            let direction = if new > count { 1 } else { -1 };
            outcome.reversals += u32::from(turned != 0 && turned != direction);
            turned = direction;
            starting.extend((count..new).map(|_| now + START));
            for _ in new..count {
                if starting.pop_back().is_none() {
                    ready.pop();
                }
            }
        }
        outcome.hours = used * 100 / desired;
        outcome
    }
}

/// Returns a table with one row per case and autoscaler.
pub fn table() -> String {
    let mut lines = vec![format!(
        "{:<28}{:<34}{:>8}{:>7}{:>7}{:>8}",
        "", "", "enough", "over", "turns", "hours"
    )];
    for case in &CASES {
        let all: [(&str, &mut dyn Autoscaler); 3] = [
            ("shoal, with HTTP routes", &mut ShoalAutoscaler::new(true)),
            ("shoal, CPU only", &mut ShoalAutoscaler::new(false)),
            ("HorizontalPodAutoscaler", &mut Kubernetes::default()),
        ];
        for (n, (name, autoscaler)) in all.into_iter().enumerate() {
            let Outcome { enough, over, reversals, hours } = case.play(autoscaler);
            let enough = if case.step < case.secs { enough } else { None };
            let enough = enough.map_or_else(|| "-".to_owned(), |secs| format!("{secs} s"));
            let title = if n == 0 { case.name } else { "" };
            let over = if case.step < case.secs { format!("{over}%") } else { "-".to_owned() };
            lines.push(format!(
                "{title:<28}{name:<34}{enough:>8}{over:>7}{reversals:>7}{hours:>7}%"
            ));
        }
    }
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fivefold_load_step_is_met_within_seconds() {
        let by_requests = CASES[0].play(&mut ShoalAutoscaler::new(true));
        assert!(by_requests.enough.is_some_and(|secs| secs <= START + 10), "{by_requests:?}");
        assert!(by_requests.over <= 10, "{by_requests:?}");
        let by_time = CASES[0].play(&mut ShoalAutoscaler::new(false));
        assert!(by_time.enough.is_some_and(|secs| secs <= START + 25), "{by_time:?}");
        // The backlog from saturated replicas adds to the load for minutes.
        assert!(by_time.over <= 50, "{by_time:?}");
        // Consistent with third-party measurements of about 90 s.
        let other = CASES[0].play(&mut Kubernetes::default());
        assert!(other.enough.is_some_and(|secs| (45..=120).contains(&secs)), "{other:?}");
    }

    #[test]
    fn daily_curve_and_noise_cause_no_flapping() {
        for routes in [true, false] {
            let day = CASES[1].play(&mut ShoalAutoscaler::new(routes));
            assert!(day.reversals <= 2 && (95..=105).contains(&day.hours), "{day:?}");
            let noise = CASES[2].play(&mut ShoalAutoscaler::new(routes));
            assert_eq!(noise.reversals, 0, "{noise:?}");
        }
    }
}
