use membership::time::Wall;
use shoal_model::reason::Reason;
use shoal_model::slot::Epoch;
use shoal_model::slot::Phase;
use shoal_model::slot::TemplateId;

use super::*;
use membership::id::TaskId;
use serde_json::json;

fn task(template: TemplateId, id: u128, error: Option<&str>) -> TaskStatus {
    let state = if error.is_some() { TaskState::Failed } else { TaskState::Running };
    TaskStatus {
        error: error.map(|text| Reason::Other(text.to_owned())),
        ..TaskStatus::new(TaskId(id), Slot::Index(1), template, state, Wall(50))
    }
}

/// Returns the coordinator's next action for two slots, the first of which is permitted and failing.
fn after_a_failure(update: serde_json::Value) -> RolloutAction {
    let spec = ServiceSpec::parse(&json!({
        "Name": "w", "TaskTemplate": {"ContainerSpec": {"Image": "new"}}, "UpdateConfig": update,
    }))
    .unwrap();
    let claim = |slot, template, failures, error| Claim {
        slot: Slot::Index(slot),
        epoch: Epoch(1),
        phase: if failures > 0 { Phase::Starting } else { Phase::Ready },
        failures,
        task: task(template, u128::from(slot), error),
    };
    let failing = claim(1, spec.template, 1, Some("no such image"));
    let old = claim(2, TemplateId(1), 0, None);
    let best = BTreeMap::from([
        (Slot::Index(1), (NodeId(1), &failing)),
        (Slot::Index(2), (NodeId(2), &old)),
    ]);
    let mut rollout = Rollout::begin(spec.template, false, "update in progress", Wall(10));
    rollout.permitted = vec![Slot::Index(1)];
    let now = Now { at: Instant(1000), wall: Wall(1000) };
    next_action(
        &spec,
        Some(&rollout),
        &best,
        &NotableSlots::default(),
        |_, _| None,
        &mut RolloutTimer::default(),
        now,
    )
}

#[test]
fn tolerated_failure_does_not_block_the_rollout() {
    for update in [json!({"FailureAction": "continue"}), json!({"MaxFailureRatio": 0.5})] {
        let RolloutAction::Write(next) = after_a_failure(update) else {
            panic!("the rollout is stuck")
        };
        assert_eq!(next.permitted, [Slot::Index(1), Slot::Index(2)]);
        assert_eq!(next.state, RolloutState::Updating);
    }
}

#[test]
fn other_failures_pause_or_roll_back() {
    let RolloutAction::Write(next) = after_a_failure(json!({})) else {
        panic!("the rollout was not paused")
    };
    assert_eq!(next.state, RolloutState::Paused);
    assert!(next.message.contains("no such image"), "{}", next.message);
    let back = after_a_failure(json!({"FailureAction": "rollback"}));
    assert!(matches!(back, RolloutAction::RollBack(_)), "{back:?}");
}

#[test]
fn permits_that_the_other_side_of_a_partition_has_overwritten_are_restored() {
    let record = |started, slots: &[u32]| Rollout {
        permitted: slots.iter().copied().map(Slot::Index).collect(),
        ..Rollout::begin(TemplateId(7), false, UPDATING, Wall(started))
    };
    let mut timer = RolloutTimer::default();
    assert_eq!(timer.restore_permits(&record(10, &[1, 2])), None);
    assert_eq!(timer.restore_permits(&record(10, &[1, 3])), Some(record(10, &[1, 3, 2])));
    assert_eq!(timer.restore_permits(&record(10, &[1, 3, 2])), None);
    assert_eq!(timer.restore_permits(&record(20, &[])), None, "a resumed update has no permits");
}
