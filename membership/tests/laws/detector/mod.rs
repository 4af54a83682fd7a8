//! Failure detector tests in virtual time: detection, detection latency and false positives.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test may fail")]

mod cluster;

use self::cluster::{Cluster, id};
use membership::detector::{Detector, Timing, Verdict};
use membership::time::{Instant, Millis};

/// Runs until every node in `viewers` considers exactly `gone` down, and returns the elapsed time.
fn until_down(
    cluster: &mut Cluster,
    viewers: impl Iterator<Item = usize>,
    gone: &[usize],
    limit: u64,
) -> u64 {
    let (start, viewers) = (cluster.now, viewers.collect::<Vec<_>>());
    let agreed = cluster.run_until(limit, |c| viewers.iter().all(|v| c.down(*v) == gone));
    let views: Vec<_> = viewers.iter().map(|v| cluster.down(*v)).collect();
    assert!(agreed, "of {} nodes {gone:?} should be down: {views:?}", cluster.size());
    cluster.now - start
}

fn assert_all_up(cluster: &mut Cluster, within: u64) -> u64 {
    let start = cluster.now;
    let all = 0..cluster.size();
    let up = cluster.run_until(within, |c| {
        all.clone().all(|viewer| all.clone().all(|target| c.verdict(viewer, target) == Verdict::Up))
    });
    let views: Vec<_> = all.map(|viewer| cluster.down(viewer)).collect();
    assert!(up, "still down, by viewer: {views:?}");
    let took = cluster.now - start;
    // The verdicts must then stay stable.
    let before = cluster.log.len();
    cluster.run_for(10_000);
    assert_eq!(cluster.log.get(before), None, "verdicts kept changing");
    took
}

/// Asserts that no verdict changes for the given time.
fn assert_no_verdict_changes(cluster: &mut Cluster, millis: u64) {
    cluster.run_for(millis);
    assert_eq!(cluster.log.first(), None, "{} nodes", cluster.size());
}

#[test]
fn a_crash_is_agreed_on_in_about_two_seconds() {
    for (size, runs) in [(3, 20), (5, 20), (12, 10), (30, 5), (100, 5)] {
        let mut times: Vec<u64> = (0..runs)
            .map(|seed| {
                let mut cluster = Cluster::new(size, Timing::lan(), seed);
                cluster.run_for(seed * 37);
                cluster.crash(size - 1);
                until_down(&mut cluster, 0..size - 1, &[size - 1], 10_000)
            })
            .collect();
        times.sort_unstable();
        let (median, worst) = (times[times.len() / 2], times[times.len() - 1]);
        assert!(median <= 2_000, "{size} nodes: median {median}");
        assert!(worst <= 2_600, "{size} nodes: worst {worst}");
    }
}

#[test]
fn idle_probe_rate_is_independent_of_cluster_size() {
    let each_second = |cluster: &mut Cluster| {
        cluster.pings = 0;
        cluster.run_for(10_000);
        cluster.pings / cluster.size() / 10
    };
    for size in [3, 5, 10, 30] {
        let mut cluster = Cluster::new(size, Timing::lan(), 1);
        let idle = each_second(&mut cluster);
        assert!((6..=8).contains(&idle), "{size} nodes: {idle}");
        // A member that stays down is probed only occasionally, and does not prevent idling.
        cluster.crash(0);
        cluster.run_for(10_000);
        let without_one = each_second(&mut cluster);
        assert!(without_one <= 12, "{size} nodes: {without_one}");
    }
}

#[test]
fn profiles_meet_their_detection_times() {
    for (timing, limit) in
        [(Timing::local(), 1_200), (Timing::lan(), 2_300), (Timing::wan(), 8_800)]
    {
        let mut cluster = Cluster::new(5, timing, 1);
        cluster.crash(2);
        let took = until_down(&mut cluster, [0, 1, 3, 4].into_iter(), &[2], 20_000);
        assert!(took <= limit, "{took}");
    }
}

