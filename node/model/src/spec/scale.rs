//! Parses a service's autoscaling labels.
//!
//! Only `shoal.scale` is required. The labels of common third-party Swarm autoscalers are accepted too.

use membership::time::Millis;

use super::{MAX_REPLICAS, Mode, SpecError, SubmittedSpec, invalid};
use crate::units::parse_duration;

/// Service label: `MIN..MAX` enables [autoscaling](docs/guides/placement.md#autoscaling). A minimum of 0
/// [scales to zero](docs/guides/placement.md#scaling-to-zero).
pub const SCALE_LABEL: &str = "shoal.scale";
/// Service label: For `cpu` and `memory`, a replica's target utilisation in percent: 10 to 95, by default 60.
const TARGET_LABEL: &str = "shoal.scale.target";
/// Service label: How long fewer replicas must have been sufficient before a scale-down: `1m` to `24h`, by default
/// `5m`.
pub const DELAY_LABEL: &str = "shoal.scale.down-delay";
/// Service label: How long [a new replica's load](docs/reference/services.md#scaling-up) is ignored: `0s` to `1h`.
const WARMUP_LABEL: &str = "shoal.scale.warmup";
/// Service label: The [metric](docs/guides/placement.md#autoscaling): `cpu` (the default), `memory`, `reported` or
/// `queue`.
const METRIC_LABEL: &str = "shoal.scale.metric";
/// Service label: Required for `reported` and `queue`: the load that one replica should handle, as a whole number.
const PER_REPLICA_LABEL: &str = "shoal.scale.per-replica";
/// Service label: With `true`, a deploy without `shoal.scale` keeps the autoscaling labels. `shoal service scale` sets
/// this on a stack's service.
pub const KEEP_LABEL: &str = "shoal.scale.keep";
pub const LABELS: [&str; 7] = [
    SCALE_LABEL,
    KEEP_LABEL,
    TARGET_LABEL,
    DELAY_LABEL,
    WARMUP_LABEL,
    METRIC_LABEL,
    PER_REPLICA_LABEL,
];

const MAX_WARMUP: Millis = Millis::from_secs(3_600);
const MAX_PER_REPLICA: u64 = 1_000_000;

const TARGET_PERCENT: u64 = 60;
/// A replica's memory if third-party labels scale by it and the service has no limit: placement's equivalent of one core.
const THIRD_PARTY_KIB: u64 = 2 << 20;
const DEFAULT_SCALE_DOWN_DELAY: Millis = Millis::from_secs(300);
/// Bounds on the scale-down delay.
const DELAY_BOUNDS: (Millis, Millis) = (Millis::from_secs(60), Millis::from_secs(86_400));

/// The quantity that decides the replica count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Metric {
    /// In thousandths of a core.
    Cpu,
    /// In KiB.
    Memory,
    /// Each replica reports its own load, such as open connections. In thousandths.
    Reported,
    /// Each replica reports the load of the whole service, such as the length of a queue. In thousandths.
    Queue,
}

/// A service's autoscaling settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AutoscaleSpec {
    /// At least 1, also for a service that scales to zero.
    pub min: u32,
    pub max: u32,
    /// The service sleeps while it is unused, and a request wakes it.
    pub scales_to_zero: bool,
    pub metric: Metric,
    /// The target load of one replica, in the metric's unit.
    pub target_load: u64,
    /// Its CPU limit, if it has one and the metric is CPU.
    pub limit: Option<u64>,
    /// How long fewer replicas must have been sufficient before scaling down.
    pub scale_down_delay: Millis,
    /// How long after becoming ready a replica's load is ignored, if the label sets it.
    pub warmup: Option<Millis>,
}

impl AutoscaleSpec {
    /// The range as its label states it.
    pub fn range(&self) -> (u32, u32) {
        (if self.scales_to_zero { 0 } else { self.min }, self.max)
    }

    pub fn clamp_replicas(&self, replicas: u32) -> u32 {
        replicas.clamp(self.min, self.max)
    }

    /// Returns the replica count needed for `load`, which is in the metric's unit.
    pub fn needed(&self, load: u64) -> u32 {
        self.clamp_replicas(u32::try_from(load.div_ceil(self.target_load)).unwrap_or(u32::MAX))
    }
}

fn label<'s>(spec: &'s SubmittedSpec, name: &str) -> Option<&'s str> {
    spec.label(name).map(str::trim)
}

