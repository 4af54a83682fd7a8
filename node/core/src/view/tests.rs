//! Tests that the derived state is independent of the order of the inputs.

use membership::clock::Stamp;
use membership::detector::Verdict;
use membership::fact::FactKey;
use membership::member::{EngineState, Health, Profile, Resources};
use membership::record::{Digest, Key, Kind};
use membership::time::Wall;
use proptest::prelude::*;
use serde_json::json;
use shoal_model::slot::{Claim, ClaimPart, Phase, Slot, TaskState, TemplateId};

use super::*;
use crate::desired::completions::{self, CompletionWriter, Completions};
use crate::desired::test_record;
use crate::view::members::Members;

const NODES: u128 = 5;

fn now(ms: u64) -> Now {
    Now { at: Instant(ms), wall: Wall(ms) }
}

/// One input to the view.
#[derive(Clone, Debug)]
enum ViewInput {
    Profile { node: u128, zone: &'static str, cores: u64 },
    Claims { node: u128, service: u128, claims: Vec<(u32, u64, bool, u64)> },
    Verdict { node: u128, down: bool },
    InitialSync { node: u128, settling: bool },
    Labels { node: u128, drained: bool },
    Service { service: u128, replicas: u32, ssd: bool, cores: u64 },
    Removed { service: u128 },
    Refresh,
}

fn view_input() -> impl Strategy<Value = ViewInput> {
    let node = 1..=NODES;
    let service = 1..4u128;
    let claims = proptest::collection::vec((1..7u32, 1..4u64, any::<bool>(), 0..2u64), 0..4);
    prop_oneof![
        (node.clone(), prop::sample::select(vec!["a", "b"]), 1..3u64)
            .prop_map(|(node, zone, cores)| ViewInput::Profile { node, zone, cores }),
        (node.clone(), service.clone(), claims)
            .prop_map(|(node, service, claims)| ViewInput::Claims { node, service, claims }),
        (node.clone(), any::<bool>()).prop_map(|(node, down)| ViewInput::Verdict { node, down }),
        (node.clone(), any::<bool>())
            .prop_map(|(node, settling)| ViewInput::InitialSync { node, settling }),
        (node, any::<bool>()).prop_map(|(node, drained)| ViewInput::Labels { node, drained }),
        (service.clone(), 0..7u32, any::<bool>(), 0..3u64).prop_map(
            |(service, replicas, ssd, cores)| ViewInput::Service { service, replicas, ssd, cores }
        ),
        service.prop_map(|service| ViewInput::Removed { service }),
        Just(ViewInput::Refresh),
    ]
}

struct World {
    view: View,
    verdicts: BTreeMap<NodeId, Verdict>,
    stamp: u64,
}

impl World {
    fn new() -> Self {
        let cell = CellId(0);
        let mut members = Members::new(Some(NodeId(1)), Millis(1_000), Millis::ZERO);
        (1..=NODES).for_each(|id| _ = members.entry(NodeId(id), now(0)));
        let view = view_of(Registers::new(cell), members);
        Self { view, verdicts: BTreeMap::new(), stamp: 0 }
    }

    fn write(&mut self, kind: Kind, id: u128, body: Option<serde_json::Value>) {
        self.stamp += 1;
        self.view.registers.merge(test_record(
            Key { kind, id },
            self.stamp,
            body.map(|body| body.to_string().into_bytes()),
        ));
    }

    fn update_states(&mut self, ms: u64) {
        for change in self.view.membership.members_mut().update_states(&self.verdicts, now(ms)) {
            self.view.host_changed(change.id);
        }
    }

    fn apply(&mut self, input: ViewInput, ms: u64) {
        match input {
            ViewInput::Profile { node, zone, cores } => {
                let member = self.view.membership.members_mut().entry(NodeId(node), now(ms));
                member.profile = Some(profile(node, zone, cores));
                member.health.get_or_insert_with(|| health(false));
                self.view.host_changed(NodeId(node));
                self.update_states(ms);
            }
            ViewInput::Claims { node, service, claims } => {
                let claims = claims.into_iter().map(claim).collect();
                let bytes = membership::wire::encode(&ClaimPart { claims }).unwrap();
                let key = FactKey::Claims { service: ServiceId(service), part: 0 };
                self.view.apply_claims(NodeId(node), key, Some(&bytes)).unwrap();
            }
            ViewInput::Verdict { node, down } => {
                let verdict = if down { Verdict::Down } else { Verdict::Up };
                self.verdicts.insert(NodeId(node), verdict);
                self.update_states(ms);
            }
            ViewInput::InitialSync { node, settling } => {
                let member = self.view.membership.members_mut().entry(NodeId(node), now(ms));
                member.health = Some(health(settling));
                self.view.host_changed(NodeId(node));
                self.update_states(ms);
            }
            ViewInput::Labels { node, drained } => {
                let availability = if drained { "drain" } else { "active" };
                let disk = if ms.is_multiple_of(2) { "ssd" } else { "disk" };
                let body = json!({"Availability": availability, "Labels": {"disk": disk}});
                self.write(Kind::NodeSettings, node, Some(body));
                let changed = self.view.membership.members_mut().read_records(
                    &[NodeId(node)],
                    &self.view.registers,
                    &Default::default(),
                    now(ms),
                );
                changed.into_iter().for_each(|id| self.view.host_changed(id));
                self.update_states(ms);
            }
            ViewInput::Service { service, replicas, ssd, cores } => {
                let constraints = if ssd { vec!["node.labels.disk==ssd"] } else { vec![] };
                let body = json!({"v": 1, "created_ms": 1, "created_counter": 0, "spec": {
                    "Name": format!("s{service}"),
                    "TaskTemplate": {
                        "ContainerSpec": {"Image": "x"},
                        "Placement": {"Constraints": constraints},
                        "Resources": {"Reservations": {"NanoCPUs": cores * 100_000_000}},
                    },
                    "Mode": {"Replicated": {"Replicas": replicas}},
                }});
                self.write(Kind::Service, service, Some(body));
                self.view.services_changed(&[ServiceId(service)]);
            }
            ViewInput::Removed { service } => {
                self.write(Kind::Service, service, None);
                self.view.services_changed(&[ServiceId(service)]);
            }
            ViewInput::Refresh => self.view.refresh(Instant(ms)),
        }
    }

