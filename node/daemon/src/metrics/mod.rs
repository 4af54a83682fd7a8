//! What Prometheus reads of a node: the cluster as this node sees it, what runs here and what it uses, requests, and the node's
//! own work.
//!
//! Everything is read when it is asked for; between two scrapes nothing is sampled.

mod gauges;
mod hour;
mod load;
mod pace;
mod reported;
mod requests;
mod serve;
mod text;
mod times;
mod usage;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use futures_util::StreamExt;
use gossip::{Stats, Traffic};
use membership::member::{EngineState, MemberState};
use node::io::answers::{MemberInfo, ServiceInfo, TaskInfo};

use crate::api::backend::{Backend, StatusInfo, TaskQuery};
pub(crate) use gauges::Gauges;
pub(crate) use hour::Hour;
pub use hour::{Minute, ServiceHour, ServiceMinute};
pub use load::{HostLoad, RequestLoad, TaskLoad};
pub use pace::Pace;
pub(crate) use pace::Waiting;
pub use requests::{Answered, Requests};
pub(crate) use serve::{answer, serve};
use text::{Kind, Page};
use usage::Usage;

/// Containers that the engine is asked about at once, and how long all of that may take.
const AT_ONCE: usize = 8;
const ENGINE_TIME: Duration = Duration::from_secs(5);

const STATES: [(MemberState, &str); 5] = [
    (MemberState::Alive, "alive"),
    (MemberState::Unstable, "unstable"),
    (MemberState::Down, "down"),
    (MemberState::Draining, "draining"),
    (MemberState::Left, "left"),
];

/// Everything, in Prometheus' text format.
pub(crate) async fn page(backend: &dyn Backend) -> String {
    let cluster = backend.cluster().await;
    let (members, services, status, tasks) = tokio::join!(
        backend.members(),
        backend.services(),
        backend.status(),
        backend.tasks(TaskQuery::Node(cluster.me)),
    );
    let mut page = Page::default();
    of_cluster(&mut page, &members, &services);
    // Without containers there are no groups to read.
    let used = match backend.engine() {
        Some(engine) => {
            let running = tasks.iter().filter(|task| !task.state().is_over());
            used(engine, running.filter_map(|task| task.status.container.clone()).collect()).await
        }
        None => BTreeMap::new(),
    };
    of_tasks(&mut page, &tasks, &used);
    let names: BTreeSet<&str> = services.iter().map(|service| service.name.as_str()).collect();
    of_requests(&mut page, &backend.requests(&names));
    of_connections(&mut page, &backend.connections(), &services);
    of_node(&mut page, &status);
    if let Some(pace) = backend.pace() {
        pace.show(&mut page);
    }
    if let Some(stats) = backend.traffic() {
        of_peers(&mut page, &stats, &members);
    }
    of_process(&mut page);
    page.finish()
}

fn of_cluster(page: &mut Page, members: &[MemberInfo], services: &[ServiceInfo]) {
    let mut family =
        page.family(Kind::Gauge, "shoal_members", "Members by state, as this node sees them.");
    for (state, name) in STATES {
        let count = members.iter().filter(|member| member.state == state).count();
        family.sample(&[("state", name)], count);
    }
    let mut family = page.family(
        Kind::Gauge,
        "shoal_member_up",
        "Whether a member is alive in the eyes of this node.",
    );
    for member in members.iter().filter(|member| member.state != MemberState::Left) {
        let up = matches!(member.state, MemberState::Alive | MemberState::Draining);
        family.sample(&[("node", &member.name)], u8::from(up));
    }
    let mut family = page.family(
        Kind::Gauge,
        "shoal_service_replicas_wanted",
        "Replicas that a service should have, without those whose work is done.",
    );
    for service in services {
        family.sample(&[("service", &service.name)], due(service));
    }
    let mut family =
        page.family(Kind::Gauge, "shoal_service_replicas_ready", "Replicas that serve.");
    for service in services {
        family.sample(&[("service", &service.name)], service.running);
    }
    let mut family = page.family(
        Kind::Gauge,
        "shoal_service_update",
        "1 for the state of a service's latest rolling update.",
    );
    for service in services {
        if let Some(update) = &service.update_status {
            family.sample(&[("service", &service.name), ("state", &update.state)], 1);
        }
    }
}

