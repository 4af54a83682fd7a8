//! When the content of a stream counts as compared.

use super::*;

fn verified_link(at: Instant) -> Link {
    Link {
        step: StandbyStep::Receiving,
        verified_at: Some(at),
        ..Link::new(StreamId(1), None, Instant(0))
    }
}

#[test]
fn a_resumed_stream_is_verified_only_by_a_recent_scrub() {
    let mut link = Link { is_resumed: true, ..verified_link(Instant(1_000)) };
    assert!(link.lacks_recent_scrub(Instant(2_000)));
    link.scrubbed_at = Some(Instant(200_000));
    assert!(!link.has_expired_verification(Instant(205_000)));
    assert!(!link.lacks_recent_scrub(Instant(205_000)));
    assert!(link.lacks_recent_scrub(Instant(1_200_000)));
}

#[test]
fn a_long_verification_stays_valid_longer() {
    let has_expired = |took_s: u64, age_s: u64| {
        let link = verified_link(Instant(took_s * 1_000));
        link.has_expired_verification(Instant((took_s + age_s) * 1_000))
    };
    assert!(!has_expired(1, 120) && has_expired(1, 130));
    assert!(!has_expired(300, 1_300) && has_expired(300, 1_400));
    assert!(!has_expired(20_000, 1_900) && has_expired(20_000, 2_000));
}

#[test]
fn only_a_stream_without_a_scrub_is_compared_again() {
    let hours = |count: u64| Instant(count * 3_600_000);
    let (quick, slow) = (verified_link(Instant(1_000)), verified_link(hours(1)));
    assert_eq!([6, 7].map(|at| quick.is_comparison_due(hours(at))), [false, true]);
    assert_eq!([200, 201].map(|at| slow.is_comparison_due(hours(at))), [false, true]);
    let scrubbed = Link { scrubbed_at: Some(Instant(0)), ..verified_link(Instant(0)) };
    assert!(!scrubbed.is_comparison_due(hours(7)));
}

#[test]
fn cached_hashes_suffice_only_for_a_task_that_has_just_stopped() {
    let link = Link { is_cached: true, ..verified_link(Instant(1_000)) };
    assert!(!link.has_expired_verification(Instant(900_000)));
    assert!(link.is_comparison_due(Instant(7 * 3_600_000)));
    let standby = Standby { link: Some(link), live_at: Some(Instant(0)), ..Standby::default() };
    assert_eq!([59_000, 61_000].map(|at| standby.is_unverified(Instant(at))), [false, true]);
}
