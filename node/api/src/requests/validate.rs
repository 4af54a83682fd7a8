//! Validates a service spec, using Docker's error messages where they exist.
//!
//! Reading the spec into the model's types checks the types of its values, and their meaning is checked here. Valid
//! features that shoal lacks are rejected by [`unsupported`].

use placement::Constraint;
use serde_json::Value;
use shoal_model::spec::reader::{Mode, read};
use shoal_model::spec::schema::{
    EndpointSpec, Placement, RawRestart, RawUpdate, SubmittedSpec, TaskTemplate,
};
use shoal_model::spec::{MAX_JOB_SLOTS, MAX_REPLICAS, PARTITION_LABEL};

use crate::error::ApiError;
use crate::requests::validate_container::one_of;
use crate::requests::{mistyped, typed, unsupported, validate_container};

/// Swarm's limit: a service name is one DNS label.
const MAX_NAME_BYTES: usize = 63;
/// One millicore, in Docker's unit.
const MIN_NANO_CPUS: i64 = 1_000_000;
const MIN_MEMORY_BYTES: i64 = 4 * 1024 * 1024;

/// Checks a spec that went through `normalise`.
pub(crate) fn validate(json: &Value) -> Result<(), ApiError> {
    let spec: SubmittedSpec = typed("service", json)?;
    let task: TaskTemplate = read(&json["TaskTemplate"], Mode::Request)
        .map_err(|bad| mistyped("service", &bad.within("TaskTemplate")))?;
    unsupported::refuse(&task)?;
    name(&spec.name)?;
    partition(&spec)?;
    mode(&spec)?;
    let Some(container) = &task.container_spec else {
        // Docker's message for a template that specifies no task type.
        return Err(ApiError::bad_request("mismatched Runtime and *Spec fields"));
    };
    validate_container::validate(container)?;
    amounts(task.resources.limits.nano_cpus, task.resources.limits.memory_bytes)?;
    amounts(task.resources.reservations.nano_cpus, task.resources.reservations.memory_bytes)?;
    restart(&task.restart_policy)?;
    placement(&task.placement)?;
    spec.update_config.iter().try_for_each(|config| rollout("update", config))?;
    rollout("rollback", &spec.rollback_config)?;
    endpoint(&spec.endpoint_spec)
}

fn name(name: &str) -> Result<(), ApiError> {
    if name.len() > MAX_NAME_BYTES {
        return Err(ApiError::bad_request("name must be 63 characters or fewer"));
    }
    let inside = |b: u8| b.is_ascii_alphanumeric() || b == b'-' || b == b'_';
    let ends = |b: Option<&u8>| b.is_some_and(u8::is_ascii_alphanumeric);
    let bytes = name.as_bytes();
    if ends(bytes.first()) && ends(bytes.last()) && bytes.iter().all(|b| inside(*b)) {
        Ok(())
    } else {
        Err(ApiError::bad_request("name must be valid as a DNS name component"))
    }
}

fn partition(spec: &SubmittedSpec) -> Result<(), ApiError> {
    match spec.label(PARTITION_LABEL) {
        None | Some("available" | "majority" | "fenced") => Ok(()),
        Some(other) => Err(ApiError::bad_request(format!(
            "invalid label {PARTITION_LABEL}='{other}': expected available, majority or fenced"
        ))),
    }
}

fn mode(spec: &SubmittedSpec) -> Result<(), ApiError> {
    let mode = &spec.mode;
    match (&mode.replicated, &mode.replicated_job, &mode.global, &mode.global_job) {
        (Some(counts), None, None, None) => count("Replicas", &counts.replicas, MAX_REPLICAS)?,
        (None, Some(counts), None, None) => {
            count("MaxConcurrent", &counts.max_concurrent, MAX_JOB_SLOTS)?;
            count("TotalCompletions", &counts.total_completions, MAX_JOB_SLOTS)?;
        }
        (None, None, _, None) | (None, None, None, _) => {}
        _ => return Err(ApiError::bad_request("must specify only one service mode")),
    }
    if mode.kind().is_job() && spec.update_config.is_some() {
        return Err(ApiError::bad_request("Jobs may not have an update config"));
    }
    Ok(())
}

