//! Parses the fields of a service spec that affect orchestration.
//!
//! The client's JSON is stored and echoed unchanged, so fields unknown to this version are preserved. It is read once into
//! the types of [`schema`]. This module interprets the fields needed for placement, restarts and rollouts. It rejects a
//! spec that it cannot honour, naming the field.

pub mod account;
pub mod backup;
pub mod bundle;
pub mod composition;
pub mod controller;
pub mod declare;
pub mod deployment;
pub mod disruption;
pub mod document;
pub mod endpoints;
pub mod files;
pub mod floating;
mod generic;
pub mod hardware;
mod identity;
pub mod json;
pub mod labels;
pub mod lifecycle;
pub mod logs;
pub mod member_group;
pub mod network_policy;
pub mod networks;
pub mod objects;
pub mod one_off;
mod partition;
pub mod pod;
pub mod pool;
pub mod private_ports;
pub mod process_limits;
pub mod proxy_protocol;
pub mod public_ports;
pub mod reader;
pub mod rebalance;
pub mod registry_auth;
pub mod routes;
pub mod scale;
pub mod schedule;
pub mod schema;
pub mod sharing;
pub mod start_order;
mod stored;
pub mod template;
pub mod timeout;
pub mod twin;
pub mod update;
pub mod volume_policy;
pub mod volume_size;
pub mod volumes;
pub mod written_data;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use membership::member::Resources;
use membership::time::Millis;
use placement::Constraint;
use placement::generic::Amounts;
use serde_json::Value;

use crate::slot::{PortStatus, SlotGaps, TaskState, TemplateId};
use crate::spec::controller::Controller;
use crate::spec::deployment::Deployment;
pub use crate::spec::identity::{
    is_equivalent, spec_id, template_id, unscaled_spec_id, version_id,
};
pub use crate::spec::json::with_replicas;
use crate::spec::networks::{Attachment, IngressPort};
pub use crate::spec::partition::{LONE_WORKER_LABEL, PARTITION_LABEL, Partition};
use crate::spec::proxy_protocol::ProxyProtocol;
use crate::spec::routes::Route;
use crate::spec::routes::middleware::MiddlewareMap;
use crate::spec::scale::AutoscaleSpec;
use crate::spec::schema::{RawRestart, ServiceMode, StringMap, SubmittedSpec, TaskTemplate};
pub use crate::spec::update::{FailureAction, UpdateConfig};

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

