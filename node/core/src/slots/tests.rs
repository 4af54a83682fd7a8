use std::sync::Arc;

use membership::id::{NodeId, TaskId};
use membership::member::Resources;
use membership::time::{Instant, Millis, Wall};
use serde_json::json;
use shoal_model::reason::{Reason, Remark, Stop};
use shoal_model::settings::Settings;
use shoal_model::slot::{Epoch, Slot, TaskState, TemplateId};
use shoal_model::spec::{Partition, ServiceSpec};

use super::attempt::attempt;
use super::conflicts::{Rival, resolve_conflict};
use super::context::Condition::{self, *};
use super::context::{SlotContext, next_recheck};
use super::fence::{Minority, fence};
use super::lingering::linger;
use super::misplaced::stop_then_release;
use super::rebalance::{is_due, pull};
use super::replace::replace;
use super::step::SlotStep;
use super::takeover::{take, take_global};
use crate::network::addresses::AddressConflict;
use crate::tasks::edit::SlotEdit;
use crate::tasks::own_slot::{OwnSlot, Stage, TaskRun};
use crate::tasks::start::TaskSpec;

const NOW: Instant = Instant(1_000);
const OTHER: NodeId = NodeId(2);
const NO_RESERVATION: Resources = Resources { cpu_milli: 0, memory_bytes: 0 };

fn spec(order: &str) -> ServiceSpec {
    let task = json!({"ContainerSpec": {"Image": "web:2"}});
    ServiceSpec::parse(
        &json!({"Name": "web", "TaskTemplate": task, "UpdateConfig": {"Order": order}}),
    )
    .unwrap()
}

fn decide(
    spec: &ServiceSpec,
    conditions: &[Condition],
    decision: impl FnOnce(&SlotContext) -> Vec<SlotStep>,
) -> Vec<SlotStep> {
    decision(&SlotContext {
        spec,
        settings: &Settings::lan(),
        at: NOW,
        evaluate: &|condition| conditions.contains(&condition),
    })
}

fn run(template: TemplateId, stage: Stage) -> TaskRun {
    let task_spec = TaskSpec {
        template,
        task_template: Arc::default(),
        ports: Vec::new(),
        generic: [].into(),
        networks: Vec::new(),
        published: false,
        drains: false,
    };
    let now = membership::time::Now { at: NOW, wall: Wall(0) };
    TaskRun { stage, ..TaskRun::new(TaskId(1), Slot::Index(1), task_spec, now) }
}

/// An owned slot with a task of an older template.
fn own(stage: Option<Stage>) -> OwnSlot {
    OwnSlot { run: stage.map(|stage| run(TemplateId(1), stage)), ..OwnSlot::new(Epoch(1), NOW) }
}

fn replace_steps(order: &str, conditions: &[Condition], own: &OwnSlot) -> Vec<SlotStep> {
    decide(&spec(order), conditions, |cx| replace(cx, own, own.run.as_ref().unwrap(), None))
}

fn serving_rival() -> Rival {
    let reason = Stop::SlotTaken { host: "b".into() };
    Rival {
        node: OTHER,
        reason,
        serves: true,
        ended_outdated: false,
        stale_until: None,
        was_cut_off: false,
    }
}

#[test]
fn ready_task_yields_only_to_a_claim_that_is_not_stale() {
    let steps = |conditions, stale_until| {
        let rival = Rival { stale_until, ..serving_rival() };
        decide(&spec("stop-first"), conditions, |cx| {
            resolve_conflict(cx, &own(Some(Stage::Ready)), Some(rival))
        })
    };
    assert_eq!(
        steps(&[], None),
        [SlotStep::Yield, SlotStep::Release(Stop::SlotTaken { host: "b".into() })]
    );
    assert_eq!(steps(&[InInitialSync], None), []);
    assert_eq!(steps(&[], Some(Instant(5_000))), [SlotStep::RecheckAt(Instant(5_000))]);
}

#[test]
fn queued_evacuation_is_cancelled_when_the_owner_may_stay() {
    let evacuation = OwnSlot { replaces: Some(OTHER), evacuates: true, ..own(Some(Stage::Queued)) };
    let steps = |conditions| {
        let rival = serving_rival();
        decide(&spec("stop-first"), conditions, |cx| resolve_conflict(cx, &evacuation, Some(rival)))
    };
    assert_eq!(steps(&[MustRelease(OTHER)]), []);
    assert!(matches!(steps(&[])[..], [SlotStep::Yield, SlotStep::Release(_)]));
    assert_eq!(steps(&[MustRelease(OTHER), NoAddress])[0], SlotStep::GiveUp { failures: 0 });
    assert_eq!(steps(&[MustRelease(OTHER), CrashLooping])[0], SlotStep::GiveUp { failures: 0 });
}