/// Parses the autoscaling labels. Returns `None` if there are none, or if third-party labels request something
/// unsupported.
pub(super) fn parse(spec: &SubmittedSpec, mode: Mode) -> Result<Option<AutoscaleSpec>, SpecError> {
    let (range, target, third_party_metric) =
        match label(spec, SCALE_LABEL).filter(|text| !text.is_empty()) {
            Some(_) if mode != Mode::Replicated => {
                return Err(invalid(format!(
                    "label {SCALE_LABEL}: only replicated services can be autoscaled"
                )));
            }
            Some(text) => (range(text)?, label(spec, TARGET_LABEL), None),
            None if mode != Mode::Replicated => return Ok(None),
            None => match parse_third_party(spec) {
                Some(Ok(settings)) => settings,
                _ => return Ok(None),
            },
        };
    let percent = match target.filter(|text| !text.is_empty()) {
        None => TARGET_PERCENT,
        Some(text) => {
            let number = text.trim_end_matches('%').trim().parse().ok();
            number.filter(|n| (10..=95).contains(n)).ok_or_else(|| {
                invalid(format!("label {TARGET_LABEL}: expected 10 to 95 percent, got '{text}'"))
            })?
        }
    };
    let scale_down_delay = match label(spec, DELAY_LABEL).filter(|text| !text.is_empty()) {
        None => DEFAULT_SCALE_DOWN_DELAY,
        Some(text) => parse_duration(text)
            .ok()
            .filter(|span| (DELAY_BOUNDS.0..=DELAY_BOUNDS.1).contains(span))
            .ok_or_else(|| {
                invalid(format!(
                    "label {DELAY_LABEL}: expected a duration from 1m to 24h, such as 5m, got '{text}'"
                ))
            })?,
    };
    let warmup = label(spec, WARMUP_LABEL).filter(|text| !text.is_empty()).map(|text| {
        parse_duration(text).ok().filter(|span| *span <= MAX_WARMUP).ok_or_else(|| {
            invalid(format!(
                "label {WARMUP_LABEL}: expected a duration from 0s to 1h, such as 90s, got '{text}'"
            ))
        })
    });
    let metric = third_party_metric.map_or_else(|| metric(spec), Ok)?;
    let resources = &spec.task_template.resources;
    let (limits, reserved) = (&resources.limits, &resources.reservations);
    let in_units = |amount: i64, unit| u64::try_from(amount / unit).ok().filter(|n| *n > 0);
    let allowed = |limit, reserved, unit| in_units(limit, unit).or(in_units(reserved, unit));
    let target_load = match metric {
        Metric::Cpu => {
            allowed(limits.nano_cpus, reserved.nano_cpus, 1_000_000).unwrap_or(1_000) * percent
                / 100
        }
        Metric::Memory => {
            let kib = allowed(limits.memory_bytes, reserved.memory_bytes, 1_024);
            let kib = kib.or(third_party_metric.map(|_| THIRD_PARTY_KIB)).ok_or_else(|| {
                invalid(format!(
                    "label {METRIC_LABEL}: scaling by memory needs a memory limit or reservation"
                ))
            })?;
            kib.min(u32::MAX.into()) * percent / 100
        }
        Metric::Reported | Metric::Queue => per_replica(spec)? * 1_000,
    };
    Ok(Some(AutoscaleSpec {
        min: range.0.max(1),
        max: range.1,
        scales_to_zero: range.0 == 0,
        metric,
        target_load: target_load.max(1),
        limit: in_units(limits.nano_cpus, 1_000_000).filter(|_| metric == Metric::Cpu),
        scale_down_delay,
        warmup: warmup.transpose()?,
    }))
}

fn metric(spec: &SubmittedSpec) -> Result<Metric, SpecError> {
    match label(spec, METRIC_LABEL).unwrap_or_default() {
        "" | "cpu" => Ok(Metric::Cpu),
        "memory" => Ok(Metric::Memory),
        "reported" => Ok(Metric::Reported),
        "queue" => Ok(Metric::Queue),
        other => Err(invalid(format!(
            "label {METRIC_LABEL}: expected cpu, memory, reported or queue, got '{other}'"
        ))),
    }
}

fn per_replica(spec: &SubmittedSpec) -> Result<u64, SpecError> {
    let text = label(spec, PER_REPLICA_LABEL).unwrap_or_default();
    text.parse().ok().filter(|load| (1..=MAX_PER_REPLICA).contains(load)).ok_or_else(|| {
        invalid(format!(
            "label {PER_REPLICA_LABEL}: expected the reported load that one replica should handle, from 1 to {MAX_PER_REPLICA}, got '{text}'"
        ))
    })
}

