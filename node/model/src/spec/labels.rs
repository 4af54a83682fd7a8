//! The `shoal.*` labels of a spec that have no effect, because they are misspelt or in the wrong place.
//!
//! Admission refuses such a label unless ignoring it is harmless. In a stored spec it is only a warning, so that the service
//! keeps running and can be updated.

use super::logs::KEEP_LABEL;
use super::network_policy::allow_from;
use super::networks::PREFER_LABEL;
use super::pool::POOL_LABEL;
use super::volumes::{COPIES, PER_HOST};
use super::{
    PARTITION_LABEL, SpecError, SubmittedSpec, backup, deployment, endpoints, invalid, lifecycle,
    member_group, one_off, private_ports, proxy_protocol, rebalance, scale, schedule, sharing,
    start_order, timeout, volume_policy,
};

const PREFIX: &str = "shoal.";
/// The largest edit distance at which a known label is suggested.
const SIMILAR: usize = 3;
/// Maximum number of labels that one error names.
const MAX_REPORTED: usize = 8;

/// The object that a label is attached to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Owner {
    Service,
    Container,
    Volume,
}

impl Owner {
    fn location(self) -> &'static str {
        match self {
            Self::Service => "the service (deploy.labels, or --label)",
            Self::Container => "the container (labels beside image, or --container-label)",
            Self::Volume => "the volume (labels under volumes, or volume-label in --mount)",
        }
    }
}

/// Every label that a spec can have.
fn known() -> impl Iterator<Item = (&'static str, Owner)> {
    let service = [PARTITION_LABEL, POOL_LABEL, PREFER_LABEL, proxy_protocol::LABEL].into_iter();
    let service = service.chain([
        allow_from::LABEL,
        super::controller::LABEL,
        start_order::LABEL,
        schedule::LABEL,
        schedule::ZONE_LABEL,
        timeout::LABEL,
        sharing::PRIORITY_LABEL,
        rebalance::LABEL,
        PER_HOST,
        volume_policy::WITH,
    ]);
    let service = service.chain(backup::LABELS).chain([one_off::ORIGIN_LABEL, one_off::NODE_LABEL]);
    let service =
        service.chain(deployment::LABELS).chain(scale::LABELS).map(|name| (name, Owner::Service));
    let container = [
        "shoal.privileged",
        "shoal.devices",
        KEEP_LABEL,
        private_ports::LABEL,
        one_off::CONTAINER_LABEL,
    ]
    .into_iter()
    .chain(lifecycle::LABELS);
    let container = container.map(|name| (name, Owner::Container));
    let volume = [COPIES, "shoal.shared"].into_iter().chain(volume_policy::LABELS);
    service.chain(container).chain(volume.map(|name| (name, Owner::Volume)))
}

/// A label that has no effect.
#[derive(PartialEq, Eq)]
struct Ineffective {
    message: String,
    is_harmless: bool,
}

/// Returns one warning for each `shoal.*` label that has no effect.
pub fn warnings(spec: &SubmittedSpec) -> Vec<String> {
    ineffective(spec).into_iter().map(|label| label.message).collect()
}

/// # Errors
/// Names the labels that the service would misbehave without, except those that already have no effect in its `stored` spec.
pub fn refuse_ineffective(
    spec: &SubmittedSpec,
    stored: Option<&SubmittedSpec>,
) -> Result<(), SpecError> {
    // The labels of a translated workload are generated, and may name a claim that no container mounts.
    if spec.task_template.composition().is_ok_and(|composition| composition.is_some()) {
        return Ok(());
    }
    let stored = stored.map(ineffective).unwrap_or_default();
    let refused =
        ineffective(spec).into_iter().filter(|label| !label.is_harmless && !stored.contains(label));
    let messages = Vec::from_iter(refused.map(|label| label.message).take(MAX_REPORTED));
    if messages.is_empty() { Ok(()) } else { Err(invalid(messages.join("; "))) }
}

fn ineffective(spec: &SubmittedSpec) -> Vec<Ineffective> {
    let task = &spec.task_template;
    let volumes: Vec<&str> = task.volume_names().collect();
    let mut places =
        vec![(Owner::Service, &spec.labels), (Owner::Container, &task.container().labels)];
    places.extend(task.volume_mounts().map(|mount| (Owner::Volume, &mount.volume_options.labels)));
    // If one of its labels was meant as a schedule, such a job would do its work at the wrong time.
    let runs_at_once = spec.mode.kind().is_job() && spec.label(schedule::LABEL).is_none();
    let mut found = Vec::new();
    for (owner, labels) in &places {
        for (name, value) in
            labels.iter().filter(|(name, _)| name.to_ascii_lowercase().starts_with(PREFIX))
        {
            // The container label of this name has a number as its value.
            let is_switch = matches!(value.as_str(), "true" | "false");
            if *owner == Owner::Service && name == member_group::LABEL && is_switch {
                continue;
            }
            let reason = match problem(name, *owner, &volumes) {
                Some(reason) => reason,
                None if name == schedule::ZONE_LABEL && runs_at_once => {
                    Cause::Other(format!("the job has no {}, so it runs at once", schedule::LABEL))
                }
                None => continue,
            };
            // Stack files often give the service and its container the same labels.
            let applies_elsewhere = places.iter().any(|(other, labels)| {
                other != owner
                    && labels.get(name) == Some(value)
                    && problem(name, *other, &volumes).is_none()
            });
            let label = Ineffective {
                message: format!("label {} has no effect: {reason}", name.escape_debug()),
                is_harmless: applies_elsewhere
                    || is_metadata(name, value)
                    || reason == Cause::Unknown
                        && !(runs_at_once && schedule::is_expression(value))
                    || reason == Cause::Unmounted && (volumes.is_empty() || value == "0"),
            };
            if !found.contains(&label) {
                found.push(label);
            }
        }
    }
    found
}

