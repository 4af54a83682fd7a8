//! A large cluster with a published port, for which every node needs a block of the ingress network.
//!
//! The first and the last member are real hosts. The members in between are shoal processes with their own addresses
//! and a [mock engine](super::mock_engine) each, which share a third host. The replica runs on the first member and is
//! requested through the last, so the request depends on the block that is allocated after all others.
//!
//! A group has joined when its nodes are connected to all earlier members, report all members as ready, and have their
//! blocks. Until then, they and the seed have CPU priority, because a real host has more than a 300th of two cores.
//! `--equal-shares` removes the priority, which leaves a joining node about 1% of a core among 200 members. Nodes with
//! much less may never complete their handshakes, and a healthy member is marked as unstable if three of its ten
//! observers are stuck like that.
//!
//! The shared cores are the limit. 300 idle nodes take more than one of two, which is 17 of the 29 ms that the last
//! joins cost per member. The rest is a handshake for each of 45,000 pairs, and several broadcasts per join. In a
//! profile of 120 members, the kernel takes 26% of the CPU time, the C library 16%, quinn 12% and the core 5%.

use std::collections::BTreeSet;
use std::fs;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use tests::image::BUSYBOX;
use tests::process::Process;
use tests::shoal::PORT;
use tests::{Engine, Host, Testbed, require, run, secs, wait_for, words};
use tokio::runtime::{Builder, Runtime};

use super::count_verdicts;
use super::mock_engine::MockEngine;

pub(crate) const HOSTS: usize = 3;
const FIRST: usize = 0;
const LAST: usize = 1;
const SHARED: usize = 2;

/// The addresses of the nodes on the shared host. They are routed, because the kernel limits the neighbour entries of
/// all namespaces together to 1,024.
const SHARED_SUBNET: Ipv4Addr = Ipv4Addr::new(192, 168, 0, 0);
const PUBLISHED_PORT: &str = "8080";
const SERVER: &str = "mkdir /www; echo served > /www/index.html; exec httpd -f -p 80 -h /www";
const JOIN_TIMEOUT: Duration = secs(300);
const IDLE_SPAN: Duration = secs(20);
/// A joining node and its seed do work for every member, for which a real host has more than a 300th of two cores.
const JOIN_NICENESS: i32 = -15;

/// A node on the shared host.
struct SharedNode {
    process: Process,
    engine: MockEngine,
    api: Engine,
    log: PathBuf,
}

pub(crate) fn measure(
    mut bed: Testbed,
    members: usize,
    batch: usize,
    equal_shares: bool,
) -> Result<()> {
    // Each mock engine holds several event streams open.
    let (pid, limit) =
        (std::process::id().to_string(), format!("--nofile={}:", 1024 + 10 * members));
    run::tool(["prlimit", "--pid", &pid, &limit])?;
    let runtime = start_runtime()?;
    let token = start_first(&mut bed)?;
    let niceness = if equal_shares { 0 } else { JOIN_NICENESS };
    set_niceness(bed.host(FIRST).shoal_process().context("shoal is not running")?, niceness)?;
    let started = Instant::now();
    let mut nodes: Vec<SharedNode> = Vec::new();
    while nodes.len() < members - 2 {
        let joining = nodes.len()..(nodes.len() + batch).min(members - 2);
        let cpu_before = cpu_time(&nodes)?;
        for index in joining.clone() {
            nodes.push(start_shared(&bed, &runtime, index, &token)?);
            set_niceness(nodes[index].process, niceness)?;
        }
        for node in &nodes[joining.clone()] {
            wait_connected(node, 1 + joining.start)?;
            wait_ready(&node.api, 1 + nodes.len())?;
        }
        wait_blocks(&[bed.host(FIRST)], &nodes)?;
        nodes[joining.clone()].iter().try_for_each(|node| set_niceness(node.process, 0))?;
        // This includes what the nodes would have used meanwhile without any join.
        let join_ms = (cpu_time(&nodes)? - cpu_before).as_secs_f64() * 1e3 / joining.len() as f64;
        println!(
            "{:4} s: {} members; {join_ms:.0} ms of CPU time per join, {:.1} ms per join and member",
            started.elapsed().as_secs(),
            1 + nodes.len(),
            join_ms / nodes.len() as f64
        );
    }
    let seed = seed(&bed);
    bed.host_mut(LAST).shoal_settings().join(&seed, &token);
    bed.host_mut(LAST).start_shoal()?;
    set_niceness(bed.host(LAST).shoal_process().context("shoal is not running")?, niceness)?;
    let hosts = [bed.host(FIRST), bed.host(LAST)];
    let apis = nodes.iter().map(|node| node.api.clone()).chain(hosts.map(Host::shoal_api));
    apis.rev().try_for_each(|api| wait_ready(&api, members))?;
    wait_blocks(&hosts, &nodes)?;
    println!(
        "{:4} s: {members} members report each other as ready, and have distinct address blocks",
        started.elapsed().as_secs()
    );
    request_port(&bed)?;
    println!("the last member serves the published port from the replica on the first");
    print_cost(&nodes)?;
    let logs = nodes.iter().map(|node| node.log.clone()).chain(hosts.map(|host| host.log("shoal")));
    let (down, unstable) = count_verdicts(logs)?;
    println!("verdicts in all logs: {down} down, {unstable} unstable");
    bed.done()
}