#[test]
fn survivor_of_two_continues_after_a_few_seconds() {
    for seed in 0..10 {
        let mut cluster = Cluster::new(2, Timing::lan(), seed);
        cluster.crash(1);
        let took = until_down(&mut cluster, 0..1, &[1], 10_000);
        assert!((2_500..4_500).contains(&took), "{took}");
        assert!(
            !cluster.detector(0).is_failover_suspended(cluster.now()),
            "it may take over at once"
        );
    }
}

#[test]
fn last_survivor_of_three_continues_alone() {
    for seed in 0..10 {
        let mut cluster = Cluster::new(3, Timing::lan(), seed);
        cluster.crash(1);
        cluster.crash(2);
        let took = until_down(&mut cluster, 0..1, &[1, 2], 10_000);
        assert!(took < 4_500, "{took}");
        cluster.run_for(1_000);
        assert!(!cluster.detector(0).is_failover_suspended(cluster.now()));
    }
}

fn unconfirmed(detector: &Detector, now: Instant) -> Vec<usize> {
    Vec::from_iter((1..9).filter(|member| detector.is_unconfirmed(id(*member), now)))
}

#[test]
fn confirmation_expires_without_failed_probes() {
    let mut cluster = Cluster::new(9, Timing::lan(), 1);
    cluster.run_for(10_000);
    let (detector, now) = (cluster.detector(0), cluster.now());
    assert!(unconfirmed(detector, now + Millis(1_000)).is_empty());
    assert_eq!(unconfirmed(detector, now + Millis(3_000)).len(), 8);
}

#[test]
fn only_a_response_after_a_loss_confirms_a_member() {
    let mut cluster = Cluster::new(9, Timing::lan(), 1);
    cluster.run_for(10_000);
    assert!(unconfirmed(cluster.detector(0), cluster.now()).is_empty());
    cluster.crash(7);
    cluster.crash(8);
    until_down(&mut cluster, 0..1, &[7, 8], 10_000);
    let mut detector = cluster.detector(0).clone();
    detector.note_loss(id(8));
    assert_eq!(
        unconfirmed(&detector, cluster.now()),
        [7, 8],
        "the others have responded before the verdict"
    );
    // It is unknown since when this member has been silent.
    detector.note_loss(id(1));
    assert_eq!(unconfirmed(&detector, cluster.now()).len(), 8);
}

#[test]
fn rack_failure_is_detected_exactly() {
    for (size, survivors) in [(9, 6), (30, 20), (30, 12), (60, 20)] {
        let mut cluster = Cluster::new(size, Timing::lan(), 7);
        (survivors..size).for_each(|n| cluster.crash(n));
        let gone: Vec<usize> = (survivors..size).collect();
        let took = until_down(&mut cluster, 0..survivors, &gone, 20_000);
        assert!(took < 9_000, "{survivors} of {size}: {took}");
        cluster.run_for(20_000);
        assert!((0..survivors).all(|viewer| cluster.down(viewer) == gone));
    }
}

#[test]
fn a_member_that_crashes_with_all_its_observers_is_detected() {
    for size in [14, 20, 30, 60, 100] {
        let mut cluster = Cluster::new(size, Timing::lan(), 1);
        let is_lost =
            |n: &usize| *n == 0 || cluster.detector(*n).observed().any(|target| target == id(0));
        let (gone, survivors): (Vec<_>, Vec<_>) = (0..size).partition(is_lost);
        gone.iter().for_each(|n| cluster.crash(*n));
        until_down(&mut cluster, survivors.into_iter(), &gone, 12_000);
    }
}

#[test]
fn hours_of_five_percent_loss_change_no_verdict() {
    for (size, minutes) in [(2, 60), (3, 120), (5, 60), (30, 5)] {
        let mut cluster = Cluster::new(size, Timing::lan(), 11);
        cluster.loss = 50;
        assert_no_verdict_changes(&mut cluster, minutes * 60_000);
    }
}

