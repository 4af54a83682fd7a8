//! Chooses how a service is updated and restarted if the file does not say.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use shoal_model::lifecycle::slow_start;
use shoal_model::spec::lifecycle::{Lifecycle, OTHER_PORTS, PRIMARY, STARTUP};
use shoal_model::spec::scale::SCALE_LABEL;
use shoal_model::spec::schema::SubmittedSpec;
use shoal_model::spec::update::WATCH_LABEL;
use shoal_model::spec::{PARTITION_LABEL, routes};

use crate::data::is_replicated;
use crate::json::{items, text};
use crate::{Service, hostnames};

const CONTAINER_LABELS: &str = "TaskTemplate.ContainerSpec.Labels";
const UPDATE: &str = "UpdateConfig";
const ROLLBACK: &str = "RollbackConfig";
const ORDER: &str = "Order";
const START_FIRST: &str = "start-first";
const KEPT_ORDER: &str = "still stops each old task before it starts the new one. For updates without downtime, set \
    deploy.update_config.order to start-first, or else to stop-first to end this note";
/// The service label with the awaited ports on which the adopted container did not listen.
const UNUSED_PORTS_LABEL: &str = "x-shoal.unused-ports";
const UNUSED_PORTS: &str = "is ready as soon as it runs, because it did not listen on its ports under Compose. \
    To make updates wait for it, add a healthcheck";

/// Must follow the decisions about the service's volumes.
pub(crate) fn apply(source: &Value, service: &mut Service) {
    let fields = service.fields();
    if fields.task_template.has_writable_mounts() {
        service.allow_slow_start();
    }
    if fields.mode.kind().is_job() {
        return;
    }
    service.add_field("Labels", WATCH_LABEL, json!("true"), None);
    hostnames::apply(service);
    let ports = served_ports(source, &fields);
    if let [first, others @ ..] = &ports[..]
        && !service.is_member_group()
        && !service.provides_network
    {
        if can_overlap(&fields) {
            start_first(service);
        }
        let starts_first = can_overlap(&fields) && service.spec[UPDATE][ORDER] == START_FIRST;
        if !has_check(&fields) && (starts_first || routed_port(&fields).is_some()) {
            wait_for_port(service, *first, others);
        }
    }
    if has_health_check(&fields) {
        service.notes.push("gets traffic only when healthy, and fails when unhealthy".to_owned());
    }
    if service.spec["TaskTemplate"]["RestartPolicy"].is_null() {
        let is_server = !ports.is_empty()
            || ["ports", "expose"].iter().any(|key| items(&source[*key]).next().is_some())
            || has_check(&fields)
            || service.is_member_group()
            || fields.label(SCALE_LABEL).is_some();
        set_restart_policy(service, is_server);
    }
}

fn routed_port(fields: &SubmittedSpec) -> Option<u64> {
    let route = routes::of_spec(fields).0.into_iter().find(|route| route.blocked.is_none());
    route.map(|route| u64::from(route.port))
}

/// The port of the first route, or else the TCP ports in the file, in their order and each once.
fn served_ports(source: &Value, fields: &SubmittedSpec) -> Vec<u64> {
    if let Some(port) = routed_port(fields) {
        return vec![port];
    }
    let is_tcp = |port: &&Value| matches!(text(&port["protocol"]), "" | "tcp");
    let published = items(&source["ports"]).filter(is_tcp);
    let mut ports = Vec::from_iter(published.filter_map(|port| port["target"].as_u64()));
    let mut seen = BTreeSet::new();
    ports.retain(|port| seen.insert(*port));
    ports
}

/// Whether an old and a new task can run side by side on one host.
fn can_overlap(fields: &SubmittedSpec) -> bool {
    let (task, container) = (&fields.task_template, fields.container());
    let has_data = container.mounts.iter().any(|mount| {
        !mount.source.is_empty() && (!mount.read_only || is_replicated(fields, &mount.source))
    });
    let has_host_port = fields.endpoint_spec.ports.iter().any(|port| port.publish_mode == "host")
        || task.networks.iter().any(|network| network.target == "host");
    let has_device = container.labels.contains_key("shoal.devices")
        || container.labels.contains_key("shoal.privileged")
        || !task.resources.reservations.generic_resources.is_empty();
    !(has_data || has_host_port || has_device || fields.label(PARTITION_LABEL) == Some("fenced"))
}

fn has_health_check(fields: &SubmittedSpec) -> bool {
    let check = fields.container().healthcheck.as_ref();
    check.is_some_and(|check| check.test.first().is_none_or(|kind| kind != "NONE"))
}

/// The primary probe does not count, because it says nothing about a task's health.
fn has_check(fields: &SubmittedSpec) -> bool {
    let is_check = |name: &String| name.starts_with("shoal.probe.") && !name.starts_with(PRIMARY);
    has_health_check(fields) || fields.container().labels.keys().any(is_check)
}

/// Sets the orders that the file does not name. A rollback overlaps only if an update does.
fn start_first(service: &mut Service) {
    for name in [UPDATE, ROLLBACK] {
        if service.spec[name].is_null() {
            service.add_field("", name, json!({"Parallelism": 1, ORDER: START_FIRST}), None);
        } else if service.spec[name][ORDER].is_null() {
            service.add_field(name, ORDER, json!(START_FIRST), None);
        }
        if service.spec[name][ORDER] != START_FIRST {
            return;
        }
    }
}

