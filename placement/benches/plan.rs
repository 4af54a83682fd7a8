//! Planning benchmarks at the largest target size: 1,000,000 replicas of 10,000 services on 5,000 hosts in three zones,
//! followed by the loss of one host, one rack and one zone. Also covers the loss of one host in a hundred, where nodes
//! plan all services together.
//!
//! Hosts have 2 to 32 cores and 2, 4 or 8 GiB per core. Service sizes follow Zipf's law, and about half of the scarcer
//! resource is reserved. Run with `cargo bench -p placement`, which prints the plan quality and then the timings.
#![allow(clippy::print_stderr, reason = "a benchmark reports to the terminal")]

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::{LazyLock, OnceLock};

use divan::{Bencher, black_box};
use membership::id::{NodeId, ServiceId};
use membership::member::Resources;
use placement::{
    Accepts, Closed, Cluster, Holder, Host, Part, Request, Roster, plan, plan_mine,
    plan_my_orphans, plan_orphans, plan_together,
};

/// The size of a cluster.
struct Size {
    hosts: u32,
    services: u32,
    replicas: u64,
}

const LARGE: Size = Size { hosts: 5_000, services: 10_000, replicas: 1_000_000 };
/// The largest cluster in which nodes plan all services together.
const SMALL: Size = Size { hosts: 100, services: 500, replicas: 10_000 };
const RACK: usize = 40;

/// A SplitMix64 generator, so that every run uses the same inputs.
struct SplitMix(u64);

impl SplitMix {
    fn next(&mut self, below: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut x = self.0;
        x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (x ^ (x >> 31)) % below
    }

    fn id(&mut self) -> u128 {
        u128::from(self.next(u64::MAX)) << 64 | u128::from(self.next(u64::MAX))
    }
}

struct Service {
    request: Request,
    replicas: u32,
    held: BTreeMap<u32, Holder>,
}

struct World {
    hosts: Vec<Host>,
    services: Vec<Service>,
    cluster: Cluster,
}

fn hosts(rng: &mut SplitMix, size: &Size) -> Vec<Host> {
    (0..size.hosts)
        .map(|number| {
            let cores = [2, 4, 8, 16, 32][rng.next(5) as usize];
            let gib = cores * [2, 4, 8][rng.next(3) as usize];
            Host {
                name: format!("host-{number}"),
                zone: ["a", "b", "c"][number as usize % 3].to_owned(),
                role: "worker".to_owned(),
                ip: IpAddr::V4(Ipv4Addr::from(0x0a00_0000 + number)),
                capacity: Resources { cpu_milli: cores * 1000, memory_bytes: gib << 30 },
                ..Host::new(NodeId(rng.id()))
            }
        })
        .collect()
}

/// Generates services with Zipf-distributed sizes that reserve half of the CPU and memory on average.
fn services(rng: &mut SplitMix, hosts: &[Host], size: &Size) -> Vec<Service> {
    let (count, all) = (u64::from(size.services), size.replicas);
    let cores: u64 = hosts.iter().map(|host| host.capacity.cpu_milli).sum();
    let memory: u64 = hosts.iter().map(|host| host.capacity.memory_bytes >> 20).sum();
    let harmonic: u64 = (1..=count).map(|rank| 1_000_000_000 / rank).sum();
    (1..=count)
        .map(|rank| {
            let replicas = (all * (1_000_000_000 / rank) / harmonic).max(1) as u32;
            let mut around = |mean: u64| mean * (40 + rng.next(121)) / 100;
            let cpu_milli = around(cores * 50 / 100 / all);
            let memory_bytes = around(memory * 50 / 100 * 1024 / all) * 1024;
            let request = Request {
                service: ServiceId(rng.id()),
                resources: Resources { cpu_milli, memory_bytes },
                ..Request::default()
            };
            Service { request, replicas, held: BTreeMap::new() }
        })
        .collect()
}

/// Places all replicas on an empty cluster and returns the number left pending.
fn place(cluster: &mut Cluster, services: &mut [Service]) -> usize {
    let mut pending = 0;
    for service in services {
        let slots: Vec<u32> = (0..service.replicas).collect();
        let plan = plan(cluster, &service.request, &BTreeMap::new(), &slots);
        pending += plan.pending.len();
        for (slot, candidates) in plan.choices {
            cluster.add_load(candidates[0], &service.request);
            service.held.insert(slot, Holder { node: candidates[0], settled: true });
        }
    }
    pending
}

static WORLD: LazyLock<World> = LazyLock::new(|| World::new(&LARGE));

static SMALL_WORLD: LazyLock<World> = LazyLock::new(|| World::new(&SMALL));

