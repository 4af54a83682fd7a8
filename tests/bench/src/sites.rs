//! `bench sites`: traffic between hosts behind NAT, and its recovery from the faults of routers and relays.
//!
//! h0 and h1 are public. h2 and h3 share a cone NAT, h4 and h5 each have a symmetric one, and h6 has another cone NAT.
//! h2, h4, h5 and h6 have the same private address.
//!
//! With `--delay 37`, a round trip takes 74 ms to a public host and 148 ms between sites. Each image has 256 KiB of its
//! own, and a host's first one also needs a base layer of 1 MB. The routers drop unsolicited packets without keeping
//! state for them, which is the favourable case for hole punching.

use std::net::{Ipv4Addr, UdpSocket};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use clap::Parser;
use tests::load::{UdpResponder, in_netns};
use tests::mesh::{self, Mesh};
use tests::{Nat, Options, Site, Testbed, secs, shoal, wait_for};

use crate::network::{NetPath, stream};
use crate::support::{Setup, median};

type Pair = (usize, usize);
type Check = fn(&Mesh, &Testbed, usize, usize) -> Result<()>;

const HOSTS: usize = 7;
const SITES: [(Nat, &[usize]); 4] =
    [(Nat::Cone, &[2, 3]), (Nat::Symmetric, &[4]), (Nat::Symmetric, &[5]), (Nat::Cone, &[6])];
const LAN: Pair = (2, 3);
const PUNCHED: Pair = (2, 6);
const RELAYED: Pair = (4, 5);
/// One pair for each combination of NAT types.
const COMBINATIONS: [(&str, Pair); 6] = [
    ("public and cone", (0, 2)),
    ("public and symmetric", (1, 4)),
    ("one LAN", LAN),
    ("cone and cone", PUNCHED),
    ("cone and symmetric", (3, 5)),
    ("symmetric and symmetric", RELAYED),
];
const TIMEOUT: Duration = secs(90);
const ECHO_PORT: u16 = 7;
const ECHO_INTERVAL: Duration = Duration::from_millis(50);
/// The time for which traffic is observed after a fault.
const RECOVERY: Duration = secs(20);

/// Measure connectivity, throughput and recovery between hosts behind NAT
#[derive(Parser)]
pub(crate) struct Arguments {
    /// Delay of each site's uplink in each direction. A round trip between two sites takes four times as long
    #[arg(long, value_name = "MS", default_value_t = 0)]
    delay: u32,
    /// Packet loss outside the LANs
    #[arg(long, value_name = "PERCENT", default_value_t = 0)]
    loss: u8,
    /// Timing profile of the nodes
    #[arg(long, default_value = "wan")]
    profile: String,
    /// Link speed of the hosts, in Mbit/s [default: unlimited]
    #[arg(long, value_name = "MBIT")]
    wire: Option<u32>,
    /// Additional time without faults, to count false verdicts
    #[arg(long, value_name = "SECONDS", default_value_t = 0)]
    idle: u64,
}

pub(crate) fn run(arguments: Arguments, setup: &Setup) -> Result<()> {
    let site = |(nat, hosts)| Site { delay_ms: arguments.delay, ..Site::new(nat, hosts) };
    let mut bed = Testbed::with(Options {
        public: true,
        sites: SITES.map(site).to_vec(),
        profile: Some(arguments.profile),
        flags: vec!["--backup-images=false".into()],
        ..setup.options(HOSTS)
    })?;
    bed.set_loss(arguments.loss)?;
    if let Some(wire) = arguments.wire {
        bed.hosts().iter().try_for_each(|host| host.slow_down_link(wire))?;
    }
    join(&mut bed)?;
    let start = Instant::now();
    let mesh = Mesh::deploy(&bed)?;
    println!("a server runs on each host: {:.1?}", start.elapsed());
    check_pairs(&bed, &mesh)?;
    transfer(&bed)?;
    measure_throughput(&bed, &mesh)?;
    std::thread::sleep(secs(arguments.idle));
    println!("false verdicts in {:.0?}: {:?}", start.elapsed(), false_verdicts(&bed)?);
    inject_faults(&mut bed, &mesh)?;
    println!("false verdicts after the faults: {:?}", false_verdicts(&bed)?);
    println!("restarted servers: {:?}", mesh.restarted(&bed));
    bed.done()
}

/// Forms the cluster, and measures how soon the last host has a direct path to another cone NAT.
fn join(bed: &mut Testbed) -> Result<()> {
    let (peer, last) = PUNCHED;
    bed.shoal_up(last)?;
    let token = bed.host(0).shoal(["token"])?;
    let seed = format!("{}:{}", bed.host(0).address(), shoal::PORT);
    bed.host_mut(last).shoal_settings().join(&seed, token.trim());
    let took = timed(|| {
        bed.host_mut(last).start_shoal()?;
        mesh::wait_direct(bed, last, peer)
    })?;
    println!("from the start of shoal to a direct path between two cone NATs: {took:.1?}");
    bed.wait_members(&bed.running_hosts(), TIMEOUT)
}