/// Labels such as `shoal.env=prod` and `shoal.group=backend` only share their name with a setting.
fn is_metadata(name: &str, value: &str) -> bool {
    name == "shoal.env" || name == "shoal.group" && value.parse::<u32>().is_err()
}

/// Returns why a label has no effect on a volume that is created by itself, outside of a service's spec. Unknown labels that
/// resemble no known label are accepted.
pub fn problem_on_volume(volume: &str, name: &str, value: &str) -> Option<String> {
    let reason = if name == COPIES && value.trim() != "0" {
        format!(
            "a service decides whether its volume is replicated. Use volume-label={COPIES}=1 in --mount, or the service label {COPIES}.{}=1",
            volume.escape_debug()
        )
    } else if volume_policy::LABELS.contains(&name) {
        "set it on the service, or with volume-label in --mount".to_owned()
    } else if name.to_ascii_lowercase().starts_with(PREFIX) {
        problem(name, Owner::Volume, &[]).filter(|cause| *cause != Cause::Unknown)?.to_string()
    } else {
        return None;
    };
    Some(format!("label {} has no effect: {reason}", name.escape_debug()))
}

/// Why a label has no effect.
#[derive(Debug, PartialEq, Eq)]
enum Cause {
    /// It resembles no known label.
    Unknown,
    /// It names a volume that resembles none of the service's.
    Unmounted,
    Other(String),
}

impl std::fmt::Display for Cause {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Unknown => "this version of shoal does not know it",
            Self::Unmounted => "the service mounts no volume of that name",
            Self::Other(text) => text,
        })
    }
}

fn problem(name: &str, owner: Owner, volumes: &[&str]) -> Option<Cause> {
    let misplaced = |right: Owner| {
        (right != owner).then(|| Cause::Other(format!("it belongs on {}", right.location())))
    };
    if volume_policy::LABELS.contains(&name) && owner != Owner::Container {
        return None;
    }
    if name == volume_policy::WITH {
        return misplaced(Owner::Service);
    }
    if let Some(volume) = name.strip_prefix(COPIES).and_then(|rest| rest.strip_prefix('.')) {
        let problem = misplaced(Owner::Service).or_else(|| unmounted(volume, volumes))?;
        let is_similar = |label: &&str| (1..=SIMILAR).contains(&distance(name, label));
        let meant = volume_policy::LABELS.into_iter().find(is_similar);
        // So short a name is within the usual distance of many volume names.
        let meant =
            meant.or((distance(name, volume_policy::WITH) == 1).then_some(volume_policy::WITH));
        return Some(meant.map_or(problem, |label| Cause::Other(format!("did you mean {label}?"))));
    }
    if lifecycle::is_label(name) {
        return misplaced(Owner::Container);
    }
    if name.starts_with(endpoints::PREFIX) {
        return misplaced(Owner::Service);
    }
    if let Some((_, right)) = known().find(|(known, _)| *known == name) {
        return misplaced(right);
    }
    let lowercase = name.to_ascii_lowercase();
    let distances = known().map(|(known, right)| (distance(&lowercase, known), known, right));
    let prefix =
        |known: &str| known.bytes().zip(lowercase.bytes()).take_while(|(a, b)| a == b).count();
    let closest = distances.min_by_key(|(distance, known, right)| {
        (*distance, std::cmp::Reverse(prefix(known)), *right != owner)
    });
    Some(match closest {
        Some((..=SIMILAR, known, right)) if right == owner => {
            Cause::Other(format!("did you mean {known}?"))
        }
        Some((..=SIMILAR, known, right)) => {
            Cause::Other(format!("did you mean {known}, on {}?", right.location()))
        }
        _ => similar_family(&lowercase).map_or(Cause::Unknown, |family| {
            Cause::Other(format!("did you mean one of the {PREFIX}{family} labels?"))
        }),
    })
}

/// The known family that a label belongs to or nearly does. A family is the component after `shoal.`.
fn similar_family(name: &str) -> Option<&'static str> {
    let own = name.split('.').nth(1)?;
    let names = known().map(|(known, _)| known).chain([endpoints::PREFIX]);
    let mut families = names.filter_map(|known| known.split('.').nth(1)).chain(lifecycle::FAMILIES);
    families.find(|family| distance(own, family) <= family.len() / 3)
}

