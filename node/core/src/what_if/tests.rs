//! Tests of what-if plans on hand-built snapshots. The `simulations` crate checks that running nodes behave as planned.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::{NodeId, ServiceId, TaskId};
use membership::member::{MemberState, Resources};
use membership::time::{Millis, Wall};
use placement::{Accepts, Closed, Constraint, Host, Request};
use shoal_model::slot::{Epoch, Phase};
use shoal_model::spec::rebalance::Rebalancing;

use crate::view::quorum::Suffrage;
use crate::what_if::changes::MAX_ADDED;
use crate::what_if::explanation::SlotOutcome;
use crate::what_if::*;

const GIB: u64 = 1 << 30;

pub(super) fn node(number: u32) -> NodeId {
    NodeId(u128::from(number + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835))
}

fn member(number: u32, zone: &str) -> MemberSnapshot {
    let name = format!("h{number}");
    MemberSnapshot {
        name: name.clone(),
        state: MemberState::Alive,
        reason: String::new(),
        availability: Availability::Active,
        belongs: true,
        is_restricted: false,
        suffrage: Suffrage::Voter,
        admitted_ms: 0,
        counted: true,
        syncing: false,
        host: Some(Host {
            name,
            zone: zone.to_owned(),
            ip: [10, 0, 0, number as u8].into(),
            capacity: Resources { cpu_milli: 4000, memory_bytes: 8 * GIB },
            ..Host::new(node(number))
        }),
    }
}

/// Returns a snapshot of identical hosts that alternate between zones a and b.
pub(super) fn hosts(count: u32) -> Snapshot {
    let members = (0..count).map(|n| (node(n), member(n, ["a", "b"][n as usize % 2])));
    Snapshot {
        relays: RelayMap::default(),
        addresses: BTreeMap::new(),
        running_backups: Vec::new(),
        me: node(0),
        members: members.collect(),
        services: BTreeMap::new(),
        lost: 0,
        timeouts: PlanTimeouts {
            fence_after: Millis(20_000),
            fence_wait: Millis(40_000),
            lease_term: Millis(5_000),
            rebalance_after: Some(Millis(30_000)),
            takeover_delay: Millis(1_000),
        },
        caveats: Vec::new(),
    }
}

pub(super) fn holding(on: u32) -> ClaimSnapshot {
    ClaimSnapshot {
        node: node(on),
        live: true,
        epoch: Epoch(9),
        phase: Phase::Ready,
        failures: 0,
        task: TaskId(1),
        created: Wall(0),
        since: Wall(0),
        error: None,
    }
}

pub(super) fn wants(id: u128, replicas: u32) -> DesiredService {
    DesiredService {
        gaps: Default::default(),
        request: Request { service: ServiceId(id), ..Request::default() },
        mode: Mode::Replicated,
        replicas,
        partition: Partition::Available,
        has_tie_breaker: false,
        rolling: false,
        rebalancing: Rebalancing::UnlessOnlyReplica,
        stop_first: false,
        has_unique_replicas: false,
        is_member_group: false,
        local_volumes: Vec::new(),
        replicated_volumes: Vec::new(),
        volume_roles: VolumeRoles::default(),
        finished: BTreeSet::new(),
        job: None,
        tenancy: Default::default(),
    }
}

/// Returns a service whose slots are claimed by these hosts, in order.
pub(super) fn service(name: &str, wants: DesiredService, on: &[u32]) -> ServiceSnapshot {
    let slot = |index: usize, host: u32| match wants.mode {
        mode if mode.is_global() => Slot::Node(node(host)),
        _ => Slot::Index(index as u32 + 1),
    };
    ServiceSnapshot {
        name: name.to_owned(),
        claims: on
            .iter()
            .enumerate()
            .map(|(index, host)| (slot(index, *host), vec![holding(*host)]))
            .collect(),
        desired: Some(wants),
        idle: None,
        pending: Default::default(),
        count: None,
        gate: None,
        preempted: Default::default(),
    }
}

/// Adds the service `web`, with id 1.
pub(super) fn with_web(mut snapshot: Snapshot, wants: DesiredService, on: &[u32]) -> Snapshot {
    snapshot.services.insert(ServiceId(1), service("web", wants, on));
    snapshot
}

