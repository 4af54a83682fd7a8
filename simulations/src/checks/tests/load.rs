//! Scaling down below the replica count that the load needs.

use super::*;
use crate::world::observation::ScalingSample;

#[test]
fn detects_scale_down_below_load() {
    let violated = |secs: u64, needed: u64| {
        let mut script = Script::new();
        let sample = |desired: u64| {
            let (service, since) = ("web".to_owned(), At::ZERO);
            Observation::Autoscaling(ScalingSample {
                service,
                since,
                risen: true,
                needed,
                desired,
                ready: desired,
            })
        };
        script.feed([sample(8)]).advance(secs).feed([sample(6)]);
        script.violated()
    };
    assert_eq!(violated(100, 7), ["load"]);
    assert!(violated(100, 6).is_empty(), "six are enough");
    assert!(violated(10, 7).is_empty(), "the load has only just changed");
}
