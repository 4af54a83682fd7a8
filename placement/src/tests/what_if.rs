//! What-if plans match what the nodes then plan, whichever claims they have received so far.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::{NodeId, ServiceId};
use membership::member::Resources;
use proptest::collection::vec;
use proptest::prelude::*;

use super::worlds::{GIB, equal_hosts, host, request, worlds};
use crate::*;

type Services = BTreeMap<ServiceId, ServiceLayout>;
type Forecasts = BTreeMap<ServiceId, PlannedChanges>;

fn layout(
    request: Request,
    count: u32,
    held: BTreeMap<u32, Vec<Holder>>,
) -> (ServiceId, ServiceLayout) {
    let seats = ReplicaClaims::Slots { wanted: (1..=count).collect(), held };
    let service = request.service;
    (
        service,
        ServiceLayout { request, seats, may_start: true, may_pull: true, breaks_first: false },
    )
}

fn slots(layout: &ServiceLayout) -> &BTreeMap<u32, Vec<Holder>> {
    match &layout.seats {
        ReplicaClaims::Slots { held, .. } => held,
        ReplicaClaims::EachHost { .. } => panic!("a global service"),
    }
}

fn cluster(hosts: &[Host], services: &Services) -> Cluster {
    let mut cluster = Cluster::new(hosts.to_vec());
    for layout in services.values() {
        let nodes: Vec<NodeId> = match &layout.seats {
            ReplicaClaims::Slots { held, .. } => {
                held.values().flatten().map(|held| held.node).collect()
            }
            ReplicaClaims::EachHost { on, .. } => on.iter().copied().collect(),
        };
        for node in nodes {
            cluster.add_load(node, &layout.request);
        }
    }
    cluster
}

/// Generates hosts in two zones, and services with some slots already claimed.
fn shared_clusters() -> impl Strategy<Value = (Vec<Host>, Services)> {
    let service = (
        (0..3u64, 0..3u64, 1..30u32),
        vec(proptest::option::weighted(0.8, 0..9usize), 0..30),
        any::<u128>(),
    );
    (2..9u32, vec(service, 1..6)).prop_map(|(hosts, services)| {
        let hosts: Vec<Host> =
            (0..hosts).map(|n| host(n, ["a", "b"][n as usize % 2], 4, 8)).collect();
        let services = services.into_iter().map(|((cpu, gib, count), on, id)| {
            let resources = Resources { cpu_milli: cpu * 250, memory_bytes: gib * GIB / 4 };
            let request = Request { resources, ..request(id) };
            let holder = |at: usize| Holder { node: hosts[at % hosts.len()].id, settled: true };
            let held = on.iter().zip(1..=count);
            let held = held.filter_map(|(at, slot)| Some((slot, vec![holder((*at)?)])));
            layout(request, count, held.collect())
        });
        let services = services.collect();
        (hosts, services)
    })
}

/// Marks a host down and removes its claims.
fn lose(hosts: &mut [Host], services: &mut Services, lost: usize) {
    hosts[lost].accepts = Accepts::No(Closed::Down);
    for layout in services.values_mut() {
        if let ReplicaClaims::Slots { held, .. } = &mut layout.seats {
            held.values_mut().for_each(|claims| claims.retain(|held| held.node != hosts[lost].id));
            held.retain(|_, claims| !claims.is_empty());
        }
    }
}

/// Adds those predicted claims that have been `received`.
fn receive_claims(services: &mut Services, predicted: &Forecasts, received: Vec<bool>) {
    let mut received = received.into_iter().cycle();
    for (id, layout) in services {
        let ReplicaClaims::Slots { held, .. } = &mut layout.seats else { continue };
        for (slot, candidates) in &predicted[id].chosen {
            if received.next().unwrap() {
                held.insert(*slot, vec![Holder { node: candidates[0], settled: false }]);
            }
        }
    }
}

