//! What the law does at single moments. How it follows a load is played in the simulator's `scaling`.

use membership::time::{Instant, Millis};

use super::law::{Law, Load};
use crate::spec::scale::{Metric, Scale};

const SCALE: Scale = Scale {
    least: 2,
    most: 400,
    each: 600,
    limit: Some(1_000),
    calm: Millis::from_secs(300),
    metric: Metric::Cpu,
    warmup: None,
};

fn law_at(count: u32, load: u64, secs: u64) -> (Law, u64) {
    let mut law = Law::default();
    let mut now = 0;
    while now < secs {
        now += 2;
        let (ready, warm) = (count, count);
        let seen = Load { count, ready, warm, used: load, calm: true, ..Load::default() };
        assert_eq!(law.look(&SCALE, seen, Instant(now * 1_000)), None, "at {now} s");
    }
    (law, now)
}

#[test]
fn less_is_followed_by_a_quarter_at_a_time_and_never_while_something_is_amiss() {
    let (law, now) = law_at(8, 600, 298);
    let seen = Load { count: 8, ready: 8, warm: 8, used: 600, calm: true, ..Load::default() };
    let at = Instant((now + 4) * 1_000);
    let want = law.clone().look(&SCALE, seen, at).unwrap();
    assert_eq!(want.count, 6);
    assert!(want.why.contains("enough for 5 minutes"), "{}", want.why);
    for amiss in [Load { calm: false, ..seen }, Load { ready: 7, ..seen }] {
        assert_eq!(law.clone().look(&SCALE, amiss, at), None);
    }
    // Whoever has only just begun to watch does not know what was needed.
    assert_eq!(Law::default().look(&SCALE, seen, at), None);
    assert_eq!(
        law.clone().look(&SCALE, seen, at + Millis(20_000)),
        None,
        "nothing was heard for long"
    );
}

#[test]
fn the_range_holds_whatever_the_load() {
    let seen = Load { count: 1, ..Load::default() };
    assert_eq!(Law::default().look(&SCALE, seen, Instant(0)).map(|want| want.count), Some(2));
    let seen = Load { count: 500, ..Load::default() };
    assert_eq!(Law::default().look(&SCALE, seen, Instant(0)).map(|want| want.count), Some(400));
}

#[test]
fn what_an_operator_asks_for_stays_as_long_as_a_need_would() {
    let (mut law, mut now) = law_at(2, 600, 400);
    let seen = Load { count: 6, ready: 6, warm: 2, used: 600, calm: true, ..Load::default() };
    let asked = now;
    let lowered = loop {
        now += 2;
        if let Some(want) = law.look(&SCALE, seen, Instant(now * 1_000)) {
            break want;
        }
    };
    assert!(now - asked >= 300 && lowered.count < 6, "after {} s: {lowered:?}", now - asked);
}
