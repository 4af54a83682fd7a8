use std::sync::Arc;

use membership::id::{NodeId, TaskId};
use membership::member::Resources;
use membership::time::{Instant, Millis, Wall};
use serde_json::json;

use super::attempt::attempt;
use super::case::Condition::{self, *};
use super::case::{Case, LOOK_AGAIN};
use super::even_out::{is_due, pull};
use super::farewell::farewell;
use super::fence::{Minority, fence};
use super::give_way::{Rival, give_way};
use super::misplaced::stop_then_release;
use super::replace::replace;
use super::step::Step;
use super::take::{take, take_global};
use crate::settings::Settings;
use crate::slot::{Epoch, Slot, TaskState, TemplateId};
use crate::spec::{Partition, ServiceSpec};
use crate::tasks::edit::Edit;
use crate::tasks::own_slot::{NO_ROOM, OwnSlot, Run, Stage};
use crate::tasks::start::Recipe;

const NOW: Instant = Instant(1_000);
const OTHER: NodeId = NodeId(2);
const NOTHING: Resources = Resources { cpu_milli: 0, memory_bytes: 0 };

fn spec(order: &str) -> ServiceSpec {
    let task = json!({"ContainerSpec": {"Image": "web:2"}});
    ServiceSpec::parse(
        &json!({"Name": "web", "TaskTemplate": task, "UpdateConfig": {"Order": order}}),
    )
    .unwrap()
}

fn decided(
    spec: &ServiceSpec,
    so: &[Condition],
    decision: impl FnOnce(&Case) -> Vec<Step>,
) -> Vec<Step> {
    decision(&Case {
        spec,
        settings: &Settings::lan(),
        at: NOW,
        holds: &|asked| so.contains(&asked),
    })
}

fn run(template: TemplateId, stage: Stage) -> Run {
    let recipe = Recipe {
        template,
        template_json: Arc::default(),
        ports: Vec::new(),
        generic: [].into(),
        networks: Vec::new(),
        published: false,
        drains: false,
    };
    let now = membership::time::Now { at: NOW, wall: Wall(0) };
    Run { stage, ..Run::new(TaskId(1), Slot::Index(1), recipe, now) }
}

/// With a task of an older template.
fn own(stage: Option<Stage>) -> OwnSlot {
    OwnSlot { run: stage.map(|stage| run(TemplateId(1), stage)), ..OwnSlot::new(Epoch(1), NOW) }
}

fn replaced(order: &str, so: &[Condition], own: &OwnSlot) -> Vec<Step> {
    decided(&spec(order), so, |case| replace(case, own, own.run.as_ref().unwrap(), None))
}

#[test]
fn what_serves_gives_way_only_to_a_claim_that_is_not_old_news() {
    let gives = |so, doubted_until| {
        let rival = Rival {
            node: OTHER,
            name: "b".into(),
            serves: true,
            ended_outdated: false,
            doubted_until,
        };
        decided(&spec("stop-first"), so, |case| {
            give_way(case, &own(Some(Stage::Ready)), Some(rival))
        })
    };
    assert_eq!(gives(&[], None), [Step::Yield, Step::Release("its slot is held by b".into())]);
    assert_eq!(gives(&[Settling], None), []);
    assert_eq!(gives(&[], Some(Instant(5_000))), [Step::LookAgain(Instant(5_000))]);
}

#[test]
fn a_rescue_that_has_not_begun_ends_when_the_other_may_stay() {
    let rescue = OwnSlot { relieves: Some(OTHER), rescues: true, ..own(Some(Stage::Queued)) };
    let gives = |so| {
        let rival = Rival {
            node: OTHER,
            name: "b".into(),
            serves: true,
            ended_outdated: false,
            doubted_until: None,
        };
        decided(&spec("stop-first"), so, |case| give_way(case, &rescue, Some(rival)))
    };
    assert_eq!(gives(&[MustLetGo(OTHER)]), []);
    assert!(matches!(gives(&[])[..], [Step::Yield, Step::Release(_)]));
    assert_eq!(gives(&[MustLetGo(OTHER), NoAddress])[0], Step::GiveUp { failures: 0 });
}

#[test]
fn nothing_is_begun_while_any_one_thing_speaks_against_it() {
    let attempted = |so: &[_]| decided(&spec("stop-first"), so, |case| attempt(case, &own(None)));
    assert_eq!(attempted(&[]), [Step::Attempt]);
    for against in [Settling, InMinority, EndUnread, Forbidden, MayRunElsewhere, NoRoom(NOTHING)] {
        assert_eq!(
            attempted(&[against]),
            [Step::Edit(Edit::WaitUntil(NOW + LOOK_AGAIN))],
            "{against:?}"
        );
    }
    assert!(matches!(attempted(&[NoRoom(NOTHING), NoRoomLater(NOTHING)])[0], Step::Release(_)));
}

#[test]
fn what_fails_again_and_again_is_given_up_only_where_another_could_run_it() {
    let failures = Settings::lan().give_up_after;
    let failing = OwnSlot { failures, ..own(None) };
    let attempted = |so| decided(&spec("stop-first"), so, |case| attempt(case, &failing));
    assert_eq!(attempted(&[]), [Step::Attempt]);
    assert_eq!(attempted(&[OthersCouldRun])[0], Step::GiveUp { failures: failures + 1 });
}