proptest! {
    #[test]
    fn what_if_matches_plan_for_one_service(world in worlds()) {
        let held = world.held.iter().map(|(slot, held)| (*slot + 1, vec![*held])).collect();
        let (id, layout) = layout(world.request.clone(), 45, held);
        let mut services = Services::from([(id, layout)]);
        let mut cluster = world.cluster();
        let misplaced = |held: &Holder| misplaced(&cluster, &world.request, held.node).is_some();
        let stays: BTreeMap<u32, Holder> = world.held.iter()
            .filter(|(_, held)| !misplaced(held)).map(|(slot, held)| (*slot + 1, *held)).collect();
        let open: Vec<u32> = (1..=45).filter(|slot| !stays.contains_key(slot)).collect();
        let plan = plan(&cluster, &world.request, &stays, &open);
        let forecast = plan_what_if(&mut cluster, &mut services).remove(&id).unwrap();
        prop_assert_eq!(forecast.chosen, plan.choices);
        // Compare only the slots: the reasons describe the final state, after the other moves.
        prop_assert!(forecast.pending.keys().eq(plan.pending.keys()));
        for (slot, (from, _)) in &forecast.leaving {
            prop_assert_eq!(world.held[&(slot - 1)].node, *from);
        }
    }

    /// Nodes plan while other nodes' claims arrive. The prediction is the same for any subset of predicted claims that
    /// has arrived.
    #[test]
    fn predicted_claims_do_not_change_the_prediction(
        (mut hosts, mut services) in shared_clusters(), lost in 0..9usize, received in vec(any::<bool>(), 64),
    ) {
        let lost = lost % hosts.len();
        lose(&mut hosts, &mut services, lost);
        let mut before = services.clone();
        let first = plan_what_if(&mut cluster(&hosts, &services), &mut before);
        receive_claims(&mut services, &first, received);
        let mut after = services.clone();
        plan_what_if(&mut cluster(&hosts, &services), &mut after);
        for (id, layout) in &before {
            prop_assert_eq!(slots(layout), slots(&after[id]));
        }
    }

    /// While claims are in flight and none is ready yet, each node's plan matches the prediction, even when several
    /// services share hosts.
    #[test]
    fn plan_together_matches_what_if(
        (mut hosts, mut services) in shared_clusters(), lost in 0..9usize, received in vec(any::<bool>(), 64),
    ) {
        let lost = lost % hosts.len();
        lose(&mut hosts, &mut services, lost);
        let first = plan_what_if(&mut cluster(&hosts, &services), &mut services.clone());
        receive_claims(&mut services, &first, received);
        let mut loads = cluster(&hosts, &services);
        let rosters: Vec<Roster> = services
            .values()
            .map(|layout| {
                let one = slots(layout).iter().map(|(slot, claims)| (*slot, claims[0]));
                Roster::of(&loads, &one.collect())
            })
            .collect();
        let parts: Vec<Part<'_>> = services
            .values()
            .zip(&rosters)
            .map(|(layout, roster)| {
                let ReplicaClaims::Slots { wanted, held } = &layout.seats else { panic!("a global service") };
                let orphans = wanted.iter().copied().filter(|slot| !held.contains_key(slot));
                Part {
                    request: &layout.request,
                    roster,
                    orphans: orphans.collect(),
                    starting: roster.starting().map(|(_, node)| node).collect(),
                    may_start: true,
                }
            })
            .collect();
        let plans = plan_together(&mut loads, &parts);
        for ((id, part), plan) in services.keys().zip(&parts).zip(plans) {
            let mut predicted = first[id].chosen.clone();
            predicted.retain(|slot, _| part.orphans.contains(slot));
            prop_assert_eq!(plan.choices, predicted);
        }
        let untouched = cluster(&hosts, &services);
        for host in &hosts {
            prop_assert_eq!(untouched.load(host.id), loads.load(host.id));
        }
    }

    #[test]
    fn only_lost_slots_move_and_loads_stay_consistent(
        (mut hosts, mut services) in shared_clusters(), lost in 0..9usize,
    ) {
        let lost = lost % hosts.len();
        lose(&mut hosts, &mut services, lost);
        let mut after = services.clone();
        let mut loads = cluster(&hosts, &services);
        let forecasts = plan_what_if(&mut loads, &mut after);
        for (id, layout) in &services {
            for (slot, claims) in slots(layout) {
                prop_assert_eq!(claims, &slots(&after[id])[slot]);
            }
            let forecast = &forecasts[id];
            let ReplicaClaims::Slots { wanted, .. } = &layout.seats else { continue };
            let placed = slots(&after[id]).len() + forecast.pending.len();
            prop_assert_eq!(placed, wanted.len(), "each slot is placed or pending");
        }
        let recomputed = cluster(&hosts, &after);
        for host in &hosts {
            prop_assert_eq!(recomputed.load(host.id), loads.load(host.id));
        }
        let moves = plan_rebalance(&mut loads, &mut after, 500);
        prop_assert!(moves.len() < 500, "rebalancing does not terminate");
        let recomputed = cluster(&hosts, &after);
        for host in &hosts {
            prop_assert_eq!(recomputed.load(host.id), loads.load(host.id));
        }
    }

    #[test]
    fn next_pull_matches_first_host_with_a_pull(world in worlds()) {
        let cluster = world.cluster();
        let expected = cluster.hosts().map(|host| host.id).find_map(|id| {
            pull(&cluster, &world.request, &world.held, id).map(|pull| (id, pull))
        });
        prop_assert_eq!(next_pull(&cluster, &world.request, &world.held), expected);
    }
}

