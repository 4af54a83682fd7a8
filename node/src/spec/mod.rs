//! Parses the fields of a service spec that affect orchestration.
//!
//! The client's JSON is stored and echoed unchanged, so fields unknown to this version are preserved. This module reads
//! the fields needed for placement, restarts and rollouts. It rejects a spec that it cannot honour, naming the field.

pub mod files;
mod generic;
pub mod labels;
pub mod networks;
mod partition;
pub mod proxy_protocol;
pub mod registry_auth;
pub mod routes;
pub mod scale;
pub mod template;
pub mod volumes;

use std::collections::BTreeSet;
use std::net::IpAddr;

use membership::member::Resources;
use membership::time::Millis;
use placement::Constraint;
use placement::generic::Amounts;
use serde::Deserialize;
use serde_json::{Map, Value};

use crate::slot::{PortStatus, TaskState, TemplateId};
use crate::spec::networks::Attachment;
pub use crate::spec::partition::{PARTITION_LABEL, Partition};
use crate::spec::proxy_protocol::ProxyProtocol;
use crate::spec::routes::Route;
use crate::spec::routes::middleware::MiddlewareMap;
use crate::spec::scale::AutoscaleSpec;

/// Maximum number of replicas of one service.
pub const MAX_REPLICAS: u64 = 1_000_000;

/// Maximum number of slots of a job. A node's completions must fit into one record.
pub const MAX_JOB_SLOTS: u64 = 100_000;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SpecError {
    /// The spec is invalid.
    #[error("{0}")]
    Invalid(String),
    /// The spec uses a Swarm feature that shoal does not support.
    #[error("{0}")]
    Unsupported(String),
}

pub(crate) fn invalid(text: impl Into<String>) -> SpecError {
    SpecError::Invalid(text.into())
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    Replicated,
    Global,
    /// A fixed number of slots, numbered from 0, each run to completion once.
    ReplicatedJob,
    /// Runs to completion once on every node.
    GlobalJob,
}

impl Mode {
    /// Whether tasks run to completion.
    pub fn is_job(self) -> bool {
        matches!(self, Self::ReplicatedJob | Self::GlobalJob)
    }

    /// Whether there is one slot per node.
    pub fn is_global(self) -> bool {
        matches!(self, Self::Global | Self::GlobalJob)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestartCondition {
    Any,
    OnFailure,
    Never,
}

/// The restart policy: when and how often an exited task is replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RestartPolicy {
    pub condition: RestartCondition,
    /// If `None`, the node's default applies, with backoff.
    pub delay: Option<Millis>,
    /// 0 means unlimited.
    pub max_attempts: u64,
    /// The window in which attempts are counted. `None` means unbounded.
    pub window: Option<Millis>,
}

impl RestartPolicy {
    /// Whether a task can finish permanently under this policy, without being restarted on any host.
    pub fn can_finish(&self) -> bool {
        self.condition != RestartCondition::Any
    }