fn range(text: &str) -> Result<(u32, u32), SpecError> {
    let number = |text: &str| text.trim().parse::<u32>().ok();
    let found = text.split_once("..").and_then(|(min, max)| {
        let max = max.strip_prefix('=').unwrap_or(max);
        Some((number(min)?, number(max)?))
    });
    let reason = match found {
        None => "expected the minimum and maximum number of replicas, such as 2..40".to_owned(),
        Some((_, 0)) => "the maximum is at least 1; to stop the service, scale it to 0".to_owned(),
        Some((min, max)) if min > max => format!("{min} is more than {max}"),
        Some((_, max)) if u64::from(max) > MAX_REPLICAS => {
            format!("a service can have at most {MAX_REPLICAS} replicas")
        }
        Some(range) => return Ok(range),
    };
    Err(invalid(format!("label {SCALE_LABEL}: {reason}, got '{text}'")))
}

/// The range, the target, and the metric unless it is CPU.
type ThirdPartySettings<'s> = ((u32, u32), Option<&'s str>, Option<Metric>);

/// Parses a third-party autoscaler's labels. Returns `None` if there are none, and an error if they are unsupported.
fn parse_third_party(spec: &SubmittedSpec) -> Option<Result<ThirdPartySettings<'_>, String>> {
    let on = |name| label(spec, name).is_some_and(|text| text.eq_ignore_ascii_case("true"));
    let prefix = if on("swarm.autoscaler") || on("swarm.autoscaler.enabled") {
        "swarm.autoscaler"
    } else if on("swarm.autoscale") {
        "swarm.autoscale"
    } else {
        return None;
    };
    let of =
        |names: [&str; 2]| names.iter().find_map(|name| label(spec, &format!("{prefix}.{name}")));
    let metric = match of(["metric", "metric"]).map(str::to_ascii_lowercase).as_deref() {
        None | Some("cpu") => None,
        Some("memory") => Some(Metric::Memory),
        Some(metric) => {
            return Some(Err(format!(
                "the {prefix} labels scale by '{metric}', which shoal does not support in these labels: the service is not autoscaled. Use {SCALE_LABEL}=2..40 and {METRIC_LABEL}"
            )));
        }
    };
    let number = |text: &str| text.parse::<u32>().ok().filter(|n| *n > 0);
    let min = of(["min", "minimum"]).and_then(number).unwrap_or(1);
    let Some(max) = of(["max", "maximum"]).and_then(number) else {
        return Some(Err(format!(
            "the {prefix} labels set no maximum number of replicas, so the service is not autoscaled: add {prefix}.max"
        )));
    };
    if min > max {
        return Some(Err(format!(
            "the {prefix} labels set a minimum of {min} replicas and a maximum of {max}: the service is not autoscaled"
        )));
    }
    let target = of(["target", "target"]).filter(|text| {
        text.trim_end_matches('%').parse().is_ok_and(|n: u64| (10..=95).contains(&n))
    });
    Some(Ok(((min, max), target, metric)))
}