#[test]
fn any_blocking_condition_delays_the_attempt() {
    let attempted =
        |conditions: &[_]| decide(&spec("stop-first"), conditions, |cx| attempt(cx, &own(None)));
    assert_eq!(attempted(&[]), [SlotStep::Attempt]);
    for blocker in [
        InInitialSync,
        InMinority,
        RejectedCompletion,
        Forbidden,
        MayRunElsewhere,
        NoCapacity(NO_RESERVATION),
    ] {
        assert_eq!(
            attempted(&[blocker]),
            [SlotStep::Edit(SlotEdit::WaitUntil(next_recheck(NOW)))],
            "{blocker:?}"
        );
    }
    assert!(matches!(
        attempted(&[NoCapacity(NO_RESERVATION), NoCapacityAfterStops(NO_RESERVATION)])[0],
        SlotStep::Release(_)
    ));
}

#[test]
fn failing_slot_is_given_up_only_if_another_node_could_run_it() {
    let failures = Settings::lan().give_up_after;
    let failing = OwnSlot { failures, ..own(None) };
    let attempted =
        |conditions| decide(&spec("stop-first"), conditions, |cx| attempt(cx, &failing));
    assert_eq!(attempted(&[]), [SlotStep::Attempt]);
    assert_eq!(attempted(&[OthersCouldRun])[0], SlotStep::GiveUp { failures: failures + 1 });
}

#[test]
fn old_task_is_stopped_only_when_the_new_one_is_prepared() {
    let mut own = own(Some(Stage::Ready));
    assert_eq!(
        replace_steps("stop-first", &[], &own),
        [SlotStep::Remark(Remark::UpdateLacksCapacity, false)]
    );
    assert_eq!(
        replace_steps("stop-first", &[Permitted], &own)[1..],
        [SlotStep::AttemptNext, SlotStep::Prepare]
    );
    assert_eq!(replace_steps("start-first", &[Permitted], &own)[1..], [SlotStep::AttemptNext]);
    own.next = Some(run(spec("stop-first").template, Stage::Prepared));
    assert!(matches!(replace_steps("stop-first", &[Permitted], &own)[0], SlotStep::Stop(_)));
    assert_eq!(replace_steps("stop-first", &[Permitted, InMinority], &own), []);
    assert_eq!(
        replace_steps("start-first", &[Permitted], &own),
        [SlotStep::Edit(SlotEdit::QueueNext)]
    );
}

#[test]
fn update_that_fits_no_host_stops_nothing() {
    let own = own(Some(Stage::Ready));
    let full = [
        Permitted,
        NoCapacity(NO_RESERVATION),
        NoCapacityAfterStops(NO_RESERVATION),
        OthersCouldRun,
    ];
    assert_eq!(
        replace_steps("stop-first", &full[..3], &own),
        [
            SlotStep::Remark(Remark::UpdateLacksCapacity, true),
            SlotStep::RecheckAt(NOW + Millis(5_000))
        ]
    );
    assert!(matches!(replace_steps("stop-first", &full, &own)[0], SlotStep::Release(_)));
}

#[test]
fn node_at_its_replacement_limit_still_takes_orphans() {
    let taken = |replaces, due| {
        decide(&spec("stop-first"), &[AtReplacementLimit], |cx| take(cx, replaces, due))
    };
    assert_eq!(taken(None, NOW), [SlotStep::Claim { replaces: None }]);
    assert_eq!(taken(Some(OTHER), NOW), [SlotStep::RecheckAt(next_recheck(NOW))]);
    assert_eq!(taken(None, Instant(9_000)), [SlotStep::RecheckAt(Instant(9_000))]);
    assert_eq!(decide(&spec("stop-first"), &[Ineligible], take_global), []);
}

#[test]
fn exclusive_slot_stays_claimed_until_its_task_is_gone() {
    let reason = || Stop::Draining;
    assert_eq!(stop_then_release(&own(Some(Stage::Ready)), reason()), [SlotStep::Stop(reason())]);
    assert_eq!(
        stop_then_release(&OwnSlot { waits_for: Some(TaskId(1)), ..own(None) }, reason()),
        []
    );
    assert_eq!(stop_then_release(&own(None), reason()), [SlotStep::Release(reason())]);
}

#[test]
fn an_old_task_that_cannot_start_is_replaced_whatever_its_rollout_permits() {
    let mut own = own(Some(Stage::Queued));
    assert_eq!(
        replace_steps("stop-first", &[], &own),
        [SlotStep::Remark(Remark::UpdateLacksCapacity, false)]
    );
    own.run.as_mut().unwrap().status.error = Some(Reason::Other("network not found".to_owned()));
    assert!(matches!(replace_steps("stop-first", &[], &own)[0], SlotStep::Stop(_)));
}