/// Starts the thread of the mock engines. It needs priority: as one of hundreds of busy threads it would miss heartbeats.
fn start_runtime() -> Result<Runtime> {
    let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let thread = runtime.block_on(runtime.spawn(async { nix::unistd::gettid() }))?;
    run::tool(["chrt", "--rr", "--pid", "1", &thread.to_string()])?;
    Ok(runtime)
}

/// Sets up the routes, and starts the first member and the service. Returns the join token.
fn start_first(bed: &mut Testbed) -> Result<String> {
    let (subnet, shared) = (format!("{SHARED_SUBNET}/16"), bed.host(SHARED));
    shared.tool(&words("ip route add local {} dev lo", &[&subnet]))?;
    // The flows of all nodes would overflow this host's connection tracking table, and the kernel would drop packets.
    let untracked = format!("ip saddr {subnet} notrack; ip daddr {subnet} notrack;");
    let chain =
        |hook| format!("chain {hook} {{ type filter hook {hook} priority raw; {untracked} }};");
    let chains = ["prerouting", "output"].map(chain).concat();
    shared.tool(&["nft", &format!("table ip untracked {{ {chains} }}")])?;
    // Every node syncs every admission, which one disk cannot do for hundreds of nodes.
    let data = shared.shoal_data().display().to_string();
    shared.tool(&words("mount -t tmpfs nodes {}", &[&data]))?;
    for host in [FIRST, LAST] {
        bed.host(host).tool(&words("ip route add {} via {}", &[&subnet, shared.address()]))?;
    }
    bed.shoal_up(1)?;
    let first = bed.host(FIRST);
    let create = "service create --detach --name web --constraint {} --publish {} {} sh -c {}";
    let (constraint, port) =
        (format!("node.hostname=={}", first.name()), format!("{PUBLISHED_PORT}:80"));
    first.shoal_with(&words(create, &[&constraint, &port, BUSYBOX, SERVER]))?;
    bed.wait_running("web", 1, secs(60))?;
    Ok(first.shoal(["token"])?.trim().to_owned())
}

fn seed(bed: &Testbed) -> String {
    format!("{}:{PORT}", bed.host(FIRST).address())
}