/// Returns a warning if the spec has autoscaling labels that have no effect.
pub fn warning(spec: &SubmittedSpec) -> Option<String> {
    if label(spec, SCALE_LABEL).is_some_and(|text| !text.is_empty()) {
        let is_from_zero =
            label(spec, SCALE_LABEL).is_some_and(|text| matches!(range(text), Ok((0, _))));
        if is_from_zero && super::routes::of_spec(spec).0.is_empty() {
            return Some("it scales to zero but has no HTTP route, so it runs only while a service that names it in shoal.after does".to_owned());
        }
        let is_reported = matches!(metric(spec), Ok(Metric::Reported | Metric::Queue));
        let unused = if is_reported { TARGET_LABEL } else { PER_REPLICA_LABEL };
        return label(spec, unused)
            .map(|_| format!("label {unused} has no effect with this {METRIC_LABEL}"));
    }
    match parse_third_party(spec) {
        Some(Ok(_)) => None,
        Some(Err(text)) => Some(text),
        None => {
            let alone = LABELS
                .into_iter()
                .filter(|one| *one != SCALE_LABEL)
                .find(|one| label(spec, one).is_some());
            alone.map(|one| {
                format!(
                    "label {one} has no effect without {SCALE_LABEL}, such as {SCALE_LABEL}=2..40"
                )
            })
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn read(labels: Value, resources: Value) -> Result<Option<AutoscaleSpec>, SpecError> {
        let task = json!({ "Resources": resources });
        parse(
            &SubmittedSpec::of(&json!({ "Labels": labels, "TaskTemplate": task })),
            Mode::Replicated,
        )
    }

    fn warning(spec: &Value) -> Option<String> {
        super::warning(&SubmittedSpec::of(spec))
    }

    #[test]
    fn one_label_is_enough() {
        let found = read(json!({ "shoal.scale": "2..40" }), Value::Null).unwrap().unwrap();
        assert_eq!(
            found,
            AutoscaleSpec {
                min: 2,
                max: 40,
                metric: Metric::Cpu,
                target_load: 600,
                limit: None,
                scale_down_delay: DEFAULT_SCALE_DOWN_DELAY,
                warmup: None,
                scales_to_zero: false
            }
        );
        assert_eq!(
            (found.clamp_replicas(1), found.clamp_replicas(7), found.clamp_replicas(99)),
            (2, 7, 40)
        );
        assert_eq!(read(json!({}), Value::Null), Ok(None));
        let limits =
            json!({ "Limits": { "NanoCPUs": 500_000_000 }, "Reservations": { "NanoCPUs": 1 } });
        let labels = json!({ "shoal.scale": " 1 ..= 3 ", "shoal.scale.target": "80%", "shoal.scale.down-delay": "90s" });
        let found = read(labels, limits).unwrap().unwrap();
        assert_eq!(
            (found.target_load, found.limit, found.scale_down_delay),
            (400, Some(500), Millis(90_000))
        );
    }

    #[test]
    fn labels_of_other_autoscalers_mean_the_same() {
        for (labels, range) in [
            (
                json!({ "swarm.autoscaler": "true", "swarm.autoscaler.minimum": "2", "swarm.autoscaler.maximum": "9" }),
                (2, 9),
            ),
            (
                json!({ "swarm.autoscaler.enabled": "true", "swarm.autoscaler.max": "5", "swarm.autoscaler.metric": "cpu" }),
                (1, 5),
            ),
            (
                json!({ "swarm.autoscale": "true", "swarm.autoscale.min": "3", "swarm.autoscale.max": "4" }),
                (3, 4),
            ),
        ] {
            let found = read(labels, Value::Null).unwrap().unwrap();
            assert_eq!((found.min, found.max), range);
        }
        for (labels, expected) in [
            (json!({ "swarm.autoscaler": "true" }), "swarm.autoscaler.max"),
            (
                json!({ "swarm.autoscaler": "true", "swarm.autoscaler.min": "5", "swarm.autoscaler.max": "3" }),
                "a minimum of 5 replicas and a maximum of 3",
            ),
            (
                json!({ "swarm.autoscaler": "true", "swarm.autoscaler.max": "5", "swarm.autoscaler.metric": "disk" }),
                "disk",
            ),
        ] {
            assert_eq!(read(labels.clone(), Value::Null), Ok(None));
            assert!(warning(&json!({ "Labels": labels })).unwrap().contains(expected));
        }
        assert_eq!(warning(&json!({ "Labels": { "swarm.autoscaler": "false" } })), None);
        let alone = json!({ "Labels": { "shoal.scale.target": "70" } });
        assert!(warning(&alone).unwrap().contains("no effect without shoal.scale,"));
    }

    #[test]
    fn other_autoscalers_scale_by_memory_with_or_without_a_limit() {
        let labels = json!({
            "swarm.autoscaler": "true", "swarm.autoscaler.max": "5", "swarm.autoscaler.metric": "Memory",
            "swarm.autoscaler.target": "50",
        });
        let limited = json!({ "Limits": { "MemoryBytes": 100 << 20 } });
        for (resources, mib) in [(limited, 50), (Value::Null, 1_024)] {
            let found = read(labels.clone(), resources).unwrap().unwrap();
            assert_eq!((found.metric, found.target_load), (Metric::Memory, mib * 1_024));
        }
    }

    #[test]
    fn invalid_values_are_rejected_with_the_label_name() {
        for (label, text) in [
            ("shoal.scale", "many"),
            ("shoal.scale", "0..0"),
            ("shoal.scale", "5..3"),
            ("shoal.scale", "1..9999999"),
            ("shoal.scale.target", "200"),
            ("shoal.scale.down-delay", "5 minutes"),
            ("shoal.scale.down-delay", "1s"),
            ("shoal.scale.warmup", "2h"),
            ("shoal.scale.metric", "disk"),
            ("shoal.scale.metric", "memory"),
        ] {
            let mut labels = json!({ "shoal.scale": "2..40" });
            labels[label] = json!(text);
            let error = read(labels, Value::Null).unwrap_err();
            assert!(
                error.to_string().starts_with(&format!("label {label}: "))
                    && error.to_string().contains(text),
                "{error}"
            );
        }
        let global = parse(
            &SubmittedSpec::of(&json!({ "Labels": { "shoal.scale": "1..2" } })),
            Mode::Global,
        );
        assert!(global.unwrap_err().to_string().contains("replicated"));
    }
}