#[test]
fn fenced_service_stops_sooner_if_the_node_started_in_a_minority() {
    let fenced = |partition, had_majority, at| {
        let spec = ServiceSpec { partition, ..spec("stop-first") };
        let timeouts = Settings::lan().profile.fence_timeouts();
        let minority = Minority { since: Instant(0), had_majority, alive: 1, all: 3, timeouts };
        decide(&spec, &[], |cx| fence(&SlotContext { at: Instant(at), ..*cx }, minority))
    };
    assert_eq!(fenced(Partition::Fenced, true, 10_000), [SlotStep::RecheckAt(Instant(20_000))]);
    assert!(matches!(fenced(Partition::Fenced, true, 20_000)[..], [SlotStep::ReleaseAll(_)]));
    assert!(matches!(fenced(Partition::Fenced, false, 10_000)[..], [SlotStep::ReleaseAll(_)]));
    assert_eq!(fenced(Partition::Majority, true, 60_000), []);
}

#[test]
fn rebalancing_requires_capacity_that_is_free_now() {
    let pulled = |conditions| decide(&spec("stop-first"), conditions, |cx| pull(cx, OTHER));
    assert_eq!(
        pulled(&[]),
        [
            SlotStep::Claim { replaces: Some(OTHER) },
            SlotStep::Edit(SlotEdit::Rebalances(true)),
            SlotStep::Requeue
        ]
    );
    assert_eq!(pulled(&[NoCapacity(NO_RESERVATION)]), []);
    assert_eq!(pulled(&[StopUndecided]), []);
}

#[test]
fn stateful_handover_waits_for_minimum_uptime_and_earlier_moves() {
    let mut own = own(Some(Stage::Ready));
    own.run.as_mut().unwrap().running_since = Some(Instant(0));
    let due = |before, at| is_due(&own, Instant(30), before, Millis(10), Instant(at));
    assert_eq!([due(0, 39), due(0, 40), due(2, 49), due(2, 50)], [false, true, false, true]);
}

#[test]
fn claim_lingers_only_if_another_node_could_take_the_slot() {
    let now = membership::time::Now { at: NOW, wall: Wall(0) };
    let lingering = |slot, alone| {
        let claim = own(Some(Stage::Ready)).claim(slot).unwrap();
        linger(claim, alone, now).map(|lingering| lingering.claim.task.state)
    };
    assert_eq!(lingering(Slot::Index(1), false), Some(TaskState::Remove));
    assert_eq!(lingering(Slot::Index(1), true), None);
    assert_eq!(lingering(Slot::Node(OTHER), false), None);
}

#[test]
fn ready_task_does_not_yield_to_a_completion_of_an_older_template() {
    let spec = spec("stop-first");
    let own = OwnSlot { run: Some(run(spec.template, Stage::Ready)), ..own(None) };
    let stays = |ended_outdated| {
        let rival = Rival { ended_outdated, ..serving_rival() };
        decide(&spec, &[], |cx| resolve_conflict(cx, &own, Some(rival))).is_empty()
    };
    assert_eq!([stays(true), stays(false)], [true, false]);
}

#[test]
fn task_that_writes_files_is_stopped_before_it_gets_a_new_address() {
    let overlaps = |order: &str, mount: serde_json::Value| {
        let task = json!({"ContainerSpec": {"Image": "db", "Mounts": [mount]}});
        let spec = json!({"Name": "db", "TaskTemplate": task, "UpdateConfig": {"Order": order}});
        let (own, conflict) = (own(Some(Stage::Ready)), Some(AddressConflict::BlockLost));
        let steps = decide(&ServiceSpec::parse(&spec).unwrap(), &[], |cx| {
            replace(cx, &own, own.run.as_ref().unwrap(), conflict)
        });
        assert!(matches!(steps[0], SlotStep::AttemptNext | SlotStep::Stop(_)), "{steps:?}");
        steps[0] == SlotStep::AttemptNext
    };
    for (kind, source) in [("volume", "data"), ("bind", "/srv/data")] {
        let mount = |read_only| json!({"Type": kind, "Source": source, "Target": "/data", "ReadOnly": read_only});
        assert!(!overlaps("stop-first", mount(false)));
        assert!(overlaps("stop-first", mount(true)));
        assert!(overlaps("start-first", mount(false)));
    }
    assert!(overlaps("stop-first", json!({"Type": "volume", "Target": "/cache"})));
}
