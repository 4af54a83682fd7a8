//! Prometheus metrics of a node: its view of the cluster, local tasks and their usage, HTTP requests, and the node's
//! own performance.
//!
//! Values are collected at scrape time; nothing is sampled for Prometheus between scrapes.

mod access_log;
mod backups;
mod certificates;
mod gauges;
mod histogram;
mod history;
mod jobs;
mod load;
mod notifications;
pub mod replicas;
mod reported;
mod requests;
pub mod routes;
mod shares;
mod text;
mod timings;
mod usage;
mod volumes;

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::StreamExt;
use gossip::{Stats, Traffic};
use membership::member::{EngineState, MemberState};
use shoal_engine::DockerClient;
use shoal_model::io::answers::{JobState, MemberInfo, ServiceInfo, TaskInfo, WriterTermInfo};
use shoal_model::io::backups::SeriesInfo;
use shoal_model::io::notifications::{DeliveryLog, NotificationTarget};
use shoal_model::io::status::{NamespaceUsage, StatusInfo, UnprotectedImage};
use shoal_model::io::volume_status::HostVolumes;

pub use access_log::AccessLog;
pub use certificates::SuppliedCertificates;
pub use gauges::Gauges;
pub use history::UsageHistory;
pub use history::{ServiceHour, ServiceMinute};
pub use load::read_host_load;
pub use requests::{RequestStats, Requests};
pub use shoal_wire::v1::{HostLoad, HostSample, RequestLoad, TaskLoad};
use text::{Kind, Page};
pub use timings::LoopTimings;
pub use timings::QueueLengths;
use usage::Usage;

/// Maximum number of concurrent container queries to the engine, and the timeout for all of them.
const MAX_CONCURRENT_QUERIES: usize = 8;
const ENGINE_TIMEOUT: Duration = Duration::from_secs(5);

const STATES: [(MemberState, &str); 5] = [
    (MemberState::Alive, "alive"),
    (MemberState::Unstable, "unstable"),
    (MemberState::Down, "down"),
    (MemberState::Draining, "draining"),
    (MemberState::Left, "left"),
];

/// The node's state at the time of one scrape.
#[derive(Debug)]
pub struct Scrape<'a> {
    pub members: Vec<MemberInfo>,
    pub services: Vec<ServiceInfo>,
    pub namespaces: Vec<NamespaceUsage>,
    pub backups: Vec<SeriesInfo>,
    pub backup_outages: usize,
    pub supplied_certificates: SuppliedCertificates,
    pub notifications: Vec<(NotificationTarget, DeliveryLog)>,
    pub volumes: (Vec<WriterTermInfo>, HostVolumes),
    pub status: StatusInfo,
    /// The tasks on this host.
    pub tasks: Vec<TaskInfo>,
    /// HTTP requests, by service name.
    pub requests: BTreeMap<String, RequestStats>,
    pub refused_connections: u64,
    /// Routed connections, by service id.
    pub connections: BTreeMap<String, u64>,
    pub unprotected_images: Vec<UnprotectedImage>,
    pub timings: Option<&'a LoopTimings>,
    pub traffic: Option<Stats>,
    pub engine: Option<DockerClient>,
}

impl Scrape<'_> {
    /// Measures the tasks and renders all metrics in the Prometheus text format.
    pub async fn render(self) -> String {
        let Self {
            members,
            services,
            namespaces,
            backups,
            backup_outages,
            supplied_certificates,
            notifications,
            volumes: (terms, local_volumes),
            status,
            tasks,
            requests,
            refused_connections,
            connections,
            unprotected_images,
            timings,
            traffic,
            engine,
        } = self;
        let mut page = Page::default();
        write_cluster(&mut page, &members, &services);
        jobs::write(&mut page, &services);
        shares::write(&mut page, &namespaces);
        volumes::write(&mut page, &terms, &local_volumes);
        backups::write(&mut page, &backups, backup_outages);
        certificates::write(&mut page, &status.certificates, &supplied_certificates);
        notifications::write(&mut page, &notifications);
        // The process runtime has no cgroups to read.
        let used = match engine {
            Some(engine) => {
                let running = tasks.iter().filter(|task| !task.state().is_terminal());
                container_usage(
                    engine,
                    running.filter_map(|task| task.status.container.clone()).collect(),
                )
                .await
            }
            None => BTreeMap::new(),
        };
        write_tasks(&mut page, &tasks, &used);
        write_images(&mut page, &unprotected_images);
        write_requests(&mut page, &requests);
        write_refusals(&mut page, &requests, refused_connections);
        write_connections(&mut page, &connections, &services);
        write_node(&mut page, &status);
        if let Some(timings) = timings {
            timings.render(&mut page);
        }
        if let Some(stats) = traffic {
            write_peers(&mut page, &stats, &members);
        }
        write_process(&mut page);
        page.finish()
    }
}

