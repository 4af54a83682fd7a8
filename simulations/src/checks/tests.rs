//! Tests of the checks: for each, a fabricated run that upholds the invariant and one that violates it.

mod files;
mod hosts;
mod images;
mod load;
mod members;
mod networks;
mod partitions;
mod quiescence;
mod records;
mod volumes;

use std::collections::BTreeSet;

use membership::clock::Stamp;
use membership::id::{Incarnation, NodeId, ServiceId, TaskId};
use membership::member::{MemberState, Resources};
use membership::record::{Key, Kind};
use membership::time::Millis;
use shoal_model::slot::{Epoch, Phase, Slot, SlotId, TemplateId};
use shoal_model::spec::Partition;

use super::Checks;
use crate::kernel::time::{At, Span};
use crate::models::engine::Transition;
use crate::models::links::HostIx;
use crate::world::CommandNo;
use crate::world::impairments::Component;
use crate::world::observation::{Observation, OwnView, RecordName, StoredRecord};
use records::written;

const A: HostIx = HostIx(0);
const B: HostIx = HostIx(1);
const C: HostIx = HostIx(2);

fn slot_id() -> SlotId {
    SlotId { service: ServiceId(1), slot: Slot::Index(1) }
}

fn task(n: u128) -> TaskId {
    TaskId(n)
}

fn view() -> OwnView {
    OwnView {
        desired: 2,
        stop_first: true,
        reservation: Resources { cpu_milli: 600, memory_bytes: 0 },
        template: TemplateId(1),
        ..OwnView::default()
    }
}

fn start(host: HostIx, n: u128, view: OwnView) -> Observation {
    Observation::Start {
        host,
        slot_id: slot_id(),
        task: task(n),
        epoch: Epoch(1),
        template: TemplateId(1),
        view: Some(view),
    }
}

fn became(host: HostIx, n: u128, transition: Transition) -> Observation {
    Observation::Container { host, slot_id: slot_id(), task: task(n), transition }
}

fn stop(host: HostIx, n: u128, view: OwnView) -> Observation {
    Observation::Stop { host, slot_id: slot_id(), task: task(n), view: Some(view) }
}

fn runs(host: HostIx, n: u128) -> Vec<Observation> {
    let (id, epoch) = (NodeId(u128::from(host.0) + 1), Epoch(1));
    let ready = Observation::Claim { host, id, slot_id: slot_id(), epoch, phase: Phase::Ready };
    vec![
        start(host, n, view()),
        became(host, n, Transition::Started),
        became(host, n, Transition::Ready),
        ready,
    ]
}

/// Host A claims that the slot is ready.
fn claim(epoch: u64) -> Observation {
    let epoch = Epoch(epoch);
    Observation::Claim { host: A, id: NodeId(1), slot_id: slot_id(), epoch, phase: Phase::Ready }
}

fn live_record(name: RecordName) -> StoredRecord {
    StoredRecord {
        name,
        tombstone: false,
        keeps: None,
        keeps_tombstone: false,
        ended: Vec::new(),
        writer_term: None,
    }
}

fn boots(host: HostIx, incarnation: u64) -> Observation {
    let id = NodeId(u128::from(host.0) + 1);
    Observation::ProcessStarted { host, id, incarnation: Incarnation(incarnation) }
}

fn impaired(host: HostIx, component: Component) -> Observation {
    Observation::Impaired { components: vec![(host, component)], links: Vec::new() }
}

/// Three fully connected hosts.
fn cluster() -> Vec<Observation> {
    let mut observed = Vec::new();
    for host in [A, B, C] {
        observed.push(Observation::Host {
            host,
            capacity: Resources { cpu_milli: 1000, memory_bytes: 0 },
        });
        observed.push(boots(host, 1));
    }
    observed.push(Observation::Partitions(vec![vec![A, B, C]]));
    observed
}

struct Script {
    checks: Checks,
    now: At,
}

impl Script {
    fn new() -> Self {
        let mut script = Self { checks: Checks::default(), now: At::ZERO };
        script.feed(cluster());
        script
    }

    fn feed(&mut self, observed: impl IntoIterator<Item = Observation>) -> &mut Self {
        for observed in observed {
            self.now += Span::ms(1);
            // A node publishes its claim before it requests the start.
            if let Observation::Start { host, slot_id, epoch, .. } = observed
                && !self
                    .checks
                    .truth
                    .claims
                    .get(&slot_id)
                    .is_some_and(|claims| claims.contains_key(&host))
            {
                let (id, phase) = (NodeId(u128::from(host.0) + 1), Phase::Starting);
                self.checks
                    .observe(self.now, &Observation::Claim { host, id, slot_id, epoch, phase });
            }
            self.checks.observe(self.now, &observed);
        }
        self
    }

