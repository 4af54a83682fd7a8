//! Before starting a task, a node counts its running, starting and stopping tasks exactly. A service limited to one
//! replica per node never has two there, even briefly.

use crate::harness::{addr, container, fact, health, id, profile, ready, records};
use crate::single_node::SingleNode;
use membership::fact::FactKey;
use membership::id::TaskId;
use membership::message::Message;
use membership::record::{Kind, Record};
use serde_json::Value;
use shoal_core::Input;
use shoal_model::io::runtime::{ActionResult, ContainerState, ObservedContainer, StartFailure};
use shoal_model::reason::Reason;
use shoal_model::slot::Epoch;

/// Returns the records for a service with at most one replica per node.
fn one_each(members: usize, replicas: u32) -> Vec<Record> {
    let mut records = records(members, replicas);
    for record in records.iter_mut().filter(|record| record.key.kind == Kind::Service) {
        let body = record.body.as_deref().unwrap_or_default();
        let mut body: Value = serde_json::from_slice(body).expect("the harness writes JSON");
        body["spec"]["TaskTemplate"]["Placement"]["MaxReplicas"] = 1.into();
        record.body = serde_json::to_vec(&body).ok();
    }
    records
}

/// Regression test for seed 20094: a cancelled start was no longer counted, so another replica started before the
/// engine had responded, and both ran for a while.
#[test]
fn cancelled_start_uses_capacity_until_it_is_stopped() {
    let mut slow = SingleNode::with(one_each(2, 2), Vec::new(), true);
    slow.feed(Input::Connected { peer: id(1), addr: addr(1) });
    let health = health(slow.node.root());
    let facts = vec![fact(1, FactKey::Profile, &profile(1)), fact(2, FactKey::Health, &health)];
    slow.feed(Input::Message { from: id(1), message: Message::Facts(facts) });
    slow.feed(Input::Message { from: id(1), message: Message::Welcome { facts: 2 } });
    slow.advance(6_000);
    let [(action, request)] = slow.starts.as_slice() else { panic!("{:?}", slow.starts) };
    let (action, request) = (*action, request.clone());

    let key = FactKey::Claims { service: crate::harness::SERVICE, part: 0 };
    let better = fact(3, key, &ready(request.slot, Epoch(request.epoch.0 + 1)));
    slow.feed(Input::Message { from: id(1), message: Message::Facts(vec![better]) });
    slow.advance(5_000);
    assert_eq!((slow.starts.len(), slow.stops.len()), (1, 0), "the engine has not answered");
    let found = ObservedContainer {
        slot: request.slot,
        template: request.template,
        ..container(1, request.epoch, request.task)
    };
    slow.feed(Input::Done { id: action, result: ActionResult::Started(Box::new(found)) });
    slow.advance(5_000);
    assert_eq!(slow.starts.len(), 1, "the cancelled task is still running");
    let [(stop, task)] = slow.stops.as_slice() else { panic!("{:?}", slow.stops) };
    assert_eq!(*task, request.task);
    let stop = *stop;
    slow.feed(Input::Done { id: stop, result: ActionResult::Stopped });
    slow.advance(5_000);
    let [_, (_, other)] = slow.starts.as_slice() else { panic!("{:?}", slow.starts) };
    assert_ne!(other.slot, request.slot, "the unclaimed slot is started");
}

/// Regression test: a stop interrupted by a power loss left two exited containers of one service, and both were claimed
/// and restarted.
#[test]
fn restarts_after_a_crash_respect_the_per_node_limit() {
    let ended = |slot, epoch| ObservedContainer {
        state: ContainerState::Exited { code: 137, out_of_memory: false },
        ..container(slot, Epoch(epoch), TaskId(epoch.into()))
    };
    let mut slow = SingleNode::with(one_each(1, 2), vec![ended(1, 8), ended(2, 9)], true);
    slow.advance(60_000);
    assert_eq!(slow.starts.len(), 1, "{:?}", slow.starts);
    let tasks = slow.node.tasks().into_iter();
    let held = tasks.filter(|task| task.node == Some(id(0)) && !task.status.state.is_terminal());
    assert_eq!(held.count(), 1, "the other slot is unclaimed");
}

/// Successful responses to other requests do not prove that the engine can start containers.
#[test]
fn starts_on_an_unavailable_engine_are_retried_with_a_delay() {
    let mut slow = SingleNode::with(one_each(1, 1), Vec::new(), true);
    let mut attempts = 0;
    for _ in 0..100 {
        slow.advance(100);
        for (id, _) in std::mem::take(&mut slow.starts) {
            attempts += 1;
            let reason = StartFailure::EngineUnavailable;
            let message = "connection reset".to_owned().into();
            slow.feed(Input::Done { id, result: ActionResult::StartFailed { reason, message } });
        }
    }
    assert!((5..=20).contains(&attempts), "{attempts} start attempts in 10 s");
    let tasks = slow.node.tasks();
    let errors: Vec<_> = tasks.iter().map(|task| task.status.error.clone()).collect();
    assert_eq!(errors, [Some(Reason::Other("connection reset".into()))]);
}

/// The engine may still execute a start that timed out. The next task must not run beside it, least of all on a volume.
#[test]
fn task_whose_start_timed_out_is_stopped_before_the_next_one_starts() {
    let mut slow = SingleNode::with(records(1, 1), Vec::new(), true);
    for reason in [StartFailure::EngineUnavailable, StartFailure::DidNotStart] {
        slow.advance(10_000);
        let (id, _) = *slow.starts.last().expect("the task is started, then retried");
        let result = ActionResult::StartFailed { reason, message: "no response".to_owned().into() };
        slow.feed(Input::Done { id, result });
    }
    slow.advance(30_000);
    let [(stop, task)] = slow.stops[..] else { panic!("{:?}", slow.stops) };
    assert_eq!((task, slow.starts.len()), (slow.starts[0].1.task, 2));
    slow.feed(Input::Done { id: stop, result: ActionResult::Stopped });
    // The abandoned create is executed after all.
    let late = container(1, slow.starts[0].1.epoch, task);
    slow.engine.push(ObservedContainer { state: ContainerState::Created, ..late });
    slow.advance(40_000);
    assert_eq!((slow.starts.len(), slow.engine.len()), (3, 0));
}
