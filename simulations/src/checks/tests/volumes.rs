//! Volume data that is lost, mixed, or written on two hosts.

use super::*;
use crate::models::volumes::Entry;
use crate::world::observation::VolumeChange;

fn data(host: HostIx, change: VolumeChange) -> Observation {
    Observation::Volume { host, volume: "db".to_owned(), change }
}

fn wrote(host: HostIx, entry: Entry, after: Entry) -> Observation {
    let task = task(u128::from(host.0) + 1);
    data(
        host,
        VolumeChange::Wrote {
            task,
            entry,
            after,
            policy: crate::world::observation::WritePolicy::Fenced,
        },
    )
}

fn begins(host: HostIx, reaches: Vec<HostIx>) -> Observation {
    data(host, VolumeChange::TermBegins { epoch: 1, after: 0, lost: Some(Millis(2_000)), reaches })
}

/// A has written for `secs` seconds, and B has the entries up to `upto`.
fn copied(secs: u64, upto: Entry) -> Script {
    let mut script = Script::new();
    script.advance(100).feed([begins(A, Vec::new())]);
    for entry in 1..=secs {
        script.feed([wrote(A, entry, entry - 1)]).advance(1);
    }
    script.feed([data(B, VolumeChange::Replaced { last: upto })]);
    script
}

#[test]
fn newest_copy_is_promoted_and_loss_is_bounded() {
    let violated = |upto, reaches| copied(40, upto).feed([begins(B, reaches)]).violated();
    assert!(violated(40, vec![A]).is_empty());
    assert_eq!(violated(39, vec![A]), ["newest data"], "A has one more");
    assert!(violated(38, Vec::new()).is_empty(), "A is gone");
    assert_eq!(violated(33, Vec::new()), ["reported loss"], "more than reported");
    assert_eq!(violated(20, Vec::new()), ["lost data", "reported loss"], "more than allowed");
}

#[test]
fn only_a_fault_on_the_writer_or_its_standby_excuses_a_lag() {
    for (faulty, is_excused) in [(A, true), (B, true), (C, false)] {
        let mut script = copied(40, 20);
        script.checks.observe(At::ZERO + Span::secs(125), &impaired(faulty, Component::Disk));
        script.feed([data(B, VolumeChange::Received), Observation::Partitions(vec![vec![B, C]])]);
        assert_eq!(script.violated().is_empty(), is_excused, "{faulty}");
        let cases = script.checks.findings.coverage.of(crate::checks::Invariant::LostData);
        assert_eq!((cases.judged, cases.exempt), if is_excused { (0, 1) } else { (1, 0) });
        assert!(
            script.feed([begins(B, Vec::new())]).violated().contains(&"reported loss"),
            "no fault excuses the report"
        );
    }
}

#[test]
fn promotion_may_miss_only_a_round_that_arrived_just_after_the_poll() {
    let violated = |described, wait| {
        let mut script = copied(40, 38);
        let upto = |last| data(C, VolumeChange::Replaced { last });
        script.feed([upto(described), data(C, VolumeChange::Described { to: B }), upto(40)]);
        script.advance(wait).feed([begins(B, vec![C])]).violated()
    };
    assert!(violated(38, 0).is_empty());
    assert_eq!(violated(39, 0), ["newest data"], "C reported more");
    assert_eq!(violated(38, 2), ["newest data"], "the poll is outdated");
}

#[test]
fn history_is_linear_and_no_entry_vanishes() {
    let mut script = copied(5, 5);
    script.feed([wrote(B, 6, 5), wrote(B, 7, 6)]).finish();
    assert!(script.violated().is_empty(), "{:?}", script.checks.findings);
    script.feed([data(B, VolumeChange::Replaced { last: 3 })]).finish();
    assert_eq!(script.violated(), ["kept data"], "no disk has 6 and 7");
    script.feed([wrote(B, 8, 3)]);
    assert_eq!(script.violated(), ["kept data", "history"]);
    let mut script = copied(5, 5);
    script
        .feed([
            wrote(B, 6, 5),
            data(B, VolumeChange::ConflictCopy { conflict: "db.kept".to_owned() }),
        ])
        .finish();
    assert!(script.violated().is_empty());
}

#[test]
fn writer_term_is_on_two_disks_before_any_write() {
    let term_stored = |host| {
        let writer_term = Some(("db".to_owned(), NodeId(1), 7));
        let name = (Key { kind: Kind::Volume, id: 1 }, Stamp { ms: 1, counter: 0 }, NodeId(1));
        let stored = StoredRecord { writer_term, ..live_record(name) };
        Observation::Written { host, records: vec![stored] }
    };
    let violated = |disks: &[HostIx], epoch, alive| {
        let mut script = Script::new();
        script.feed(disks.iter().map(|host| term_stored(*host)));
        script.feed([data(A, VolumeChange::Starts { epoch, alive })]).violated()
    };
    assert!(violated(&[A, B], 7, 3).is_empty());
    assert_eq!(violated(&[A], 7, 3), ["writer term"]);
    assert!(violated(&[A], 7, 1).is_empty(), "no other member is alive");
    assert_eq!(violated(&[A, B], 8, 3), ["writer term"], "another writer term");
}

#[test]
fn fenced_volume_is_not_written_in_two_partitions() {
    let violated = |parts| {
        let mut script = Script::new();
        script.feed([Observation::Partitions(parts)]).advance(100);
        script.feed([wrote(A, 1, 0), wrote(B, 2, 0)]).violated()
    };
    assert_eq!(violated(vec![vec![A], vec![B, C]]), ["fenced data"]);
    assert!(violated(vec![vec![A, B], vec![C]]).is_empty(), "duplicates have their own check");
}

#[test]
fn an_epoch_has_one_writer() {
    let stored = |host, writer, epoch| {
        let name =
            (Key { kind: Kind::Volume, id: 1 }, Stamp { ms: epoch, counter: 0 }, NodeId(writer));
        let record = StoredRecord {
            writer_term: Some(("db".to_owned(), NodeId(writer), epoch)),
            ..live_record(name)
        };
        Observation::Written { host, records: vec![record] }
    };
    let mut script = Script::new();
    assert!(script.feed([stored(A, 1, 5), stored(B, 1, 5), stored(B, 2, 6)]).violated().is_empty());
    assert_eq!(script.feed([stored(C, 3, 6)]).violated(), ["writer term"]);
}