#[test]
fn crash_is_detected_despite_heavy_loss() {
    for (size, loss) in [(5, 50), (5, 200), (30, 50), (30, 200)] {
        for seed in 0..5 {
            let mut cluster = Cluster::new(size, Timing::lan(), seed);
            cluster.loss = loss;
            cluster.run_for(30_000);
            assert_eq!(cluster.log.iter().find(|c| c.verdict == Verdict::Down), None);
            cluster.crash(0);
            let took = until_down(&mut cluster, 1..size, &[0], 10_000);
            assert!(took < 5_000, "{size} nodes, {loss}: {took}");
        }
    }
}

#[test]
fn a_freeze_of_one_second_is_not_noticed() {
    for size in [2, 3, 5, 30] {
        for seed in 0..10 {
            let mut cluster = Cluster::new(size, Timing::lan(), seed);
            cluster.run_for(seed * 23);
            cluster.freeze(0, 1_000);
            assert_no_verdict_changes(&mut cluster, 20_000);
        }
    }
}

#[test]
fn five_second_freeze_is_detected_and_cleared_by_late_acks() {
    for size in [3, 5, 30] {
        for seed in 0..5 {
            let mut cluster = Cluster::new(size, Timing::lan(), seed);
            cluster.freeze(0, 5_000);
            let took = until_down(&mut cluster, 1..size, &[0], 4_900);
            cluster.run_for(5_000 - took);
            assert!(
                cluster.detector(0).is_failover_suspended(cluster.now()),
                "failover must be suspended after a freeze"
            );
            let took = assert_all_up(&mut cluster, 5_000);
            assert!(took < 2_500, "{size} nodes: {took}");
            // It was declared down once, and never accused another member.
            assert_eq!(cluster.log.iter().find(|c| c.target != 0), None);
            assert_eq!(cluster.flaps(1, 0), 1);
        }
    }
}

#[test]
fn cluster_wide_freeze_causes_no_accusations() {
    for seed in 0..10 {
        let mut cluster = Cluster::new(5, Timing::lan(), seed);
        (0..5).for_each(|n| cluster.freeze(n, 60_000));
        assert_no_verdict_changes(&mut cluster, 80_000);
    }
}

#[test]
fn partition_is_detected_on_both_sides_and_heals() {
    for (size, first) in [(2, 1), (3, 1), (10, 5), (30, 15), (30, 4), (60, 8)] {
        let mut cluster = Cluster::new(size, Timing::lan(), 3);
        cluster.partition(first);
        let (left, right): (Vec<_>, Vec<_>) = (0..size).partition(|n| *n < first);
        let start = cluster.now;
        let apart = cluster.run_until(60_000, |c| {
            left.iter().all(|v| c.down(*v) == right) && right.iter().all(|v| c.down(*v) == left)
        });
        let of_left: Vec<usize> = left.iter().map(|v| cluster.down(*v).len()).collect();
        let of_right: Vec<usize> = right.iter().map(|v| cluster.down(*v).len()).collect();
        assert!(apart, "{first} of {size}: {of_left:?} {of_right:?}");
        let took = cluster.now - start;
        cluster.run_for(if size > 20 { 10_000 } else { 60_000 });
        assert!(left.iter().all(|v| cluster.down(*v) == right));
        cluster.heal();
        let back = assert_all_up(&mut cluster, 20_000);
        assert!(took < 12_000 && back < 4_000, "{first} of {size}: {took}, {back}");
    }
}

#[test]
fn indirect_probes_mask_a_one_way_link_failure() {
    let mut cluster = Cluster::new(3, Timing::lan(), 1);
    cluster.block_one_way(0, 1);
    assert_no_verdict_changes(&mut cluster, 600_000);
}

#[test]
fn half_reachable_node_is_unstable_but_not_down() {
    // Disable indirect probes, which would route around the fault (see the next test).
    let timing = Timing { indirect_helpers: 0, ..Timing::lan() };
    let mut cluster = Cluster::new(20, timing, 1);
    (10..20).for_each(|n| cluster.block_one_way(0, n));
    cluster.run_for(300_000);
    assert!((1..20).all(|v| matches!(cluster.verdict(v, 0), Verdict::Unstable { of: 10, .. })));
    assert_eq!(cluster.log.iter().find(|c| c.verdict == Verdict::Down || c.target != 0), None);
    cluster.heal();
    assert_all_up(&mut cluster, 10_000);
}

