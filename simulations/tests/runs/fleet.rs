//! Large clusters with shared views: their invariants, and that their timings match the full simulation at sizes where
//! both can run.

use std::time::Duration;

use simulations::kernel::time::Span;
use simulations::models::gossip::GossipTiming;
use simulations::report::history::{HostRow, Recorder};
use simulations::report::{GossipMode, ReportInput, html};
use simulations::run::snapshot::HostState;
use simulations::workloads::fleet::{self, FleetReport, FleetSpec};
use simulations::workloads::outage::{self, OutageSpec};
use simulations::world::Fidelity;

use crate::harness::real;

fn run(spec: &FleetSpec) -> FleetReport {
    let report = fleet::run(spec);
    assert!(report.count == 0, "{:#?}", report.violations);
    report
}

#[test]
fn losing_a_third_of_300_hosts_moves_only_the_lost_replicas() {
    let report = run(&FleetSpec::of(7, 300, 3_000, 330));
    assert_eq!(report.killed, 99);
    assert!(report.lost > 800, "{} lost", report.lost);
    // Each lost slot is started once, except those that two nodes claimed concurrently.
    assert_eq!(report.starts, report.lost + report.duplicate_starts);
    assert_eq!(report.stops, report.duplicate_starts);
    assert!(
        report.duplicate_starts * 20 < report.lost,
        "{} of {} twice",
        report.duplicate_starts,
        report.lost
    );
}

#[test]
fn traffic_totals_of_the_periods_add_up_to_the_overall_total() {
    let spec = FleetSpec::of(3, 40, 400, 300);
    let mut periods = run(&spec).summary("fleet", &spec, Duration::from_secs(1)).wire;
    let all = periods.remove("all").expect("a total");
    assert!(all.messages > 0);
    assert_eq!(periods.values().map(|sent| sent.messages).sum::<u64>(), all.messages);
    assert_eq!(periods.values().map(|sent| sent.bytes).sum::<u64>(), all.bytes);
}

#[test]
fn final_availability_is_the_share_of_served_slots() {
    let spec = FleetSpec::of(3, 40, 400, 300);
    let availability = |report: &FleetReport| {
        report.summary("fleet", &spec, Duration::from_secs(1)).running.latest_per_mille
    };
    let report = run(&spec);
    assert_eq!(availability(&report), 1000);
    assert_eq!(availability(&FleetReport { ready: 300, ..report }), 750, "partial recovery");
    let intact = run(&FleetSpec { kill_per_mille: 0, ..spec.clone() });
    assert_eq!(availability(&intact), 1000, "no slot was lost");
}

#[test]
fn same_seed_gives_same_trace() {
    let trace = |seed| run(&FleetSpec::of(seed, 40, 400, 300)).trace;
    assert_eq!(trace(3), trace(3));
    assert_ne!(trace(3), trace(4));
}

#[test]
fn recorder_sees_the_outage_without_changing_the_run() {
    let spec = FleetSpec::of(3, 40, 400, 300);
    let (recorder, history) = Recorder::new();
    let report = fleet::run_watched(&spec, Some(Box::new(recorder)));
    assert_eq!(report.trace, run(&spec).trace);
    let history = history.borrow();
    let min = history.samples.iter().map(|sample| sample.ready).min();
    assert_eq!(min, Some(400 - report.lost));
    let last =
        history.samples.last().map(|sample| (sample.desired, sample.ready, sample.duplicates));
    assert_eq!(last, Some((400, 400, 0)));
    let is_off =
        |row: &&HostRow| row.states.last().is_some_and(|(_, state)| *state == HostState::Off);
    assert_eq!(history.hosts.iter().filter(is_off).count(), 12);
    let page = html(&ReportInput {
        title: "a third is lost",
        about: "",
        look_at: "",
        summary: &report.summary("fleet", &spec, Duration::from_secs(1)),
        metrics: &report.metrics,
        violations: &report.violations,
        history: &history,
        origin: report.lost_at,
        start_ms: (200, 1500),
        gossip_mode: GossipMode::Cohorts,
        replay: "",
    });
    assert!(
        page.contains("12 of 40 with"),
        "the report compares the outage with other orchestrators"
    );
}

/// Runs the same outage in both simulations: 8 of 24 hosts with one service of 240 replicas.
#[test]
fn timings_match_the_full_simulation() {
    let mut spec = FleetSpec::of(5, 24, 240, 300);
    (spec.services, spec.zones) = (1, 1);
    let fleet = run(&spec);
    let full = OutageSpec {
        seed: 5,
        hosts: 24,
        replicas: 240,
        kill_per_mille: 300,
        back_after: None,
        gossip: Fidelity::Modelled(GossipTiming::default()),
        verbose: false,
    };
    let full = outage::run(&full, real());
    let (first, last) = full.detected.expect("verdicts");
    let (fleet_first, .., fleet_last) = fleet.detected.expect("verdicts");
    let (_, _, _, fleet_all) = fleet.recovered.expect("recovery");
    let all = full.recovered.expect("recovery");
    let difference = |a: Span, b: Span| Span(a.0.abs_diff(b.0));
    // The runs differ in which hosts fail and which suspend failover, so the tolerance is in seconds.
    assert!(difference(first, fleet_first) <= Span::secs(1), "{first} and {fleet_first}");
    assert!(difference(last, fleet_last) <= Span::secs(3), "{last} and {fleet_last}");
    assert!(difference(all, fleet_all) <= Span::secs(4), "{all} and {fleet_all}");
}