pub(super) fn plan(snapshot: &Snapshot, changes: &[PlanChange]) -> WhatIfPlan {
    snapshot.what_if(changes).expect("the changes are valid")
}

#[test]
fn plan_reports_failover_from_a_lost_host() {
    let snapshot = with_web(hosts(4), wants(1, 8), &[0, 1, 2, 3, 0, 1, 2, 3]);
    // The result is the same on the host that is lost.
    for me in [0, 2] {
        let snapshot = Snapshot { me: node(me), ..snapshot.clone() };
        let result = plan(&snapshot, &[PlanChange::Kill(node(2))]);
        assert_eq!(result.description, "lose h2");
        assert_eq!(
            result.summary(),
            "2 replicas of lost hosts would start elsewhere; nothing would be left waiting"
        );
        let web = &result.services[0];
        assert_eq!((web.running, web.desired), ((8, 8), (8, 8)));
        let moved: Vec<_> = web.moves.iter().map(|m| (m.slot, m.kind, m.from)).collect();
        let from = |slot| (Slot::Index(slot), MoveKind::Failover, Some(node(2)));
        assert_eq!(moved, [from(3), from(7)]);
        // The zone that lost a host gets one of the two, each other host at most one.
        assert_eq!(web.spread[1].values().max(), Some(&3), "{:?}", web.spread);
        let lost = result.hosts.iter().find(|host| host.id == node(2)).unwrap();
        assert_eq!(lost.state, (Some(MemberState::Alive), MemberState::Down));
        assert_eq!(lost.loads.each_ref().map(|load| load.tasks), [2, 0, 0]);
        assert_eq!(result.quorum, (3, 4));
    }
}

#[test]
fn pending_slots_have_a_reason_and_existing_ones_are_marked() {
    let mut wants = wants(1, 4);
    wants.request.resources.memory_bytes = 5 * GIB;
    let snapshot = with_web(hosts(3), wants, &[0, 1, 2]);
    let now = plan(&snapshot, &[PlanChange::Pause(node(0))]);
    assert_eq!(now.pending(), (1, 1));
    let result = plan(&snapshot, &[PlanChange::Kill(node(1))]);
    assert_eq!(result.pending(), (2, 1));
    assert!(!result.is_fully_placed());
    let waiting = &result.services[0].pending[0];
    assert_eq!((waiting.slot, waiting.already), (Slot::Index(2), false));
    assert!(
        waiting.reason.contains("2 nodes have less than 5 GiB free: 3, 3 GiB"),
        "{}",
        waiting.reason
    );
    assert!(waiting.reason.contains("h1 is down"), "{}", waiting.reason);
    assert!(
        result
            .summary()
            .ends_with("2 replicas would wait for a host; 1 of these are already waiting")
    );
    // With a drain instead, a replica that has no other host keeps running.
    let result = plan(&snapshot, &[PlanChange::Drain(node(1))]);
    let stays = result.services[0].pending.iter().find(|w| w.stays_on.is_some()).unwrap();
    assert_eq!((stays.slot, stays.stays_on), (Slot::Index(2), Some(node(1))));
    assert!(stays.reason.starts_with("h1 is draining: no suitable node"), "{}", stays.reason);
    assert_eq!(result.services[0].running, (3, 3));
    // A copy of an existing host has capacity for the pending replica.
    let new = NewHost { like: Some(node(1)), name: "new-1".to_owned(), ..NewHost::default() };
    let result = plan(&snapshot, &[PlanChange::Add(Box::new(new))]);
    assert_eq!(result.pending(), (0, 0));
    assert!(result.hosts.iter().any(|host| host.name == "new-1" && !host.tight));
}

