//! The member of a group starts with all its writes, or empty after a replacement, or not at all.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::NodeId;
use membership::time::Millis;
use shoal_model::io::volumes::{Position, PromotionRequest, Takeover, VolumeMark};
use shoal_model::spec::volume_policy::VolumePolicy;

use super::{disk_with, election, first_promotion};
use crate::election::{Choice, Election};

const COPY: VolumeMark = VolumeMark::Copy(Position { epoch: 5, round: 9 });

/// The choice of node 1, which has a copy, after an hour in which no other host has responded.
fn choose(promotion: &PromotionRequest, is_current: bool, is_member: bool) -> Choice {
    let mut policy = VolumePolicy::default();
    policy.never_fails_over = is_member;
    let hour = Millis::from_secs(3_600);
    Election {
        policy,
        is_current,
        lost: Some(Millis::ZERO),
        responses: Some(&BTreeMap::new()),
        waited: hour,
        uptime: hour,
        ..election(promotion, &disk_with(COPY))
    }
    .choose()
}

#[test]
fn a_copy_does_not_replace_a_writer_that_was_removed() {
    let promotion = PromotionRequest {
        epoch: 6,
        last: Some(NodeId(2)),
        writer_left: true,
        in_sync: BTreeSet::from([NodeId(1)]),
        ..first_promotion()
    };
    assert!(matches!(choose(&promotion, false, false), Choice::Start { .. }));
    let choice = choose(&promotion, false, true);
    assert!(
        matches!(&choice, Choice::Wait(reason) if reason.to_string().contains("service replace")),
        "{choice:?}"
    );
}

#[test]
fn a_writer_that_has_handed_over_waits_for_its_silent_successor() {
    let successor = BTreeSet::from([NodeId(2)]);
    let promotion = PromotionRequest {
        epoch: 6,
        last: Some(NodeId(1)),
        suspects: successor.clone(),
        in_sync: successor,
        ..first_promotion()
    };
    assert!(matches!(choose(&promotion, true, false), Choice::Start { .. }));
    assert!(matches!(choose(&promotion, true, true), Choice::Wait(_)));
}

#[test]
fn a_replacement_starts_from_no_data() {
    let takeover = Some(Takeover::Empty);
    let promotion =
        PromotionRequest { epoch: 6, last: Some(NodeId(1)), takeover, ..first_promotion() };
    let choice = choose(&promotion, false, true);
    assert!(
        matches!(&choice, Choice::Start { origin, create: true } if origin.base.is_none() && origin.replaced),
        "{choice:?}"
    );
}