/// Earlier releases stopped the old task first if the file had an `update_config` without an order. A running service may rely on
/// that, so it keeps its order until the file names one.
pub(crate) fn keep_order(service: &mut Service, stored: &Value) {
    if stored[ROLLBACK].is_object() && stored[ROLLBACK][ORDER] != START_FIRST {
        service.remove_added(ROLLBACK, |name| name == ORDER);
    }
    if stored.is_null() || stored[UPDATE][ORDER] == START_FIRST || !service.has_added(UPDATE, ORDER)
    {
        return;
    }
    service.remove_added(UPDATE, |name| name == ORDER);
    service.remove_added(ROLLBACK, |name| name == ORDER);
    service.remove_added("", |name| name == ROLLBACK);
    if routed_port(&service.fields()).is_none() {
        service.remove_port_wait();
    }
    service.advice = Some(KEPT_ORDER);
}

/// A young task is probed much more often than the period says. The period and the largest permitted number of failures give it
/// more than a day to start.
fn wait_for_port(service: &mut Service, first: u64, others: &[u64]) {
    let mut subject = format!("port {first}");
    // A file often publishes a port that the program does not use, such as one for HTTPS.
    if !others.is_empty() {
        service.add_field(CONTAINER_LABELS, OTHER_PORTS, json!(json!(others).to_string()), None);
        subject.push_str(" or another of its ports");
    }
    let note = format!("is ready when {subject} accepts connections");
    service.add_field(CONTAINER_LABELS, STARTUP, json!(format!("tcp://:{first}")), Some(note));
    for (setting, value) in [("period", "1s"), ("failures", "100000")] {
        service.add_field(CONTAINER_LABELS, &format!("{STARTUP}.{setting}"), json!(value), None);
    }
}

impl Service {
    /// Keeps a task running until its health check has passed once, as Compose does. Returns whether that is new.
    pub fn allow_slow_start(&mut self) -> bool {
        let fields = self.fields();
        // The image may have a health check, even if the file has none.
        let may_be_checked = fields.container().healthcheck.is_none() || has_health_check(&fields);
        // A version that never becomes healthy has to fail for its update to roll back.
        let rolls_back = self.spec[UPDATE]["FailureAction"] == "rollback";
        if !may_be_checked || rolls_back || self.has_added(CONTAINER_LABELS, slow_start::LABEL) {
            return false;
        }
        let note = "keeps running until its health check passes for the first time";
        let note = has_health_check(&fields).then(|| note.to_owned());
        self.add_field(CONTAINER_LABELS, slow_start::LABEL, json!("true"), note);
        true
    }

    /// An adopted version has worked under Compose, so it keeps its slow start even without data. A new version has to fail quickly.
    pub(crate) fn with_adopted_slow_start(&self, stored: &Value) -> Option<Self> {
        SubmittedSpec::of(stored).container().labels.get(slow_start::LABEL)?;
        let mut adopted = self.clone();
        adopted.allow_slow_start().then_some(adopted)
    }

    /// The ports of which one must accept connections, because the file has no check.
    pub fn awaited_ports(&self) -> Vec<u16> {
        if !self.has_added(CONTAINER_LABELS, STARTUP) {
            return Vec::new();
        }
        let lifecycle = Lifecycle::parse(&self.fields().container().labels).ok().flatten();
        let probe = lifecycle.and_then(|lifecycle| lifecycle.startup);
        probe.map(|probe| probe.awaited_ports()).unwrap_or_default()
    }

    /// Makes the service ready as soon as it runs, because the adopted container listens on none of the awaited ports.
    pub fn adopt_unused_ports(&mut self) {
        self.set_label(UNUSED_PORTS_LABEL, &json!(self.awaited_ports()).to_string());
        self.remove_port_wait();
        self.notes.push(UNUSED_PORTS.to_owned());
    }

    /// The adoption's finding holds until the file's ports change.
    pub(crate) fn keep_unused_ports(&mut self, stored: &Value) {
        let unused = serde_json::from_str(text(&stored["Labels"][UNUSED_PORTS_LABEL]));
        if unused.is_ok_and(|unused: Vec<u16>| unused == self.awaited_ports()) {
            self.adopt_unused_ports();
        }
    }

    /// Without [`Self::adopt_unused_ports`], the wait returns with the next change of the tasks.
    pub fn remove_port_wait(&mut self) {
        self.remove_added(CONTAINER_LABELS, |name| {
            name.starts_with(STARTUP) || name == OTHER_PORTS
        });
    }
}

/// Compose restarts nothing without `restart`, but a cluster has to repair failures. A server that exits with 0 has failed too,
/// and only the condition `any` makes that fail its update. A task that the engine or a shutdown stops returns under every policy.
fn set_restart_policy(service: &mut Service, is_server: bool) {
    if is_server {
        service
            .notes
            .push("is restarted whenever it exits, although it has no `restart`".to_owned());
    } else {
        let note = "is restarted unless it exits with 0, although it has no `restart`".to_owned();
        let policy = json!({"Condition": "on-failure"});
        service.add_field("TaskTemplate", "RestartPolicy", policy, Some(note));
    }
}