fn count(field: &str, value: &Value, max: u64) -> Result<(), ApiError> {
    if value.as_u64().is_some_and(|count| count <= max) {
        return Ok(());
    }
    Err(ApiError::bad_request(format!(
        "invalid {field} {value}: expected a number from 0 to {max}"
    )))
}

fn amounts(nano_cpus: i64, memory: i64) -> Result<(), ApiError> {
    let message = if !matches!(nano_cpus, 0 | MIN_NANO_CPUS..) {
        format!("invalid cpu value {}: Must be at least 0.001", nano_cpus as f64 / 1e9)
    } else if !matches!(memory, 0 | MIN_MEMORY_BYTES..) {
        format!("invalid memory value {memory}: Must be at least 4MiB")
    } else {
        return Ok(());
    };
    Err(ApiError::bad_request(message))
}

fn not_negative(kind: &str, name: &str, value: i64) -> Result<(), ApiError> {
    if value < 0 {
        return Err(ApiError::bad_request(format!("TaskSpec: {kind}-{name} cannot be negative")));
    }
    Ok(())
}

fn restart(policy: &RawRestart) -> Result<(), ApiError> {
    let condition = policy.condition.as_str();
    if !matches!(condition, "" | "none" | "on-failure" | "any") {
        return Err(ApiError::bad_request(format!("invalid RestartCondition: \"{condition}\"")));
    }
    not_negative("restart", "delay", policy.delay.unwrap_or(0))?;
    not_negative("restart", "window", policy.window)?;
    not_negative("restart", "max-attempts", policy.max_attempts)
}

fn placement(placement: &Placement) -> Result<(), ApiError> {
    for text in &placement.constraints {
        Constraint::parse(text).map_err(|error| {
            ApiError::bad_request(format!("{error} (in the constraint '{text}')"))
        })?;
    }
    if placement.max_replicas < 0 {
        return Err(ApiError::bad_request("invalid MaxReplicas: must not be negative"));
    }
    Ok(())
}

fn rollout(kind: &str, config: &RawUpdate) -> Result<(), ApiError> {
    // The messages are Docker's.
    let RawUpdate { order, failure_action: action, .. } = config;
    if !matches!(order.as_str(), "" | "stop-first" | "start-first") {
        return Err(ApiError::bad_request(format!("unrecognized {kind} order {order}")));
    }
    if !matches!(action.as_str(), "" | "pause" | "continue" | "rollback") {
        return Err(ApiError::bad_request(format!("unrecognized {kind} failure action {action}")));
    }
    not_negative(kind, "parallelism", config.parallelism.unwrap_or(0))?;
    not_negative(kind, "delay", config.delay)?;
    not_negative(kind, "monitor", config.monitor)?;
    if !(0.0..=1.0).contains(&config.max_failure_ratio) {
        return Err(ApiError::bad_request(format!(
            "TaskSpec: {kind}-maxfailureratio cannot be less than 0 or bigger than 1"
        )));
    }
    Ok(())
}