fn write_cluster(page: &mut Page, members: &[MemberInfo], services: &[ServiceInfo]) {
    let mut family = page.family(Kind::Gauge, "shoal_members{state}", "Members in each state.");
    for (state, name) in STATES {
        let count = members.iter().filter(|member| member.state == state).count();
        family.sample(&[("state", name)], count);
    }
    let mut family = page.family(
        Kind::Gauge,
        "shoal_member_up{node}",
        "1 if the member is `alive` or `draining`. Members that have left are omitted.",
    );
    for member in members.iter().filter(|member| member.state != MemberState::Left) {
        let up = matches!(member.state, MemberState::Alive | MemberState::Draining);
        family.sample(&[("node", &member.name)], u8::from(up));
    }
    let mut family = page.family(
        Kind::Gauge,
        "shoal_service_replicas_desired{service}",
        "Desired replicas, excluding completed ones.",
    );
    for service in services {
        family.sample(&[("service", &service.name)], outstanding_replicas(service));
    }
    let mut family =
        page.family(Kind::Gauge, "shoal_service_replicas_ready{service}", "Ready replicas.");
    for service in services {
        family.sample(&[("service", &service.name)], service.running);
    }
    let mut family = page.family(
        Kind::Gauge,
        "shoal_service_update{service,state}",
        "Always 1, with the state of the latest rolling update.",
    );
    for service in services {
        if let Some(update) = &service.update_status {
            family.sample(&[("service", &service.name), ("state", &update.state)], 1);
        }
    }
}

fn write_images(page: &mut Page, unprotected: &[UnprotectedImage]) {
    let mut family = page.family(
        Kind::Gauge,
        "shoal_service_image_unprotected{service}",
        "1 if the service could not fail over from this host for lack of an image, else absent.",
    );
    let services: std::collections::BTreeSet<&String> =
        unprotected.iter().map(|image| &image.service).collect();
    for service in services {
        family.sample(&[("service", service)], 1);
    }
}

/// The desired replicas minus the completed ones. A job needs none between its runs.
fn outstanding_replicas(service: &ServiceInfo) -> u64 {
    match service.job.map(|job| job.state) {
        None => service.desired.saturating_sub(service.completed),
        Some(JobState::Waiting | JobState::Succeeded) => 0,
        Some(_) => service.desired,
    }
}

/// Usage by container id. It lacks the new containers that the engine does not describe in time.
async fn container_usage(engine: DockerClient, containers: Vec<String>) -> BTreeMap<String, Usage> {
    let (mut used, mut queries) = (BTreeMap::new(), Vec::new());
    for container in containers {
        if let Some(usage) = usage::of_known(&container) {
            used.insert(container, usage);
        } else {
            let engine = engine.clone();
            queries.push(async move {
                usage::of(&engine, &container).await.map(|usage| (container, usage))
            });
        }
    }
    used.extend(collect_in_time(queries).await.into_iter().flatten());
    used
}

/// Returns the results of those queries that complete within [`ENGINE_TIMEOUT`].
async fn collect_in_time<F: Future>(queries: Vec<F>) -> Vec<F::Output> {
    let results = futures_util::stream::iter(queries).buffer_unordered(MAX_CONCURRENT_QUERIES);
    results.take_until(tokio::time::sleep(ENGINE_TIMEOUT)).collect().await
}

fn write_tasks(page: &mut Page, tasks: &[TaskInfo], used: &BTreeMap<String, Usage>) {
    let mut states: BTreeMap<(&str, &str), usize> = BTreeMap::new();
    for task in tasks {
        *states.entry((&task.service_name, task.state().name())).or_default() += 1;
    }
    let mut family = page.family(
        Kind::Gauge,
        "shoal_tasks{service,state}",
        "Tasks on this host, including recently finished ones.",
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
        "shoal_task_cpu_seconds_total{service,slot}",
        "CPU time of a task's container.",
    );
    for (task, slot, usage) in &used {
        family.sample(&[("service", &task.service_name), ("slot", slot)], usage.cpu_seconds);
    }
    let mut family = page.family(
        Kind::Gauge,
        "shoal_task_memory_bytes{service,slot}",
        "Memory of a task's container, excluding inactive page cache.",
    );
    for (task, slot, usage) in &used {
        family.sample(&[("service", &task.service_name), ("slot", slot)], usage.memory_bytes);
    }
}

fn write_requests(page: &mut Page, by_service: &BTreeMap<String, RequestStats>) {
    let mut family = page.family(
        Kind::Counter,
        "shoal_http_requests_total{service,code}",
        "HTTP requests that this node has served, by status class, such as `5xx`.",
    );
    for (service, stats) in by_service {
        for (class, count) in stats.by_class.iter().enumerate().skip(1) {
            family.sample(&[("service", service), ("code", &format!("{class}xx"))], count);
        }
    }
    histogram::render(
        page,
        "shoal_http_request_duration_seconds{service}",
        "Histogram of the time from the request headers to the start of the response.",
        by_service
            .iter()
            .map(|(service, stats)| (vec![("service", service.as_str())], stats.latency)),
    );
}

fn write_refusals(page: &mut Page, by_service: &BTreeMap<String, RequestStats>, connections: u64) {
    let mut family = page.family(
        Kind::Counter,
        "shoal_http_refused_requests_total{service}",
        "HTTP requests that this node has refused because too many were open.",
    );
    for (service, stats) in by_service {
        family.sample(&[("service", service)], stats.refused);
    }
    page.family(
        Kind::Counter,
        "shoal_http_refused_connections_total",
        "Connections that the ingress has closed because their address had too many.",
    )
    .sample(&[], connections);
}

