//! Runtime reports that arrive in an unusual order.

use membership::id::ClusterId;
use membership::time::Wall;
use shoal_model::io::runtime::{ActionResult, StartFailure};
use shoal_model::slot::{Slot, TemplateId};

use super::*;
use crate::desired::services::Services;

#[test]
fn a_late_response_to_a_start_does_not_shorten_the_drain() {
    let node = NodeContext {
        cluster: ClusterId(1),
        node: NodeId(1),
        hostname: "h1".into(),
        address: [10, 0, 0, 1].into(),
        os: "linux".into(),
        arch: "x86_64".into(),
    };
    let mut tasks = Tasks::new(Settings::lan(), node);
    let now = Now { at: Instant(0), wall: Wall(0) };
    let (slot_id, task) = (SlotId { service: ServiceId(1), slot: Slot::Index(1) }, TaskId(1));
    let status = TaskStatus::new(task, slot_id.slot, TemplateId(1), TaskState::Shutdown, now.wall);
    let drained = Instant(1_500);
    tasks.in_flight.insert(ActionId(0), PendingAction::Start(slot_id, task));
    tasks.enqueue_stop(StoppingTask::new(slot_id, status, Millis(10_000), drained), now.at);

    let timeout = ActionResult::StartFailed {
        reason: StartFailure::EngineUnavailable,
        message: "timed out".to_owned().into(),
    };
    tasks.on_action_result(ActionId(0), timeout, &Services::default(), now);

    let is_stopping =
        |tasks: &Tasks| tasks.in_flight.values().any(|action| *action == PendingAction::Stop(task));
    assert!(!is_stopping(&tasks));
    tasks.issue_stops(drained);
    assert!(is_stopping(&tasks));
}