fn endpoint(endpoint: &EndpointSpec) -> Result<(), ApiError> {
    one_of("endpoint mode", &endpoint.mode, &["vip", "dnsrr"])?;
    let mut seen = std::collections::BTreeSet::new();
    for port in &endpoint.ports {
        let target = port.target_port;
        let published = port.published_port;
        if !(1..=65_535).contains(&target) || !(0..=65_535).contains(&published) {
            return Err(ApiError::bad_request(format!(
                "invalid port: target {target} must be 1 to 65535, published {published} 0 to 65535"
            )));
        }
        let protocol = if port.protocol.is_empty() { "tcp" } else { &port.protocol };
        if published != 0 && !seen.insert((published, protocol)) {
            return Err(ApiError::bad_request("EndpointSpec: duplicate published ports provided"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::requests::normalise::normalise;
    use serde_json::json;

    fn check(change: impl FnOnce(&mut Value)) -> Result<(), ApiError> {
        let mut spec = json!({
            "Name": "web",
            "TaskTemplate": {"ContainerSpec": {"Image": "nginx"}},
        });
        change(&mut spec);
        normalise(&mut spec);
        validate(&spec)
    }

    #[test]
    fn minimal_spec_is_valid() {
        assert_eq!(check(|_| {}), Ok(()));
    }

    #[test]
    fn invalid_specs_get_dockers_error_messages() {
        let cases: &[(&str, Value, &str)] = &[
            ("/Name", json!("-web"), "valid as a DNS name component"),
            ("/Name", json!("a".repeat(64)), "63 characters or fewer"),
            ("/Name", json!("we b"), "valid as a DNS name component"),
            ("/Name", json!(5), "cannot read the service spec"),
            ("/TaskTemplate/ContainerSpec/Image", json!(""), "image reference must be provided"),
            ("/TaskTemplate/ContainerSpec/Env", json!("A=1"), "cannot read the service spec"),
            (
                "/TaskTemplate/Placement",
                json!({"Constraints": ["node.role"]}),
                "constraint expected one operator from ==, !=",
            ),
            (
                "/TaskTemplate/RestartPolicy",
                json!({"Condition": "never"}),
                "invalid RestartCondition: \"never\"",
            ),
            (
                "/TaskTemplate/RestartPolicy",
                json!({"Delay": -1}),
                "restart-delay cannot be negative",
            ),
            (
                "/TaskTemplate/Resources",
                json!({"Limits": {"NanoCPUs": 1}}),
                "Must be at least 0.001",
            ),
            (
                "/TaskTemplate/Resources",
                json!({"Reservations": {"MemoryBytes": 1024}}),
                "at least 4MiB",
            ),
            (
                "/TaskTemplate/ContainerSpec/Healthcheck",
                json!({"Interval": 1000}),
                "Interval in Healthcheck cannot be less than 1ms",
            ),
            ("/UpdateConfig", json!({"MaxFailureRatio": 1.5}), "update-maxfailureratio"),
            ("/UpdateConfig", json!({"Order": "sideways"}), "unrecognized update order sideways"),
            (
                "/RollbackConfig",
                json!({"FailureAction": "explode"}),
                "unrecognized rollback failure action explode",
            ),
            ("/EndpointSpec", json!({"Mode": "any"}), "unrecognized endpoint mode any"),
            ("/TaskTemplate/ContainerSpec/Mounts", json!([{"Type": "nfs"}]), "mount type nfs"),
            ("/TaskTemplate/Placement", json!({"MaxReplicas": 1.0}), "1.0 is not an integer"),
            ("/TaskTemplate/ContainerSpec/Ulimits", json!([{"Soft": "1", "soft": 1}]), "[0].Soft"),
            ("/UpdateConfig", json!({"Delay": -5}), "update-delay cannot be negative"),
            ("/Mode", json!({"Replicated": {"Replicas": 2_000_000}}), "invalid Replicas"),
            ("/Mode", json!({"Replicated": {"Replicas": -1}}), "invalid Replicas"),
            ("/Mode", json!({"Replicated": {}, "Global": {}}), "only one service mode"),
            ("/Mode", json!({"Replicated": {}, "GlobalJob": {}}), "only one service mode"),
            ("/Mode", json!({"ReplicatedJob": {"MaxConcurrent": -1}}), "invalid MaxConcurrent"),
            (
                "/Mode",
                json!({"ReplicatedJob": {"MaxConcurrent": 1, "TotalCompletions": 200_000}}),
                "invalid TotalCompletions",
            ),
            ("/Labels", json!({"shoal.partition": "some"}), "available, majority or fenced"),
            (
                "/EndpointSpec",
                json!({"Ports": [{"TargetPort": -1, "PublishMode": "host"}]}),
                "invalid port",
            ),
            (
                "/EndpointSpec",
                json!({"Ports": [
                {"TargetPort": 1, "PublishedPort": 80, "PublishMode": "host"},
                {"TargetPort": 2, "PublishedPort": 80, "PublishMode": "host"}]}),
                "duplicate published ports",
            ),
        ];
        for (pointer, value, expected) in cases {
            let error = check(|spec| {
                let (parent, key) = pointer.rsplit_once('/').unwrap();
                spec.pointer_mut(parent).unwrap()[key] = value.clone();
            })
            .expect_err(pointer);
            assert_eq!(error.status, 400, "{pointer} {value}");
            assert!(error.message.contains(expected), "{pointer}: {}", error.message);
        }
    }

    #[test]
    fn malformed_specs_do_not_panic() {
        for spec in [json!(null), json!([1]), json!({"Mode": 3, "Labels": [], "TaskTemplate": "x"})]
        {
            assert!(validate(&spec).is_err());
        }
    }
}
