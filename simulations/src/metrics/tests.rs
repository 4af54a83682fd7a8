use membership::id::{Incarnation, NodeId, ServiceId, TaskId};
use shoal_model::slot::{Epoch, TemplateId};

use super::*;
use crate::models::links::HostIx;
use crate::world::observation::OwnView;

const H: [HostIx; 3] = [HostIx(0), HostIx(1), HostIx(2)];

#[derive(Default)]
struct Fixture {
    metrics: RunMetrics,
    truth: GroundTruth,
    tasks: u128,
}

fn slot_id(slot: u32) -> SlotId {
    SlotId { service: ServiceId(1), slot: Slot::Index(slot) }
}

fn secs(at: u64) -> At {
    At::ZERO + Span::secs(at)
}

impl Fixture {
    fn observe(&mut self, at: u64, observation: Observation) {
        self.truth.observe(secs(at), &observation);
        self.metrics.observe(secs(at), &observation, &self.truth);
    }

    fn with_members() -> Self {
        let mut fixture = Self::default();
        for host in H {
            let id = NodeId(u128::from(host.0));
            fixture
                .observe(0, Observation::ProcessStarted { host, id, incarnation: Incarnation(1) });
        }
        fixture.observe(0, Observation::Partitions(vec![H.to_vec()]));
        fixture
    }

    fn view(desired: u64) -> OwnView {
        OwnView { desired, stop_first: true, template: TemplateId(1), ..OwnView::default() }
    }

    fn start(&mut self, at: u64, host: HostIx, slot: u32, template: u64) -> TaskId {
        self.tasks += 1;
        let task = TaskId(self.tasks);
        let (epoch, view) = (Epoch(1), Some(Self::view(3)));
        let template = TemplateId(template);
        self.observe(
            at,
            Observation::Start { host, slot_id: slot_id(slot), task, epoch, template, view },
        );
        task
    }

    fn transition(
        &mut self,
        at: u64,
        host: HostIx,
        slot: u32,
        task: TaskId,
        transition: Transition,
    ) {
        self.observe(at, Observation::Container { host, slot_id: slot_id(slot), task, transition });
    }

    fn start_ready(&mut self, at: u64, host: HostIx, slot: u32) -> TaskId {
        let task = self.start(at, host, slot, 1);
        self.transition(at, host, slot, task, Transition::Ready);
        task
    }

    fn verdict(&mut self, at: u64, by: usize, about: usize, to: MemberState) {
        let about = NodeId(u128::from(H[about].0));
        self.observe(at, Observation::Verdict { host: H[by], about, to });
    }
}

#[test]
fn an_outage_is_timed_from_the_loss_to_the_verdicts_and_to_the_replacements() {
    let mut fixture = Fixture::with_members();
    let (one, two) = (fixture.start_ready(5, H[0], 1), fixture.start_ready(5, H[0], 2));
    fixture.transition(100, H[0], 1, one, Transition::NotReady);
    fixture.transition(100, H[0], 2, two, Transition::NotReady);
    fixture.observe(100, Observation::Partitions(vec![H[1..].to_vec()]));
    fixture.verdict(102, 1, 0, MemberState::Down);
    fixture.verdict(103, 2, 0, MemberState::Down);
    fixture.metrics.on_second(secs(103), &fixture.truth, Some(2));
    fixture.start_ready(104, H[1], 1);
    fixture.start_ready(106, H[2], 2);
    let metrics = &fixture.metrics;
    assert_eq!(metrics.detection.first, [Span::secs(2)]);
    assert_eq!(metrics.detection.per_observer, [Span::secs(2), Span::secs(3)]);
    assert_eq!(metrics.episodes.first, [Span::secs(4)]);
    assert_eq!(metrics.episodes.full, [Span::secs(6)]);
    assert_eq!((metrics.gap_seconds, metrics.false_verdicts, metrics.open_gaps()), (2, 0, 0));
    let expected = StartCounts { created: 2, lost: 2, ..StartCounts::default() };
    assert_eq!((metrics.moves(), metrics.moves().minimum()), (expected, 4));
}