/// Of a job, what is wanted leaves out what has ended already.
fn due(service: &ServiceInfo) -> u64 {
    let done = if service.job.is_some() { 0 } else { service.completed };
    service.desired.saturating_sub(done)
}

/// What containers use, by their ids. An engine that does not answer keeps nobody waiting.
async fn used(engine: PathBuf, containers: Vec<String>) -> BTreeMap<String, Usage> {
    let asked = futures_util::stream::iter(containers)
        .map(move |container| {
            let engine = engine.clone();
            async move { Some((usage::of(&engine, &container).await?, container)) }
        })
        .buffered(AT_ONCE)
        .filter_map(std::future::ready)
        .map(|(usage, container)| (container, usage))
        .collect();
    tokio::time::timeout(ENGINE_TIME, asked).await.unwrap_or_default()
}

fn of_tasks(page: &mut Page, tasks: &[TaskInfo], used: &BTreeMap<String, Usage>) {
    let mut states: BTreeMap<(&str, &str), usize> = BTreeMap::new();
    for task in tasks {
        *states.entry((&task.service_name, task.state().name())).or_default() += 1;
    }
    let mut family = page.family(
        Kind::Gauge,
        "shoal_tasks",
        "Tasks of this host, those that ended lately included.",
    );
    for ((service, state), count) in states {
        family.sample(&[("service", service), ("state", state)], count);
    }
    let used: Vec<(&TaskInfo, String, &Usage)> = tasks
        .iter()
        .filter_map(|task| {
            Some((task, task.slot().to_string(), used.get(task.status.container.as_ref()?)?))
        })
        .collect();
    let mut family = page.family(
        Kind::Counter,
        "shoal_task_cpu_seconds_total",
        "Processor time that the container of a task has used.",
    );
    for (task, slot, usage) in &used {
        family.sample(&[("service", &task.service_name), ("slot", slot)], usage.cpu_seconds);
    }
    let mut family = page.family(
        Kind::Gauge,
        "shoal_task_memory_bytes",
        "Memory that the container of a task uses, without files that the kernel could give up.",
    );
    for (task, slot, usage) in &used {
        family.sample(&[("service", &task.service_name), ("slot", slot)], usage.memory_bytes);
    }
}

fn of_requests(page: &mut Page, answered: &BTreeMap<String, Answered>) {
    let mut family = page.family(
        Kind::Counter,
        "shoal_http_requests_total",
        "HTTP requests that this node answered for a service, by the class of the status.",
    );
    for (service, one) in answered {
        for (class, count) in one.by_class.iter().enumerate().skip(1) {
            family.sample(&[("service", service), ("code", &format!("{class}xx"))], count);
        }
    }
    times::show(
        page,
        "shoal_http_request_duration_seconds",
        "From a request's head to the beginning of its answer.",
        answered.iter().map(|(service, one)| (vec![("service", service.as_str())], one.times)),
    );
}

fn of_connections(page: &mut Page, led: &BTreeMap<String, u64>, services: &[ServiceInfo]) {
    let mut family = page.family(
        Kind::Counter,
        "shoal_service_connections_total",
        "Connections that this host has led to a service's replicas, from its virtual addresses and published ports.",
    );
    for service in services {
        if let Some(count) = led.get(&service.id.to_string()) {
            family.sample(&[("service", &service.name)], count);
        }
    }
}

fn of_node(page: &mut Page, status: &StatusInfo) {
    page.family(Kind::Gauge, "shoal_node_info", "What runs on this host.").sample(
        &[
            ("node", &status.name),
            ("version", &status.shoal_version),
            ("runtime", &status.runtime),
            ("engine_version", &status.engine_version),
        ],
        1,
    );
    let well = u8::from(status.engine == EngineState::Ok);
    page.family(Kind::Gauge, "shoal_engine_up", "Whether the container engine answers.")
        .sample(&[], well);
    page.family(
        Kind::Gauge,
        "shoal_holding_back",
        "1 while the node takes nothing over, because it doubts its own connection or has just started.",
    )
    .sample(&[], u8::from(status.holding_back.is_some()));
    if let Some(busy) = load::busy() {
        page.family(
            Kind::Counter,
            "shoal_host_cpu_seconds_total",
            "Processor time that all cores of this host have spent on anything.",
        )
        .sample(&[], busy as f64 / 1e6);
    }
    if let Some((used, total)) = load::memory() {
        page.family(Kind::Gauge, "shoal_host_memory_used_bytes", "Memory of this host in use.")
            .sample(&[], used);
        page.family(Kind::Gauge, "shoal_host_memory_bytes", "Memory that this host has.")
            .sample(&[], total);
    }
    page.family(Kind::Gauge, "shoal_warnings", "What `shoal status` says needs looking at.")
        .sample(&[], status.warnings.len());
}