    fn advance(&mut self, secs: u64) -> &mut Self {
        for _ in 0..secs {
            self.now += Span::secs(1);
            self.checks.tick(self.now);
        }
        self
    }

    fn finish(&mut self) -> &mut Self {
        self.checks.end(self.now);
        self
    }

    fn violated(&self) -> Vec<&'static str> {
        self.checks.findings.violations.iter().map(|violation| violation.check.name()).collect()
    }
}

#[test]
fn duplicates_are_tolerated_briefly_and_across_partitions() {
    let mut script = Script::new();
    script.feed(runs(A, 1)).feed(runs(B, 2)).advance(55);
    assert!(script.violated().is_empty());
    script.advance(10);
    assert_eq!(script.violated(), ["twins"]);
    let mut script = Script::new();
    script
        .feed(runs(A, 1))
        .feed(runs(B, 2))
        .feed([Observation::Engine { host: B, healthy: false }]);
    assert!(
        script.advance(300).violated().is_empty(),
        "an unresponsive engine cannot stop the duplicate"
    );
    script
        .feed([Observation::Engine { host: B, healthy: true }, Observation::Disturbed])
        .advance(65);
    assert_eq!(script.violated(), ["twins"]);
    let mut script = Script::new();
    script
        .feed([Observation::Partitions(vec![vec![A], vec![B, C]])])
        .feed(runs(A, 1))
        .feed(runs(B, 2))
        .advance(300);
    assert!(script.violated().is_empty());
}

#[test]
fn the_only_ready_replica_is_not_stopped() {
    let mut script = Script::new();
    script.feed(runs(A, 1)).advance(1).feed([stop(A, 1, view())]);
    assert_eq!(script.violated(), ["make before break"]);

    let mut script = Script::new();
    script.feed(runs(A, 1)).feed(runs(B, 2)).advance(1).feed([stop(A, 1, view())]);
    assert!(script.violated().is_empty(), "its duplicate is ready");
    let mut script = Script::new();
    script.feed(runs(A, 1)).advance(1).feed([stop(A, 1, OwnView { desired: 0, ..view() })]);
    assert!(script.violated().is_empty(), "it is not desired");
    let mut script = Script::new();
    let updated = OwnView { template: TemplateId(2), ..view() };
    script.feed(runs(A, 1)).advance(1).feed([stop(A, 1, updated.clone())]);
    assert!(script.violated().is_empty(), "a stop-first update");
    let mut script = Script::new();
    script.feed(runs(A, 1)).advance(1).feed([stop(A, 1, OwnView { stop_first: false, ..updated })]);
    assert_eq!(script.violated(), ["make before break"], "a start-first update");
    // A new task on the same host was briefly ready: only an overloaded loop can have missed its exit.
    for overloaded in [false, true] {
        let beside = |transition| became(A, 2, transition);
        let mut script = Script::new();
        script.feed([Observation::Overloaded { host: A, overloaded }]).feed(runs(A, 1)).advance(1);
        script.feed([start(A, 2, view()), beside(Transition::Ready), beside(Transition::NotReady)]);
        script.advance(1).feed([stop(A, 1, view())]);
        let broken = script.violated().contains(&"make before break");
        assert_eq!(broken, !overloaded);
    }
}

#[test]
fn delayed_stop_must_still_be_justified() {
    let gives_up = |n| Observation::Released { host: A, task: task(n), view: Some(view()) };
    let mut script = Script::new();
    script.feed(runs(A, 1)).feed(runs(B, 2)).advance(1).feed([gives_up(1)]);
    script.feed([became(B, 2, Transition::NotReady)]).advance(20).feed([stop(A, 1, view())]);
    assert_eq!(script.violated(), ["make before break"], "its duplicate has exited since");
    let mut script = Script::new();
    script.feed(runs(A, 1)).feed(runs(B, 2)).advance(1).feed([gives_up(1), stop(A, 1, view())]);
    script.feed([became(B, 2, Transition::NotReady)]).advance(20).feed([stop(A, 1, view())]);
    assert!(script.violated().is_empty(), "the stop was already in progress");
}

#[test]
fn epochs_and_incarnations_never_decrease() {
    let id = NodeId(1);
    let published = |incarnation, seq| Observation::Published {
        id,
        incarnation: Incarnation(incarnation),
        seq,
    };
    let mut script = Script::new();
    script.feed([claim(5), claim(5), claim(6), published(1, 1), published(1, 2), published(2, 1)]);
    assert!(script.violated().is_empty());
    script.feed([claim(4)]);
    script.feed([published(1, 9)]);
    script.feed([Observation::ProcessStarted { host: A, id, incarnation: Incarnation(1) }]);
    assert_eq!(script.violated(), ["rising"; 3]);
}