    /// Whether a task that exited in this state is never replaced, even if its host fails. Exhausting `max_attempts` is
    /// not final, because attempts are counted per host.
    pub fn is_final(&self, end: TaskState) -> bool {
        match self.condition {
            RestartCondition::Any => false,
            RestartCondition::OnFailure => end == TaskState::Complete,
            RestartCondition::Never => true,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailureAction {
    Pause,
    Continue,
    Rollback,
}

/// How tasks are replaced in an update or a rollback.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UpdateConfig {
    /// Number of slots replaced at once. 0 means all.
    pub parallelism: u64,
    pub delay: Millis,
    pub action: FailureAction,
    pub monitor: Millis,
    /// The share of tasks that may fail, in thousandths.
    pub max_failures_per_mille: u64,
    pub start_first: bool,
}

/// The parsed fields of a service spec that affect orchestration.
#[derive(Clone, Debug, PartialEq)]
pub struct ServiceSpec {
    pub name: String,
    pub mode: Mode,
    /// The replica count. For a replicated job, the total number of completions.
    pub replicas: u32,
    /// For a replicated job: the number of slots that may run concurrently.
    pub max_concurrent: u32,
    /// The autoscaling settings, if autoscaling is enabled.
    pub scale: Option<AutoscaleSpec>,
    pub partition: Partition,
    pub reservation: Resources,
    pub generic: Amounts,
    pub constraints: Vec<Constraint>,
    /// Node or engine labels to spread over, most important first (`node.labels.rack`).
    pub spread: Vec<String>,
    /// 0 means unlimited.
    pub max_per_node: u64,
    /// (os, architecture), empty fields match everything.
    pub platforms: Vec<(String, String)>,
    pub host_ports: Vec<PortStatus>,
    /// Ports published on every node. `published` is 0 until an unspecified port has been allocated.
    pub ingress_ports: Vec<PortStatus>,
    /// HTTP routes, which every node serves.
    pub routes: Vec<Route>,
    /// The middlewares that the service defines, for its own routes and those of other services.
    pub middlewares: MiddlewareMap,
    /// The cluster networks that the service is attached to.
    pub networks: Vec<Attachment>,
    /// Whether the service name resolves to the replicas' addresses instead of a virtual IP.
    pub dnsrr: bool,
    /// New connections go to replicas on the client's host, as long as one is ready.
    pub prefer_local: bool,
    /// If set, connections to published TCP ports start with a PROXY protocol header.
    pub proxy: Option<ProxyProtocol>,
    /// Upstream DNS servers for its containers.
    pub resolvers: Vec<IpAddr>,
    pub restart: RestartPolicy,
    pub update: UpdateConfig,
    pub rollback: UpdateConfig,
    pub stop_grace: Millis,
    /// Named volumes that are local to a host.
    pub local_volumes: Vec<String>,
    /// The replication settings, if any of those volumes is replicated.
    pub replication: Option<volumes::VolumeReplication>,
    /// The engine plugins that the service needs, as `Volume/NAME`.
    pub plugins: BTreeSet<String>,
    pub template: TemplateId,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
struct RawRestart {
    condition: Option<String>,
    delay: Option<i64>,
    max_attempts: Option<u64>,
    window: Option<i64>,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
struct RawUpdate {
    parallelism: Option<u64>,
    delay: Option<i64>,
    failure_action: Option<String>,
    monitor: Option<i64>,
    max_failure_ratio: Option<f64>,
    order: Option<String>,
}

/// Deserializes one field of a spec. A missing or `null` field yields the default.
pub(crate) fn parse_field<T: for<'a> Deserialize<'a> + Default>(
    value: Option<&Value>,
    field: &str,
) -> Result<T, SpecError> {
    match value {
        None | Some(Value::Null) => Ok(T::default()),
        Some(value) => T::deserialize(value).map_err(|e| invalid(format!("{field}: {e}"))),
    }
}

pub(crate) fn get_path<'a>(value: &'a Value, path: &[&str]) -> Option<&'a Value> {
    path.iter().try_fold(value, |value, key| value.get(key)).filter(|value| !value.is_null())
}

impl ServiceSpec {
    /// Whether a slot must never have two tasks at once, because they would duplicate the work. Such a task stops
    /// before it moves, and is not moved for rebalancing.
    pub fn runs_once(&self) -> bool {
        self.mode.is_job() || self.restart.condition == RestartCondition::Never
    }

    /// Parses Docker's `ServiceSpec` JSON.
    ///
    /// # Errors
    /// Names the field that is missing, malformed or unsupported.
    pub fn parse(spec: &Value) -> Result<Self, SpecError> {
        let name = spec.get("Name").and_then(Value::as_str).unwrap_or_default().to_owned();
        check_name(&name)?;
        let task = spec.get("TaskTemplate").cloned().unwrap_or_default();
        if get_path(&task, &["ContainerSpec"]).is_none() {
            return Err(invalid("TaskTemplate: missing container spec"));
        }
        let (mode, replicas, max_concurrent) = parse_mode(spec.get("Mode"))?;
        if mode.is_job() && get_path(spec, &["UpdateConfig"]).is_some() {
            return Err(invalid("Jobs may not have an update config"));
        }
        let (constraints, spread, max_per_node, platforms) = parse_placement(&task)?;
        let ports = networks::ports(spec)?;
        Ok(Self {
            name,
            mode,
            replicas,
            max_concurrent,
            scale: scale::parse(spec, &task, mode)?,
            partition: partition::parse(spec)?,
            reservation: parse_reservation(&task)?,
            generic: generic::reserved(&task)?,
            constraints,
            spread,
            max_per_node,
            platforms,
            host_ports: ports.host,
            ingress_ports: ports.ingress,
            routes: routes::of_spec(spec, first_port(spec)).0,
            middlewares: routes::middlewares_of(spec),
            networks: networks::attachments(spec)?,
            dnsrr: networks::is_dnsrr(spec),
            prefer_local: networks::prefers_local(spec)?,
            proxy: proxy_protocol::parse(spec)?,
            resolvers: networks::resolvers(&task)?,
            restart: parse_restart(&task, mode)?,
            update: parse_update(spec.get("UpdateConfig"), "UpdateConfig")?,
            rollback: parse_update(spec.get("RollbackConfig"), "RollbackConfig")?,
            stop_grace: get_path(&task, &["ContainerSpec", "StopGracePeriod"])
                .and_then(Value::as_i64)
                .map_or(Millis(10_000), Millis::from_nanos),
            local_volumes: volumes::local_volumes(&task),
            replication: volumes::parse_replication(spec, &task, mode)?,
            plugins: volumes::plugins(&task),
            template: template_id(spec),
        })
    }

    /// Whether the service uses the routing mesh, so that its replicas need an address that all nodes can reach.
    pub(crate) fn uses_routing_mesh(&self) -> bool {
        !self.ingress_ports.is_empty() || !self.routes.is_empty()
    }
}

/// Whether the spec comes from `docker stack deploy`. A rejection would leave the stack half deployed, so such specs
/// are accepted wherever Swarm accepts them, even if a single command would be rejected.
pub fn is_from_stack(spec: &Value) -> bool {
    spec["Labels"]["com.docker.stack.namespace"].is_string()
}

/// Returns the target port of the first published port.
pub(crate) fn first_port(spec: &Value) -> Option<u16> {
    let port = get_path(spec, &["EndpointSpec", "Ports"])?.get(0)?.get("TargetPort")?.as_u64()?;
    u16::try_from(port).ok()
}

/// Docker's rule: letters, digits, `-`, `_` and `.`, starting and ending with a letter or a digit, at
/// most 63 characters.
fn check_name(name: &str) -> Result<(), SpecError> {
    let inner = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    let edge = |c: Option<char>| c.is_some_and(|c| c.is_ascii_alphanumeric());
    if name.is_empty() {
        return Err(invalid("name must be provided"));
    }
    if name.len() > 63 {
        return Err(invalid("name must be 63 characters or fewer"));
    }
    if !name.chars().all(inner) || !edge(name.chars().next()) || !edge(name.chars().last()) {
        return Err(invalid(format!(
            "name must be valid as a DNS name component: '{name}' may contain letters, digits, '-', '_' and '.', and must start and end with a letter or a digit"
        )));
    }
    Ok(())
}

/// Returns the mode, the number of slots, and how many of them may run concurrently.
fn parse_mode(mode: Option<&Value>) -> Result<(Mode, u32, u32), SpecError> {
    let Some(mode) = mode.filter(|m| !m.is_null()) else { return Ok((Mode::Replicated, 1, 1)) };
    let present = |key| mode.get(key).filter(|v: &&Value| !v.is_null());
    if present("Global").is_some() {
        return Ok((Mode::Global, 0, 0));
    }
    if present("GlobalJob").is_some() {
        return Ok((Mode::GlobalJob, 0, 0));
    }
    if let Some(job) = present("ReplicatedJob") {
        let count = |name, default| amount(job, "ReplicatedJob", name, default, MAX_JOB_SLOTS);
        let max = count("MaxConcurrent", 1)?;
        return Ok((Mode::ReplicatedJob, count("TotalCompletions", max)?, max));
    }
    let replicated = present("Replicated").unwrap_or(&Value::Null);
    let replicas = amount(replicated, "Replicated", "Replicas", 1, MAX_REPLICAS)?;
    Ok((Mode::Replicated, replicas, replicas))
}

fn amount(mode: &Value, name: &str, field: &str, default: u32, max: u64) -> Result<u32, SpecError> {
    let Some(value) = mode.get(field).filter(|value| !value.is_null()) else { return Ok(default) };
    let amount = value.as_u64().filter(|n| *n <= max).and_then(|n| u32::try_from(n).ok());
    amount.ok_or_else(|| {
        invalid(format!("Mode.{name}.{field}: expected a number from 0 to {max}, got {value}"))
    })
}

/// Returns the reservations of a task template, or zero if they are invalid.
pub(crate) fn reservation_of(task: &Value) -> Resources {
    parse_reservation(task).unwrap_or_default()
}

fn parse_reservation(task: &Value) -> Result<Resources, SpecError> {
    let field = |name| match get_path(task, &["Resources", "Reservations", name]) {
        None => Ok(0),
        Some(value) => value.as_i64().and_then(|n| u64::try_from(n).ok()).ok_or_else(|| {
            invalid(format!("Resources.Reservations.{name}: expected a number of 0 or more"))
        }),
    };
    Ok(Resources {
        cpu_milli: field("NanoCPUs")?.div_ceil(1_000_000),
        memory_bytes: field("MemoryBytes")?,
    })
}

type Placement = (Vec<Constraint>, Vec<String>, u64, Vec<(String, String)>);

fn parse_placement(task: &Value) -> Result<Placement, SpecError> {
    let list = |name| get_path(task, &["Placement", name]).and_then(Value::as_array);
    let mut constraints = Vec::new();
    for text in list("Constraints").into_iter().flatten() {
        let text =
            text.as_str().ok_or_else(|| invalid("Placement.Constraints: expected strings"))?;
        constraints.push(Constraint::parse(text).map_err(|e| invalid(e.to_string()))?);
    }
    let spread = list("Preferences")
        .into_iter()
        .flatten()
        .filter_map(|p| get_path(p, &["Spread", "SpreadDescriptor"]).and_then(Value::as_str))
        .map(str::to_owned)
        .collect();
    let platforms = list("Platforms")
        .into_iter()
        .flatten()
        .map(|p| {
            let text = |key| p.get(key).and_then(Value::as_str).unwrap_or_default().to_owned();
            (text("OS"), text("Architecture"))
        })
        .collect();
    let max_per_node =
        get_path(task, &["Placement", "MaxReplicas"]).and_then(Value::as_u64).unwrap_or(0);
    Ok((constraints, spread, max_per_node, platforms))
}

fn parse_restart(task: &Value, mode: Mode) -> Result<RestartPolicy, SpecError> {
    let raw: RawRestart = parse_field(get_path(task, &["RestartPolicy"]), "RestartPolicy")?;
    let condition = match raw.condition.as_deref() {
        // A job's task is not restarted after it completes.
        None | Some("" | "any") if mode.is_job() => RestartCondition::OnFailure,
        None | Some("" | "any") => RestartCondition::Any,
        Some("on-failure") => RestartCondition::OnFailure,
        Some("none") => RestartCondition::Never,
        Some(other) => {
            return Err(invalid(format!(
                "RestartPolicy.Condition: '{other}' is not one of none, on-failure, any"
            )));
        }
    };
    Ok(RestartPolicy {
        condition,
        delay: raw.delay.map(Millis::from_nanos),
        max_attempts: raw.max_attempts.unwrap_or(0),
        window: raw.window.filter(|w| *w > 0).map(Millis::from_nanos),
    })
}

fn parse_update(value: Option<&Value>, field: &str) -> Result<UpdateConfig, SpecError> {
    let raw: RawUpdate = parse_field(value, field)?;
    let action = match raw.failure_action.as_deref() {
        None | Some("" | "pause") => FailureAction::Pause,
        Some("continue") => FailureAction::Continue,
        Some("rollback") if field == "UpdateConfig" => FailureAction::Rollback,
        Some(other) => {
            return Err(invalid(format!("{field}.FailureAction: '{other}' cannot be used here")));
        }
    };
    let start_first = match raw.order.as_deref() {
        None | Some("" | "stop-first") => false,
        Some("start-first") => true,
        Some(other) => {
            return Err(invalid(format!(
                "{field}.Order: '{other}' is not one of stop-first, start-first"
            )));
        }
    };
    let ratio = raw.max_failure_ratio.unwrap_or(0.0);
    if !(0.0..=1.0).contains(&ratio) {
        return Err(invalid(format!("{field}.MaxFailureRatio: expected 0 to 1, got {ratio}")));
    }
    Ok(UpdateConfig {
        parallelism: raw.parallelism.unwrap_or(1),
        delay: raw.delay.map_or(Millis::ZERO, Millis::from_nanos),
        action,
        monitor: raw.monitor.filter(|m| *m > 0).map_or(Millis(5_000), Millis::from_nanos),
        // Between 0 and 1000 by the check above. Rounded once, here, so that all nodes compare integers.
        max_failures_per_mille: (ratio * 1000.0).round() as u64,
        start_first,
    })
}

/// Hashes the fields that define a task: the task template and the published ports. Placement and restart policy are
/// excluded, since a replica that still fits need not be restarted. Empty and absent values are equal and key order is
/// ignored, so an unchanged redeploy restarts nothing.
pub fn template_id(spec: &Value) -> TemplateId {
    let mut template = spec.get("TaskTemplate").cloned().unwrap_or_default();
    if let Some(map) = template.as_object_mut() {
        map.remove("Placement");
        map.remove("RestartPolicy");
    }
    let ports = get_path(spec, &["EndpointSpec", "Ports"]).cloned().unwrap_or_default();
    let mut text = String::new();
    canonical(&template, &mut text);
    canonical(&ports, &mut text);
    if routes::has_baseline_routes(spec) {
        // Routes give the tasks an additional address, so they must be replaced.
        text.push_str("routes");
    }
    TemplateId(membership::record::Digest::of_bytes(text.as_bytes()).0 as u64)
}

/// Writes canonical JSON: keys are sorted, and values that Docker's clients may send or omit are dropped (nulls, empty
/// lists, objects and strings, zeros and `false`).
fn canonical(value: &Value, out: &mut String) {
    match value {
        Value::Object(map) => {
            let sorted: std::collections::BTreeMap<&String, &Value> =
                map.iter().filter(|(_, v)| !is_unset(v)).collect();
            out.push('{');
            for (key, value) in sorted {
                out.push_str(key);
                out.push(':');
                canonical(value, out);
                out.push(',');
            }
            out.push('}');
        }
        Value::Array(list) => {
            out.push('[');
            for value in list {
                canonical(value, out);
                out.push(',');
            }
            out.push(']');
        }
        other => out.push_str(&other.to_string()),
    }
}

fn is_unset(value: &Value) -> bool {
    match value {
        Value::Null | Value::Bool(false) => true,
        Value::Number(n) => n.as_i64() == Some(0),
        Value::String(s) => s.is_empty(),
        Value::Array(list) => list.is_empty(),
        Value::Object(map) => map.values().all(is_unset),
        Value::Bool(true) => false,
    }
}

/// Returns the spec with the given replica count, for display to clients.
pub fn with_replicas(spec: &Value, replicas: u32) -> Value {
    let mut spec = spec.clone();
    let Some(map) = spec.as_object_mut() else { return spec };
    let others = ["Global", "GlobalJob", "ReplicatedJob"];
    let other = |mode: &Value| others.iter().any(|n| mode.get(n).is_some_and(|v| !v.is_null()));
    if map.get("Mode").is_some_and(other) {
        return spec;
    }
    let mode = map.entry("Mode").or_insert_with(|| Value::Object(Map::new()));
    if !mode.is_object() {
        *mode = Value::Object(Map::new());
    }
    let mut inner = mode.get("Replicated").and_then(Value::as_object).cloned().unwrap_or_default();
    inner.insert("Replicas".to_owned(), Value::from(replicas));
    if let Some(mode) = mode.as_object_mut() {
        mode.insert("Replicated".to_owned(), Value::Object(inner));
    }
    spec
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn base() -> Value {
        json!({"Name":"web","TaskTemplate":{"ContainerSpec":{"Image":"x"}},"Mode":{"Replicated":{"Replicas":3}}})
    }

    #[test]
    fn defaults_match_swarm() {
        let spec = ServiceSpec::parse(&base()).unwrap();
        assert_eq!(spec.replicas, 3);
        assert_eq!(spec.update.parallelism, 1);
        assert_eq!(spec.update.monitor, Millis(5_000));
        assert_eq!(spec.restart.condition, RestartCondition::Any);
        assert_eq!(spec.stop_grace, Millis(10_000));
    }

    #[test]
    fn unset_values_do_not_change_the_template_id() {
        let mut other = base();
        other["TaskTemplate"]["ContainerSpec"]["Privileges"] = json!({"CredentialSpec": null});
        other["TaskTemplate"]["ForceUpdate"] = json!(0);
        other["TaskTemplate"]["Placement"] = json!({"Constraints": ["node.role==manager"]});
        other["Mode"] = json!({"Replicated":{"Replicas":9}});
        assert_eq!(template_id(&base()), template_id(&other));
        other["TaskTemplate"]["ForceUpdate"] = json!(1);
        assert_ne!(template_id(&base()), template_id(&other));
    }

    #[test]
    fn each_error_names_its_field() {
        let cases = [
            (json!({"Name":"-x"}), "DNS name"),
            (json!({"Name":"x"}), "container spec"),
            (
                json!({"Name":"x","TaskTemplate":{"ContainerSpec":{}},"Mode":{"Replicated":{"Replicas":-1}}}),
                "Replicas",
            ),
            (
                json!({"Name":"x","TaskTemplate":{"ContainerSpec":{},"RestartPolicy":{"Condition":"often"}}}),
                "RestartPolicy",
            ),
            (
                json!({"Name":"x","TaskTemplate":{"ContainerSpec":{}},"UpdateConfig":{"MaxFailureRatio":2}}),
                "MaxFailureRatio",
            ),
            (
                json!({"Name":"x","TaskTemplate":{"ContainerSpec":{}},"Labels":{"shoal.partition":"x"}}),
                "shoal.partition",
            ),
        ];
        for (spec, word) in cases {
            let error = ServiceSpec::parse(&spec).unwrap_err().to_string();
            assert!(error.contains(word), "{error} should name {word}");
        }
    }

    #[test]
    fn with_replicas_sets_the_count_of_replicated_services() {
        assert_eq!(with_replicas(&base(), 7)["Mode"]["Replicated"]["Replicas"], 7);
        let global = json!({"Mode":{"Global":{}}});
        assert_eq!(with_replicas(&global, 7), global);
    }
}