pub fn invalid(text: impl Into<String>) -> SpecError {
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
    /// The name in Docker's filters and tables.
    pub fn name(self) -> &'static str {
        match self {
            Self::Replicated => "replicated",
            Self::Global => "global",
            Self::ReplicatedJob => "replicated-job",
            Self::GlobalJob => "global-job",
        }
    }

    /// Whether tasks run to completion.
    pub fn is_job(self) -> bool {
        matches!(self, Self::ReplicatedJob | Self::GlobalJob)
    }

    /// Whether there is one slot per node.
    pub fn is_global(self) -> bool {
        matches!(self, Self::Global | Self::GlobalJob)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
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
    /// For a Kubernetes Job: the limit of the backoff, which a long attempt does not reset.
    pub max_delay: Option<Millis>,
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

/// The parsed fields of a service spec that affect orchestration.
#[derive(Clone, Debug, PartialEq)]
pub struct ServiceSpec {
    pub name: String,
    pub mode: Mode,
    /// The replica count. For a replicated job, the total number of completions.
    pub replicas: u32,
    /// Stored with the replica count, and not part of Docker's spec.
    pub gaps: SlotGaps,
    /// For a replicated job: the number of slots that may run concurrently.
    pub max_concurrent: u32,
    /// The autoscaling settings, if autoscaling is enabled.
    pub scale: Option<AutoscaleSpec>,
    /// The services that must be available before a task starts.
    pub after: Vec<String>,
    pub schedule: Option<Arc<schedule::Schedule>>,
    /// The value of [`timeout::LABEL`].
    pub timeout: Option<Millis>,
    /// `None` if the service uses none of these settings.
    pub deployment: Option<Arc<Deployment>>,
    /// `None` unless the service follows the rules of a Kubernetes controller.
    pub controller: Option<Arc<Controller>>,
    /// Whether the replicas are the members of a [group](member_group).
    pub is_member_group: bool,
    /// For a canary: its tasks serve the published ports and HTTP routes of another service.
    pub joins_routing_mesh: bool,
    pub partition: Partition,
    /// Of two members, one counts as a majority by itself. Set where the policy is a default, which must not stop the service
    /// whenever either host is down.
    pub has_tie_breaker: bool,
    pub reservation: Resources,
    pub generic: Amounts,
    pub constraints: Vec<Constraint>,
    /// The constraints on other services, as written.
    pub affinities: Vec<Constraint>,
    pub priority: Option<i32>,
    /// The value of [`rebalance::LABEL`].
    pub rebalance: Option<bool>,
    /// Node or engine labels to spread over, most important first (`node.labels.rack`).
    pub spread: Vec<String>,
    /// 0 means unlimited.
    pub max_per_node: u64,
    /// (os, architecture), empty fields match everything.
    pub platforms: Vec<(String, String)>,
    pub host_ports: Vec<PortStatus>,
    /// Ports published on every node, including the private ones.
    pub ingress_ports: Vec<IngressPort>,
    /// HTTP routes, which every node serves.
    pub routes: Vec<Route>,
    /// The middlewares that the service defines, for its own routes and those of other services.
    pub middlewares: MiddlewareMap,
    /// The cluster networks that the service is attached to.
    pub networks: Vec<Attachment>,
    /// Whether the service name resolves to the replicas' addresses instead of a virtual IP.
    pub dnsrr: bool,
    pub locality: networks::Locality,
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
    pub submitted: Arc<SubmittedSpec>,
}

impl ServiceSpec {
    /// Whether a slot must never have two tasks at once, because they would duplicate the work. Such a task stops
    /// before it moves, and is not moved for rebalancing.
    pub fn runs_once(&self) -> bool {
        self.mode.is_job() || self.restart.condition == RestartCondition::Never
    }

    /// The largest number of replicas that placement gives one host, if there is a limit.
    pub fn replicas_per_host(&self) -> Option<u32> {
        if self.is_member_group {
            return Some(1);
        }
        u32::try_from(self.max_per_node).ok().filter(|max| *max > 0)
    }

    /// Parses Docker's `ServiceSpec` JSON.
    ///
    /// # Errors
    /// Names the field that is missing, malformed or unsupported.
    pub fn parse(spec: &Value) -> Result<Self, SpecError> {
        Self::interpret(Arc::new(SubmittedSpec::of(spec)), spec)
    }

    /// Like [`Self::parse`], with the fields of `json` already read. `json` is only hashed.
    pub fn interpret(spec: Arc<SubmittedSpec>, json: &Value) -> Result<Self, SpecError> {
        check_name(&spec.name)?;
        let task = &*spec.task_template;
        let Some(container) = &task.container_spec else {
            return Err(invalid("TaskTemplate: missing container spec"));
        };
        let (mode, replicas, max_concurrent) = parse_mode(&spec.mode)?;
        if mode.is_job() && spec.update_config.is_some() {
            return Err(invalid("Jobs may not have an update config"));
        }
        let placement = &task.placement;
        let constraints = placement.constraints.iter().map(|text| Constraint::parse(text));
        let constraints: Vec<_> =
            constraints.collect::<Result<_, _>>().map_err(|e| invalid(e.to_string()))?;
        let (affinities, constraints): (Vec<_>, _) =
            constraints.into_iter().partition(sharing::is_affinity);
        if let Some(set) = affinities.iter().find(|affinity| affinity.is_set()) {
            return Err(invalid(format!("constraint {set}: use == or != for other services")));
        }
        let spread = placement
            .preferences
            .iter()
            .map(|preference| preference.spread.spread_descriptor.clone());
        let platforms = placement.platforms.iter().map(|p| (p.os.clone(), p.architecture.clone()));
        let ports = networks::ports(&spec)?;
        let mut parsed = Self {
            name: spec.name.clone(),
            mode,
            replicas,
            gaps: SlotGaps::default(),
            max_concurrent,
            scale: scale::parse(&spec, mode)?,
            // Commands refuse invalid values. Older versions stored them, and such a service must keep running.
            after: start_order::parse(&spec).unwrap_or_default(),
            schedule: schedule::parse(&spec).unwrap_or_default().map(Arc::new),
            timeout: timeout::parse(&spec).unwrap_or_default(),
            deployment: Deployment::parse(&spec).unwrap_or_default().map(Arc::new),
            controller: Controller::parse(&spec).unwrap_or_default().map(Arc::new),
            is_member_group: false,
            joins_routing_mesh: false,
            partition: partition::parse(&spec)?,
            has_tie_breaker: false,
            reservation: task.reservation()?,
            generic: generic::reserved(&task.resources.reservations.generic_resources)?,
            constraints,
            affinities,
            priority: sharing::parse_priority(&spec).unwrap_or_default(),
            rebalance: rebalance::parse(&spec).unwrap_or_default(),
            spread: spread.flatten().collect(),
            max_per_node: placement.max_replicas.try_into().unwrap_or(0),
            platforms: platforms.collect(),
            host_ports: ports.host,
            ingress_ports: ports.ingress,
            routes: routes::of_spec(&spec).0,
            middlewares: routes::middlewares_of(&spec.labels),
            networks: networks::attachments(&spec)?,
            dnsrr: spec.endpoint_spec.mode == "dnsrr",
            locality: networks::locality(&spec)?,
            proxy: proxy_protocol::parse(&spec)?,
            resolvers: networks::resolvers(&container.dns.nameservers)?,
            restart: parse_restart(&task.restart_policy, mode)?,
            update: update::parse_update(&spec)?,
            rollback: update::parse_rollback(&spec)?,
            stop_grace: container.stop_grace_period.map_or(Millis(10_000), Millis::from_nanos),
            local_volumes: volumes::local_volumes(task),
            replication: volumes::parse_replication(&spec, mode)?,
            plugins: volumes::plugins(task),
            template: template_id(json),
            submitted: spec,
        };
        parsed.restart.max_delay = parsed.job_rules().map(|_| controller::MAX_JOB_BACKOFF);
        // The runtimes reject a task whose labels are malformed.
        let requested = hardware::Hardware::of(&parsed.submitted.container().labels);
        parsed.constraints.extend(requested.unwrap_or_default().constraints());
        member_group::apply(&mut parsed);
        pool::check(&parsed)?;
        partition::apply_default(&mut parsed);
        let in_pool = parsed.submitted.pool().and_then(|name| pool::constraint(Some(name)));
        parsed.constraints.extend(in_pool);
        Ok(parsed)
    }

    /// The ingress ports and the host-mode ports.
    pub fn ports(&self) -> impl Iterator<Item = PortStatus> + Clone {
        self.ingress_ports.iter().map(IngressPort::mapping).chain(self.host_ports.iter().cloned())
    }

    /// Whether the service uses the routing mesh, so that its replicas need an address that all nodes can reach.
    pub fn uses_routing_mesh(&self) -> bool {
        !self.ingress_ports.is_empty() || !self.routes.is_empty() || self.joins_routing_mesh
    }
}

/// Whether labels come from `docker stack deploy`. A rejection would leave the stack half deployed, so such specs
/// are accepted wherever Swarm accepts them, even if a single command would be rejected.
pub fn is_from_stack(labels: &StringMap) -> bool {
    labels.contains_key(schema::STACK_LABEL)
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
fn parse_mode(mode: &ServiceMode) -> Result<(Mode, u32, u32), SpecError> {
    Ok(match (mode.kind(), &mode.replicated_job) {
        (kind @ (Mode::Global | Mode::GlobalJob), _) => (kind, 0, 0),
        (kind, Some(job)) => {
            let max = count(&job.max_concurrent, "ReplicatedJob.MaxConcurrent", 1, MAX_JOB_SLOTS)?;
            let field = "ReplicatedJob.TotalCompletions";
            (kind, count(&job.total_completions, field, max, MAX_JOB_SLOTS)?, max)
        }
        (kind, None) => {
            let given = mode.replicated.as_ref().map_or(&Value::Null, |counts| &counts.replicas);
            let replicas = count(given, "Replicated.Replicas", 1, MAX_REPLICAS)?;
            (kind, replicas, replicas)
        }
    })
}

fn count(value: &Value, field: &str, default: u32, max: u64) -> Result<u32, SpecError> {
    let count = value.as_u64().filter(|n| *n <= max).and_then(|n| u32::try_from(n).ok());
    count.or(value.is_null().then_some(default)).ok_or_else(|| {
        invalid(format!("Mode.{field}: expected a number from 0 to {max}, got {value}"))
    })
}

impl ServiceMode {
    /// The number of replicas, or of a job's completions, if the spec gives one.
    pub fn count(&self) -> Option<u64> {
        match self.kind() {
            Mode::Replicated => self.replicated.as_ref()?.replicas.as_u64(),
            Mode::ReplicatedJob => self.replicated_job.as_ref()?.total_completions.as_u64(),
            Mode::Global | Mode::GlobalJob => None,
        }
    }

    pub fn kind(&self) -> Mode {
        match self {
            Self { global: Some(_), .. } => Mode::Global,
            Self { global_job: Some(_), .. } => Mode::GlobalJob,
            Self { replicated_job: Some(_), .. } => Mode::ReplicatedJob,
            Self { .. } => Mode::Replicated,
        }
    }
}

impl TaskTemplate {
    pub fn reservation(&self) -> Result<Resources, SpecError> {
        let reserved = &self.resources.reservations;
        Ok(Resources {
            cpu_milli: unsigned("Resources.Reservations.NanoCPUs", reserved.nano_cpus)?
                .div_ceil(1_000_000),
            memory_bytes: unsigned("Resources.Reservations.MemoryBytes", reserved.memory_bytes)?,
        })
    }
}

fn unsigned(field: &str, number: i64) -> Result<u64, SpecError> {
    number.try_into().map_err(|_| invalid(format!("{field}: expected a number of 0 or more")))
}

fn parse_restart(raw: &RawRestart, mode: Mode) -> Result<RestartPolicy, SpecError> {
    let condition = match raw.condition.as_str() {
        // A job's task is not restarted after it completes.
        "" | "any" if mode.is_job() => RestartCondition::OnFailure,
        "" | "any" => RestartCondition::Any,
        "on-failure" => RestartCondition::OnFailure,
        "none" => RestartCondition::Never,
        other => {
            return Err(invalid(format!(
                "RestartPolicy.Condition: '{other}' is not one of none, on-failure, any"
            )));
        }
    };
    Ok(RestartPolicy {
        condition,
        delay: raw.delay.map(Millis::from_nanos),
        max_attempts: unsigned("RestartPolicy.MaxAttempts", raw.max_attempts)?,
        window: (raw.window > 0).then(|| Millis::from_nanos(raw.window)),
        max_delay: None,
    })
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
    fn null_unknown_and_mistyped_fields_do_not_hide_the_others() {
        let mount = json!({"Type": "volume", "Source": "db", "ReadOnly": "no", "VolumeOptions": 1});
        let container =
            json!({"Image": "x", "image": "y", "Env": 1, "New": 1, "Mounts": [7, mount]});
        let placement = json!({"Constraints": null, "MaxReplicas": 2, "Platforms": [null]});
        let spec = ServiceSpec::parse(&json!({
            "Name": "web", "Labels": {"shoal.partition": null}, "Mode": null, "UpdateConfig": null,
            "TaskTemplate": {"ContainerSpec": container, "Placement": placement, "Resources": []},
        }))
        .unwrap();
        assert_eq!((spec.replicas, spec.max_per_node, spec.platforms.len()), (1, 2, 1));
        assert_eq!(spec.local_volumes, ["db"]);
        assert_eq!(spec.submitted.container().image, "x");
        assert!(spec.submitted.labels.is_empty());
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
