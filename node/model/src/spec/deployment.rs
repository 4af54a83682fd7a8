//! The deploy labels that decide how a service is released and reached: a predeploy job, a canary, ordered start and
//! selector endpoints. A change to them replaces no task.

use membership::time::Millis;

use super::endpoints::{self, SelectorEndpoint};
use super::lifecycle::{Labels, label_error, parse_command, parse_number, quoted};
use super::schema::SubmittedSpec;
use super::{Mode, ServiceSpec, SpecError};
use crate::units::parse_duration;

/// Service label: The command of a [migration](docs/guides/updates.md#migrations) that must succeed before an update.
pub const PREDEPLOY_LABEL: &str = "shoal.predeploy";
/// Service label: The migration's [volumes](docs/reference/services.md#volumes-in-a-migration): `service` (the default)
/// or `empty`.
pub const PREDEPLOY_VOLUMES_LABEL: &str = "shoal.predeploy.volumes";
/// Service label: The replicas of a [canary](docs/guides/updates.md#canaries), as a number or a percentage.
pub const CANARY_LABEL: &str = "shoal.canary";
/// Service label: The canary's share of HTTP requests, or `none`.
const TRAFFIC_LABEL: &str = "shoal.canary.traffic";
/// Service label: A duration, which makes promotion and rollback
/// [automatic](docs/reference/services.md#automatic-promotion-and-rollback).
const WATCH_LABEL: &str = "shoal.canary.watch";
/// Service label: `parallel` (the default) or [`ordered`](docs/guides/updates.md#start-order).
pub const START_LABEL: &str = "shoal.start";
/// The labels with fixed names.
pub const LABELS: [&str; 6] = [
    PREDEPLOY_LABEL,
    PREDEPLOY_VOLUMES_LABEL,
    CANARY_LABEL,
    TRAFFIC_LABEL,
    WATCH_LABEL,
    START_LABEL,
];

const MAX_CANARIES: u32 = 10_000;
/// By default the stable version keeps half of the requests, because its error rate is the baseline.
const MAX_DEFAULT_SHARE: u32 = 50;
const MAX_WATCH: Millis = Millis::from_secs(7 * 86_400);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Deployment {
    /// A command that must succeed before a task of a new template starts.
    pub predeploy: Option<Vec<String>>,
    /// The command gets empty volumes in place of the service's local and replicated ones.
    pub has_empty_predeploy_volumes: bool,
    pub canary: Option<Canary>,
    /// A replica starts only when all lower slots are ready.
    pub is_ordered: bool,
    pub endpoints: Vec<SelectorEndpoint>,
}

/// A new template first runs beside the old replicas, until it is promoted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Canary {
    pub size: CanarySize,
    pub traffic: CanaryTraffic,
    /// If set, promotion and rollback are automatic.
    pub watch: Option<Millis>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CanarySize {
    Replicas(u32),
    /// Of the service's replicas, rounded up.
    Percent(u32),
}

/// The canary's share of the HTTP requests. Plain connections are always shared by replica count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CanaryTraffic {
    ByReplicas,
    Percent(u32),
    /// Blue-green: no traffic of any kind before the promotion, and all of it afterwards.
    None,
}

impl Canary {
    /// The number of canary replicas beside a service of this size.
    pub fn replicas(&self, of: u32) -> u32 {
        match self.size {
            CanarySize::Replicas(count) if of > 0 => count,
            CanarySize::Replicas(_) => 0,
            CanarySize::Percent(percent) => of.saturating_mul(percent).div_ceil(100),
        }
    }

    fn take(labels: &mut Labels<'_>) -> Result<Option<Self>, SpecError> {
        let size = labels.take(CANARY_LABEL, |text| match text.strip_suffix('%') {
            Some(percent) => parse_number(percent, 1..=100).map(CanarySize::Percent),
            None => parse_number(text, 1..=MAX_CANARIES).map(CanarySize::Replicas).map_err(|_| {
                format!(
                    "expected a number of replicas or a percentage, such as 2 or 10%, got {}",
                    quoted(text)
                )
            }),
        })?;
        let traffic = labels.take(TRAFFIC_LABEL, |text| match text.strip_suffix('%') {
            Some(percent) => parse_number(percent, 1..=99).map(CanaryTraffic::Percent),
            None if text == "none" => Ok(CanaryTraffic::None),
            None => Err(format!("expected none or a percentage, got {}", quoted(text))),
        })?;
        let watch = labels.take(WATCH_LABEL, |text| {
            parse_duration(text).ok().filter(|span| *span <= MAX_WATCH).ok_or_else(|| {
                format!("expected a duration of up to 168h, such as 5m, got {}", quoted(text))
            })
        })?;
        let Some(size) = size else {
            return match traffic.map(|_| TRAFFIC_LABEL).or(watch.map(|_| WATCH_LABEL)) {
                Some(name) => Err(label_error(
                    name,
                    &format!("it needs {CANARY_LABEL}, such as {CANARY_LABEL}=10%"),
                )),
                None => Ok(None),
            };
        };
        let default = match size {
            CanarySize::Replicas(_) => CanaryTraffic::ByReplicas,
            CanarySize::Percent(percent) => CanaryTraffic::Percent(percent.min(MAX_DEFAULT_SHARE)),
        };
        Ok(Some(Self { size, traffic: traffic.unwrap_or(default), watch }))
    }
}