fn check_pairs(bed: &Testbed, mesh: &Mesh) -> Result<()> {
    let checks: [(&str, Check); 4] = [
        ("ping", Mesh::ping),
        ("published port", Mesh::published_port),
        ("exec", Mesh::exec),
        ("logs", Mesh::logs),
    ];
    let pairs = Mesh::pairs(&bed.running_hosts());
    for (name, check) in checks {
        let mut slowest = Duration::ZERO;
        for &(from, to) in &pairs {
            let description = format!("{name} from h{from} to h{to}");
            let took = timed(|| wait_for(&description, TIMEOUT, || check(mesh, bed, from, to)))?;
            slowest = slowest.max(took);
        }
        println!("{name}, slowest of {} pairs: {slowest:.1?}", pairs.len());
    }
    Ok(())
}

fn transfer(bed: &Testbed) -> Result<()> {
    for (name, (first, second)) in COMBINATIONS {
        let there = timed(|| mesh::transfer_image(bed, first, second))?;
        let back = timed(|| mesh::transfer_image(bed, second, first))?;
        let volume = timed(|| mesh::replicate_volume(bed, first, second))?;
        println!("{name}: images {there:.1?} and {back:.1?}, standby copy {volume:.1?}");
    }
    Ok(())
}

/// Also prints the traffic of the public hosts, which shows whether a stream was relayed.
fn measure_throughput(bed: &Testbed, mesh: &Mesh) -> Result<()> {
    let public_bytes = || anyhow::Ok(bed.host(0).traffic()?.sent + bed.host(1).traffic()?.sent);
    for (name, (from, to)) in [("one LAN", LAN), ("direct", PUNCHED), ("relayed", RELAYED)] {
        let (from, to) = (&mesh.servers[from], &mesh.servers[to]);
        let path = NetPath { name, from: from.pid, to: to.pid, address: to.address };
        let before = public_bytes()?;
        let rounds = (0..3).map(|_| wait_for(name, TIMEOUT, || stream(&path, secs(3))));
        let megabits = 8e-6 * median(rounds.collect::<Result<Vec<_>>>()?.into_iter());
        let megabytes = 1e-6 * (public_bytes()? - before);
        println!("{name}: {megabits:.1} Mbit/s, while the public hosts sent {megabytes:.1} MB");
    }
    Ok(())
}

fn inject_faults(bed: &mut Testbed, mesh: &Mesh) -> Result<()> {
    let respond = |host: usize| UdpResponder::start(mesh.servers[host].pid, ECHO_PORT, "!".into());
    let _responders = [respond(PUNCHED.1)?, respond(RELAYED.1)?];
    for (name, pair) in [("direct", PUNCHED), ("relayed", RELAYED)] {
        let gap = longest_gap(mesh, pair, || bed.reboot_router(pair.1))?;
        println!("{name} traffic, router reboot: interrupted for {gap:.1?}");
        let gap = longest_gap(mesh, pair, || bed.readdress_router(pair.1))?;
        println!("{name} traffic, new public address: interrupted for {gap:.1?}");
    }
    let relay = mesh::relay_between(bed, RELAYED.0, RELAYED.1)?.context("the path is direct")?;
    let gap = longest_gap(mesh, RELAYED, || bed.crash(relay))?;
    println!("relayed traffic, crash of the relay: interrupted for {gap:.1?}");
    Ok(())
}

/// Injects a fault while one server sends echo requests to another, and returns the longest time without a reply.
fn longest_gap(
    mesh: &Mesh,
    (from, to): Pair,
    inject: impl FnOnce() -> Result<()>,
) -> Result<Duration> {
    let target = (mesh.servers[to].address, ECHO_PORT);
    let client = in_netns(mesh.servers[from].pid, move || -> Result<Duration> {
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
        socket.set_nonblocking(true)?;
        let start = Instant::now();
        let (mut last_reply, mut longest) = (start, Duration::ZERO);
        while start.elapsed() < RECOVERY || last_reply.elapsed() > secs(1) {
            anyhow::ensure!(start.elapsed() < TIMEOUT, "h{from} no longer reaches h{to}");
            // A request that cannot be sent counts as lost.
            let _ = socket.send_to(b"?", target);
            std::thread::sleep(ECHO_INTERVAL);
            longest = longest.max(last_reply.elapsed());
            while socket.recv(&mut [0; 1]).is_ok() {
                last_reply = Instant::now();
            }
        }
        Ok(longest)
    })?;
    inject()?;
    client.join().map_err(|_| anyhow!("the echo client failed"))?
}

/// Returns the events in which a node declared a running host down.
fn false_verdicts(bed: &Testbed) -> Result<Vec<String>> {
    let events = bed.host(LAN.0).shoal_json(["events"])?;
    let running = bed.running_hosts();
    let verdicts = events.as_array().context("no events")?.iter().filter(|event| {
        event["kind"] == "node.down"
            && running.iter().any(|host| event["node"] == bed.host(*host).name())
    });
    Ok(verdicts.map(|event| format!("{}: {}", event["observer"], event["text"])).collect())
}

fn timed(work: impl FnOnce() -> Result<()>) -> Result<Duration> {
    let start = Instant::now();
    work()?;
    Ok(start.elapsed())
}
