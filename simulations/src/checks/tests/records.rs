//! Violations of the record invariants: acknowledged writes, removals and losing edits.

use super::*;

fn record() -> RecordName {
    (Key { kind: Kind::Service, id: 1 }, Stamp { ms: 5, counter: 0 }, NodeId(1))
}

fn sent(host: HostIx) -> Observation {
    Observation::RecordsSent { host, records: vec![record()] }
}

fn disk_lost(host: HostIx) -> Observation {
    Observation::DiskLost { host }
}

fn acked(alive: usize) -> Observation {
    Observation::Acked { host: A, command: CommandNo(1), records: vec![record()], alive }
}

pub(super) fn written(host: HostIx) -> Observation {
    Observation::Written { host, records: vec![live_record(record())] }
}

#[test]
fn an_acknowledgement_means_two_disks_and_nothing_acknowledged_is_missing_at_the_end() {
    let mut script = Script::new();
    script.feed([written(A), acked(3)]);
    assert_eq!(script.violated(), ["durable"]);
    let mut script = Script::new();
    script.feed([written(A), acked(1), written(B), written(C)]).finish();
    assert!(script.violated().is_empty());
    let mut script = Script::new();
    script.feed([written(A), written(B), acked(3)]).finish();
    assert_eq!(script.violated(), ["durable"], "C never got it");
    let mut script = Script::new();
    script.feed([written(A), written(B), acked(3), disk_lost(A), disk_lost(B)]).finish();
    assert!(script.violated().is_empty(), "both disks are lost, so the record is unrecoverable");
    for (secs, expected) in [(2, 0), (20, 1)] {
        let mut script = Script::new();
        script.feed([written(A), written(B), disk_lost(B)]).advance(secs);
        script.feed([acked(3)]);
        assert_eq!(
            script.violated().len(),
            expected,
            "{secs} s after the disk that had it was lost"
        );
    }
    let mut script = Script::new();
    script.feed([written(A), written(B), acked(3), written(C)]);
    script.feed([Observation::Rewritten { host: C, records: Vec::new() }]).finish();
    assert_eq!(script.violated(), ["durable"], "the new store of C lacks it");
    let mut script = Script::new();
    script.feed([written(A), sent(A), written(B), sent(B)]);
    assert!(script.violated().is_empty());
    script.feed([sent(C)]);
    assert_eq!(script.violated(), ["durable"], "C sends a record that is not on its disk");
}

#[test]
fn removed_service_stays_removed() {
    let mut script = Script::new();
    script
        .feed([Observation::Removed { service: ServiceId(1) }, Observation::Healed])
        .advance(40)
        .feed(runs(A, 1))
        .finish();
    assert_eq!(script.violated(), ["removed"; 2]);
}

#[test]
fn removal_may_be_undone_only_by_a_kept_conflict_or_loss_of_all_its_disks() {
    let service = ServiceId(1);
    let key = Key { kind: Kind::Service, id: service.0 };
    let removal = (key, Stamp { ms: 5, counter: 0 }, NodeId(1));
    let edit = (key, Stamp { ms: 6, counter: 0 }, NodeId(2));
    let conflict = (Key { kind: Kind::Conflict, id: 9 }, removal.1, removal.2);
    let put = |host, name, tombstone, keeps| Observation::Written {
        host,
        records: vec![StoredRecord { tombstone, keeps, ..live_record(name) }],
    };
    let diverged =
        || [put(A, removal, true, None), put(B, removal, true, None), put(C, edit, false, None)];
    let healed = |script: &mut Script| {
        script.feed([Observation::Removed { service }, Observation::Healed]).advance(40);
    };
    let mut script = Script::new();
    script.feed([put(A, removal, true, None), put(A, edit, false, None)]);
    healed(&mut script);
    script.feed(runs(A, 1)).finish();
    assert_eq!(script.violated(), ["removed"; 2], "it disappeared silently");
    let mut script = Script::new();
    script.feed([put(A, removal, true, None), put(A, edit, false, None)]);
    script.feed([put(A, conflict, false, Some(removal))]);
    healed(&mut script);
    script.feed(runs(A, 1)).finish();
    assert!(script.violated().is_empty(), "it is kept as a conflict");
    script.feed(runs(B, 2));
    assert_eq!(script.violated(), ["removed"], "not on B");
    let mut script = Script::new();
    script.feed(diverged());
    script.feed([Observation::Removed { service }, disk_lost(A), Observation::Healed]).advance(40);
    script.feed(runs(C, 1));
    assert_eq!(script.violated(), ["removed"], "B knows of it");
    let mut script = Script::new();
    script.feed(diverged());
    script.feed([Observation::Removed { service }]);
    script.feed([disk_lost(A), disk_lost(B), Observation::Healed]).advance(40);
    script.feed(runs(C, 1)).finish();
    assert!(script.violated().is_empty(), "no disk has the removal");
}

#[test]
fn losing_edit_is_kept() {
    let digest = |n| membership::record::Digest(n);
    let key = record().0;
    let later: RecordName = (key, Stamp { ms: 6, counter: 0 }, NodeId(2));
    let drafted = |record, of: u128, ancestors: Vec<u128>, body| Observation::Authored {
        record,
        lineage: crate::world::observation::Lineage {
            digest: digest(of),
            ancestors: ancestors.into_iter().map(digest).collect(),
            body: digest(body),
        },
    };
    let on_all = |keeps| {
        [A, B, C].map(|host| Observation::Written {
            host,
            records: vec![StoredRecord { keeps, ..live_record(later) }],
        })
    };
    let run = |ancestors: Vec<u128>, body, keeps| {
        let mut script = Script::new();
        script.feed([written(A), written(B), drafted(record(), 1, vec![], 10), acked(3)]);
        script.feed([drafted(later, 2, ancestors, body)]).feed(on_all(keeps)).finish();
        script.violated()
    };
    assert_eq!(run(vec![], 20, None), ["conflicts"; 3]);
    assert!(run(vec![1], 20, None).is_empty(), "superseded");
    assert!(run(vec![], 10, None).is_empty(), "same body");
    assert!(run(vec![], 20, Some(record())).is_empty(), "kept");
}
