use super::*;

/// For each service: its namespace's name and share, its priority, its replicas, and their cores and GiB.
type Row = (&'static str, Share, i32, u32, (u64, u64));

fn weight(weight: u32) -> Share {
    Share { weight, ..Share::default() }
}

/// The owed and the admitted replicas of each service, on one host of this size.
fn divide(size: (u64, u64), rows: &[Row]) -> Vec<(usize, usize)> {
    divide_with_kept(size, rows, 0)
}

/// The same while `kept` replicas of the first service run and cannot be preempted.
fn divide_with_kept((cores, gib): (u64, u64), rows: &[Row], kept: u32) -> Vec<(usize, usize)> {
    let resources =
        |(cores, gib): (u64, u64)| Resources { cpu_milli: cores * 1_000, memory_bytes: gib << 30 };
    let host = Host { capacity: resources((cores, gib)), ..Host::new(NodeId(1)) };
    let requests = Vec::from_iter((0..).zip(rows).map(|(id, row)| Request {
        service: ServiceId(id),
        resources: resources(row.4),
        ..Request::default()
    }));
    let mut demands = Vec::from_iter(requests.iter().zip(rows).map(
        |(request, (name, share, priority, replicas, _))| {
            let namespace = (!name.is_empty()).then(|| {
                Arc::new(Namespace {
                    name: (*name).to_owned(),
                    share: *share,
                    ..Namespace::default()
                })
            });
            Demand {
                request,
                tenancy: Tenancy { priority: *priority, namespace, ..Tenancy::default() },
                slots: Some((1..=*replicas).collect()),
                hosts: Vec::new(),
                holders: Vec::new(),
            }
        },
    ));
    demands[0].holders = (1..=kept).map(|slot| (slot, host.id)).collect();
    let ranks = Ranks::compute(&demands, &Cluster::new([host]));
    let count = |Demand { request, slots, .. }: &Demand<'_>| {
        let admitted =
            || slots.iter().flatten().filter(|slot| **slot < ranks.first_excess(request.service));
        (
            admitted().filter(|slot| ranks.of(request.service, **slot).is_owed).count(),
            admitted().count(),
        )
    };
    demands.iter().map(count).collect()
}

#[test]
fn dominant_shares_are_equal() {
    assert_eq!(
        divide((9, 18), &[("a", weight(1), 0, 9, (1, 4)), ("b", weight(0), 0, 9, (3, 1))]),
        [(3, 9), (2, 9)]
    );
}

#[test]
fn weights_divide_what_other_services_and_modest_namespaces_leave() {
    let rows = [
        ("", weight(0), 0, 4, (1, 0)),
        ("a", weight(2), 0, 99, (1, 0)),
        ("b", weight(1), 0, 99, (1, 0)),
        ("c", weight(5), 0, 2, (1, 0)),
    ];
    assert_eq!(divide((36, 1), &rows), [(4, 4), (20, 99), (10, 99), (2, 2)]);
}

#[test]
fn a_higher_priority_is_served_before_any_share() {
    assert_eq!(
        divide((10, 1), &[("a", weight(9), 0, 9, (1, 0)), ("b", weight(1), 5, 8, (1, 0))]),
        [(2, 9), (8, 8)]
    );
}

#[test]
fn scaling_up_takes_no_last_replica_within_a_quota() {
    let quota = Share { max_cpu_milli: 6_000, ..Share::default() };
    assert_eq!(
        divide(
            (4, 1),
            &[
                ("a", quota, 0, 99, (1, 0)),
                ("a", quota, 0, 1, (2, 0)),
                ("b", weight(0), 0, 9, (1, 0))
            ]
        ),
        [(4, 4), (1, 1), (9, 9)]
    );
}

#[test]
fn a_negative_priority_that_cannot_be_preempted_keeps_only_the_capacity_that_it_has() {
    let rows = [
        ("", weight(0), -10, 3, (1, 0)),
        ("a", weight(1), 0, 99, (1, 0)),
        ("b", weight(1), 0, 2, (1, 0)),
    ];
    for (kept, owed) in [(0, 8), (1, 7), (3, 5)] {
        assert_eq!(divide_with_kept((10, 1), &rows, kept), [(3, 3), (owed, 99), (2, 2)]);
    }
}

#[test]
fn the_others_share_what_a_namespace_that_cannot_be_preempted_leaves() {
    let rows = ["a", "b", "c"].map(|name| (name, weight(1), 0, 99, (1, 0)));
    assert_eq!(divide_with_kept((12, 1), &rows, 8), [(8, 99), (2, 99), (2, 99)]);
}

#[test]
fn a_quota_from_an_earlier_version_stops_no_global_task() {
    let resources = Resources { cpu_milli: 1_000, memory_bytes: 0 };
    let request = Request { resources, ..Request::default() };
    for (stops_global_tasks, excess) in
        [(false, vec![NodeId(3)]), (true, vec![NodeId(2), NodeId(3)])]
    {
        let share = Share { max_cpu_milli: 1_000, stops_global_tasks, ..Share::default() };
        let namespace = Some(Arc::new(Namespace { share, ..Namespace::default() }));
        let demand = Demand {
            request: &request,
            tenancy: Tenancy { namespace, ..Tenancy::default() },
            slots: None,
            hosts: (1..=3).map(|id| GlobalSlot { node: NodeId(id), is_claimed: id < 3 }).collect(),
            holders: Vec::new(),
        };
        let ranks = Ranks::compute(&[demand], &Cluster::default());
        assert_eq!(Vec::from_iter(ranks.excess_hosts(request.service)), excess);
        assert_eq!(ranks.tolerated.is_empty(), stops_global_tasks);
    }
}