#[test]
fn drain_moves_replicas_that_fit_elsewhere_and_keeps_the_rest() {
    let mut hosts = equal_hosts(3);
    let mut request = request(1);
    request.resources.memory_bytes = 4 * GIB;
    let on = |at: usize| vec![Holder { node: hosts[at].id, settled: true }];
    // Each host fits two replicas, and five of the six are in use.
    let held = BTreeMap::from([(1, on(0)), (2, on(0)), (3, on(1)), (4, on(1)), (5, on(2))]);
    let mut services = Services::from([layout(request, 5, held)]);
    hosts[0].accepts = Accepts::No(Closed::Draining);
    let mut loads = cluster(&hosts, &services);
    let forecast = plan_what_if(&mut loads, &mut services).remove(&ServiceId(1)).unwrap();
    assert_eq!(forecast.leaving.len(), 2);
    assert_eq!(forecast.chosen, BTreeMap::from([(1, vec![hosts[2].id])]));
    assert_eq!(forecast.pending.keys().collect::<Vec<_>>(), [&2]);
    let held = slots(&services[&ServiceId(1)]);
    assert_eq!((held[&1][0].node, held[&2][0].node), (hosts[2].id, hosts[0].id));
    assert_eq!(loads.load(hosts[0].id).unwrap().tasks, 1);
}

#[test]
fn fewer_replicas_stop_the_highest_slots_and_without_a_majority_nothing_starts() {
    let hosts = equal_hosts(2);
    let on = |at: usize| vec![Holder { node: hosts[at].id, settled: true }];
    let (id, mut web) = layout(request(1), 2, BTreeMap::from([(1, on(0)), (4, on(1))]));
    web.may_start = false;
    let mut services = Services::from([(id, web)]);
    let mut loads = cluster(&hosts, &services);
    let forecast = plan_what_if(&mut loads, &mut services).remove(&id).unwrap();
    assert_eq!(forecast.barred, BTreeSet::from([2]));
    assert!(forecast.chosen.is_empty() && forecast.pending.is_empty());
    assert_eq!(slots(&services[&id]).keys().collect::<Vec<_>>(), [&1]);
    assert_eq!(loads.load(hosts[1].id).unwrap().tasks, 0);
}

#[test]
fn service_scaled_to_zero_stops_and_is_not_rebalanced() {
    let hosts = equal_hosts(2);
    let on = vec![Holder { node: hosts[0].id, settled: true }];
    let mut services =
        Services::from([layout(request(1), 0, BTreeMap::from([(1, on.clone()), (2, on)]))]);
    let mut loads = cluster(&hosts, &services);
    assert_eq!(plan_what_if(&mut loads, &mut services)[&ServiceId(1)], PlannedChanges::default());
    assert!(slots(&services[&ServiceId(1)]).is_empty());
    assert_eq!(loads.load(hosts[0].id).unwrap().tasks, 0);
    assert!(plan_rebalance(&mut loads, &mut services, 10).is_empty());
}

#[test]
fn handover_in_progress_is_not_planned_again() {
    let mut hosts = equal_hosts(3);
    hosts[0].accepts = Accepts::No(Closed::Draining);
    let (old, new) = (hosts[0].id, hosts[1].id);
    let claims = vec![Holder { node: old, settled: true }, Holder { node: new, settled: false }];
    let (id, web) = layout(request(1), 1, BTreeMap::from([(1, claims)]));
    let mut services = Services::from([(id, web)]);
    let mut loads = cluster(&hosts, &services);
    let forecast = plan_what_if(&mut loads, &mut services).remove(&id).unwrap();
    assert_eq!(forecast.relieving, BTreeMap::from([(1, (old, new))]));
    assert!(forecast.chosen.is_empty() && forecast.leaving.is_empty());
    assert_eq!(slots(&services[&id])[&1], [Holder { node: new, settled: true }]);
    assert_eq!(loads.load(old).unwrap().tasks, 0);
}

