//! A standby whose copies were made separately, before their volumes joined a bundle.

use shoal_model::io::volumes::Takeover;

use super::*;

/// Copies of two volumes from different terms.
fn separate_copies() -> Inspection {
    let copy = |epoch| disk_with(VolumeMark::Copy(Position { epoch, round: 1 })).volumes[0];
    Inspection { volumes: vec![copy(3), copy(4)], ..Inspection::default() }
}

/// Whether a standby with this disk tells the writer not to overwrite it.
fn reports_valid_copy(disk: &Inspection, is_copied: bool) -> bool {
    let mut assignments = assign(VolumeRole::Secondary { writer: NodeId(2) });
    let assignment = assignments.get_mut("db").unwrap();
    (assignment.epoch, assignment.copied) = (5, is_copied);
    assignment.volumes.push(BundleVolume { name: "files".into(), ..assignment.volumes[0].clone() });
    let mut replicator = Replicator::new(NodeId(1), Incarnation(1), now(0));
    replicator.set_assignments(now(0), &assignments);
    loop {
        let actions = replicator.take_actions();
        assert!(!actions.is_empty(), "the standby opens no stream");
        for action in actions {
            match action {
                Action::Start { id, job: Job::Inspect, .. } => {
                    replicator.finish(now(0), id, Ok(Outcome::Inspected(disk.clone())));
                }
                Action::Start {
                    job: Job::Open { request: Request::Subscribe { has_valid_copy, .. }, .. },
                    ..
                } => return has_valid_copy,
                _ => {}
            }
        }
    }
}

#[test]
fn separate_copies_are_kept_until_the_first_round_of_their_bundle() {
    let mut disk = separate_copies();
    assert!(reports_valid_copy(&disk, false));
    disk.volumes[1].mark = Some(VolumeMark::Filling);
    assert!(!reports_valid_copy(&disk, false));
}

#[test]
fn copies_are_kept_while_a_new_volume_gets_its_first() {
    let mut disk = separate_copies();
    disk.volumes[1] = VolumeState::default();
    assert!(reports_valid_copy(&disk, false));
    // The writer has to learn that a standby which it believes to be in sync has lost a volume.
    assert!(!reports_valid_copy(&disk, true));
    disk.volumes[0] = VolumeState::default();
    assert!(!reports_valid_copy(&disk, false));
}

#[test]
fn the_restore_of_one_volume_fetches_the_others_from_a_live_writer() {
    let disk = disk_with(VolumeMark::Copy(Position { epoch: 3, round: 1 }));
    let choose = |writer_alive| {
        let takeover = Some(Takeover::Restore { volume: "db".into(), from: "db.kept".into() });
        let last = Some(NodeId(2));
        let promotion =
            PromotionRequest { epoch: 6, last, writer_alive, takeover, ..first_promotion() };
        Election { responses: Some(&BTreeMap::new()), ..election(&promotion, &disk) }.choose()
    };
    assert_eq!(choose(true), Choice::Fetch(NodeId(2)));
    assert!(matches!(choose(false), Choice::Start { .. }));
}

#[test]
fn only_an_operator_promotes_separate_copies() {
    let choose = |takeover| {
        let promotion =
            PromotionRequest { epoch: 6, last: Some(NodeId(2)), takeover, ..first_promotion() };
        Election { responses: Some(&BTreeMap::new()), ..election(&promotion, &separate_copies()) }
            .choose()
    };
    assert!(matches!(choose(None), Choice::Wait(_)));
    assert!(matches!(choose(Some(Takeover::Local)), Choice::Start { create: true, .. }));
}