#[test]
fn a_task_that_has_outbid_a_peer_resumes_with_the_epoch_of_its_container() {
    let (id, slot_id, phase) = (NodeId(1), slot_id(), Phase::Ready);
    let rival = Observation::Claim { host: B, id: NodeId(2), slot_id, epoch: Epoch(5), phase };
    let again = Observation::ProcessStarted { host: A, id, incarnation: Incarnation(2) };
    for (has_rival, resumed, is_valid) in [(true, 1, true), (true, 0, false), (false, 1, false)] {
        let mut script = Script::new();
        script.feed(runs(A, 1)).feed([claim(1)]).feed(has_rival.then(|| rival.clone()));
        script.feed([claim(7), again.clone(), claim(resumed)]);
        assert_eq!(!script.violated().contains(&"rising"), is_valid, "{has_rival} {resumed}");
    }
}

#[test]
fn an_epoch_outlives_a_restart_with_the_containers_of_its_slot() {
    let (id, host) = (NodeId(1), A);
    let again = Observation::ProcessStarted { host, id, incarnation: Incarnation(2) };
    let mut script = Script::new();
    script.feed(runs(A, 1)).feed([
        claim(7),
        became(A, 1, Transition::Ended),
        again.clone(),
        claim(5),
    ]);
    assert_eq!(script.violated(), ["rising"], "the exited container records the epoch");
    let mut script = Script::new();
    script.feed(runs(A, 1)).feed([claim(7), became(A, 1, Transition::Gone), again, claim(5)]);
    assert!(
        script.violated().is_empty(),
        "the slot was released and no container records the epoch"
    );
    let mut script = Script::new();
    script.feed([start(A, 2, view()), Observation::ProcessExited { host: A }]).feed(runs(A, 1));
    script.feed([
        claim(7),
        became(A, 2, Transition::Started),
        became(A, 2, Transition::Ready),
        claim(5),
    ]);
    assert!(!script.violated().contains(&"rising"), "the engine executes an old start");
    for wrong in [false, true] {
        let mut script = Script::new();
        script.feed(wrong.then_some(Observation::ClockSetBack { host: B }));
        script.feed(runs(A, 1)).feed(runs(A, 2));
        script.feed([
            claim(7),
            Observation::ProcessExited { host },
            became(A, 2, Transition::Gone),
        ]);
        script.feed([
            Observation::ProcessStarted { host, id, incarnation: Incarnation(2) },
            claim(5),
        ]);
        let risen = !script.violated().contains(&"rising");
        assert_eq!(risen, wrong, "only the removed container may have had a future epoch");
    }
}

#[test]
fn host_does_not_exceed_its_capacity() {
    let mut script = Script::new();
    script
        .feed(runs(A, 1))
        .feed([became(A, 1, Transition::NotReady), became(A, 1, Transition::Ended)])
        .feed(runs(A, 2));
    assert!(script.violated().is_empty(), "the first has exited");
    script.feed([Observation::Released { host: A, task: task(2), view: None }]).feed(runs(A, 3));
    assert_eq!(script.violated(), ["capacity"]);
}

#[test]
fn node_does_not_duplicate_its_own_replica() {
    let mut script = Script::new();
    script.feed(runs(A, 1)).feed([start(B, 2, view())]);
    assert!(script.violated().is_empty(), "another node");
    script.feed([start(A, 3, view())]);
    assert!(script.violated().is_empty(), "it may not know of the task yet");
    script.advance(6).feed([start(A, 4, view())]);
    assert_eq!(script.violated(), ["adopted"]);
}

#[test]
fn constraints_and_limits_hold() {
    let forbidden = OwnView { forbidden: Some("disk".to_owned()), ..view() };
    let mut script = Script::new();
    script.feed([start(A, 1, forbidden)]);
    assert_eq!(script.violated(), ["limits"]);
    let slot = |n: u32, index: u32| {
        let slot_id = SlotId { service: ServiceId(1), slot: Slot::Index(index) };
        let task = task(u128::from(n));
        let few = OwnView { per_node: 1, reservation: Resources::default(), ..view() };
        let (epoch, template, host) = (Epoch(1), TemplateId(1), A);
        [
            Observation::Start { host, slot_id, task, epoch, template, view: Some(few) },
            Observation::Container { host, slot_id, task, transition: Transition::Started },
        ]
    };
    let mut script = Script::new();
    script.feed(slot(1, 1)).feed(slot(2, 1));
    assert!(script.violated().is_empty(), "the same slot, twice");
    script.feed(slot(3, 2));
    assert_eq!(script.violated(), ["limits"]);
    let mut script = Script::new();
    let [order, late] = slot(1, 1);
    script
        .feed([order, Observation::StartCancelled { task: task(1) }])
        .feed(slot(2, 2))
        .feed([late]);
    assert!(script.violated().is_empty(), "the engine executes a cancelled start");
    script.advance(60).feed(slot(3, 3));
    assert_eq!(script.violated(), ["limits"], "by now the node knows what runs");
}