impl World {
    fn new(size: &Size) -> Self {
        let mut rng = SplitMix(1);
        let hosts = hosts(&mut rng, size);
        let mut services = services(&mut rng, &hosts, size);
        let mut cluster = Cluster::new(hosts.clone());
        let pending = place(&mut cluster, &mut services);
        let replicas: usize = services.iter().map(|service| service.held.len()).sum();
        eprintln!("{replicas} replicas planned, {pending} pending; {}", quality(&cluster));
        Self { hosts, services, cluster }
    }
}

/// Formats the ratio of the most loaded host to the average, for CPU and memory.
fn quality(cluster: &Cluster) -> String {
    let open = || cluster.hosts().filter(|host| host.accepts == Accepts::Yes);
    let hottest = |dimension: fn(&Resources) -> u64| {
        let of = |host: &Host| {
            let load = cluster.load(host.id).map_or(0, |load| dimension(&load.reserved));
            (load, dimension(&host.capacity))
        };
        let (load, capacity) = open().map(of).fold((0, 0), |a, b| (a.0 + b.0, a.1 + b.1));
        let average = u128::from(load) * 10_000 / u128::from(capacity).max(1);
        let max = open().map(of).map(|(load, all)| load * 10_000 / all.max(1)).max();
        let ratio = u128::from(max.unwrap_or(0)) * 100 / average.max(1);
        format!("{}% reserved, max/average {}.{:02}", average / 100, ratio / 100, ratio % 100)
    };
    let cores = hottest(|resources| resources.cpu_milli);
    format!("cores {cores}; memory {}", hottest(|resources| resources.memory_bytes))
}

/// A service that lost slots.
struct AffectedService {
    request: &'static Request,
    /// The holders of the remaining slots, both per slot and as a roster.
    held: BTreeMap<u32, Holder>,
    roster: Roster,
    lost: Vec<u32>,
}

struct Failure {
    /// The cluster with the failed hosts marked down.
    cluster: Cluster,
    affected: Vec<AffectedService>,
    survivors: Vec<NodeId>,
}

fn failure(name: &str, world: &'static World, lost: impl Fn(usize, &Host) -> bool) -> Failure {
    let dead: BTreeSet<NodeId> =
        world.hosts.iter().enumerate().filter(|(at, h)| lost(*at, h)).map(|(_, h)| h.id).collect();
    let mut cluster = Cluster::new(world.hosts.iter().map(|host| {
        let mut host = host.clone();
        if dead.contains(&host.id) {
            host.accepts = Accepts::No(Closed::Down);
        }
        host
    }));
    for host in world.hosts.iter().filter(|host| !dead.contains(&host.id)) {
        if let Some(load) = world.cluster.load(host.id) {
            cluster.set_load(host.id, load.clone());
        }
    }
    let mut affected = Vec::new();
    for service in &world.services {
        let orphans: Vec<u32> =
            service.held.iter().filter(|(_, h)| dead.contains(&h.node)).map(|(s, _)| *s).collect();
        if !orphans.is_empty() {
            let mut held = service.held.clone();
            held.retain(|_, held| !dead.contains(&held.node));
            let roster = Roster::of(&cluster, &held);
            affected.push(AffectedService {
                request: &service.request,
                held,
                roster,
                lost: orphans,
            });
        }
    }
    let survivors: Vec<NodeId> =
        world.hosts.iter().map(|host| host.id).filter(|id| !dead.contains(id)).collect();
    let failure = Failure { cluster, affected, survivors };
    let orphans: usize = failure.affected.iter().map(|affected| affected.lost.len()).sum();
    let mut after = failure.cluster.clone();
    let pending = recover(&mut after, &failure.affected);
    eprintln!(
        "{name}: {orphans} orphans of {} services, {pending} pending; {}",
        failure.affected.len(),
        quality(&after)
    );
    failure
}

fn recover(cluster: &mut Cluster, affected: &[AffectedService]) -> usize {
    let mut pending = 0;
    for affected in affected {
        let plan = plan_orphans(cluster, affected.request, &affected.roster, &affected.lost);
        pending += plan.pending.len();
        for candidates in plan.choices.values() {
            cluster.add_load(candidates[0], affected.request);
        }
    }
    pending
}

static NODE_FAILURE: LazyLock<Failure> =
    LazyLock::new(|| failure("one node", &WORLD, |at, _| at == 17));

// Take every third host, so that the rack is within one zone.
static RACK_FAILURE: LazyLock<Failure> =
    LazyLock::new(|| failure("one rack", &WORLD, |at, _| at % 3 == 1 && at / 3 < RACK));

static ZONE_FAILURE: LazyLock<Failure> =
    LazyLock::new(|| failure("one zone", &WORLD, |_, host| host.zone == "b"));