#[test]
fn half_reachable_node_stays_up_with_indirect_probes() {
    let mut cluster = Cluster::new(20, Timing::lan(), 1);
    (10..20).for_each(|n| cluster.block_one_way(0, n));
    assert_no_verdict_changes(&mut cluster, 300_000);
}

#[test]
fn one_member_bridges_a_partial_partition() {
    for seed in 1..=3 {
        let mut cluster = Cluster::new(17, Timing::lan(), seed);
        for (small, large) in (1..5).flat_map(|small| (5..17).map(move |large| (small, large))) {
            cluster.block_one_way(small, large);
            cluster.block_one_way(large, small);
        }
        cluster.run_for(20_000);
        cluster.log.clear();
        assert_all_up(&mut cluster, 1_000);
        assert_no_verdict_changes(&mut cluster, 60_000);
    }
}

#[test]
fn mostly_isolated_node_rarely_flaps() {
    let mut cluster = Cluster::new(20, Timing::lan(), 1);
    (4..20).for_each(|n| cluster.block_one_way(0, n));
    cluster.run_for(600_000);
    let flaps = (1..20).map(|viewer| cluster.flaps(viewer, 0));
    let max = flaps.max().unwrap();
    assert!(max <= 20, "{max} times in ten minutes");
}

#[test]
fn node_that_can_receive_but_not_send_is_down() {
    for size in [3, 5, 30] {
        let mut cluster = Cluster::new(size, Timing::lan(), 5);
        (1..size).for_each(|n| cluster.block_one_way(0, n));
        let took = until_down(&mut cluster, 1..size, &[0], 10_000);
        assert!(took < 3_000, "{took}");
        cluster.run_for(60_000);
        assert!((1..size).all(|viewer| cluster.down(viewer) == [0]));
        cluster.heal();
        assert_all_up(&mut cluster, 10_000);
    }
}

#[test]
fn dead_process_gets_a_grace_period() {
    let timing = Timing { gone_grace: Millis(8_000), ..Timing::lan() };
    for size in [2, 3, 30] {
        let mut cluster = Cluster::new(size, timing, 2);
        let start = cluster.now;
        cluster.kill_process(0);
        let gone = |c: &Cluster, v: usize| matches!(c.verdict(v, 0), Verdict::ProcessGone { .. });
        assert!(cluster.run_until(5_000, |c| (1..size).all(|v| gone(c, v))));
        until_down(&mut cluster, 1..size, &[0], 12_000);
        let took = cluster.now - start;
        assert!((9_500..14_000).contains(&took), "{took}");
    }
}

#[test]
fn process_restarted_within_grace_period_is_never_down() {
    for size in [2, 3, 30] {
        let mut cluster = Cluster::new(size, Timing::lan(), 2);
        cluster.kill_process(0);
        cluster.run_for(10_000);
        assert!(matches!(cluster.verdict(1, 0), Verdict::ProcessGone { .. }));
        cluster.start_process(0);
        let took = assert_all_up(&mut cluster, 5_000);
        assert!(took < 3_000, "{took}");
        assert_eq!(cluster.log.iter().find(|c| c.verdict == Verdict::Down), None);
    }
}

#[test]
fn a_host_that_dies_after_its_process_is_down_at_once() {
    let mut cluster = Cluster::new(5, Timing::lan(), 4);
    cluster.kill_process(0);
    cluster.run_for(5_000);
    assert!(matches!(cluster.verdict(1, 0), Verdict::ProcessGone { .. }));
    cluster.crash(0);
    let took = until_down(&mut cluster, 1..5, &[0], 10_000);
    assert!(took < 6_000, "{took}");
    // The host comes back before shoal does, which must not revalidate its old claims.
    cluster.kill_process(0);
    cluster.run_for(10_000);
    assert!((1..5).all(|viewer| cluster.down(viewer) == [0]));
}

