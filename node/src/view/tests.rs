//! What follows from what was heard, in whatever order it came.

use membership::clock::Stamp;
use membership::detector::Verdict;
use membership::fact::FactKey;
use membership::member::{EngineState, Health, Profile, Resources};
use membership::record::{Digest, Key, Kind};
use membership::time::Wall;
use proptest::prelude::*;
use serde_json::json;

use super::*;
use crate::desired::completions::{self, Completions, Writer};
use crate::slot::{Claim, ClaimPart, Phase, Slot, TaskState, TemplateId};

const NODES: u128 = 5;

fn now(ms: u64) -> Now {
    Now { at: Instant(ms), wall: Wall(ms) }
}

/// One piece of news.
#[derive(Clone, Debug)]
enum News {
    Profile { node: u128, zone: &'static str, cores: u64 },
    Claims { node: u128, service: u128, claims: Vec<(u32, u64, bool, u64)> },
    Verdict { node: u128, down: bool },
    Settling { node: u128, settling: bool },
    Labels { node: u128, drained: bool },
    Service { service: u128, replicas: u32, ssd: bool, cores: u64 },
    Removed { service: u128 },
    Refresh,
}

fn news() -> impl Strategy<Value = News> {
    let node = 1..=NODES;
    let service = 1..4u128;
    let claims = proptest::collection::vec((1..7u32, 1..4u64, any::<bool>(), 0..2u64), 0..4);
    prop_oneof![
        (node.clone(), prop::sample::select(vec!["a", "b"]), 1..3u64)
            .prop_map(|(node, zone, cores)| News::Profile { node, zone, cores }),
        (node.clone(), service.clone(), claims).prop_map(|(node, service, claims)| News::Claims {
            node,
            service,
            claims
        }),
        (node.clone(), any::<bool>()).prop_map(|(node, down)| News::Verdict { node, down }),
        (node.clone(), any::<bool>())
            .prop_map(|(node, settling)| News::Settling { node, settling }),
        (node, any::<bool>()).prop_map(|(node, drained)| News::Labels { node, drained }),
        (service.clone(), 0..7u32, any::<bool>(), 0..3u64).prop_map(
            |(service, replicas, ssd, cores)| News::Service { service, replicas, ssd, cores }
        ),
        service.prop_map(|service| News::Removed { service }),
        Just(News::Refresh),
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
        self.view.registers.merge(Record {
            cell: CellId(0),
            key: Key { kind, id },
            stamp: Stamp { ms: self.stamp, counter: 0 },
            writer: NodeId(1),
            ancestors: Vec::new(),
            body: body.map(|body| body.to_string().into_bytes()),
        });
    }

    fn judge(&mut self, ms: u64) {
        for turn in self.view.members.judge(&self.verdicts, now(ms)) {
            self.view.host_changed(turn.id);
        }
    }

    fn apply(&mut self, news: News, ms: u64) {
        match news {
            News::Profile { node, zone, cores } => {
                let known = self.view.members.entry(NodeId(node), now(ms));
                known.profile = Some(profile(node, zone, cores));
                known.health.get_or_insert_with(|| health(false));
                self.view.host_changed(NodeId(node));
                self.judge(ms);
            }
            News::Claims { node, service, claims } => {
                let claims = claims.into_iter().map(claim).collect();
                let bytes = membership::wire::encode(&ClaimPart { claims }).unwrap();
                let key = FactKey::Claims { service: ServiceId(service), part: 0 };
                self.view.take_claims(NodeId(node), key, Some(&bytes)).unwrap();
            }
            News::Verdict { node, down } => {
                let verdict = if down { Verdict::Down } else { Verdict::Up };
                self.verdicts.insert(NodeId(node), verdict);
                self.judge(ms);
            }
            News::Settling { node, settling } => {
                let known = self.view.members.entry(NodeId(node), now(ms));
                known.health = Some(health(settling));
                self.view.host_changed(NodeId(node));
                self.judge(ms);
            }
            News::Labels { node, drained } => {
                let availability = if drained { "drain" } else { "active" };
                let disk = if ms.is_multiple_of(2) { "ssd" } else { "disk" };
                let body = json!({"Availability": availability, "Labels": {"disk": disk}});
                self.write(Kind::NodeSettings, node, Some(body));
                let changed = self.view.members.read_records(&self.view.registers, now(ms));
                changed.into_iter().for_each(|id| self.view.host_changed(id));
                self.judge(ms);
            }
            News::Service { service, replicas, ssd, cores } => {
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
            News::Removed { service } => {
                self.write(Kind::Service, service, None);
                self.view.services_changed(&[ServiceId(service)]);
            }
            News::Refresh => self.view.refresh(Instant(ms)),
        }
    }

    /// All that follows, worked out from what is known now and nothing else.
    fn anew(&self, ms: u64) -> View {
        let (registers, members) = (self.view.registers.clone(), self.view.members.clone());
        let mut anew = view_of(registers, members);
        anew.claims = self.view.claims.clone();
        (1..=NODES).for_each(|id| anew.host_changed(NodeId(id)));
        anew.refresh(Instant(ms));
        anew
    }
}

fn view_of(registers: Registers, members: Members) -> View {
    let whose = Some(NodeId(1));
    let jury = Jury::new(whose, &membership::detector::Timing::lan());
    View::of(whose, CellId(0), registers, members, jury, Millis(1_000))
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
        protocol_version: 1,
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

/// Seed 4015687486: a drained host that had been cut off ran a changed one-shot service, and who had not heard of the change
/// relieved it, and did the old work again.
#[test]
fn finished_work_is_not_begun_again_to_relieve_a_host_that_has_heard_of_a_change() {
    let mut world = World::new();
    let service = ServiceId(1);
    let template = json!({ "ContainerSpec": { "Image": "x" }, "RestartPolicy": { "Condition": "on-failure" } });
    let mode = json!({ "Replicated": { "Replicas": 1 } });
    let spec = json!({ "Name": "s", "TaskTemplate": template, "Mode": mode });
    let body = json!({ "v": 1, "created_ms": 1, "created_counter": 0, "spec": spec });
    world.write(Kind::Service, 1, Some(body));
    world.view.services_changed(&[service]);
    for node in 1..=2 {
        world.apply(News::Profile { node, zone: "a", cores: 2 }, 1);
    }
    world.apply(News::Claims { node: 2, service: 1, claims: vec![(1, 3, true, 7)] }, 1);
    world.apply(News::Labels { node: 2, drained: true }, 1);
    let relieved = |world: &mut World| {
        world.view.refresh(Instant(2));
        let standing = world.view.standing(service).unwrap();
        standing.open().map(|open| open.relieves).collect::<Vec<_>>()
    };
    assert_eq!(relieved(&mut world), [Some(NodeId(2))]);
    let template = world.view.services.get(service).unwrap().active().unwrap().template;
    let writer = Writer { node: NodeId(3), life: 1 };
    let key = completions::key(service, writer, template);
    let registers = &world.view.registers;
    let mut ended = Completions::under(&key, registers, service, writer, template);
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
    assert_eq!(relieved(&mut world), []);
}

/// Seed 1970260273: hosts that were not to run a service any more let go of its slots when it was removed, and who had not read of
/// that yet relieved them.
#[test]
fn who_lets_go_for_a_removal_is_relieved_by_nobody() {
    let mut world = World::new();
    world.apply(News::Service { service: 1, replicas: 1, ssd: false, cores: 0 }, 1);
    for node in 1..=2 {
        world.apply(News::Profile { node, zone: "a", cores: 2 }, 1);
    }
    world.apply(News::Labels { node: 2, drained: true }, 1);
    let mut relieved = |state| {
        let mut of_two = claim((1, 3, false, 7));
        of_two.task.state = state;
        let bytes = membership::wire::encode(&ClaimPart { claims: vec![of_two] }).unwrap();
        let key = FactKey::Claims { service: ServiceId(1), part: 0 };
        world.view.take_claims(NodeId(2), key, Some(&bytes)).unwrap();
        world.view.refresh(Instant(2));
        let standing = world.view.standing(ServiceId(1)).unwrap();
        standing.open().map(|open| open.relieves).collect::<Vec<_>>()
    };
    assert_eq!(relieved(TaskState::Starting), [Some(NodeId(2))]);
    assert_eq!(relieved(TaskState::Remove), []);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    /// Whatever came in whatever order, what follows is what would follow from scratch.
    #[test]
    fn what_is_kept_up_to_date_is_what_is_worked_out_anew(
        all in proptest::collection::vec(news(), 0..60),
    ) {
        let mut world = World::new();
        let end = all.len() as u64 + 1;
        for (ms, news) in all.into_iter().enumerate() {
            world.apply(news, ms as u64);
        }
        world.view.refresh(Instant(end));
        let anew = world.anew(end);
        let view = &world.view;
        prop_assert_eq!(
            view.cluster.hosts().collect::<Vec<_>>(),
            anew.cluster.hosts().collect::<Vec<_>>()
        );
        for host in view.cluster.hosts() {
            prop_assert_eq!(view.cluster.load(host.id), anew.cluster.load(host.id));
        }
        prop_assert_eq!(&view.restless, &anew.restless);
        prop_assert_eq!(&view.moving, &anew.moving);
        prop_assert_eq!(
            view.standings.keys().collect::<Vec<_>>(),
            anew.standings.keys().collect::<Vec<_>>()
        );
        for (id, standing) in &view.standings {
            prop_assert!(standing.stands_like(&anew.standings[id]), "{standing:?}\n{:?}", anew.standings[id]);
        }
    }
}
