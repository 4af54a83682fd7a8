//! A HorizontalPodAutoscaler, as an autoscaler of the core.

use membership::time::Millis;
use serde_json::Value;
use shoal_model::spec::MAX_REPLICAS;
use shoal_model::spec::document::{Autoscaler, TargetLoad};

use super::each;
use crate::failure::Findings;
use crate::json::Json;
use crate::names;
use crate::quantity::Quantity;

const DEFAULT_PERCENT: u64 = 80;
const DEFAULT_DELAY_SECONDS: u64 = 300;
/// The shortest scale-down delay that the core has.
const MIN_DELAY_SECONDS: u64 = 60;

pub(super) fn autoscaler(object: &Value, findings: &mut Findings) -> Autoscaler {
    let spec = &object["spec"];
    let count = |field: &str| {
        spec[field].as_u64().filter(|count| *count <= MAX_REPLICAS).unwrap_or(0) as u32
    };
    let min = count("minReplicas");
    let max = count("maxReplicas");
    let reference = &spec["scaleTargetRef"];
    if min == 0 || max < min {
        findings.invalid(
            "spec.maxReplicas",
            spec["maxReplicas"].clone(),
            "minReplicas must be at least 1, and maxReplicas at least that",
        );
    }
    let mut metrics = each("spec", "metrics", spec["metrics"].items());
    metrics.sort_by_key(|(_, metric)| metric["resource"]["name"] != "cpu");
    metrics.iter().skip(1).for_each(|(path, _)| {
        findings.ignore(path, "a workload scales by one metric, preferably cpu")
    });
    let by_memory =
        metrics.first().is_some_and(|(_, metric)| metric["resource"]["name"] == "memory");
    let target = metrics.first().map_or(TargetLoad::Percent(DEFAULT_PERCENT), |(path, metric)| {
        let target = &metric["resource"]["target"];
        let absolute = Quantity::parse(&target["averageValue"])
            .map(|amount| if by_memory { amount.whole() >> 10 } else { amount.milli() });
        let percent = target["averageUtilization"]
            .as_u64()
            .filter(|percent| *percent > 0)
            .map(TargetLoad::Percent);
        percent.or(absolute.map(TargetLoad::Absolute)).unwrap_or_else(|| {
            findings.require(&format!("{path}.resource.target.averageUtilization"));
            TargetLoad::Percent(DEFAULT_PERCENT)
        })
    });
    let delay = spec["behavior"]["scaleDown"]["stabilizationWindowSeconds"]
        .as_u64()
        .unwrap_or(DEFAULT_DELAY_SECONDS);
    if delay < MIN_DELAY_SECONDS {
        findings.note("spec.behavior.scaleDown.stabilizationWindowSeconds", "at least 60 applies");
    }
    Autoscaler {
        service: names::service(
            reference["kind"].text(),
            object.namespace(),
            reference["name"].text(),
        ),
        min,
        max,
        by_memory,
        target,
        scale_down_delay: Millis::from_secs(delay.max(MIN_DELAY_SECONDS)),
    }
}