/// Checks the name in `shoal.copies.NAME`. A stack's volumes are prefixed with the stack name, which is easily
/// forgotten.
fn unmounted(requested: &str, volumes: &[&str]) -> Option<Cause> {
    if volumes.contains(&requested) {
        return None;
    }
    let distance_to = |volume: &str| {
        let in_stack = volume.match_indices('_').map(|(at, _)| &volume[at + 1..]);
        in_stack.chain([volume]).map(|name| distance(requested, name)).min()
    };
    let similar = volumes.iter().filter_map(|volume| Some((distance_to(volume)?, volume))).min();
    Some(match similar {
        Some((..=SIMILAR, volume)) => Cause::Other(format!(
            "{}; did you mean {COPIES}.{}?",
            Cause::Unmounted,
            volume.escape_debug()
        )),
        _ => Cause::Unmounted,
    })
}

/// Returns the Levenshtein distance, or `usize::MAX` for strings that are very long or differ much in length.
fn distance(one: &str, other: &str) -> usize {
    if one.len().abs_diff(other.len()) > SIMILAR || one.len() > 255 {
        return usize::MAX;
    }
    strsim::levenshtein(one, other)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn check(owner: Owner, name: &str) -> String {
        let on = |place| if place == owner { json!({ name: "1" }) } else { Value::Null };
        let options = json!({ "Labels": on(Owner::Volume) });
        let mount = json!({ "Type": "volume", "Source": "shop_data", "VolumeOptions": options });
        let container = json!({ "Labels": on(Owner::Container), "Mounts": [mount, mount] });
        let task = json!({ "ContainerSpec": container });
        let spec = json!({ "Labels": on(Owner::Service), "TaskTemplate": task });
        warnings(&SubmittedSpec::of(&spec)).join("\n")
    }

    #[test]
    fn correct_and_foreign_labels_give_no_warning() {
        let others = [("shoal.copies.shop_data", Owner::Service), ("shoals", Owner::Container)];
        for (name, owner) in known().chain(others) {
            assert_eq!(check(owner, name), "");
        }
    }

    #[test]
    fn only_harmless_and_stored_labels_are_accepted() {
        for (mode, on_service, on_container, is_refused) in [
            ("ReplicatedJob", "shoal.shedule", "", true),
            ("ReplicatedJob", "shoal.timetable", "", true),
            ("ReplicatedJob", "shoal.schedule.zone", "", true),
            ("ReplicatedJob", "", "shoal.schedule", true),
            ("ReplicatedJob", "shoal.schedule", "shoal.schedule", false),
            ("Replicated", "shoal.canary.percentage", "", true),
            ("Replicated", "shoal.probe.ready", "", true),
            ("Replicated", "shoal.probe.ready", "shoal.probe.ready", false),
            ("Replicated", "shoal.partiton", "shoal.partiton", true),
            ("Replicated", "", "shoal.sidcar.proxy.image", true),
            ("Replicated", "shoal.copies.removed", "", false),
            ("Replicated", "shoal.group", "", false),
            ("Replicated", "shoal.timetable", "", false),
        ] {
            let task = json!({ "ContainerSpec": { "Labels": { on_container: "@daily" } } });
            let json = json!({ "Mode": { mode: {} }, "Labels": { on_service: "@daily" }, "TaskTemplate": task });
            let spec = SubmittedSpec::of(&json);
            assert_eq!(refuse_ineffective(&spec, None).is_err(), is_refused, "{json}");
            assert!(
                refuse_ineffective(&spec, Some(&spec)).is_ok() && !warnings(&spec).is_empty(),
                "{json}"
            );
        }
    }

    #[test]
    fn misspelt_and_misplaced_labels_are_named_once_with_the_remedy() {
        for (owner, name, remedy) in [
            (Owner::Volume, "shoal.copy", "did you mean shoal.copies?"),
            (Owner::Service, "shoal.copy", "did you mean shoal.copies, on the volume"),
            (Owner::Service, "shoal.partiton", "did you mean shoal.partition?"),
            (Owner::Service, "Shoal.Scale", "did you mean shoal.scale?"),
            (Owner::Container, "shoal.sclae", "did you mean shoal.scale, on the service"),
            (Owner::Service, "shoal.copies", "it belongs on the volume"),
            (Owner::Container, "shoal.scale", "it belongs on the service"),
            (Owner::Container, "shoal.copies.shop_data", "it belongs on the service"),
            (Owner::Service, "shoal.devices", "it belongs on the container"),
            (Owner::Service, "shoal.copies.dta", "did you mean shoal.copies.shop_data?"),
            (Owner::Service, "shoal.copies.uploads", "mounts no volume of that name"),
            (Owner::Volume, "shoal.copies.maxlag", "did you mean shoal.copies.max-lag?"),
            (Owner::Service, "shoal.something", "does not know it"),
        ] {
            let warning = check(owner, name);
            assert!(warning.contains(remedy) && warning.lines().count() == 1, "{name}: {warning}");
        }
    }
}