fn full_plan(bencher: Bencher, failure: &Failure) {
    bencher
        .with_inputs(|| failure.cluster.clone())
        .bench_local_values(|mut cluster| black_box(recover(&mut cluster, &failure.affected)));
}

/// Measures one survivor planning its own share of every affected service.
fn survivor(bencher: Bencher, failure: &Failure) {
    bench_share(bencher, failure, |affected, me| {
        plan_my_orphans(&failure.cluster, affected.request, &affected.roster, &affected.lost, me)
            .len()
    });
}

/// Like `survivor`, but rebuilds each roster from scratch.
fn survivor_from_scratch(bencher: Bencher, failure: &Failure) {
    bench_share(bencher, failure, |affected, me| {
        plan_mine(&failure.cluster, affected.request, &affected.held, &affected.lost, me).len()
    });
}

fn bench_share(
    bencher: Bencher,
    failure: &Failure,
    share: impl Fn(&AffectedService, NodeId) -> usize,
) {
    let mut turn = 0;
    bencher
        .with_inputs(|| {
            turn += 997;
            failure.survivors[turn % failure.survivors.len()]
        })
        .bench_local_values(|me| {
            black_box(failure.affected.iter().map(|affected| share(affected, me)).sum::<usize>())
        });
}

#[divan::bench(sample_count = 1, sample_size = 1)]
fn a_million_replicas_from_nothing(bencher: Bencher) {
    let world = &*WORLD;
    let mut rng = SplitMix(1);
    let hosts = hosts(&mut rng, &LARGE);
    let mut services = services(&mut rng, &hosts, &LARGE);
    bencher
        .with_inputs(|| Cluster::new(world.hosts.clone()))
        .bench_local_values(|mut cluster| black_box(place(&mut cluster, &mut services)));
}

#[divan::bench(sample_count = 10, sample_size = 1)]
fn view_of_5000_hosts(bencher: Bencher) {
    bencher.with_inputs(|| WORLD.hosts.clone()).bench_local_values(Cluster::new);
}

#[divan::bench(sample_count = 5, sample_size = 1)]
fn node_dies_whole_batch(bencher: Bencher) {
    full_plan(bencher, &NODE_FAILURE);
}

#[divan::bench(sample_count = 100, sample_size = 1)]
fn node_dies_one_survivor(bencher: Bencher) {
    survivor(bencher, &NODE_FAILURE);
}

#[divan::bench(sample_count = 10, sample_size = 1)]
fn node_dies_one_survivor_from_scratch(bencher: Bencher) {
    survivor_from_scratch(bencher, &NODE_FAILURE);
}

#[divan::bench(sample_count = 3, sample_size = 1)]
fn rack_dies_whole_batch(bencher: Bencher) {
    full_plan(bencher, &RACK_FAILURE);
}

#[divan::bench(sample_count = 50, sample_size = 1)]
fn rack_dies_one_survivor(bencher: Bencher) {
    survivor(bencher, &RACK_FAILURE);
}

#[divan::bench(sample_count = 5, sample_size = 1)]
fn rack_dies_one_survivor_from_scratch(bencher: Bencher) {
    survivor_from_scratch(bencher, &RACK_FAILURE);
}

#[divan::bench(sample_count = 1, sample_size = 1)]
fn zone_dies_whole_batch(bencher: Bencher) {
    full_plan(bencher, &ZONE_FAILURE);
}

#[divan::bench(sample_count = 3, sample_size = 1)]
fn zone_dies_one_survivor(bencher: Bencher) {
    survivor(bencher, &ZONE_FAILURE);
}

#[divan::bench(sample_count = 3, sample_size = 1)]
fn zone_dies_one_survivor_from_scratch(bencher: Bencher) {
    survivor_from_scratch(bencher, &ZONE_FAILURE);
}

/// Measures a survivor's work in a small cluster: the full plan for all affected services.
#[divan::bench(sample_count = 100, sample_size = 1)]
fn node_of_a_hundred_dies_all_services_together(bencher: Bencher) {
    static FAILURE: OnceLock<Failure> = OnceLock::new();
    let lost = |at: usize, _: &Host| at == 17;
    let failure = FAILURE.get_or_init(|| failure("one of a hundred", &SMALL_WORLD, lost));
    let mut affected: Vec<&AffectedService> = failure.affected.iter().collect();
    affected.sort_by_key(|affected| affected.request.service);
    let part = |affected: &&'static AffectedService| Part {
        request: affected.request,
        roster: &affected.roster,
        orphans: affected.lost.clone(),
        starting: Vec::new(),
        may_start: true,
    };
    let parts: Vec<Part<'_>> = affected.iter().map(part).collect();
    bencher
        .with_inputs(|| failure.cluster.clone())
        .bench_local_values(|mut cluster| black_box(plan_together(&mut cluster, &parts)));
}

fn main() {
    divan::main();
}