    /// Recomputes the view from scratch from the current inputs.
    fn rebuild(&self, ms: u64) -> View {
        let (registers, members) = (self.view.registers.clone(), self.view.members().clone());
        let mut rebuilt = view_of(registers, members);
        rebuilt.claims = self.view.claims.clone();
        (1..=NODES).for_each(|id| rebuilt.host_changed(NodeId(id)));
        rebuilt.refresh(Instant(ms));
        rebuilt
    }
}

fn view_of(registers: Registers, members: Members) -> View {
    let owner = Some(NodeId(1));
    let mut membership = Membership::new(owner, &Settings::lan(), now(0));
    *membership.members_mut() = members;
    View::from_parts(owner, CellId(0), registers, membership, Millis(1_000))
}

fn profile(node: u128, zone: &str, cores: u64) -> Profile {
    Profile {
        name: format!("n{node}"),
        addr: std::net::SocketAddr::from(([10, 0, 0, 1], 7946)),
        zone: zone.to_owned(),
        labels: BTreeMap::new(),
        capacity: Resources { cpu_milli: cores * 1000, memory_bytes: 1 << 30 },
        os: "linux".to_owned(),
        arch: "x86_64".to_owned(),
        runtime: "docker".to_owned(),
        engine_version: String::new(),
        shoal_version: String::new(),
        protocol_version: membership::wire::PROTOCOL_VERSION,
        placement_version: placement::PLACEMENT_VERSION,
        started: Wall(0),
    }
}

fn health(settling: bool) -> Health {
    let reserved = Resources::default();
    Health { engine: EngineState::Ok, leaving: false, settling, reserved, root: Digest(0) }
}

fn claim((slot, epoch, ready, template): (u32, u64, bool, u64)) -> Claim {
    let phase = if ready { Phase::Ready } else { Phase::Starting };
    let mut claim = claims_tests::claim(epoch, phase);
    claim.slot = Slot::Index(slot);
    claim.task.slot = claim.slot;
    claim.task.template = TemplateId(template);
    claim
}

/// Regression test (seed 4015687486): a drained, previously partitioned host ran a changed one-shot service. A node
/// that had missed the change replaced that task and reran the old work.
#[test]
fn completed_slot_is_not_rerun_to_replace_a_host_with_a_newer_spec() {
    let mut world = World::new();
    let service = ServiceId(1);
    let template = json!({ "ContainerSpec": { "Image": "x" }, "RestartPolicy": { "Condition": "on-failure" } });
    let mode = json!({ "Replicated": { "Replicas": 1 } });
    let spec = json!({ "Name": "s", "TaskTemplate": template, "Mode": mode });
    let body = json!({ "v": 1, "created_ms": 1, "created_counter": 0, "spec": spec });
    world.write(Kind::Service, 1, Some(body));
    world.view.services_changed(&[service]);
    for node in 1..=2 {
        world.apply(ViewInput::Profile { node, zone: "a", cores: 2 }, 1);
    }
    world.apply(ViewInput::Claims { node: 2, service: 1, claims: vec![(1, 3, true, 7)] }, 1);
    world.apply(ViewInput::Labels { node: 2, drained: true }, 1);
    let replaced = |world: &mut World| {
        world.view.refresh(Instant(2));
        let occupancy = world.view.occupancy(service).unwrap();
        occupancy.open().map(|open| open.replaces).collect::<Vec<_>>()
    };
    assert_eq!(replaced(&mut world), [Some(NodeId(2))]);
    let template = world.view.services.get(service).unwrap().active().unwrap().template;
    let writer = CompletionWriter { node: NodeId(3), run_id: 1 };
    let key = completions::key(service, writer, template);
    let registers = &world.view.registers;
    let mut ended = Completions::read_or_empty(&key, registers, service, writer, template);
    ended.done.insert(Slot::Index(1));
    world.view.registers.merge(Record {
        cell: CellId(0),
        key,
        stamp: Stamp { ms: 9, counter: 0 },
        writer: NodeId(3),
        ancestors: Vec::new(),
        body: Some(membership::wire::encode(&ended).unwrap()),
    });
    world.view.services_changed(&[service]);
    assert_eq!(replaced(&mut world), []);
}

/// Regression test (seed 1970260273): misplaced hosts released the slots of a removed service, and nodes that had not
/// read the removal yet took them over.
#[test]
fn lingering_claim_is_not_replaced() {
    let mut world = World::new();
    world.apply(ViewInput::Service { service: 1, replicas: 1, ssd: false, cores: 0 }, 1);
    for node in 1..=2 {
        world.apply(ViewInput::Profile { node, zone: "a", cores: 2 }, 1);
    }
    world.apply(ViewInput::Labels { node: 2, drained: true }, 1);
    let mut replaced = |state| {
        let mut second_claim = claim((1, 3, false, 7));
        second_claim.task.state = state;
        let bytes = membership::wire::encode(&ClaimPart { claims: vec![second_claim] }).unwrap();
        let key = FactKey::Claims { service: ServiceId(1), part: 0 };
        world.view.apply_claims(NodeId(2), key, Some(&bytes)).unwrap();
        world.view.refresh(Instant(2));
        let occupancy = world.view.occupancy(ServiceId(1)).unwrap();
        occupancy.open().map(|open| open.replaces).collect::<Vec<_>>()
    };
    assert_eq!(replaced(TaskState::Starting), [Some(NodeId(2))]);
    assert_eq!(replaced(TaskState::Remove), []);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    /// For any inputs in any order, the incrementally derived state equals the state computed from scratch.
    #[test]
    fn incremental_view_equals_a_view_computed_from_scratch(
        all in proptest::collection::vec(view_input(), 0..60),
    ) {
        let mut world = World::new();
        let end = all.len() as u64 + 1;
        for (ms, input) in all.into_iter().enumerate() {
            world.apply(input, ms as u64);
        }
        world.view.refresh(Instant(end));
        let rebuilt = world.rebuild(end);
        let view = &world.view;
        prop_assert_eq!(
            view.cluster().hosts().collect::<Vec<_>>(),
            rebuilt.cluster().hosts().collect::<Vec<_>>()
        );
        for host in view.cluster().hosts() {
            prop_assert_eq!(view.cluster().load(host.id), rebuilt.cluster().load(host.id));
        }
        prop_assert_eq!(view.placement.unconverged(), rebuilt.placement.unconverged());
        prop_assert_eq!(Vec::from_iter(view.placement.moving()), Vec::from_iter(rebuilt.placement.moving()));
        prop_assert_eq!(
            view.placement.occupancies().keys().collect::<Vec<_>>(),
            rebuilt.placement.occupancies().keys().collect::<Vec<_>>()
        );
        for (id, occupancy) in view.placement.occupancies() {
            let expected = &rebuilt.placement.occupancies()[id];
            prop_assert!(occupancy.is_equivalent(expected), "{occupancy:?}\n{expected:?}");
        }
    }
}

#[test]
fn a_host_is_placed_in_its_pool_when_its_admission_follows_its_profile() {
    let mut world = World::new();
    world.apply(ViewInput::Profile { node: 2, zone: "a", cores: 1 }, 0);
    world.view.refresh(Instant(0));
    let admission = json!({
        "v": 1, "state": "admitted", "name": "h2", "addr": "10.0.0.2:7946", "since_ms": 0, "pool": "edge",
    });
    world.write(Kind::Admission, 2, Some(admission));
    world.view.read_members(&[NodeId(2)], now(1));
    world.view.refresh(Instant(1));
    let labels = &world.view.cluster().host(NodeId(2)).unwrap().engine_labels;
    assert_eq!(labels[shoal_model::spec::pool::POOL_LABEL], "edge");
}

#[test]
fn only_the_records_of_changed_and_new_members_are_parsed() {
    let mut world = World::new();
    let read = |world: &mut World, changed: &[NodeId]| {
        world.view.read_members(changed, now(1));
        let members = world.view.members().iter();
        let labelled = members.filter(|(_, member)| !member.settings.labels.is_empty());
        Vec::from_iter(labelled.map(|(id, _)| id.0))
    };
    assert!(read(&mut world, &[]).is_empty());
    for node in [2, 3, 99] {
        world.write(Kind::NodeSettings, node, Some(json!({"Labels": {"disk": "ssd"}})));
    }
    assert_eq!(read(&mut world, &[NodeId(2), NodeId(99)]), [2]);
    world.view.membership.members_mut().entry(NodeId(99), now(1));
    assert_eq!(read(&mut world, &[]), [2, 99]);
}
