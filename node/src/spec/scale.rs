//! Between which numbers a service's replicas follow its load: labels of the service.
//!
//! `shoal.scale` is enough. The labels of the autoscalers that people run beside Swarm mean the same here.

use membership::time::Millis;
use serde_json::Value;

use super::{MAX_REPLICAS, Mode, SpecError, at, wrong};

pub const SCALE_LABEL: &str = "shoal.scale";
const TARGET_LABEL: &str = "shoal.scale.target";
const CALM_LABEL: &str = "shoal.scale.calm";
pub(super) const LABELS: [&str; 3] = [SCALE_LABEL, TARGET_LABEL, CALM_LABEL];

const TARGET_PERCENT: u64 = 60;
const CALM: Millis = Millis::from_secs(300);
/// The shortest and the longest time for which less must have been enough.
const CALM_BOUNDS: (Millis, Millis) = (Millis::from_secs(60), Millis::from_secs(86_400));

/// What a service's labels say.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Scale {
    pub least: u32,
    pub most: u32,
    /// So much processor time one replica is to use, in thousandths of a core.
    pub each: u64,
    /// And so much it can use at most, where the service says so.
    pub limit: Option<u64>,
    /// For so long fewer replicas must have been enough before there are fewer.
    pub calm: Millis,
}

impl Scale {
    pub fn within(&self, replicas: u32) -> u32 {
        replicas.clamp(self.least, self.most)
    }

    /// How many replicas a load is for, in thousandths of a core.
    pub fn needed(&self, load: u64) -> u32 {
        self.within(u32::try_from(load.div_ceil(self.each)).unwrap_or(u32::MAX))
    }
}

fn label<'s>(spec: &'s Value, name: &str) -> Option<&'s str> {
    at(spec, &["Labels", name]).and_then(Value::as_str).map(str::trim)
}

/// What the labels ask for; nothing where they do not, or ask for what only their own program could do.
pub(super) fn asked(spec: &Value, task: &Value, mode: Mode) -> Result<Option<Scale>, SpecError> {
    let (range, target) = match label(spec, SCALE_LABEL).filter(|text| !text.is_empty()) {
        Some(_) if mode != Mode::Replicated => {
            return Err(wrong(format!(
                "label {SCALE_LABEL}: only replicated services have a number of replicas that can follow the load"
            )));
        }
        Some(text) => (range(text)?, label(spec, TARGET_LABEL)),
        None if mode != Mode::Replicated => return Ok(None),
        None => match foreign(spec) {
            Some(Ok((range, target))) => (range, target),
            _ => return Ok(None),
        },
    };
    let percent = match target.filter(|text| !text.is_empty()) {
        None => TARGET_PERCENT,
        Some(text) => {
            let number = text.trim_end_matches('%').trim().parse().ok();
            number.filter(|n| (10..=95).contains(n)).ok_or_else(|| {
                wrong(format!("label {TARGET_LABEL}: expected 10 to 95 percent, got '{text}'"))
            })?
        }
    };
    let calm = match label(spec, CALM_LABEL).filter(|text| !text.is_empty()) {
        None => CALM,
        Some(text) => span(text)
            .filter(|span| (CALM_BOUNDS.0..=CALM_BOUNDS.1).contains(span))
            .ok_or_else(|| {
                wrong(format!(
                    "label {CALM_LABEL}: expected a time from 1m to 24h, such as 5m, got '{text}'"
                ))
            })?,
    };
    let cores = |of: &str| {
        let nanos = at(task, &["Resources", of, "NanoCPUs"]).and_then(Value::as_u64);
        nanos.map(|nanos| nanos / 1_000_000).filter(|milli| *milli > 0)
    };
    let limit = cores("Limits");
    let whole = limit.or_else(|| cores("Reservations")).unwrap_or(1_000);
    let (least, most) = range;
    Ok(Some(Scale { least, most, each: (whole * percent / 100).max(1), limit, calm }))
}

fn range(text: &str) -> Result<(u32, u32), SpecError> {
    let number = |text: &str| text.trim().parse::<u32>().ok();
    let found = text.split_once("..").and_then(|(least, most)| {
        let most = most.strip_prefix('=').unwrap_or(most);
        Some((number(least)?, number(most)?))
    });
    let why = match found {
        None => "expected the least and the most replicas, such as 2..40".to_owned(),
        Some((0, _)) => "at least one replica has to run".to_owned(),
        Some((least, most)) if least > most => format!("{least} is more than {most}"),
        Some((_, most)) if u64::from(most) > MAX_REPLICAS => {
            format!("a service has {MAX_REPLICAS} replicas at most")
        }
        Some(range) => return Ok(range),
    };
    Err(wrong(format!("label {SCALE_LABEL}: {why}, got '{text}'")))
}