#[test]
fn losing_the_majority_blocks_starts_and_stops_fenced_services() {
    let kinds = [Partition::Available, Partition::Majority, Partition::Fenced];
    let mut snapshot = hosts(5);
    for (number, partition) in kinds.into_iter().enumerate() {
        let id = number as u128 + 1;
        let wants = DesiredService { partition, ..wants(id, 5) };
        snapshot
            .services
            .insert(ServiceId(id), service(["a", "m", "f"][number], wants, &[0, 1, 2, 3, 4]));
    }
    let result = plan(&snapshot, &[0, 1, 2].map(|n| PlanChange::Kill(node(n))));
    let by = |name: &str| result.services.iter().find(|s| s.name == name).unwrap();
    assert_eq!((by("a").moves.len(), by("a").pending.len(), by("a").running), (3, 0, (5, 5)));
    assert_eq!((by("m").moves.len(), by("m").pending.len(), by("m").running), (0, 3, (5, 2)));
    assert!(by("m").pending[0].reason.contains("no majority: 2 of 5"), "{:?}", by("m").pending);
    assert_eq!((by("f").stops.len(), by("f").pending.len(), by("f").running), (2, 5, (5, 0)));
    assert!(by("f").stops[0].reason.contains("it stops after 20.0 s"), "{:?}", by("f").stops);
    assert!(result.notes.iter().any(|note| note.starts_with("no majority")), "{:?}", result.notes);
    // With one more live member there is a majority, and the fenced service waits before failing over.
    let result = plan(&snapshot, &[0, 1].map(|n| PlanChange::Kill(node(n))));
    let fenced = result.services.iter().find(|s| s.name == "f").unwrap();
    assert_eq!((fenced.moves.len(), fenced.stops.len()), (2, 0));
    assert!(fenced.remarks[0].contains("only after 40.0 s"), "{:?}", fenced.remarks);
}

#[test]
fn unreplicated_data_is_reported_and_prevents_rebalancing() {
    let mut snapshot = hosts(3);
    let wants = DesiredService {
        local_volumes: vec!["db".to_owned()],
        rebalancing: Rebalancing::Never,
        ..wants(1, 4)
    };
    snapshot.services.insert(ServiceId(1), service("data", wants, &[0, 0, 1, 1]));
    let idle = plan(&snapshot, &[]);
    assert!(idle.services[0].rebalancing.is_empty() && idle.services[0].remarks.is_empty());
    let lost = plan(&snapshot, &[PlanChange::Kill(node(0))]);
    assert_eq!(lost.services[0].moves.len(), 2);
    let remarks = &lost.services[0].remarks;
    assert!(remarks[0].contains("the data of volume db stays on"), "{remarks:?}");
    let reason = snapshot.explainer().explain_slot(ServiceId(1), Slot::Index(1)).unwrap();
    assert!(reason.text.contains("the data of volume db stays on"), "{}", reason.text);
    // The data does not stay behind if the volume is replicated.
    if let Some(wants) = snapshot.services.get_mut(&ServiceId(1)).and_then(|s| s.desired.as_mut()) {
        wants.replicated_volumes = vec!["db".to_owned()];
    }
    let lost = plan(&snapshot, &[PlanChange::Kill(node(0))]);
    let remarks = &lost.services[0].remarks;
    assert!(remarks[0].contains("the data of volume db moves with its replica"), "{remarks:?}");
    if let Some(wants) = snapshot.services.get_mut(&ServiceId(1)).and_then(|s| s.desired.as_mut()) {
        wants.partition = Partition::Fenced;
    }
    let lost = plan(&snapshot, &[PlanChange::Kill(node(0))]);
    let remarks = &lost.services[0].remarks;
    assert!(remarks[0].contains("only after 5.0 s"), "{remarks:?}");
    let reason = snapshot.explainer().explain_slot(ServiceId(1), Slot::Index(1)).unwrap();
    assert!(!reason.text.contains("stays on"), "{}", reason.text);
}

#[test]
fn failover_throttling_is_predicted_only_in_large_clusters() {
    let brakes = |host_count: u32, lost: u32, lately: usize| {
        let snapshot = Snapshot { lost: lately, ..hosts(host_count) };
        let killed: Vec<PlanChange> = (0..lost).map(|n| PlanChange::Kill(node(n))).collect();
        plan(&snapshot, &killed)
            .notes
            .iter()
            .any(|note| note.contains("would be started gradually"))
    };
    assert!(brakes(25, 6, 0));
    assert!(!brakes(25, 5, 0));
    assert!(brakes(25, 1, 5), "five were lost a moment ago");
    assert!(!brakes(20, 10, 0));
}