fn of_peers(page: &mut Page, stats: &Stats, members: &[MemberInfo]) {
    let classes = [
        ("probes", stats.datagrams),
        ("records", stats.streams),
        ("gossip", stats.chitchat),
        ("containers", stats.packets),
    ];
    let mut both_ways = |name, help, count: fn(&Traffic) -> [u64; 2]| {
        let mut family = page.family(Kind::Counter, name, help);
        for (class, traffic) in &classes {
            for (direction, count) in ["in", "out"].into_iter().zip(count(traffic)) {
                family.sample(&[("class", class), ("direction", direction)], count);
            }
        }
    };
    both_ways(
        "shoal_peer_bytes_total",
        "Bytes between this node and the others, without what QUIC adds.",
        |traffic| [traffic.bytes_in, traffic.bytes_out],
    );
    both_ways(
        "shoal_peer_messages_total",
        "Messages between this node and the others.",
        |traffic| [traffic.messages_in, traffic.messages_out],
    );
    let mut family = page.family(
        Kind::Gauge,
        "shoal_peer_round_trip_seconds",
        "How long a packet takes to a member and back.",
    );
    for connection in &stats.connections {
        let member = members.iter().find(|member| member.id == connection.peer);
        let name = member.map_or_else(|| connection.peer.to_string(), |member| member.name.clone());
        family.sample(&[("node", &name)], connection.rtt.as_secs_f64());
    }
    let drops = &stats.drops;
    let causes = [
        ("unconnected", drops.unconnected),
        ("queue_full", drops.queue_full),
        ("reports_full", drops.reports_full),
        ("too_large", drops.too_large),
        ("slow_stream", drops.slow_stream),
        ("malformed", drops.malformed),
        ("forged_facts", drops.forged_facts),
        ("flooded", drops.flooded),
        ("refused", drops.refused),
        ("gossip_entries", drops.gossip_entries),
        ("packets", drops.packets),
    ];
    let mut family = page.family(
        Kind::Counter,
        "shoal_peer_dropped_total",
        "What this node did not pass on or let in, by cause.",
    );
    for (cause, count) in causes {
        family.sample(&[("cause", cause)], count);
    }
}

/// The usual figures of a process, under their usual names.
fn of_process(page: &mut Page) {
    let Some(own) = usage::of_process(std::process::id()) else { return };
    page.family(Kind::Counter, "process_cpu_seconds_total", "Processor time that shoal has used.")
        .sample(&[], own.cpu_seconds);
    page.family(Kind::Gauge, "process_resident_memory_bytes", "Memory that shoal uses.")
        .sample(&[], own.memory_bytes);
    if let Ok(open) = std::fs::read_dir("/proc/self/fd") {
        page.family(Kind::Gauge, "process_open_fds", "Files and connections that shoal has open.")
            .sample(&[], open.count());
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use membership::id::ServiceId;
    use membership::time::Wall;

    use super::*;

    #[test]
    fn finished_work_is_not_missed() {
        let once = ServiceInfo {
            id: ServiceId(1),
            version: 1,
            created: Wall(0),
            updated: Wall(0),
            name: "mail".to_owned(),
            spec: Arc::default(),
            previous_spec: None,
            update_status: None,
            running: 0,
            desired: 2,
            completed: 2,
            job: None,
            shadowed_by: None,
            published: Vec::new(),
        };
        let mut page = Page::default();
        of_cluster(&mut page, &[], &[once]);
        let page = page.finish();
        assert!(page.contains("shoal_service_replicas_wanted{service=\"mail\"} 0\n"), "{page}");
    }
}