#[test]
fn down_verdict_on_reachable_member_is_false_unless_it_just_returned() {
    let mut fixture = Fixture::with_members();
    fixture.verdict(60, 1, 0, MemberState::Down);
    assert_eq!(fixture.metrics.false_verdicts, 1);
    fixture.observe(100, Observation::Partitions(vec![H[1..].to_vec()]));
    fixture.observe(130, Observation::Partitions(vec![H.to_vec()]));
    fixture.verdict(135, 1, 0, MemberState::Down);
    assert_eq!(fixture.metrics.false_verdicts, 1, "a late effect of the outage");
}

#[test]
fn detection_time_starts_at_the_partition() {
    let mut fixture = Fixture::with_members();
    fixture.observe(200, Observation::Partitions(vec![vec![H[0]], H[1..].to_vec()]));
    fixture.verdict(203, 1, 0, MemberState::Down);
    assert_eq!(fixture.metrics.detection.per_observer, [Span::secs(3)]);
}

#[test]
fn starts_are_classified_by_cause() {
    let mut fixture = Fixture::with_members();
    let one = fixture.start_ready(5, H[0], 1);
    fixture.start(10, H[1], 1, 1);
    fixture.start(11, H[1], 1, 2);
    fixture.transition(12, H[0], 1, one, Transition::NotReady);
    fixture.start(13, H[2], 1, 2);
    fixture.verdict(14, 1, 0, MemberState::Draining);
    fixture.start_ready(15, H[0], 2);
    fixture.start(16, H[1], 2, 1);
    let moves = fixture.metrics.moves();
    let expected =
        StartCounts { created: 2, elsewhere: 1, updated: 1, again: 1, drained: 1, lost: 0 };
    assert_eq!(moves, expected);
    assert_eq!((moves.total(), moves.minimum()), (6, 4));
}

#[test]
fn undesired_slot_is_not_a_gap() {
    let mut fixture = Fixture::with_members();
    let one = fixture.start_ready(5, H[0], 3);
    let view = Some(Fixture::view(2));
    fixture.observe(10, Observation::Stop { host: H[0], slot_id: slot_id(3), task: one, view });
    fixture.transition(10, H[0], 3, one, Transition::NotReady);
    assert_eq!(fixture.metrics.open_gaps(), 0);
    let two = fixture.start_ready(20, H[1], 1);
    fixture.transition(30, H[1], 1, two, Transition::NotReady);
    assert_eq!(fixture.metrics.open_gaps(), 1);
    fixture.observe(31, Observation::Removed { service: ServiceId(1) });
    assert_eq!(fixture.metrics.open_gaps(), 0);
}

#[test]
fn availability_is_measured_from_the_start_of_the_timeline() {
    let mut fixture = Fixture::with_members();
    fixture.metrics.on_second(secs(1), &fixture.truth, Some(4));
    fixture.metrics.measure_from = Some(secs(2));
    fixture.start_ready(2, H[0], 1);
    fixture.metrics.on_second(secs(3), &fixture.truth, Some(4));
    assert_eq!(fixture.metrics.running.least_per_mille, 250);
    assert_eq!(DurationStats::of(&[]), DurationStats::default());
    let times = DurationStats::of(&[Span::secs(3), Span::secs(1), Span::secs(2)]);
    assert_eq!((times.p50_ms, times.max_ms, times.count), (Some(2000), Some(3000), 3));
}

#[test]
fn speed_of_slow_runs_keeps_significant_digits() {
    let speed = |simulated, real| SimSpeed::of(simulated, std::time::Duration::from_secs(real));
    assert_eq!(speed(Span::secs(3600 * 50), 4).hours_per_second, 12.5);
    assert_eq!(speed(Span::secs(900), 1).hours_per_second, 0.25);
    assert_eq!(speed(Span::ms(55_520), 502).hours_per_second, 0.000_031);
    assert_eq!(speed(Span::ZERO, 0).hours_per_second, 0.0);
}