#[test]
fn scaling_labels_and_global_services() {
    let mut snapshot = with_web(hosts(3), wants(1, 3), &[0, 1, 2]);
    let fast = Constraint::parse("node.labels.disk==ssd").unwrap();
    let mut global = DesiredService { mode: Mode::Global, ..wants(2, 0) };
    global.request.constraints = vec![fast];
    let host = |snapshot: &mut Snapshot, n: u32| {
        let host = snapshot.members.get_mut(&node(n)).unwrap().host.as_mut().unwrap();
        host.node_labels.insert("disk".to_owned(), "ssd".to_owned());
    };
    host(&mut snapshot, 0);
    snapshot.services.insert(ServiceId(2), service("agent", global, &[0]));
    let web =
        |result: &WhatIfPlan| result.services.iter().find(|s| s.name == "web").unwrap().clone();
    let result = plan(&snapshot, &[PlanChange::Scale { service: ServiceId(1), replicas: 1 }]);
    let stops: Vec<Slot> = web(&result).stops.iter().map(|stop| stop.slot).collect();
    assert_eq!(stops, [Slot::Index(2), Slot::Index(3)]);
    assert_eq!((web(&result).desired, web(&result).running), ((3, 1), (3, 1)));
    let result = plan(&snapshot, &[PlanChange::Scale { service: ServiceId(1), replicas: 5 }]);
    assert_eq!(web(&result).moves.iter().filter(|m| m.kind == MoveKind::Start).count(), 2);

    let label = |key: &str| ("disk".to_owned(), key.to_owned());
    let (key, value) = label("ssd");
    let result = plan(
        &snapshot,
        &[
            PlanChange::SetLabel { node: node(1), key: key.clone(), value },
            PlanChange::RemoveLabel { node: node(0), key },
        ],
    );
    let agent = result.services.iter().find(|s| s.name == "agent").unwrap();
    assert_eq!(agent.moves.iter().map(|m| m.to).collect::<Vec<_>>(), [node(1)]);
    assert_eq!(agent.stops.iter().map(|s| s.node).collect::<Vec<_>>(), [node(0)]);
    assert!(agent.stops[0].reason.contains("does not satisfy node.labels.disk==ssd"));
    let result = plan(&snapshot, &[PlanChange::Kill(node(0))]);
    let agent = result.services.iter().find(|s| s.name == "agent").unwrap();
    assert!(agent.stops[0].reason.contains("lost with its host"), "{:?}", agent.stops);
    assert_eq!(agent.running, (1, 0));
    assert!(result.is_fully_placed(), "a global service does not wait for other hosts");
}

#[test]
fn reactivated_host_is_filled_if_rebalancing_is_enabled() {
    let mut snapshot = with_web(hosts(3), wants(1, 8), &[0, 1, 0, 1, 0, 1, 0, 1]);
    let empty = snapshot.members.get_mut(&node(2)).unwrap();
    (empty.state, empty.availability) = (MemberState::Draining, Availability::Drain);
    empty.host.as_mut().unwrap().accepts = Accepts::No(Closed::Draining);
    let result = plan(&snapshot, &[PlanChange::Activate(node(2))]);
    assert!(result.services[0].moves.is_empty());
    assert!(
        result.services[0]
            .rebalancing
            .iter()
            .all(|m| m.to == node(2) && m.kind == MoveKind::Rebalance)
    );
    assert!(result.moves(MoveKind::Rebalance) >= 2, "{}", result.summary());
    snapshot.timeouts.rebalance_after = None;
    let result = plan(&snapshot, &[PlanChange::Activate(node(2))]);
    assert_eq!(result.moves(MoveKind::Rebalance), 0);
    assert!(result.notes.iter().any(|note| note.contains("is disabled")), "{:?}", result.notes);
}