#[test]
fn an_old_task_is_stopped_only_when_what_the_new_one_needs_is_here() {
    let mut own = own(Some(Stage::Ready));
    assert_eq!(replaced("stop-first", &[], &own), [Step::Remark(NO_ROOM, false)]);
    assert_eq!(replaced("stop-first", &[Permitted], &own)[1..], [Step::AttemptNext, Step::Prepare]);
    assert_eq!(replaced("start-first", &[Permitted], &own)[1..], [Step::AttemptNext]);
    own.next = Some(run(spec("stop-first").template, Stage::Prepared));
    assert!(matches!(replaced("stop-first", &[Permitted], &own)[0], Step::Stop(_)));
    assert_eq!(replaced("stop-first", &[Permitted, InMinority], &own), []);
    assert_eq!(replaced("start-first", &[Permitted], &own), [Step::Edit(Edit::QueueNext)]);
}

#[test]
fn an_update_for_which_no_host_has_room_stops_nothing() {
    let own = own(Some(Stage::Ready));
    let full = [Permitted, NoRoom(NOTHING), NoRoomLater(NOTHING), OthersCouldRun];
    assert_eq!(
        replaced("stop-first", &full[..3], &own),
        [Step::Remark(NO_ROOM, true), Step::LookAgain(NOW + Millis(5_000))]
    );
    assert!(matches!(replaced("stop-first", &full, &own)[0], Step::Release(_)));
}

#[test]
fn a_node_that_is_busy_relieving_still_takes_what_nobody_runs() {
    let taken = |relieves, due| {
        decided(&spec("stop-first"), &[BusyRelieving], |case| take(case, relieves, due))
    };
    assert_eq!(taken(None, NOW), [Step::Claim { relieves: None }]);
    assert_eq!(taken(Some(OTHER), NOW), [Step::LookAgain(NOW + LOOK_AGAIN)]);
    assert_eq!(taken(None, Instant(9_000)), [Step::LookAgain(Instant(9_000))]);
    assert_eq!(decided(&spec("stop-first"), &[Ineligible], take_global), []);
}

#[test]
fn what_must_not_run_twice_is_claimed_until_its_task_is_gone() {
    let why = || "this node is drained".to_owned();
    assert_eq!(stop_then_release(&own(Some(Stage::Ready)), "is drained"), [Step::Stop(why())]);
    assert_eq!(
        stop_then_release(&OwnSlot { waits_for: Some(TaskId(1)), ..own(None) }, "is drained"),
        []
    );
    assert_eq!(stop_then_release(&own(None), "is drained"), [Step::Release(why())]);
}

#[test]
fn an_old_task_that_cannot_start_is_replaced_whatever_its_rollout_permits() {
    let mut own = own(Some(Stage::Queued));
    assert_eq!(replaced("stop-first", &[], &own), [Step::Remark(NO_ROOM, false)]);
    own.run.as_mut().unwrap().status.error = Some("network not found".to_owned());
    assert!(matches!(replaced("stop-first", &[], &own)[0], Step::Stop(_)));
}

#[test]
fn what_is_fenced_stops_sooner_where_nobody_knows_when_the_cut_began() {
    let fenced = |partition, had_majority, at| {
        let spec = ServiceSpec { partition, ..spec("stop-first") };
        let minority = Minority { since: Instant(0), had_majority, alive: 1, all: 3 };
        decided(&spec, &[], |case| fence(&Case { at: Instant(at), ..*case }, minority))
    };
    assert_eq!(fenced(Partition::Fenced, true, 10_000), [Step::LookAgain(Instant(20_000))]);
    assert!(matches!(fenced(Partition::Fenced, true, 20_000)[..], [Step::ReleaseAll(_)]));
    assert!(matches!(fenced(Partition::Fenced, false, 10_000)[..], [Step::ReleaseAll(_)]));
    assert_eq!(fenced(Partition::Majority, true, 60_000), []);
}

#[test]
fn load_is_evened_out_only_into_room_that_is_free_now() {
    let pulled = |so| decided(&spec("stop-first"), so, |case| pull(case, OTHER));
    assert_eq!(pulled(&[]), [Step::Claim { relieves: Some(OTHER) }, Step::LookNext]);
    assert_eq!(pulled(&[NoRoom(NOTHING)]), []);
    assert_eq!(pulled(&[Undecided]), []);
}

#[test]
fn data_is_handed_over_when_it_has_run_a_while_and_others_have_had_their_turn() {
    let mut own = own(Some(Stage::Ready));
    own.run.as_mut().unwrap().running_since = Some(Instant(0));
    let due = |before, at| is_due(&own, Instant(30), before, Millis(10), Instant(at));
    assert_eq!([due(0, 39), due(0, 40), due(2, 49), due(2, 50)], [false, true, false, true]);
}

#[test]
fn a_farewell_is_said_only_where_another_node_could_take_the_slot() {
    let now = membership::time::Now { at: NOW, wall: Wall(0) };
    let said = |slot, alone| {
        let claim = own(Some(Stage::Ready)).claim(slot).unwrap();
        farewell(claim, alone, now).map(|said| said.claim.task.state)
    };
    assert_eq!(said(Slot::Index(1), false), Some(TaskState::Remove));
    assert_eq!(said(Slot::Index(1), true), None);
    assert_eq!(said(Slot::Node(OTHER), false), None);
}

#[test]
fn what_serves_does_not_give_way_to_the_end_of_an_older_template() {
    let spec = spec("stop-first");
    let own = OwnSlot { run: Some(run(spec.template, Stage::Ready)), ..own(None) };
    let stays = |ended_outdated| {
        let rival = Rival {
            node: OTHER,
            name: "b".into(),
            serves: true,
            ended_outdated,
            doubted_until: None,
        };
        decided(&spec, &[], |case| give_way(case, &own, Some(rival))).is_empty()
    };
    assert_eq!([stays(true), stays(false)], [true, false]);
}