#[test]
fn global_services_follow_their_hosts() {
    let mut hosts = equal_hosts(4);
    hosts[0].accepts = Accepts::No(Closed::Draining);
    hosts[1].accepts = Accepts::No(Closed::Paused);
    let on = BTreeSet::from([hosts[0].id, hosts[1].id, hosts[2].id]);
    let seats = ReplicaClaims::EachHost { on, only: None };
    let (may_start, may_pull, breaks_first) = (true, true, false);
    let layout = ServiceLayout { request: request(1), seats, may_start, may_pull, breaks_first };
    let mut services = Services::from([(ServiceId(1), layout)]);
    let mut loads = cluster(&hosts, &services);
    let forecast = plan_what_if(&mut loads, &mut services).remove(&ServiceId(1)).unwrap();
    assert_eq!(forecast.ends_on.keys().collect::<Vec<_>>(), [&hosts[0].id]);
    assert_eq!(forecast.starts_on, BTreeSet::from([hosts[3].id]));
    assert_eq!(loads.load(hosts[0].id).unwrap().tasks, 0);
    assert_eq!(loads.load(hosts[3].id).unwrap().tasks, 1);
}

#[test]
fn job_is_stop_first_and_keeps_only_due_slots() {
    let mut hosts = equal_hosts(2);
    let mut request = request(1);
    request.resources.memory_bytes = 6 * GIB;
    let on = |at: usize| vec![Holder { node: hosts[at].id, settled: true }];
    let held = BTreeMap::from([(4, on(0)), (6, on(1)), (2, on(1))]);
    let (id, mut job) = layout(request, 0, held);
    job.breaks_first = true;
    let ReplicaClaims::Slots { wanted, .. } = &mut job.seats else { panic!("slots") };
    *wanted = BTreeSet::from([4, 6]);
    let mut services = Services::from([(id, job)]);
    hosts[0].accepts = Accepts::No(Closed::Draining);
    let mut loads = cluster(&hosts, &services);
    let forecast = plan_what_if(&mut loads, &mut services).remove(&id).unwrap();
    // The replica stops even though the other host has no capacity for it.
    assert_eq!(forecast.pending.keys().collect::<Vec<_>>(), [&4]);
    assert_eq!(loads.load(hosts[0].id).unwrap().tasks, 0);
    assert_eq!(loads.load(hosts[1].id).unwrap().tasks, 1);
    assert!(slots(&services[&id])[&4].is_empty() && slots(&services[&id]).len() == 2);
}

#[test]
fn a_global_job_runs_on_the_hosts_that_it_was_executed_for() {
    let hosts = equal_hosts(4);
    let on = BTreeSet::from([hosts[0].id]);
    let only = Some(BTreeSet::from([hosts[0].id, hosts[2].id]));
    let (id, mut job) = layout(request(1), 0, BTreeMap::new());
    job.seats = ReplicaClaims::EachHost { on, only };
    let mut services = Services::from([(id, job)]);
    let mut loads = cluster(&hosts, &services);
    let forecast = plan_what_if(&mut loads, &mut services).remove(&id).unwrap();
    assert_eq!(forecast.starts_on, BTreeSet::from([hosts[2].id]));
}

#[test]
fn new_host_is_filled_only_by_rebalancing() {
    let hosts = equal_hosts(3);
    let on = |at: usize| vec![Holder { node: hosts[at].id, settled: true }];
    let held = (1..=8).map(|slot| (slot, on(slot as usize % 2))).collect();
    let mut services = Services::from([layout(request(1), 8, held)]);
    let mut loads = cluster(&hosts, &services);
    let forecast = plan_what_if(&mut loads, &mut services).remove(&ServiceId(1)).unwrap();
    assert_eq!(forecast, PlannedChanges::default());
    let moves = plan_rebalance(&mut loads, &mut services.clone(), 100);
    assert_eq!(moves.len(), 2);
    assert!(moves.iter().all(|step| step.to == hosts[2].id));
    services.get_mut(&ServiceId(1)).unwrap().may_pull = false;
    assert!(plan_rebalance(&mut cluster(&hosts, &services), &mut services, 100).is_empty());
}
