//! A model of Docker Swarm, based on swarmkit's constants.
//!
//! A node sends a heartbeat every 5 s, with 0.5 s of jitter. The dispatcher marks it down three periods after its last
//! heartbeat. Its tasks are then replaced immediately, but each replacement waits for the 5 s restart delay. Nothing is
//! replaced if a majority of the managers is lost.

use super::{Forecast, Outage, plus};
use crate::metrics::percent;

const PERIOD_MS: (u64, u64) = (4_500, 5_500);
const GRACE_PERIODS: u64 = 3;
const RESTART_DELAY_MS: u64 = 5_000;
/// The manager count that Docker's documentation recommends for all but the largest clusters.
const MANAGERS: u64 = 3;

pub(super) fn forecast(outage: &Outage) -> Forecast {
    // The last heartbeat before the loss was sent up to one period earlier.
    let detected = (GRACE_PERIODS * PERIOD_MS.0 - PERIOD_MS.1, GRACE_PERIODS * PERIOD_MS.1);
    let scheduled = plus(detected, (RESTART_DELAY_MS, RESTART_DELAY_MS));
    let (first, all) = outage.starts_ms();
    let probability = outage.majority_lost_per_mille(MANAGERS);
    let never = probability == 1000;
    let mut remarks = Vec::new();
    if never {
        remarks.push("two of three managers are down: nothing is replaced and nothing can be changed until an operator forces a new cluster by hand".to_owned());
    } else if probability > 0 {
        remarks.push(format!(
            "if its three managers run on random hosts, there is a {} probability that two of them are lost too and nothing is replaced",
            percent(probability)
        ));
    }
    remarks.push(
        "hosts that return stay empty until an operator force-updates the services".to_owned(),
    );
    Forecast {
        name: "Docker Swarm",
        noticed_ms: (!never).then_some(detected),
        first_ms: (!never).then(|| plus(scheduled, first)),
        all_ms: (!never).then(|| plus(scheduled, all)),
        remarks,
        rule: "heartbeat every 5 s (0.5 s jitter), down after 3 periods of silence, restart delay 5 s",
        sources: &[
            "moby/swarmkit, manager/dispatcher/dispatcher.go: heartbeat period 5 s, epsilon 500 ms, grace multiplier 3",
            "moby/swarmkit, manager/orchestrator/restart/restart.go and api/defaults/service.go: restart delay 5 s",
            "moby/moby issue 24103: no rebalancing when a node returns",
        ],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn one_of(hosts: u64) -> Forecast {
        forecast(&Outage { hosts, lost: 1, replicas: 33, start_ms: (0, 0) })
    }

    #[test]
    fn a_replacement_is_ordered_13_to_22_s_after_a_crash_whatever_the_size() {
        let (min, max) = one_of(3).first_ms.unwrap();
        assert!((13_000..14_000).contains(&min), "{min}");
        assert!((21_000..22_001).contains(&max), "{max}");
        assert_eq!(one_of(3).first_ms, one_of(1000).first_ms);
    }

    #[test]
    fn measurements_on_three_real_hosts_fall_within_the_forecast() {
        // Two runs of Docker Swarm 20.10 on three hosts: time to the first replacement, and to all 33.
        let predicted =
            forecast(&Outage { hosts: 3, lost: 1, replicas: 33, start_ms: (200, 1500) });
        let (first, all) = (predicted.first_ms.unwrap(), predicted.all_ms.unwrap());
        for (measured, (min, max)) in
            [(16_800, first), (18_800, first), (19_800, all), (21_700, all)]
        {
            assert!((min..=max).contains(&measured), "{measured}: {min} to {max}");
        }
    }

    #[test]
    fn without_a_majority_of_managers_it_never_recovers() {
        let lost = forecast(&Outage { hosts: 3, lost: 2, replicas: 33, start_ms: (200, 1500) });
        assert_eq!((lost.noticed_ms, lost.all_ms), (None, None));
        assert!(lost.remarks[0].contains("by hand"));
    }
}
