//! Tests of single policy decisions. Behaviour over time is covered by the simulator's `scaling` tests.

use membership::time::{Instant, Millis};
use shoal_model::spec::scale::{AutoscaleSpec, Metric};

use super::policy::{LoadSample, ScalingPolicy};

const SCALE: AutoscaleSpec = AutoscaleSpec {
    min: 2,
    max: 400,
    target_load: 600,
    limit: Some(1_000),
    scale_down_delay: Millis::from_secs(300),
    metric: Metric::Cpu,
    warmup: None,
    scales_to_zero: false,
};

fn stable(count: u32, used: u64) -> LoadSample {
    LoadSample { count, ready: count, warm: count, used, stable: true, ..LoadSample::default() }
}

fn policy_at(count: u32, load: u64, secs: u64) -> (ScalingPolicy, u64) {
    let mut policy = ScalingPolicy::default();
    let mut now = 0;
    while now < secs {
        now += 2;
        let sample = stable(count, load);
        assert_eq!(policy.evaluate(&SCALE, sample, Instant(now * 1_000)), None, "at {now} s");
    }
    (policy, now)
}

#[test]
fn scales_down_by_a_quarter_at_a_time_and_only_when_stable() {
    let (policy, now) = policy_at(8, 600, 298);
    let sample = stable(8, 600);
    let at = Instant((now + 4) * 1_000);
    let decision = policy.clone().evaluate(&SCALE, sample, at).unwrap();
    assert_eq!(decision.count, 6);
    assert!(decision.reason.contains("enough for 5 minutes"), "{}", decision.reason);
    for unstable in [LoadSample { stable: false, ..sample }, LoadSample { ready: 7, ..sample }] {
        assert_eq!(policy.clone().evaluate(&SCALE, unstable, at), None);
    }
    // A new policy has no history, so it does not scale down.
    assert_eq!(ScalingPolicy::default().evaluate(&SCALE, sample, at), None);
    assert_eq!(
        policy.clone().evaluate(&SCALE, sample, at + Millis(20_000)),
        None,
        "a long gap between samples discards the history"
    );
}

#[test]
fn replica_range_is_enforced_regardless_of_load() {
    for (count, expected) in [(1, 2), (500, 400)] {
        let sample = LoadSample { count, ..LoadSample::default() };
        let decision = ScalingPolicy::default().evaluate(&SCALE, sample, Instant(0));
        assert_eq!(decision.map(|decision| decision.count), Some(expected));
    }
}

#[test]
fn manual_scale_up_is_kept_for_the_scale_down_delay() {
    let (mut policy, mut now) = policy_at(2, 600, 400);
    let sample = LoadSample { warm: 2, ..stable(6, 600) };
    let scaled_at = now;
    let lowered = loop {
        now += 2;
        if let Some(decision) = policy.evaluate(&SCALE, sample, Instant(now * 1_000)) {
            break decision;
        }
    };
    assert!(
        now - scaled_at >= 300 && lowered.count < 6,
        "after {} s: {lowered:?}",
        now - scaled_at
    );
}