#[test]
fn chronically_late_node_still_detects_crashes() {
    let mut cluster = Cluster::new(3, Timing::lan(), 6);
    cluster.slow_down(0, 170);
    cluster.run_for(60_000);
    assert_eq!(cluster.log.iter().find(|c| c.verdict == Verdict::Down), None);
    cluster.log.clear();
    cluster.crash(2);
    let took = until_down(&mut cluster, 0..2, &[2], 30_000);
    assert!(took < 12_000, "{took}");
}

#[test]
fn the_same_seed_gives_the_same_run() {
    let run = |seed| {
        let mut cluster = Cluster::new(15, Timing::lan(), seed);
        cluster.loss = 100;
        cluster.freeze(3, 4_000);
        cluster.crash(4);
        cluster.run_for(20_000);
        cluster.log
    };
    assert!(!run(1).is_empty());
    assert_eq!(run(1), run(1));
    assert_ne!(run(1), run(2));
}

#[test]
fn probe_target_count_is_bounded() {
    for size in [12, 30, 100] {
        let cluster = Cluster::new(size, Timing::lan(), 1);
        let max = (0..size).map(|n| cluster.detector(n).observed().count()).max();
        assert!(max.is_some_and(|max| max <= 25), "{max:?}");
    }
}

#[test]
fn a_member_that_accuses_all_others_does_not_make_them_probe_each_other() {
    let mut cluster = Cluster::new(50, Timing::lan(), 1);
    let before = Vec::from_iter((0..50).map(|n| Vec::from_iter(cluster.detector(n).observed())));
    (1..50).for_each(|n| cluster.block_one_way(n, 0));
    cluster.run_for(12_000);
    assert_eq!(cluster.detector(0).report().edges.len(), 49);
    for (n, before) in before.iter().enumerate().skip(1) {
        assert_eq!(Vec::from_iter(cluster.detector(n).observed()), *before);
    }
    cluster.pings = 0;
    cluster.run_for(5_000);
    let rate = cluster.pings / 50 / 5;
    assert!(rate <= 12, "{rate} probes per node and second");
}

#[test]
fn a_slow_start_leaves_most_members_idle() {
    let mut cluster = Cluster::new(100, Timing::lan(), 1);
    cluster.slow_down(0, 450);
    cluster.start_process(0);
    cluster.pings = 0;
    cluster.run_for(2_000);
    let rate = cluster.pings / 100 / 2;
    assert!(rate <= 10, "{rate} probes per node and second");
}

#[test]
fn down_members_stay_down_while_others_are_removed() {
    let (survivors, size) = (5, 18);
    for seed in 0..5 {
        let mut cluster = Cluster::new(size, Timing::lan(), seed);
        (survivors..size).for_each(|n| cluster.crash(n));
        let gone: Vec<usize> = (survivors..size).collect();
        until_down(&mut cluster, 0..survivors, &gone, 30_000);
        cluster.run_for(10_000);
        cluster.log.clear();
        // An operator removes them one by one. The last node learns of each removal half a second late.
        for removed in survivors..size {
            for viewer in 0..survivors {
                cluster.notify_removal(viewer, removed);
                cluster.run_for(100);
            }
        }
        assert_no_verdict_changes(&mut cluster, 20_000);
    }
}

#[test]
fn an_overloaded_accuser_of_many_members_rarely_changes_its_report() {
    let mut cluster = Cluster::new(40, Timing::lan(), 1);
    (1..40).for_each(|n| cluster.block_one_way(n, 0));
    cluster.run_for(12_000);
    cluster.slow_down(0, 300);
    cluster.run_for(10_000);
    cluster.heal();
    let mut changes = Vec::new();
    for _ in 0..3_000 {
        let before = cluster.detector(0).report().clone();
        cluster.run_for(20);
        if before.edges.len() > 10 && before != *cluster.detector(0).report() {
            changes.push(cluster.now);
        }
    }
    let shortest = changes.windows(2).map(|pair| pair[1] - pair[0]).min();
    assert!(shortest >= Some(2 * Timing::lan().probe_timeout.0), "changes at {changes:?}");
}