fn start_shared(bed: &Testbed, runtime: &Runtime, index: usize, token: &str) -> Result<SharedNode> {
    let (host, name) = (bed.host(SHARED), format!("n{index}"));
    let socket = |kind: &str| host.directory().join(format!("{name}.{kind}.sock"));
    let engine = MockEngine::serve(runtime, &socket("engine"))?;
    let api = Engine::at(&socket("api"));
    let address = Ipv4Addr::from_bits(SHARED_SUBNET.to_bits() + 1 + u32::try_from(index)?);
    let mut argv = host.shoal_up_argv()?;
    for (flag, value) in [
        ("--name", name.clone()),
        ("--listen", format!("{address}:{PORT}")),
        ("--advertise", format!("{address}:{PORT}")),
        ("--data-dir", host.shoal_data().join(&name).display().to_string()),
        ("--api", api.url()),
        ("--docker", Engine::at(&socket("engine")).url()),
        ("--join", seed(bed)),
    ] {
        if let Some(at) = argv.iter().position(|word| word == flag) {
            argv.drain(at..at + 2);
        }
        argv.extend([flag.to_owned(), value]);
    }
    let process = host.spawn(&name, &argv, &[("SHOAL_TOKEN".to_owned(), token.to_owned())])?;
    Ok(SharedNode { process, engine, api, log: host.log(&name) })
}

/// Sets the priority of all threads of a session leader.
fn set_niceness(process: Process, niceness: i32) -> Result<()> {
    let (pid, niceness) = (process.pid.to_string(), niceness.to_string());
    run::tool(["renice", "--priority", &niceness, "--pgrp", &pid])?;
    // A kernel with this file divides the CPU between sessions first.
    let autogroup = format!("/proc/{pid}/autogroup");
    if fs::exists(&autogroup)? {
        fs::write(autogroup, niceness)?;
    }
    Ok(())
}

fn wait_connected(node: &SharedNode, peers: usize) -> Result<()> {
    let check = || {
        let log = fs::read_to_string(&node.log)?;
        let ids = log.split(": connected peer=").skip(1).map(|rest| rest.split(' ').next());
        let connected = BTreeSet::from_iter(ids).len();
        require(connected >= peers, format!("{connected} are connected"))
    };
    wait_for(&format!("{peers} peers in {}", node.log.display()), JOIN_TIMEOUT, check)
}

fn wait_ready(api: &Engine, members: usize) -> Result<()> {
    let check = || {
        let nodes = api.nodes()?;
        let ready = nodes.iter().filter(|node| node.ready).count();
        require(ready == members, format!("{ready} are ready"))
    };
    wait_for(&format!("{members} members at {}", api.url()), JOIN_TIMEOUT, check)
}

/// Waits until every engine has the ingress network, each with a different address.
fn wait_blocks(hosts: &[&Host], nodes: &[SharedNode]) -> Result<()> {
    let inspect = ["network", "inspect", "-f", "{{(index .IPAM.Config 0).Gateway}}", "ingress"];
    let check = || {
        let real =
            hosts.iter().filter_map(|host| Some(host.docker(inspect).ok()?.trim().to_owned()));
        let mock = nodes.iter().filter_map(|node| node.engine.gateway("ingress"));
        match real.chain(mock).collect::<BTreeSet<_>>().len() {
            distinct if distinct == hosts.len() + nodes.len() => Ok(()),
            distinct => bail!("{distinct} distinct blocks"),
        }
    };
    wait_for("an address block for each member", JOIN_TIMEOUT, check)
}

fn request_port(bed: &Testbed) -> Result<()> {
    let url = format!("http://{}:{PUBLISHED_PORT}/", bed.host(LAST).address());
    let curl = words("curl -sSf --noproxy * --max-time 5 {}", &[&url]);
    let request = || bed.host(SHARED).tool(&curl);
    let body = wait_for("the published port", secs(60), request)?;
    ensure!(body.trim() == "served", "unexpected response: {body}");
    Ok(())
}

fn cpu_time(nodes: &[SharedNode]) -> Result<Duration> {
    nodes.iter().map(|node| node.process.cpu_time()).sum()
}

fn print_cost(nodes: &[SharedNode]) -> Result<()> {
    let before = cpu_time(nodes)?;
    std::thread::sleep(IDLE_SPAN);
    let count = nodes.len() as f64;
    let percent = 100.0 * (cpu_time(nodes)? - before).div_duration_f64(IDLE_SPAN) / count;
    let bytes: u64 = nodes.iter().map(|node| node.process.anonymous_bytes()).sum();
    println!(
        "mean of the next {IDLE_SPAN:?}: {percent:.2}% of a core and {:.1} MB of anonymous memory per node",
        bytes as f64 / 1e6 / count
    );
    Ok(())
}