#[test]
fn invalid_changes_are_rejected() {
    let mut snapshot = with_web(hosts(3), wants(1, 3), &[0, 1, 2]);
    snapshot.members.get_mut(&node(1)).unwrap().state = MemberState::Unstable;
    snapshot.members.get_mut(&node(2)).unwrap().host = None;
    let refused = |change: PlanChange| snapshot.what_if(&[change]).unwrap_err().to_string();
    assert!(refused(PlanChange::Kill(NodeId(7))).ends_with("is not a member"));
    assert!(refused(PlanChange::Drain(node(1))).starts_with("node h1 is unstable"));
    let key = "rack".to_owned();
    assert!(
        refused(PlanChange::RemoveLabel { node: node(0), key: key.clone() }).contains("no such")
    );
    let value = String::new();
    assert!(
        refused(PlanChange::SetLabel { node: node(2), key, value }).contains("has not reported")
    );
    let service = ServiceId(9);
    assert!(refused(PlanChange::Scale { service, replicas: 1 }).contains("not found"));
    let (service, replicas) = (ServiceId(1), 1 << 40);
    assert!(refused(PlanChange::Scale { service, replicas }).contains("can have at most"));
    let many = vec![PlanChange::Add(Box::default()); MAX_ADDED + 1];
    assert_eq!(snapshot.what_if(&many).unwrap_err(), ChangeError::TooManyHosts);
}

#[test]
fn explanation_gives_the_outcome_for_a_replica() {
    let mut snapshot = with_web(hosts(4), wants(1, 5), &[0, 1, 2, 3]);
    let fate = |snapshot: &Snapshot, slot| {
        let reason = snapshot.explainer().explain_slot(ServiceId(1), Slot::Index(slot)).unwrap();
        (reason.outcome, reason.text)
    };
    assert!(matches!(fate(&snapshot, 1).0, SlotOutcome::StaysFirst));
    assert!(matches!(fate(&snapshot, 5).0, SlotOutcome::Due { .. }));
    assert_eq!(fate(&snapshot, 6).0, SlotOutcome::NotDesired);
    assert_eq!(snapshot.slots(ServiceId(1)).len(), 5);

    snapshot.members.get_mut(&node(0)).unwrap().host.as_mut().unwrap().accepts =
        Accepts::No(Closed::Draining);
    let (drained, text) = fate(&snapshot, 1);
    assert!(matches!(drained, SlotOutcome::Leaves { to } if to != node(0)), "{text}");
    assert!(text.contains("h0 is draining, so it leaves"), "{text}");
    let reason = snapshot.explainer().explain_slot(ServiceId(1), Slot::Index(1)).unwrap();
    let here = reason.hosts.iter().find(|host| host.is_owner).unwrap();
    assert_eq!((here.rank, here.reason.as_str()), (None, "is draining"));
    assert_eq!(reason.hosts[0].reason, "is first");

    let claims = snapshot.services.get_mut(&ServiceId(1)).unwrap().claims.get_mut(&Slot::Index(1));
    claims.unwrap().push(ClaimSnapshot { phase: Phase::Starting, ..holding(3) });
    assert_eq!(fate(&snapshot, 1).0, SlotOutcome::HandedOver { to: node(3) });

    let uneven = with_web(hosts(2), wants(1, 4), &[0, 0, 0, 0]);
    let pulled =
        (1..=4).filter(|s| matches!(fate(&uneven, *s).0, SlotOutcome::Rebalanced { .. })).count();
    assert_eq!(pulled, 2, "two of four");
    let sticky = (1..=4).filter(|s| fate(&uneven, *s).0 == SlotOutcome::StaysSticky).count();
    assert_eq!(sticky, 2, "for the others h1 would be the fresh choice");
}

#[test]
fn a_global_service_is_explained_on_each_host() {
    let mut global = DesiredService { mode: Mode::Global, ..wants(1, 0) };
    global.request.constraints = vec![Constraint::parse("node.hostname!=h2").unwrap()];
    let snapshot = with_web(hosts(3), global, &[0]);
    let fate = |n: u32| {
        snapshot.explainer().explain_slot(ServiceId(1), Slot::Node(node(n))).unwrap().outcome
    };
    assert_eq!(fate(0), SlotOutcome::StaysFirst);
    assert_eq!(fate(1), SlotOutcome::Due { to: node(1) });
    assert_eq!(fate(2), SlotOutcome::Pending);
    let reason = snapshot.explainer().explain_slot(ServiceId(1), Slot::Node(node(2))).unwrap();
    assert!(reason.text.contains("h2 does not satisfy node.hostname!=h2"), "{}", reason.text);
    let explanation = snapshot.explainer().explain_slot(ServiceId(1), Slot::Index(3)).unwrap();
    assert_eq!(explanation.outcome, SlotOutcome::NotDesired);
    assert!(snapshot.explainer().explain_slot(ServiceId(7), Slot::Index(1)).is_none());
}