#[test]
fn nothing_moves_because_something_else_failed() {
    let down = || Observation::Verdict { host: B, about: NodeId(3), to: MemberState::Down };
    let mut script = Script::new();
    script.advance(100).feed(runs(A, 1)).advance(30).feed([start(B, 2, view())]);
    assert!(script.violated().is_empty(), "rebalancing in a stable view");
    let mut script = Script::new();
    script.advance(100).feed(runs(A, 1)).advance(30).feed([Observation::ProcessExited { host: C }]);
    script.feed([down(), start(B, 2, view())]);
    assert_eq!(script.violated(), ["moves"]);
    let mut script = Script::new();
    script.advance(100).feed(runs(A, 1)).advance(30).feed([Observation::ProcessExited { host: C }]);
    script.feed([Observation::Engine { host: A, healthy: false }, down(), start(B, 2, view())]);
    assert!(script.violated().is_empty(), "its owner is unhealthy");
    let mut script = Script::new();
    script
        .advance(100)
        .feed(runs(A, 1))
        .advance(30)
        .feed([Observation::ProcessExited { host: C }, down()]);
    script
        .feed([Observation::Released { host: A, task: task(1), view: None }, start(B, 2, view())]);
    assert!(script.violated().is_empty(), "its owner is about to stop it");
    let mut script = Script::new();
    script.advance(100).feed(runs(A, 1)).advance(30).feed([Observation::ProcessExited { host: C }]);
    let view = OwnView { barred: BTreeSet::from([NodeId(1)]), ..view() };
    script.feed([down(), start(B, 2, view)]);
    assert!(script.violated().is_empty(), "its owner lost a required label");
}

#[test]
fn completed_job_slot_is_not_restarted() {
    let recorded = |host, template| {
        let ended = vec![(slot_id(), TemplateId(template))];
        let name = (Key { kind: Kind::Completions, id: 1 }, Stamp { ms: 5, counter: 0 }, NodeId(1));
        let stored = StoredRecord { ended, ..live_record(name) };
        Observation::Written { host, records: vec![stored] }
    };
    let mut script = Script::new();
    script.advance(60).feed([recorded(B, 1)]).advance(20).feed([start(A, 1, view())]);
    assert_eq!(script.violated(), ["jobs"], "B has long had the completion");
    let mut script = Script::new();
    script.advance(60).feed([recorded(B, 1)]).advance(2).feed([start(A, 1, view())]);
    assert!(script.violated().is_empty(), "A may not have received it yet");
    script.feed([recorded(A, 1)]).advance(2).feed([start(A, 2, view())]);
    assert_eq!(script.violated(), ["jobs"], "the completion is on its own disk");
    let mut script = Script::new();
    script.advance(60).feed([recorded(B, 2)]).advance(20).feed([start(A, 1, view())]);
    assert!(script.violated().is_empty(), "that was another execution");
    let mut script = Script::new();
    script.advance(60).feed([recorded(B, 1), Observation::ProcessExited { host: B }]);
    script.advance(20).feed([start(A, 1, view())]);
    assert!(script.violated().is_empty(), "no live node has the completion");
    let mut script = Script::new();
    script.feed([Observation::Overloaded { host: A, overloaded: true }]);
    script.advance(60).feed([recorded(B, 1)]).advance(20).feed([start(A, 1, view())]);
    assert!(script.violated().is_empty(), "A is overloaded");
    let mut script = Script::new();
    script.feed([Observation::Cloned { host: C, id: NodeId(1) }]);
    script.advance(60).feed([recorded(B, 1)]).advance(20).feed([start(A, 1, view())]);
    assert!(script.violated().is_empty(), "a clone can claim slots in A's name");
    // One slot has finished, so the service is a job. Another slot is then started on two hosts.
    let mut script = Script::new();
    let ended = vec![(SlotId { slot: Slot::Index(0), ..slot_id() }, TemplateId(1))];
    let name = (Key { kind: Kind::Completions, id: 1 }, Stamp { ms: 5, counter: 0 }, NodeId(1));
    let stored = StoredRecord { ended, ..live_record(name) };
    script.feed([Observation::Written { host: B, records: vec![stored] }]).advance(100);
    script.feed(runs(A, 1)).advance(1).feed([start(B, 2, OwnView { once: true, ..view() })]);
    assert_eq!(script.violated(), ["jobs"], "A is running it");
}