impl Deployment {
    /// Returns `None` if the spec has none of these labels.
    ///
    /// # Errors
    /// Names the label that is invalid or does not suit the service's mode.
    pub fn parse(spec: &SubmittedSpec) -> Result<Option<Self>, SpecError> {
        let own = spec.labels.iter().filter(|(name, _)| {
            LABELS.contains(&name.as_str()) || name.starts_with(endpoints::PREFIX)
        });
        let mut labels = Labels(own.map(|(name, value)| (name.as_str(), value.as_str())).collect());
        if labels.0.is_empty() {
            return Ok(None);
        }
        let is_ordered = labels.take(START_LABEL, |text| match text {
            "ordered" | "parallel" => Ok(text == "ordered"),
            _ => Err(format!("expected ordered or parallel, got {}", quoted(text))),
        })?;
        let is_empty = labels.take(PREDEPLOY_VOLUMES_LABEL, |text| match text {
            "service" | "empty" => Ok(text == "empty"),
            _ => Err(format!("expected service or empty, got {}", quoted(text))),
        })?;
        let parsed = Self {
            has_empty_predeploy_volumes: is_empty == Some(true),
            predeploy: labels.take(PREDEPLOY_LABEL, parse_command)?,
            canary: Canary::take(&mut labels)?,
            is_ordered: is_ordered == Some(true),
            endpoints: SelectorEndpoint::take_all(&mut labels)?,
        };
        let mode = spec.mode.kind();
        let needs_slots =
            parsed.canary.map(|_| CANARY_LABEL).or(parsed.is_ordered.then_some(START_LABEL));
        if let Some(name) = needs_slots.filter(|_| mode != Mode::Replicated) {
            return Err(label_error(name, "it applies only to replicated services"));
        }
        if parsed.predeploy.is_some() && mode.is_job() {
            return Err(label_error(
                PREDEPLOY_LABEL,
                "a job has no updates: use an init container, or shoal.after",
            ));
        }
        Ok(Some(parsed).filter(|parsed| *parsed != Self::default()))
    }
}

impl ServiceSpec {
    pub fn predeploy(&self) -> Option<&[String]> {
        self.deployment.as_ref()?.predeploy.as_deref()
    }

    pub fn has_empty_predeploy_volumes(&self) -> bool {
        self.deployment.as_ref().is_some_and(|deployment| deployment.has_empty_predeploy_volumes)
    }

    pub fn canary(&self) -> Option<Canary> {
        self.deployment.as_ref()?.canary
    }

    pub fn is_ordered(&self) -> bool {
        self.deployment.as_ref().is_some_and(|deployment| deployment.is_ordered)
    }

    /// The selector endpoints that the service defines.
    pub fn endpoints(&self) -> &[SelectorEndpoint] {
        self.deployment.as_ref().map_or(&[], |deployment| &deployment.endpoints)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn parse(labels: &Value, mode: &str) -> Result<Option<Deployment>, String> {
        let spec = SubmittedSpec::of(&json!({ "Labels": labels, "Mode": { mode: {} } }));
        Deployment::parse(&spec).map_err(|error| error.to_string())
    }

    #[test]
    fn a_percentage_sets_the_replicas_and_the_traffic() {
        let canary = |size| {
            parse(&json!({ CANARY_LABEL: size }), "Replicated").unwrap().unwrap().canary.unwrap()
        };
        assert_eq!([0, 3, 11].map(|of| canary("10%").replicas(of)), [0, 1, 2]);
        assert_eq!([0, 1].map(|of| canary("2").replicas(of)), [0, 2]);
        let traffic = ["10%", "100%", "2"].map(|size| canary(size).traffic);
        assert_eq!(
            traffic,
            [CanaryTraffic::Percent(10), CanaryTraffic::Percent(50), CanaryTraffic::ByReplicas]
        );
    }

    #[test]
    fn errors_name_the_label_and_the_cause() {
        for (name, value, mode, expected) in [
            (CANARY_LABEL, "0.1", "Replicated", "such as 2 or 10%, got '0.1'"),
            (CANARY_LABEL, "120%", "Replicated", "from 1 to 100"),
            (CANARY_LABEL, "1", "Global", "only to replicated services"),
            (WATCH_LABEL, "5m", "Replicated", "it needs shoal.canary"),
            (START_LABEL, "serial", "Replicated", "expected ordered or parallel"),
            (PREDEPLOY_LABEL, "migrate", "ReplicatedJob", "a job has no updates"),
            ("shoal.endpoint.api.port", "80", "Replicated", "then .selector, .ports or .mode"),
            ("shoal.endpoint.api.selector", "a==b==c", "Replicated", "such as tier=web"),
            ("shoal.endpoint.api.ports", "80:8080,80:81", "Replicated", "port 80 is mapped twice"),
        ] {
            let error = parse(&json!({ name: value }), mode).unwrap_err();
            assert!(
                error.starts_with(&format!("label {name}: ")) && error.contains(expected),
                "{error}"
            );
        }
    }
}