/// `90s`, `5m`, `1h`.
pub fn span(text: &str) -> Option<Millis> {
    let unit = text.chars().last()?;
    let number: u64 = text.strip_suffix(unit)?.trim().parse().ok()?;
    let secs = match unit {
        's' => number,
        'm' => number.checked_mul(60)?,
        'h' => number.checked_mul(3_600)?,
        _ => return None,
    };
    Some(Millis::from_secs(secs))
}

type Asked<'s> = ((u32, u32), Option<&'s str>);

/// What the labels of another autoscaler ask for, or why it cannot be had here. `None`: there are none.
fn foreign(spec: &Value) -> Option<Result<Asked<'_>, String>> {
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
    let metric = of(["metric", "metric"]).filter(|metric| !metric.eq_ignore_ascii_case("cpu"));
    if let Some(metric) = metric {
        return Some(Err(format!(
            "the labels {prefix} ask for replicas by '{metric}', which shoal does not measure: their number stays as it is. Labels such as {SCALE_LABEL}=2..40 follow the processor time and the requests"
        )));
    }
    let number = |text: &str| text.parse::<u32>().ok().filter(|n| *n > 0);
    let least = of(["min", "minimum"]).and_then(number).unwrap_or(1);
    let Some(most) = of(["max", "maximum"]).and_then(number) else {
        return Some(Err(format!(
            "the labels {prefix} name no greatest number of replicas, so it stays as it is: add {prefix}.max"
        )));
    };
    if least > most {
        return Some(Err(format!(
            "the labels {prefix} ask for {least} replicas at least and {most} at most: their number stays as it is"
        )));
    }
    let target = of(["target", "target"]).filter(|text| {
        text.trim_end_matches('%').parse().is_ok_and(|n: u64| (10..=95).contains(&n))
    });
    Some(Ok(((least, most), target)))
}

/// What somebody should know who expects labels to work that do nothing.
pub fn warning(spec: &Value) -> Option<String> {
    if label(spec, SCALE_LABEL).is_some_and(|text| !text.is_empty()) {
        return None;
    }
    match foreign(spec) {
        Some(Ok(_)) => None,
        Some(Err(text)) => Some(text),
        None => {
            let alone =
                [TARGET_LABEL, CALM_LABEL].into_iter().find(|one| label(spec, one).is_some());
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
    use serde_json::json;

    use super::*;

    fn read(labels: Value, resources: Value) -> Result<Option<Scale>, SpecError> {
        let task = json!({ "Resources": resources });
        asked(&json!({ "Labels": labels }), &task, Mode::Replicated)
    }

    #[test]
    fn one_label_is_enough() {
        let found = read(json!({ "shoal.scale": "2..40" }), Value::Null).unwrap().unwrap();
        assert_eq!(found, Scale { least: 2, most: 40, each: 600, limit: None, calm: CALM });
        assert_eq!((found.within(1), found.within(7), found.within(99)), (2, 7, 40));
        assert_eq!(read(json!({}), Value::Null), Ok(None));
        let limits =
            json!({ "Limits": { "NanoCPUs": 500_000_000 }, "Reservations": { "NanoCPUs": 1 } });
        let labels = json!({ "shoal.scale": " 1 ..= 3 ", "shoal.scale.target": "80%", "shoal.scale.calm": "90s" });
        let found = read(labels, limits).unwrap().unwrap();
        assert_eq!((found.each, found.limit, found.calm), (400, Some(500), Millis(90_000)));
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
            assert_eq!((found.least, found.most), range);
        }
        for (labels, says) in [
            (json!({ "swarm.autoscaler": "true" }), "swarm.autoscaler.max"),
            (
                json!({ "swarm.autoscaler": "true", "swarm.autoscaler.min": "5", "swarm.autoscaler.max": "3" }),
                "5 replicas at least and 3 at most",
            ),
            (
                json!({ "swarm.autoscaler": "true", "swarm.autoscaler.max": "5", "swarm.autoscaler.metric": "memory" }),
                "memory",
            ),
        ] {
            assert_eq!(read(labels.clone(), Value::Null), Ok(None));
            assert!(warning(&json!({ "Labels": labels })).unwrap().contains(says));
        }
        assert_eq!(warning(&json!({ "Labels": { "swarm.autoscaler": "false" } })), None);
        let alone = json!({ "Labels": { "shoal.scale.target": "70" } });
        assert!(warning(&alone).unwrap().contains("no effect without shoal.scale,"));
    }

    #[test]
    fn what_cannot_be_meant_is_refused_by_name() {
        for (label, text) in [
            ("shoal.scale", "many"),
            ("shoal.scale", "0..3"),
            ("shoal.scale", "5..3"),
            ("shoal.scale", "1..9999999"),
            ("shoal.scale.target", "200"),
            ("shoal.scale.calm", "5 minutes"),
            ("shoal.scale.calm", "1s"),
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
        let global =
            asked(&json!({ "Labels": { "shoal.scale": "1..2" } }), &Value::Null, Mode::Global);
        assert!(global.unwrap_err().to_string().contains("replicated"));
    }
}