fn write_connections(page: &mut Page, routed: &BTreeMap<String, u64>, services: &[ServiceInfo]) {
    let mut family = page.family(
        Kind::Counter,
        "shoal_service_connections_total{service}",
        "Connections that this host has routed from virtual IPs and published ports.",
    );
    for service in services {
        if let Some(count) = routed.get(&service.id.to_string()) {
            family.sample(&[("service", &service.name)], count);
        }
    }
}

fn write_node(page: &mut Page, status: &StatusInfo) {
    page.family(Kind::Gauge, "shoal_node_info{node,version,runtime,engine_version}", "Always 1.")
        .sample(
            &[
                ("node", &status.name),
                ("version", &status.shoal_version),
                ("runtime", &status.runtime),
                ("engine_version", &status.engine_version),
            ],
            1,
        );
    let up = u8::from(status.engine == EngineState::Ok);
    page.family(Kind::Gauge, "shoal_engine_up", "1 if the container engine responds.")
        .sample(&[], up);
    page.family(
        Kind::Gauge,
        "shoal_failover_suspended",
        "1 while failover is suspended, because this node may be isolated or has just started.",
    )
    .sample(&[], u8::from(status.failover_suspension.is_some()));
    if let Some(busy) = load::busy_cpu_us() {
        page.family(Kind::Counter, "shoal_host_cpu_seconds_total", "Busy CPU time of all cores.")
            .sample(&[], busy as f64 / 1e6);
    }
    if let Some((used, total)) = load::memory() {
        page.family(Kind::Gauge, "shoal_host_memory_used_bytes", "The host's used memory.")
            .sample(&[], used);
        page.family(Kind::Gauge, "shoal_host_memory_bytes", "The host's total memory.")
            .sample(&[], total);
    }
    page.family(Kind::Gauge, "shoal_warnings", "This node's warnings in `shoal status`.")
        .sample(&[], status.warnings.len());
}

fn write_peers(page: &mut Page, stats: &Stats, members: &[MemberInfo]) {
    let classes = [
        ("probes", stats.datagrams),
        ("records", stats.streams),
        ("gossip", stats.chitchat),
        ("containers", stats.packets),
        ("relayed", stats.relayed),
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
        "shoal_peer_bytes_total{class,direction}",
        "Bytes exchanged with peers, excluding QUIC overhead.",
        |traffic| [traffic.bytes_in, traffic.bytes_out],
    );
    both_ways(
        "shoal_peer_messages_total{class,direction}",
        "Messages exchanged with peers.",
        |traffic| [traffic.messages_in, traffic.messages_out],
    );
    let mut family = page.family(
        Kind::Gauge,
        "shoal_peer_round_trip_seconds{node}",
        "Round-trip time to a member.",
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
        ("relay_limited", drops.relay_limited),
    ];
    let mut family = page.family(
        Kind::Counter,
        "shoal_peer_dropped_total{cause}",
        "Peer messages, packets and connections that were dropped or rejected.",
    );
    for (cause, count) in causes {
        family.sample(&[("cause", cause)], count);
    }
}

/// The standard process metrics, under their standard names.
fn write_process(page: &mut Page) {
    let Some(own) = usage::of_process(std::process::id()) else { return };
    page.family(Kind::Counter, "process_cpu_seconds_total", "CPU time of the shoal process.")
        .sample(&[], own.cpu_seconds);
    page.family(
        Kind::Gauge,
        "process_resident_memory_bytes",
        "Resident memory of the shoal process.",
    )
    .sample(&[], own.memory_bytes);
    if let Ok(open) = std::fs::read_dir("/proc/self/fd") {
        page.family(Kind::Gauge, "process_open_fds", "Open file descriptors of the shoal process.")
            .sample(&[], open.count());
    }
}

#[cfg(test)]
mod tests {

    use membership::id::ServiceId;
    use membership::time::Wall;

    use super::*;

    #[test]
    fn completed_replicas_are_not_counted_as_desired() {
        let once = ServiceInfo {
            id: ServiceId(1),
            version: 1,
            created: Wall(0),
            updated: Wall(0),
            name: "mail".to_owned(),
            spec: Default::default(),
            previous_spec: None,
            gaps: Default::default(),
            update_status: None,
            running: 0,
            desired: 2,
            completed: 2,
            job: None,
            shadowed_by: None,
            published: Vec::new(),
        };
        let mut page = Page::default();
        write_cluster(&mut page, &[], &[once]);
        let page = page.finish();
        assert!(page.contains("shoal_service_replicas_desired{service=\"mail\"} 0\n"), "{page}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_late_response_does_not_discard_the_others() {
        let query = async |seconds| {
            tokio::time::sleep(Duration::from_secs(seconds)).await;
            seconds
        };
        assert_eq!(collect_in_time(Vec::from([20, 1, 4].map(query))).await, [1, 4]);
    }
}
